//! The argument and result types of filesystem operations.

use bincode::{Decode, Encode};

use okapifs_protocol::types::{FileKind, Ino, Timestamp};
use okapifs_protocol::wire::queries::DirEntry;

/// The identity of the calling process.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// Effective user id.
    pub uid: u32,
    /// Effective group id.
    pub gid: u32,
    /// Permission bits to clear on new inodes, unless a default ACL applies.
    pub umask: u16,
}

/// An open file. Returned by [`Fs::open`](super::Fs::open) and [`Fs::create`](super::Fs::create),
/// and closed by [`Fs::release`](super::Fs::release).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode)]
pub struct Handle(pub u64);

/// How a file is opened.
#[derive(Clone, Copy, Debug, Default, Encode, Decode)]
pub struct OpenMode {
    /// For reading.
    pub read: bool,
    /// For writing.
    pub write: bool,
    /// Every write goes to the end (`O_APPEND`).
    pub append: bool,
    /// Each write is durable when it returns (`O_SYNC`, `O_DSYNC`).
    pub sync: bool,
    /// Reads do not update the access time (`O_NOATIME`).
    pub no_atime: bool,
}

impl OpenMode {
    /// Returns true if a program can change the file through a mapping of this handle.
    pub fn is_mappable(self) -> bool {
        self.read && self.write
    }
}

/// The position of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Place {
    /// At this offset.
    At(u64),
    /// At this offset, which the kernel may believe to be the end of the file. If it is not, the
    /// write fails with [`Errno::NotTried`](okapifs_protocol::types::Errno::NotTried).
    AtEnd(u64),
    /// At the end of the file (`O_APPEND`). For an append, the offset is the kernel's idea of the
    /// end of the file. Any other offset means that the program wants this one write to go there
    /// (`RWF_NOAPPEND`).
    End {
        /// The write's own offset.
        offset: u64,
        /// The lowest and the highest file size that the kernel may have cached, if known.
        known: Option<(u64, u64)>,
    },
}

impl Place {
    pub(super) fn misses_end(self, size: u64) -> bool {
        matches!(self, Self::AtEnd(offset) if offset != size)
    }

    /// Returns the offset to write at in a file of `size` bytes. An ambiguous write counts as an
    /// append, so that it cannot overwrite data that another writer has just appended.
    pub(super) fn offset(self, size: u64) -> u64 {
        match self {
            Self::At(offset) | Self::AtEnd(offset) => offset,
            Self::End { offset, known: Some((lowest, highest)) } => {
                if (lowest..=highest).contains(&offset) { size } else { offset }
            }
            Self::End { known: None, .. } => size,
        }
    }
}

/// The attributes that `setattr` changes. `None` leaves an attribute unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct SetAttr {
    /// Permission bits.
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Size.
    pub size: Option<u64>,
    /// Last access.
    pub atime: Option<Timestamp>,
    /// Last change of content.
    pub mtime: Option<Timestamp>,
}

/// The description of an inode to create.
#[derive(Clone, Debug)]
pub struct NewInode {
    /// Its type.
    pub kind: FileKind,
    /// The requested permission bits.
    pub mode: u16,
    /// Device number of a device node, else 0.
    pub rdev: u32,
    /// Target of a symbolic link, else empty.
    pub target: Vec<u8>,
}

/// The operation that `fallocate` performs on a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Allocate {
    /// Check that there is enough free space. Holes remain, and the size grows unless `keep_size`
    /// is set.
    Reserve {
        /// Whether the size stays.
        keep_size: bool,
    },
    /// Make a hole; the size stays.
    Punch,
    /// Make it read as zeros.
    Zero {
        /// Whether the size stays.
        keep_size: bool,
    },
}

impl Allocate {
    /// Returns true if the operation never extends the file.
    pub fn keeps_size(self) -> bool {
        match self {
            Self::Reserve { keep_size } | Self::Zero { keep_size } => keep_size,
            Self::Punch => true,
        }
    }
}

/// The kind of region that `lseek` searches for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    /// `SEEK_DATA`.
    Data,
    /// `SEEK_HOLE`.
    Hole,
}

/// A part of a directory listing.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The directory's own parent.
    pub parent: Ino,
    /// The entries. Each has the position to continue from ([`DirEntry::next`], always above 2).
    pub entries: Vec<DirEntry>,
    /// Whether this is the end of the directory.
    pub end: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_with_another_offset_than_the_known_end_is_none() {
        let place = |offset, known, size| Place::End { offset, known }.offset(size);
        assert_eq!(place(100, Some((100, 100)), 100), 100);
        assert_eq!(place(7, Some((100, 100)), 100), 7, "a header");
        assert_eq!(place(300, Some((100, 100)), 100), 300, "beyond the end");
        // Another writer has appended.
        assert_eq!(place(100, Some((100, 100)), 150), 150);
        assert_eq!(place(120, Some((100, 150)), 150), 150, "either may be meant");
        assert_eq!(place(7, Some((100, 150)), 180), 7);
        assert_eq!(place(1 << 30, Some((100, 100)), 100), 1 << 30);
        assert_eq!(place(7, None, 100), 100);
        assert_eq!(Place::At(7).offset(100), 7);
    }
}

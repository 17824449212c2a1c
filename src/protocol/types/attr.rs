//! Inode attributes, as `stat` shows them.

use std::fmt;

use bincode::{Decode, Encode};

use super::{DataVersion, Ino, OpSeq, VolumeId};

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// A point in time as the filesystem stores it: seconds since 1970 (negative before) and
/// nanoseconds (0..1,000,000,000).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash, Encode, Decode)]
pub struct Timestamp {
    /// Whole seconds since 1970-01-01 UTC.
    pub seconds: i64,
    /// Nanoseconds after that, below 1,000,000,000.
    pub nanos: u32,
}

impl Timestamp {
    /// A nanosecond later.
    pub fn next(self) -> Self {
        match self.nanos {
            999_999_999.. => Self { seconds: self.seconds.saturating_add(1), nanos: 0 },
            nanos => Self { nanos: nanos + 1, ..self },
        }
    }

    /// Nanoseconds since 1970.
    pub fn as_nanos(self) -> i128 {
        i128::from(self.seconds) * NANOS_PER_SECOND + i128::from(self.nanos)
    }

    pub fn from_nanos(nanos: i128) -> Self {
        let seconds = nanos.div_euclid(NANOS_PER_SECOND) as i64;
        Self { seconds, nanos: nanos.rem_euclid(NANOS_PER_SECOND) as u32 }
    }
}

/// Formats it as `2026-11-23 16:15:36 UTC`. The names of automatic snapshots depend on this.
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match jiff::Timestamp::from_second(self.seconds) {
            Ok(time) => write!(f, "{}", time.strftime("%Y-%m-%d %H:%M:%S UTC")),
            Err(_) => write!(f, "{} seconds after 1970", self.seconds),
        }
    }
}

/// Type of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode)]
pub enum FileKind {
    /// A regular file.
    Regular,
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    CharDevice,
    BlockDevice,
}

/// Attributes of an inode, as `stat` shows them.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Attr {
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// Permission, setuid, setgid and sticky bits (0..=0o7777).
    pub mode: u16,
    /// Owner, unmapped.
    pub uid: u32,
    /// Group, unmapped.
    pub gid: u32,
    /// A file's length in bytes, the length of a symbolic link's target, or a directory's number of
    /// entries.
    pub size: u64,
    /// Bytes that extents cover (holes not counted): `st_blocks` × 512.
    pub stored: u64,
    /// The number of hard links. For a directory, 2 plus its number of subdirectories.
    pub nlink: u32,
    /// Device number of a device node, as in `st_rdev`.
    pub rdev: u32,
    /// Last access.
    pub atime: Timestamp,
    /// Last change of content.
    pub mtime: Timestamp,
    /// Last change of content or attributes.
    pub ctime: Timestamp,
    /// Creation.
    pub crtime: Timestamp,
    /// The version of the content. A cached map or block is valid for only one version.
    pub dv: DataVersion,
    /// The command that last wrote this record. For a directory, it changes whenever an entry does.
    pub birth: OpSeq,
    /// The volume that contains the inode.
    pub volume: VolumeId,
    /// MD5 of the whole content, where it is known for the current `dv`.
    pub md5: Option<[u8; 16]>,
    /// The length of the list that `listxattr` returns, in bytes; 0 without extended attributes.
    pub xattrs: u32,
}

/// The interval between atime updates for a file that is read but never changed, in seconds.
const ACCESS_SHOWN_EVERY: i64 = 24 * 3600;

impl Attr {
    pub(crate) const SETGID: u16 = 0o2000;

    /// Returns the group that a directory gives to new inodes, if it has the setgid bit.
    pub fn inherited_group(&self) -> Option<u32> {
        (self.mode & Self::SETGID != 0).then_some(self.gid)
    }

    /// Returns true if a read at `now` should update the atime. As with `relatime`, it should if
    /// the atime is no later than the last change, or is at least a day old.
    pub fn is_access_due(&self, now: Timestamp) -> bool {
        self.atime <= self.mtime
            || self.atime <= self.ctime
            || now.seconds.saturating_sub(self.atime.seconds) >= ACCESS_SHOWN_EVERY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_date_prints_them() {
        let shown = |seconds| Timestamp { seconds, nanos: 0 }.to_string();
        assert_eq!(shown(0), "1970-01-01 00:00:00 UTC");
        assert_eq!(shown(951_782_400), "2000-02-29 00:00:00 UTC");
        assert_eq!(shown(-1), "1969-12-31 23:59:59 UTC");
        assert_eq!(shown(1 << 40), "1099511627776 seconds after 1970");
    }
}

//! Surveys: the queries behind `okapifs diff`, `mirror` and `du`.
//!
//! A survey reads many records, so it is answered in [`Page`]s. The monitors keep nothing between
//! two pages, and a new leader continues where the old one stopped. A survey of a snapshot that was
//! deleted fails with ESTALE.
//!
//! Commands send surveys through a mount, which decrypts the names. They read an extended attribute
//! whose name is [`ATTRIBUTE`] followed by an encoded [`Step`] in hex, and whose value is the page.

use bincode::{Decode, Encode};

use super::queries::{SnapshotEntry, SnapshotId};
use crate::types::{FileKind, Ino, OpSeq, Timestamp, VolumeId};

/// The prefix of the attribute that carries a survey. The monitors do not check a user's
/// permissions, so it is in the namespace `trusted`, which the kernel restricts to root outside
/// unprivileged containers.
pub const ATTRIBUTE: &str = "trusted.okapifs.survey.";

/// The real inode number of a file in a snapshot. Unlike `user.okapifs.version`, the kernel allows
/// it on any kind of file.
pub const INODE_ATTRIBUTE: &str = "trusted.okapifs.ino";

/// The largest encoded page, which is the largest value of an extended attribute.
pub const PAGE_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Survey {
    /// The volume of a directory, and all volumes below it. Yields [`Row::Volume`].
    Volumes { top: Ino },
    /// The snapshots of a directory's volume, oldest first. Yields [`Row::Snapshot`].
    Snapshots { dir: Ino },
    /// The inodes under a directory that two snapshots of one volume show differently. An inode
    /// that only one of them has is not included, but its directory is. Yields [`Row::Changed`].
    Changed { top: Ino, from: SnapshotId, to: OpSeq },
    /// The names in a directory that lead to different inodes in two snapshots. A missing snapshot
    /// counts as empty. Yields [`Row::Entry`].
    Entries { dir: Ino, from: Option<SnapshotId>, to: Option<SnapshotId> },
    /// The names that an inode has under a directory, in a snapshot or in the present. Yields
    /// [`Row::Name`] and [`Row::MoreNames`].
    Names { top: Ino, at: Option<SnapshotId>, ino: Ino },
    /// The sizes of a part of a tree, from one position in its directory on. Yields
    /// [`Row::Directory`], [`Row::Sum`] and [`Row::Unvisited`], in a single page.
    Usage { dir: Ino, position: u64 },
    /// The data under a directory that only the snapshots of a volume hold. Yields [`Row::Sum`].
    Kept { top: Ino, volume: VolumeId },
}

/// The request for one page of a survey.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Step {
    pub survey: Survey,
    pub cursor: Cursor,
}

/// Where a page begins. Only the monitors interpret it; the default is the first page.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Cursor {
    pub position: u64,
    pub key: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Page {
    pub rows: Vec<Row>,
    /// `None` on the last page.
    pub next: Option<Cursor>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Row {
    Volume {
        volume: VolumeId,
        /// The volume that contains its directory.
        within: VolumeId,
        /// When its topmost directory in the surveyed tree was created.
        created: Timestamp,
        is_encrypted: bool,
    },
    Snapshot(SnapshotEntry),
    /// `name` is given if the inode is a file with one name.
    Changed {
        node: Node,
        difference: Difference,
        name: Option<Name>,
    },
    Entry {
        name: Name,
        old: Option<Node>,
        new: Option<Node>,
    },
    Name(Name),
    /// The file has very many names, or has lost some since. A walk of the snapshot finds them.
    MoreNames,
    Directory {
        ino: Ino,
        name: Name,
    },
    /// Some files of one user that are directly in a directory.
    Sum {
        dir: Ino,
        uid: u32,
        total: Total,
    },
    /// The rest of the tree needs a [`Survey::Usage`] with these fields.
    Unvisited {
        dir: Ino,
        position: u64,
    },
}

/// An inode in a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Node {
    pub ino: Ino,
    pub kind: FileKind,
    pub volume: VolumeId,
    pub links: u32,
    pub ctime: Timestamp,
}

/// A name in a directory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct Name {
    pub dir: Ino,
    pub bytes: Vec<u8>,
    /// The directory's volume, whose key may encrypt the name.
    pub volume: VolumeId,
}

/// How two versions of an inode differ.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub enum Difference {
    /// The mode, the owner, the extended attributes or a file's mtime differ. A file's content is
    /// the same, but a directory's entries may differ too.
    Attributes,
    /// A file's content differs. For a directory, only the entries or the mtime may differ.
    Content,
}

/// The sizes of some files. The bytes of a file with several names are split among them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Total {
    /// Bytes of content, not counting holes.
    pub bytes: u64,
    /// The number of entries that are not directories.
    pub files: u64,
    /// Bytes that only snapshots hold.
    pub history_bytes: u64,
}

impl std::ops::AddAssign for Total {
    fn add_assign(&mut self, more: Self) {
        self.bytes += more.bytes;
        self.files += more.files;
        self.history_bytes += more.history_bytes;
    }
}

impl Survey {
    /// Returns the directory that limits what the survey reveals.
    pub fn scope(self) -> Ino {
        match self {
            Self::Volumes { top }
            | Self::Changed { top, .. }
            | Self::Names { top, .. }
            | Self::Kept { top, .. } => top,
            Self::Snapshots { dir } | Self::Entries { dir, .. } | Self::Usage { dir, .. } => dir,
        }
    }

    /// Returns the snapshots that it reads. A survey without any reads the present.
    pub fn snapshots(self) -> Vec<SnapshotId> {
        match self {
            Self::Changed { from, to, .. } => vec![from, SnapshotId { op: to, ..from }],
            Self::Entries { from, to, .. } => from.into_iter().chain(to).collect(),
            Self::Names { at, .. } => Vec::from_iter(at),
            Self::Volumes { .. }
            | Self::Snapshots { .. }
            | Self::Usage { .. }
            | Self::Kept { .. } => Vec::new(),
        }
    }
}

impl Row {
    pub fn name_mut(&mut self) -> Option<&mut Name> {
        match self {
            Self::Entry { name, .. } | Self::Name(name) | Self::Directory { name, .. } => {
                Some(name)
            }
            Self::Changed { name, .. } => name.as_mut(),
            Self::Volume { .. }
            | Self::Snapshot(_)
            | Self::MoreNames
            | Self::Sum { .. }
            | Self::Unvisited { .. } => None,
        }
    }
}

//! Queries: the requests with which clients read names, attributes and the location of file data.
//!
//! A query changes nothing except which inodes are pinned. Queries are sent in batches in
//! [`Request::Query`](super::metadata::Request::Query).

use std::time::Duration;

use bincode::{Decode, Encode};

use super::keys::Lent;
use super::survey::{Page, Step};
use crate::types::{
    Attr, Conflict, DataVersion, Extent, FileKind, Gates, Ino, LockRequest, OpSeq, Sealing,
    SessionId, StripeRecord, Timestamp, VolumeId,
};

/// So often a mount lists something of each snapshot in which it has had something open. That keeps the snapshot.
pub const OPEN_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);

/// A question.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Query {
    /// The inode with that name. Answered by [`Answer::Attr`].
    Lookup { parent: Ino, name: Vec<u8> },
    /// An inode's attributes. Answered by [`Answer::Attr`].
    Attr { ino: Ino },
    /// Keep this inode although its last name may go: it is open. Answered by [`Answer::Map`] of its
    /// beginning.
    Open {
        ino: Ino,
        /// Rises with each open of the inode by this session.
        generation: u64,
    },
    /// The part of a file's map that touches a range. Answered by [`Answer::Map`].
    Map {
        ino: Ino,
        /// First byte.
        offset: u64,
        /// Bytes.
        length: u64,
        /// The version that the client has cached: if it is still current, no extents are sent.
        known: Option<DataVersion>,
    },
    /// Entries of a directory. Answered by [`Answer::Entries`].
    ReadDir {
        dir: Ino,
        /// [`DirEntry::next`] of the last entry that was read, 0 at the beginning.
        after: u64,
        /// Most entries wanted, at most 1,024.
        limit: u32,
        /// Whether attributes are wanted too.
        attrs: bool,
    },
    /// Where a symbolic link points. Answered by [`Answer::Bytes`].
    ReadLink {
        /// The link.
        ino: Ino,
    },
    /// The value of an extended attribute. Answered by [`Answer::Bytes`].
    GetXattr {
        ino: Ino,
        /// The attribute.
        name: Vec<u8>,
    },
    /// The names of all extended attributes. Answered by [`Answer::Names`].
    ListXattr { ino: Ino },
    /// What keeps a lock from being taken. Answered by [`Answer::Lock`].
    Lock {
        /// Who asks: its owner's own locks are in nobody's way.
        session: SessionId,
        /// What it would like.
        request: LockRequest,
    },
    /// How full the volume of an inode is. Answered by [`Answer::Space`].
    Space { ino: Ino },
    /// The snapshots of the volume that an inode lies in. Answered by [`Answer::Snapshots`].
    Snapshots { ino: Ino },
    /// Whether room for the volume of an inode is being made: what was removed is still on servers, or a history gives way.
    /// Answered by [`Answer::Freeing`].
    Freeing { ino: Ino },
    /// Another question (about names, inodes, attributes or maps), answered as it was when a snapshot was made. When that
    /// was deleted, the answer is [`Errno::Stale`](crate::types::Errno::Stale).
    AsOf {
        /// The snapshot.
        snapshot: SnapshotId,
        /// The question.
        query: Box<Self>,
    },
    /// Which volumes are encrypted. That stays true until the session has to attach itself again. Answered by [`Answer::Encrypted`].
    Encrypted,
    /// A key of an encrypted volume: that one, or the newest. Answered by [`Answer::Key`].
    Key { volume: VolumeId, birth: Option<OpSeq> },
    /// The permissions that guard an inode in a snapshot. Answered by [`Answer::Gates`]. Level 4.
    Gates {
        snapshot: SnapshotId,
        /// The directory whose snapshots were entered.
        entered: Ino,
        /// The directory in which the inode was found. It matters for a file with several names.
        dir: Ino,
        ino: Ino,
    },
    /// One page of a survey. Answered by [`Answer::Survey`]. Level 4.
    Survey(Step),
}

/// Which snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode)]
pub struct SnapshotId {
    /// The volume.
    pub volume: VolumeId,
    /// The action after which it was made.
    pub op: OpSeq,
}

/// A snapshot of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SnapshotEntry {
    /// Which it is.
    pub id: SnapshotId,
    /// Its name.
    pub name: String,
    /// When it was made.
    pub time: Timestamp,
}

/// The answer to a [`Query`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Answer {
    Attr(Attr),
    /// A part of a map.
    Map(MapSlice),
    /// Entries of a directory.
    Entries {
        /// The directory's own parent.
        parent: Ino,
        entries: Vec<DirEntry>,
        /// Whether there are no more after them.
        end: bool,
    },
    /// A value.
    Bytes(Vec<u8>),
    /// Several values.
    Names(Vec<Vec<u8>>),
    /// The first lock in the way, if there is one.
    Lock(Option<Conflict>),
    /// How full a volume is.
    Space(Space),
    /// The snapshots of a volume, the oldest first.
    Snapshots(Vec<SnapshotEntry>),
    /// Whether that is so.
    Freeing(bool),
    Encrypted(Vec<(VolumeId, Sealing)>),
    Key(Lent),
    Gates(Gates),
    Survey(Page),
}

/// A part of a file's map.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct MapSlice {
    /// The file as it is now.
    pub attr: Attr,
    /// `None` when the version that the client named is still current.
    pub extents: Option<Extents>,
}

/// Extents and the stripes they lie in.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Extents {
    /// The map is told from here (the offset asked for) ...
    pub from: u64,
    /// ... to here: extents that begin at or after it were left out. At least one extent is told, and
    /// `u64::MAX` means that there are no more.
    pub to: u64,
    /// The extents in ascending order; the first may begin before `from`.
    pub extents: Vec<Extent>,
    /// Every stripe that they name, once, in ascending order.
    pub stripes: Vec<StripeRecord>,
}

/// One name in a directory.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct DirEntry {
    pub name: Vec<u8>,
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// Where to go on reading after this entry; always above 2.
    pub next: u64,
    /// Its attributes, if they were asked for and nobody else holds it.
    pub attr: Option<Attr>,
}

/// How full a volume is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Space {
    /// Bytes that are there and bytes that can be written: of the volume, if it has a quota, else of all that its servers hold.
    pub total_bytes: u64,
    /// Bytes of user data that can still be written.
    pub free_bytes: u64,
    /// The volume's inodes.
    pub inodes: u64,
    /// How many more it may have; `None`: there is no limit.
    pub inodes_free: Option<u64>,
}

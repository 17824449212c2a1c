//! Queries: the requests with which clients read names, attributes and the location of file data.
//!
//! A query changes nothing except which inodes are pinned. Queries are sent in batches in
//! [`Request::Query`](super::metadata::Request::Query).

use std::time::Duration;

use bincode::{Decode, Encode};

use super::feed;
use super::keys::Lent;
use super::path::Component;
use super::survey::{Page, Step};
use crate::types::{
    Attr, Conflict, DataVersion, Extent, FileKind, Gates, Ino, LockRequest, OpSeq, Sealing,
    SessionId, StripeRecord, Timestamp, VolumeId,
};

/// The interval at which a mount sends a listing query for each snapshot in which it has had a file
/// open. The query keeps the snapshot from being dropped.
pub const OPEN_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(60);

/// Begins the name of a *part*: the share of a nested volume in a named snapshot of a volume above
/// it. The ID of that volume follows. A part is at the same position in the log as its snapshot.
pub const PART: char = '/';

/// Reading this attribute of a file, followed by `DIRECTORY.SNAPSHOT`, gives the file's path in that
/// snapshot. The path begins in the directory, which is given by its inode number.
pub const EARLIER_PATH_ATTRIBUTE: &str = "user.okapifs.was.";

/// This attribute of a file in a snapshot is the number of names that the file has now. It is not
/// a `user.` attribute, because links and devices have none of those.
pub const PRESENT_LINKS_ATTRIBUTE: &str = "system.okapifs.links";

/// A request to read metadata.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Query {
    /// The inode with that name. Answered by [`Answer::Attr`].
    Lookup { parent: Ino, name: Vec<u8> },
    /// An inode's attributes. Answered by [`Answer::Attr`].
    Attr { ino: Ino },
    /// Pin an open inode, so that it survives the removal of its last name. Answered by
    /// [`Answer::Map`] for the beginning of the file.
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
        /// The length in bytes.
        length: u64,
        /// The version that the client has cached: if it is still current, no extents are sent.
        known: Option<DataVersion>,
    },
    /// Entries of a directory. Answered by [`Answer::Entries`].
    ReadDir {
        dir: Ino,
        /// [`DirEntry::next`] of the last entry that was read, 0 at the beginning.
        after: u64,
        /// The maximum number of entries to return, up to 1,024.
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
    /// Find a lock that conflicts with a request. Answered by [`Answer::Lock`].
    Lock {
        /// The caller's session. An owner's own locks never conflict with its request.
        session: SessionId,
        /// The lock to test.
        request: LockRequest,
    },
    /// How full the volume of an inode is. Answered by [`Answer::Space`].
    Space { ino: Ino },
    /// The snapshots of the volume that an inode lies in. Answered by [`Answer::Snapshots`].
    Snapshots { ino: Ino },
    /// Whether space is being freed for an inode's volume: servers still have removed data to
    /// delete, or history is being dropped. Answered by [`Answer::Freeing`].
    Freeing { ino: Ino },
    /// Run a query about names, inodes, attributes or maps against a snapshot. Fails with
    /// [`Errno::Stale`](crate::types::Errno::Stale) if the snapshot was deleted.
    AsOf {
        /// The snapshot.
        snapshot: SnapshotId,
        /// The query to run.
        query: Box<Self>,
    },
    /// The list of encrypted volumes. It stays valid until the session has to attach again.
    /// Answered by [`Answer::Encrypted`].
    Encrypted,
    /// The key of an encrypted volume with the given `birth`, or the newest key for `None`.
    /// Answered by [`Answer::Key`].
    Key { volume: VolumeId, birth: Option<OpSeq> },
    /// The permissions that guard an inode in a snapshot. Answered by [`Answer::Gates`].
    Gates {
        snapshot: SnapshotId,
        /// The directory whose snapshots were entered.
        entered: Ino,
        /// The directory in which the inode was found. It matters for a file with several names.
        dir: Ino,
        ino: Ino,
    },
    /// One page of a survey. Answered by [`Answer::Survey`].
    Survey(Step),
    /// The changes below a directory since the cursor, or a first cursor. It never waits for
    /// changes. Answered by [`Answer::Changes`].
    Changes { dir: Ino, cursor: Option<feed::Cursor> },
    /// The first of an inode's names, unless it has none, or that name is outside the client's
    /// subtree. Answered by [`Answer::FirstName`]. Level 7.
    FirstName { ino: Ino },
}

/// Identifies a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode)]
pub struct SnapshotId {
    /// The volume.
    pub volume: VolumeId,
    /// The last command that the snapshot includes.
    pub op: OpSeq,
}

/// A snapshot of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SnapshotEntry {
    /// The snapshot's id.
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
        /// True if no more entries follow.
        end: bool,
    },
    /// A symbolic link's target, or an extended attribute's value.
    Bytes(Vec<u8>),
    /// The names of an inode's extended attributes.
    Names(Vec<Vec<u8>>),
    /// The first conflicting lock, if there is one.
    Lock(Option<Conflict>),
    /// How full a volume is.
    Space(Space),
    /// The snapshots of a volume, the oldest first.
    Snapshots(Vec<SnapshotEntry>),
    /// True if space is being freed.
    Freeing(bool),
    Encrypted(Vec<(VolumeId, Sealing)>),
    Key(Lent),
    Gates(Gates),
    Survey(Page),
    Changes(feed::Page),
    FirstName(Option<Component>),
}

/// A part of a file's map.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct MapSlice {
    /// The file's current attributes.
    pub attr: Attr,
    /// `None` when the version that the client named is still current.
    pub extents: Option<Extents>,
}

/// Extents and the stripes that contain them.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Extents {
    /// The start of the range that this reply covers, which is the requested offset.
    pub from: u64,
    /// The end of that range: extents that begin at or after it were omitted. The range includes at
    /// least one extent, and `u64::MAX` means that there are no more.
    pub to: u64,
    /// The extents in ascending order; the first may begin before `from`.
    pub extents: Vec<Extent>,
    /// The stripes that contain the extents, in ascending order and without duplicates.
    pub stripes: Vec<StripeRecord>,
}

/// One name in a directory.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct DirEntry {
    pub name: Vec<u8>,
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// The position at which a listing resumes after this entry; always above 2.
    pub next: u64,
    /// The inode's attributes, if they were requested and no other session holds its grant.
    pub attr: Option<Attr>,
}

/// How full a volume is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Space {
    /// Used plus free bytes. This refers to the volume if it has a quota, and otherwise to all data
    /// on its servers.
    pub total_bytes: u64,
    /// Bytes of user data that can still be written.
    pub free_bytes: u64,
    /// The number of inodes in the volume.
    pub inodes: u64,
    /// The number of inodes that can still be created; `None` if there is no limit.
    pub inodes_free: Option<u64>,
}

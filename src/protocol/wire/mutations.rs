//! Mutations: the requests with which clients change the namespace.
//!
//! Each change is an [`Op`], and they are sent in batches in
//! [`Request::Mutate`](super::metadata::Request::Mutate). Each occupies a slot of the session, so a
//! mutation whose reply was lost can be sent again and is still applied only once.

use bincode::{Decode, Encode};

use super::compaction::Relocate;
use super::deferred_ops::DeferredOp;
use super::locks::SetLock;
use super::lost_attrs::LostAttrs;
use super::queries::SnapshotId;
use crate::types::{
    Attr, DataVersion, Epoch, Errno, FileKind, Ino, LockRequest, LockTable, OpSeq, Slot, SlotSeq,
    StripeId, StripePiece, StripeRecord, Timestamp, VolumeId, limits, sealed,
};

/// One change, in a slot.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Mutation {
    /// The slot, below `SESSION_SLOTS`. Only one operation at a time is in flight in it.
    pub slot: Slot,
    /// One higher than the slot's previous sequence number, or unchanged for a retry.
    pub seq: SlotSeq,
    /// The change to apply.
    pub op: Op,
}

/// The only unsaved piece of a closed file. The file is complete once it contains this piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LastPiece {
    /// The stripe whose commit is in flight.
    pub stripe: StripeId,
    /// The piece's offset in the file.
    pub offset: u64,
}

/// A change to the namespace.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Op {
    /// Create an inode and its directory entry. Answered by [`Reply::Inode`], or by
    /// [`Reply::HeldDirectory`].
    Create(Create),
    /// Create a regular file without a name (`O_TMPFILE`). It is deleted when its creator unpins
    /// it. Answered by [`Reply::Inode`].
    TmpFile(TmpFile),
    /// Add a hard link to a file, or give a first name to a temporary file that this session has
    /// created. Answered by [`Reply::Inode`].
    Link {
        /// The file (not a directory).
        ino: Ino,
        /// The directory of the new name.
        parent: Ino,
        name: Vec<u8>,
    },
    /// Remove a name of something that is not a directory. Answered by [`Reply::Removed`].
    Unlink { parent: Ino, name: Vec<u8> },
    /// Remove an empty directory. Answered by [`Reply::Removed`].
    Rmdir {
        /// The parent directory.
        parent: Ino,
        name: Vec<u8>,
    },
    /// Rename an entry. By default, it replaces any entry that has the new name. Answered by
    /// [`Reply::Renamed`].
    Rename(Rename),
    /// Change attributes other than the size; the ctime becomes the command's time. Answered by
    /// [`Reply::Inode`].
    SetAttr { ino: Ino, changes: AttrChanges },
    /// Report that a file was read. If an update is due ([`Attr::is_access_due`]), the atime is set
    /// to `time`. The ctime does not change. Answered by [`Reply::Inode`].
    Accessed {
        ino: Ino,
        /// The time of the read by the reader's clock, so that the atime that its programs have
        /// seen does not change a moment later. If it contradicts the monitors' clock, their time
        /// is used.
        time: Timestamp,
    },
    /// Set a file's size. Shrinking discards the data beyond it, and growing adds a hole. The
    /// caller holds the exclusive grant. Answered by [`Reply::Inode`].
    Truncate {
        ino: Ino,
        size: u64,
        /// The new mtime; `None` leaves it unchanged (as `fallocate` does).
        mtime: Option<Timestamp>,
    },
    /// Punch a hole of whole blocks, without changing the size. The caller holds the exclusive
    /// grant, and has zeroed any partial blocks at the edges. Answered by [`Reply::Inode`].
    Punch {
        ino: Ino,
        /// The hole's offset, a multiple of the block size.
        offset: u64,
        /// The hole's length in bytes, a multiple of the block size.
        length: u64,
        mtime: Timestamp,
    },
    /// Let a range of `to` share the extents of a range of `from` (`copy_file_range`); offsets are
    /// whole blocks, the length is whole blocks or reaches the end of `from`. The caller holds the
    /// exclusive grant of both. Answered by [`Reply::Inode`] of `to`.
    Clone(CloneRange),
    /// Set an extended attribute. Answered by [`Reply::Inode`].
    SetXattr {
        ino: Ino,
        /// The attribute.
        name: Vec<u8>,
        value: Vec<u8>,
        /// Whether the attribute must or must not exist already.
        mode: XattrMode,
        /// True if setting an ACL clears the setgid bit, because the caller is not in the file's
        /// group.
        takes_setgid: bool,
    },
    /// Remove an extended attribute. Answered by [`Reply::Inode`].
    RemoveXattr {
        ino: Ino,
        /// The attribute.
        name: Vec<u8>,
    },
    /// Add a new stripe's pieces to their files. All its shards are already durable. Answered by
    /// [`Reply::Committed`].
    Commit(Commit),
    /// Replace existing extents with the pieces of a new stripe. Only the files' extent maps
    /// change. Answered by [`Reply::Relocated`], or by [`Errno::TooBig`] if too many records would
    /// change.
    Relocate(Relocate),
    /// Take the exclusive grant of a file. When another session holds it, the monitor recalls it
    /// first. Answered by [`Reply::Inode`].
    Acquire { ino: Ino },
    /// Return the exclusive grant, after all changes have been committed. Answered by
    /// [`Reply::Done`].
    Release { ino: Ino },
    /// The MD5 of the whole content, computed at that version; ignored when the content has changed
    /// since. Answered by [`Reply::Done`].
    SetMd5 { ino: Ino, dv: DataVersion, md5: [u8; 16] },
    /// Reserve quota in a volume for data that the client is about to buffer. This replaces the
    /// session's previous reservation. Answered by [`Reply::Reserved`].
    Reserve(Reserve),
    /// Acquire or release a lock without waiting. Answered by [`Reply::Done`], or by
    /// [`Errno::WouldBlock`] if another owner holds a conflicting lock.
    Lock(SetLock),
    /// A fresh range of `INODE_RANGE` inode numbers. Answered by [`Reply::Range`].
    LeaseInodes,
    /// A fresh range of `STRIPE_RANGE` stripe ids. Answered by [`Reply::Range`].
    LeaseStripes {
        /// For each of the session's stripe ids below this one, the commit was answered or the id
        /// was abandoned. Those ranges are closed, and their shards without a stripe record are
        /// garbage.
        done_below: StripeId,
    },
    /// Promise that the session will commit no more stripes below `done_below`. Shards of those
    /// stripes that no file needs are garbage. Answered by [`Reply::Done`].
    CloseStripes {
        /// For each of the session's stripe ids below this one, the commit was answered or the id
        /// was abandoned.
        done_below: StripeId,
    },
    /// Like [`Clone`](Self::Clone), but the source is a file in a snapshot of the same volume. The
    /// caller needs only the exclusive grant of `to`. Fails with
    /// [`Errno::Stale`](crate::types::Errno::Stale) if the snapshot was deleted.
    CloneAsOf {
        /// The snapshot.
        snapshot: SnapshotId,
        range: CloneRange,
    },
    /// Save attribute changes that the holder of the files' grants has already shown to its
    /// programs; at most `STRIPE_PIECES_MAX`. A file that the caller does not hold is skipped, just
    /// as the following commit skips its pieces. Answered by [`Reply::Done`].
    SetHeld(Vec<HeldAttrs>),
    /// At most `DEFERRED_OPS_MAX` deferred operations, in directories that are delegated to the
    /// caller. All are applied or none. The caller gets leases on the inodes that they create.
    /// Answered by [`Reply::Done`].
    Steps(Vec<DeferredOp>),
    /// Replays a deferred operation on a name after its delegation has ended. It keeps its time and
    /// its inode number, which an evicted session of the same client may have leased. Answered by
    /// [`Reply::Done`].
    Redo(DeferredOp),
    /// Request the delegation of an existing directory, in order to remove and rename its entries.
    /// Answered by [`Reply::Held`], or by [`Errno::Busy`] if other clients use it.
    /// [`Self::Release`] must follow either way.
    Hold { dir: Ino },
    /// Takes the place of a mutation whose process has died. Answered by that mutation's reply if
    /// it was applied. Otherwise it never will be, and the answer is [`Errno::Stale`].
    Cancel,
    /// Replays a deferred change of attributes, except for attributes that another client has set
    /// since. Answered by [`Reply::Inode`].
    RedoAttrs(Box<LostAttrs>),
    /// Like [`Clone`](Self::Clone), without the grant of `from`. Fails with [`Errno::Busy`] if that
    /// file has another version, or if another session holds it.
    CloneVersion { dv: DataVersion, range: CloneRange },
    /// Request a file's lock delegation, under which the mount decides all its locks. Answered by
    /// [`Reply::Locks`], or by [`Errno::Busy`] if other sessions lock the file too.
    HoldLocks { ino: Ino },
    /// Return a lock delegation with the locks that are held now, which replace the stored ones.
    /// It has no effect without the delegation. Answered by [`Reply::Done`].
    ReturnLocks { ino: Ino, locks: Vec<LockRequest> },
    /// Reserve more of the file quota of a directory's volume, for deferred creations. Answered by
    /// [`Reply::InodesReserved`].
    ReserveInodes { dir: Ino },
    /// Give up all inodes that the session has reserved. Answered by [`Reply::Done`].
    ReturnInodes,
    /// Like [`Hold`](Self::Hold), in order to set the attributes of the directory and its files. It
    /// is also allowed with a subtree or a file quota.
    HoldAttrs { dir: Ino },
    /// Replace the session's locks on a file with the listed locks that are intact: this mount has
    /// had them, and no other mount has taken a conflicting lock since. They are set in order,
    /// unless the file was freed. It never waits. Answered by [`Reply::Taken`].
    Reclaim { ino: Ino, locks: Vec<LockRequest> },
    /// Like [`SetAttr`](Self::SetAttr), for a change of owner or group. It fails with
    /// [`Errno::Busy`] if the file has setuid, setgid or capabilities, which the mount must first
    /// clear under the grant.
    SetOwner { ino: Ino, changes: AttrChanges },
    /// Like [`Reserve`](Self::Reserve), but the needed bytes are granted beyond the quota too. It is
    /// for data from memory mappings, whose program may have no call left that could fail.
    Overdraw(Reserve),
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Create {
    pub parent: Ino,
    pub name: Vec<u8>,
    /// The new inode's number, from a range leased to the session.
    pub ino: Ino,
    /// Its type.
    pub kind: FileKind,
    /// Permission, setuid, setgid and sticky bits, as asked for.
    pub mode: u16,
    /// The permission bits to clear, unless the directory has a default ACL.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// Group; a directory with the setgid bit overrides it.
    pub gid: u32,
    /// Device number of a device node, else 0.
    pub rdev: u32,
    /// Target of a symbolic link, else empty.
    pub target: Vec<u8>,
    /// For a regular file: the same call opens it, so the creator gets the exclusive grant and a
    /// pin (generation 1). For a directory: the creator requests its delegation.
    pub open: bool,
}

impl Create {
    pub fn wants_delegation(&self) -> bool {
        self.open && self.kind == FileKind::Directory
    }

    /// Returns the new inode's attributes, before the umask and ACLs are applied. Clients show the
    /// inode before the monitors have created it, so both use this function. In a setgid directory,
    /// the inode inherits the group, and a subdirectory also inherits the bit.
    pub fn attr(&self, parent: &Attr, time: Timestamp) -> Attr {
        let inherits = parent.inherited_group().is_some();
        let is_directory = self.kind == FileKind::Directory;
        let is_device = matches!(self.kind, FileKind::CharDevice | FileKind::BlockDevice);
        Attr {
            ino: self.ino,
            kind: self.kind,
            mode: self.mode & 0o7777 | if inherits && is_directory { Attr::SETGID } else { 0 },
            uid: self.uid,
            gid: parent.inherited_group().unwrap_or(self.gid),
            size: self.target.len() as u64,
            stored: 0,
            nlink: if is_directory { 2 } else { 1 },
            rdev: if is_device { self.rdev } else { 0 },
            atime: time,
            mtime: time,
            ctime: time,
            crtime: time,
            dv: DataVersion(0),
            birth: parent.birth,
            volume: parent.volume,
            md5: None,
            xattrs: 0,
        }
    }

    /// Rejects a request that would be invalid in any directory.
    pub fn check(&self, is_sealed: bool) -> Result<(), Errno> {
        check_name(&self.name)?;
        let target_fits = match self.kind {
            FileKind::Symlink => {
                let length =
                    if is_sealed { sealed::text_bytes(&self.target) } else { self.target.len() };
                (1..=limits::SYMLINK_MAX).contains(&length) && !self.target.contains(&0)
            }
            _ => self.target.is_empty(),
        };
        let can_be_held = matches!(self.kind, FileKind::Regular | FileKind::Directory);
        if target_fits && (can_be_held || !self.open) { Ok(()) } else { Err(Errno::Invalid) }
    }
}

/// Returns true if the name is too long for any directory, even one with encrypted names.
pub fn is_too_long(name: &[u8]) -> bool {
    name.len() > limits::NAME_MAX && !sealed::is_name(name)
}

/// Rejects a name that is not valid for a directory entry.
pub fn check_name(name: &[u8]) -> Result<(), Errno> {
    if is_too_long(name) {
        return Err(Errno::NameTooLong);
    }
    let special = name.is_empty() || name == b"." || name == b"..";
    if special || name.contains(&b'/') || name.contains(&0) {
        return Err(Errno::Invalid);
    }
    Ok(())
}

/// See [`Op::TmpFile`]. The creator gets the exclusive grant and a pin (generation 1) with it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TmpFile {
    /// The directory from which the file gets its volume, group and default ACL, as if it had a
    /// name there.
    pub parent: Ino,
    /// The new inode's number, from a range leased to the session.
    pub ino: Ino,
    /// Permission, setuid, setgid and sticky bits, as asked for.
    pub mode: u16,
    /// The permission bits to clear, unless the directory has a default ACL.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// Group; a directory with the setgid bit overrides it.
    pub gid: u32,
    /// True if the creator may give the file a name ([`Op::Link`]) while the file is open.
    pub linkable: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Rename {
    /// The source directory.
    pub parent: Ino,
    pub name: Vec<u8>,
    /// The destination directory.
    pub new_parent: Ino,
    /// The name in the destination directory.
    pub new_name: Vec<u8>,
    /// How to treat an existing entry with the new name.
    pub mode: RenameMode,
}

/// How a rename treats an existing entry with the new name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum RenameMode {
    Replace,
    /// Refuse (`RENAME_NOREPLACE`).
    NoReplace,
    /// Swap the two entries (`RENAME_EXCHANGE`).
    Exchange,
    /// Leave a whiteout under the old name (`RENAME_WHITEOUT`).
    Whiteout(Whiteout),
}

/// A character device with the number 0:0, by which overlayfs hides a name of a lower layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Whiteout {
    /// The whiteout's inode number, from a range leased to the session.
    pub ino: Ino,
    pub uid: u32,
    pub gid: u32,
    /// Whether the rename may replace an entry.
    pub replaces: bool,
}

impl RenameMode {
    /// Returns true if an entry that has the new name is removed.
    pub fn replaces(self) -> bool {
        matches!(self, Self::Replace | Self::Whiteout(Whiteout { replaces: true, .. }))
    }
}

impl Rename {
    /// Returns the creation of the whiteout that this rename leaves.
    pub fn whiteout(&self) -> Option<Create> {
        let RenameMode::Whiteout(Whiteout { ino, uid, gid, .. }) = self.mode else { return None };
        let (parent, name, kind) = (self.parent, self.name.clone(), FileKind::CharDevice);
        Some(Create {
            parent,
            name,
            ino,
            kind,
            mode: 0,
            umask: 0,
            uid,
            gid,
            rdev: 0,
            target: Vec::new(),
            open: false,
        })
    }
}

/// Attributes to change; `None` leaves one as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct AttrChanges {
    /// Permission bits.
    pub mode: Option<u16>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Last access.
    pub atime: Option<Timestamp>,
    /// Last change of content.
    pub mtime: Option<Timestamp>,
}

impl AttrChanges {
    pub fn apply_to(&self, attr: &mut Attr) {
        attr.mode = self.mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = self.uid.unwrap_or(attr.uid);
        attr.gid = self.gid.unwrap_or(attr.gid);
        attr.atime = self.atime.unwrap_or(attr.atime);
        attr.mtime = self.mtime.unwrap_or(attr.mtime);
    }
}

/// See [`Op::SetHeld`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct HeldAttrs {
    pub ino: Ino,
    pub changes: AttrChanges,
    /// The ctime by the holder's clock, as for writes. It must not change later, or git would
    /// consider the file modified.
    pub ctime: Timestamp,
}

impl HeldAttrs {
    pub fn apply_to(&self, attr: &mut Attr) {
        self.changes.apply_to(attr);
        attr.ctime = attr.ctime.max(self.ctime);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Reserve {
    pub volume: VolumeId,
    /// The total number of bytes needed; a partial reservation is of no use. A lower value than
    /// before releases the difference.
    pub bytes: u64,
    /// Extra bytes to reserve if plenty of quota is left.
    pub ahead: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum XattrMode {
    /// Create or replace.
    Set,
    /// Fail if the attribute exists.
    Create,
    /// Fail if the attribute does not exist.
    Replace,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CloneRange {
    /// The file that is read.
    pub from: Ino,
    /// The offset in `from`, a multiple of the block size.
    pub from_offset: u64,
    /// The file that is written.
    pub to: Ino,
    /// The offset in `to`, a multiple of the block size.
    pub to_offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// The new mtime of `to`.
    pub mtime: Timestamp,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Commit {
    /// The stripe; its id is from a range leased to the session.
    pub stripe: StripeRecord,
    /// The epoch at which each server acknowledged its shard, by shard index.
    pub epochs: Vec<Epoch>,
    /// The pieces, at least 1, at most `STRIPE_PIECES_MAX`.
    pub pieces: Vec<CommitPiece>,
}

/// One piece of a stripe that is being committed. Its file grows to at least the piece's end, and
/// the file's `dv` rises by one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CommitPiece {
    /// The file and byte range.
    pub piece: StripePiece,
    /// The time of the write; `None` if the program has since set the mtime explicitly.
    pub mtime: Option<Timestamp>,
    /// MD5 of the whole file after this piece, when the writer knows it.
    pub md5: Option<[u8; 16]>,
    /// True if the writer also returns the exclusive grant, provided that the piece is accepted.
    pub release: bool,
}

/// The result of committing one piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum PieceOutcome {
    /// The piece is now part of the file.
    Accepted {
        /// The file's new version.
        dv: DataVersion,
        /// The `birth` of the new extent.
        birth: OpSeq,
    },
    /// The session does not hold the exclusive grant (any more).
    GrantRevoked,
    /// There is no such file (any more).
    FileGone,
    /// The volume's quota is used up.
    OverQuota,
}

/// The result of a successful mutation.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Reply {
    /// The operation has no result to return.
    Done,
    /// The inode's attributes after the change.
    Inode(Attr),
    /// An entry was removed.
    Removed(Removed),
    /// An entry was renamed.
    Renamed {
        /// The renamed inodes: usually one, two after an exchange, and none if both names referred
        /// to the same inode.
        moved: Vec<Attr>,
        /// The inode that previously had the new name, if it was replaced.
        replaced: Option<Removed>,
    },
    /// One outcome per piece, in order.
    Committed(Vec<PieceOutcome>),
    /// The number of pieces that were applied. The others were skipped, because the extents that
    /// they should replace have changed.
    Relocated { pieces: u32 },
    /// The session's reservation. If it is smaller than requested, too little quota is left, and
    /// the previous reservation still applies.
    Reserved {
        /// The total number of bytes now reserved.
        bytes: u64,
    },
    /// The numbers `first .. first + count` are leased to the session.
    Range {
        /// The first number in the range.
        first: u64,
        count: u64,
    },
    /// A directory was created, and is delegated to its creator until [`Op::Release`].
    HeldDirectory(Attr),
    /// The directory is delegated to the caller until [`Op::Release`].
    Held {
        /// The directory's parent.
        parent: Ino,
    },
    /// A file's locks, which are delegated to the caller until [`Op::ReturnLocks`].
    Locks(LockTable),
    /// Like [`Self::HeldDirectory`], in a volume with a file quota. Each deferred creation in or
    /// below the directory needs an inode from [`Op::ReserveInodes`].
    HeldUnderQuota(Attr),
    /// The number of inodes that were added to the reservation. It is zero near the limit.
    InodesReserved(u64),
    /// The indexes of the locks in an [`Op::Reclaim`] that are not intact, in ascending order.
    Taken(Vec<u32>),
}

impl Reply {
    /// Returns false for a commit of which a piece was refused.
    pub fn is_complete(&self) -> bool {
        let Self::Committed(outcomes) = self else { return true };
        outcomes.iter().all(|outcome| matches!(outcome, PieceOutcome::Accepted { .. }))
    }
}

/// An inode has lost a name.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Removed {
    /// The inode as it is now; [`Attr::nlink`] counts the names that are left.
    pub attr: Attr,
    /// True if other sessions have the inode open. Writes to it then still matter, even if it has
    /// no name left.
    pub open_elsewhere: bool,
}

impl Removed {
    /// Returns true if no other client can read the file any more.
    pub fn is_gone(&self) -> bool {
        self.attr.nlink == 0 && !self.open_elsewhere
    }
}

//! Mutations: the requests with which clients change the namespace.
//!
//! Each change is an [`Op`], and they are sent in batches in
//! [`Request::Mutate`](super::metadata::Request::Mutate). Each occupies a slot of the session, so a
//! mutation whose reply was lost can be sent again and is still applied only once.

use std::ops::Range;

use bincode::{Decode, Encode};

use super::compaction::Relocate;
use super::deferred_ops::DeferredOp;
use super::locks::SetLock;
use super::lost_attrs::LostAttrs;
use super::queries::SnapshotId;
use crate::types::level::{CANCEL_LEVEL, REDO_ATTRS_LEVEL, WHITEOUT_LEVEL};
use crate::types::{
    Attr, DataVersion, Epoch, Errno, FileKind, Ino, OpSeq, Slot, SlotSeq, StripeId, StripePiece,
    StripeRecord, Timestamp, VolumeId, limits, sealed,
};

/// One change, in a slot.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Mutation {
    /// The slot, below `SESSION_SLOTS`. Only one operation at a time is in flight in it.
    pub slot: Slot,
    /// One more than the slot's last operation, or the same when it is sent again.
    pub seq: SlotSeq,
    /// What is to be done.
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
    /// A new inode and its entry. Answered by [`Reply::Inode`], or by [`Reply::HeldDirectory`].
    Create(Create),
    /// A regular file without a name (`O_TMPFILE`). It goes with its creator's pin. Answered by [`Reply::Inode`].
    TmpFile(TmpFile),
    /// One more name for a file; the first one, for one that the session has made without. Answered by
    /// [`Reply::Inode`].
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
        /// The directory it is in.
        parent: Ino,
        name: Vec<u8>,
    },
    /// Rename, replacing what has the new name unless told otherwise. Answered by [`Reply::Renamed`].
    Rename(Rename),
    /// Change attributes other than the size; the ctime becomes the command's time. Answered by [`Reply::Inode`].
    SetAttr { ino: Ino, changes: AttrChanges },
    /// The file was read: if that is to be written down ([`Attr::is_access_due`]), its atime becomes that time. The
    /// ctime stays. Answered by [`Reply::Inode`].
    Accessed {
        ino: Ino,
        /// When, by the clock of whoever read: what was shown there is not to change a moment later. Where it
        /// contradicts the monitors' clock, theirs counts.
        time: Timestamp,
    },
    /// Set the size: what is beyond it goes; a longer file gets a hole. The caller holds the exclusive grant.
    /// Answered by [`Reply::Inode`].
    Truncate {
        ino: Ino,
        size: u64,
        /// The new mtime; `None` leaves it (as `fallocate` does).
        mtime: Option<Timestamp>,
    },
    /// Make a hole; whole blocks only, the caller has written zeros over ragged edges. The caller holds the
    /// exclusive grant. The size stays. Answered by [`Reply::Inode`].
    Punch {
        ino: Ino,
        /// First byte, a multiple of the block.
        offset: u64,
        /// Bytes, a multiple of the block.
        length: u64,
        mtime: Timestamp,
    },
    /// Let a range of `to` share the extents of a range of `from` (`copy_file_range`); offsets are whole
    /// blocks, the length is whole blocks or reaches the end of `from`. The caller holds the exclusive grant
    /// of both. Answered by [`Reply::Inode`] of `to`.
    Clone(CloneRange),
    /// Set an extended attribute. Answered by [`Reply::Inode`].
    SetXattr {
        ino: Ino,
        /// The attribute.
        name: Vec<u8>,
        value: Vec<u8>,
        /// What must be the case before.
        mode: XattrMode,
        /// Whether setgid goes when this is an ACL: the caller is not of the file's group.
        takes_setgid: bool,
    },
    /// Remove an extended attribute. Answered by [`Reply::Inode`].
    RemoveXattr {
        ino: Ino,
        /// The attribute.
        name: Vec<u8>,
    },
    /// A stripe is born: all its shards are durable, these are its pieces. Answered by [`Reply::Committed`].
    Commit(Commit),
    /// A stripe is born that takes the place of extents of others: maps name it instead, and nothing else of their
    /// files changes. Answered by [`Reply::Relocated`]; by [`Errno::TooBig`] when it would change too many records.
    Relocate(Relocate),
    /// Take the exclusive grant of a file. When another session holds it, the monitor recalls it first.
    /// Answered by [`Reply::Inode`].
    Acquire { ino: Ino },
    /// Give the exclusive grant back: everything is committed. Answered by [`Reply::Done`].
    Release { ino: Ino },
    /// The MD5 of the whole content, computed at that version; ignored when the content has changed since.
    /// Answered by [`Reply::Done`].
    SetMd5 { ino: Ino, dv: DataVersion, md5: [u8; 16] },
    /// Room in a volume with a quota, for bytes that are to be buffered: the session has so many reserved from now
    /// on, whatever it had before. Answered by [`Reply::Reserved`].
    Reserve(Reserve),
    /// Take or give up a lock, at once or not at all. Answered by [`Reply::Done`]; by [`Errno::WouldBlock`] when
    /// somebody else holds what excludes it.
    Lock(SetLock),
    /// A fresh range of `INODE_RANGE` inode numbers. Answered by [`Reply::Range`].
    LeaseInodes,
    /// A fresh range of `STRIPE_RANGE` stripe ids. Answered by [`Reply::Range`].
    LeaseStripes {
        /// Every stripe id of this session below this one was answered or given up: those ranges close, and
        /// shards without a record in them are garbage.
        done_below: StripeId,
    },
    /// The session will commit none of its stripe ids below that: what servers have of them and no file needs is garbage.
    /// Answered by [`Reply::Done`].
    CloseStripes {
        /// Every id of the session below this one was answered or given up.
        done_below: StripeId,
    },
    /// [`Clone`](Self::Clone) from a file as a snapshot of the same volume shows it: the caller holds the exclusive grant of
    /// `to` alone. When the snapshot was deleted, the answer is [`Errno::Stale`](crate::types::Errno::Stale).
    CloneAsOf {
        /// The snapshot.
        snapshot: SnapshotId,
        range: CloneRange,
    },
    /// Attributes that the holder of these files has shown to its programs already; at most `STRIPE_PIECES_MAX`. A file that the
    /// caller does not hold is left out, as its pieces are by the commit that follows. Answered by [`Reply::Done`].
    SetHeld(Vec<HeldAttrs>),
    /// At most `DEFERRED_OPS_MAX` deferred operations, in directories that are delegated to the
    /// caller. All are applied or none. The caller gets leases on the inodes that they create.
    /// Answered by [`Reply::Done`].
    Steps(Vec<DeferredOp>),
    /// Replays a deferred operation on a name after its delegation has ended. It keeps its time and
    /// its inode number, which an evicted session of the same client may have leased. Answered by
    /// [`Reply::Done`].
    Redo(DeferredOp),
    /// Hold a directory that is there already, to remove and rename in it. Answered by [`Reply::Held`]; by [`Errno::Busy`] if others
    /// use it. [`Self::Release`] must follow either way.
    Hold { dir: Ino },
    /// Takes the place of a mutation whose process has died. Answered by that mutation's reply if
    /// it was applied. Otherwise it never will be, and the answer is [`Errno::Stale`]. Level 4.
    Cancel,
    /// Replays a deferred change of attributes, as far as no other client has overtaken it. Answered
    /// by [`Reply::Inode`]. Level 5.
    RedoAttrs(Box<LostAttrs>),
}

impl Op {
    /// From which level on there is such an operation.
    pub fn since(&self) -> u32 {
        match self {
            Self::CloneAsOf { .. }
            | Self::SetHeld(_)
            | Self::Steps(_)
            | Self::Redo(_)
            | Self::Hold { .. } => 3,
            Self::Create(create) if create.holds_directory() => 3,
            Self::Rename(Rename { mode: RenameMode::Whiteout(_), .. }) => WHITEOUT_LEVEL,
            Self::Cancel => CANCEL_LEVEL,
            Self::RedoAttrs(_) => REDO_ATTRS_LEVEL,
            _ => 1,
        }
    }

    /// Returns the names that this operation creates, removes or replaces, each with its directory.
    /// The names in deferred operations are not included.
    pub(crate) fn names(&self) -> Vec<(Ino, &[u8])> {
        match self {
            Self::Create(Create { parent, name, .. })
            | Self::Link { parent, name, .. }
            | Self::Unlink { parent, name }
            | Self::Rmdir { parent, name } => vec![(*parent, name)],
            Self::Rename(Rename { parent, name, new_parent, new_name, .. }) => {
                vec![(*parent, name), (*new_parent, new_name)]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the bytes of its file that a truncation or a hole punch discards.
    pub(crate) fn discarded_range(&self) -> Option<Range<u64>> {
        match *self {
            Self::Truncate { size, .. } => Some(size..u64::MAX),
            Self::Punch { offset, length, .. } => Some(offset..offset.saturating_add(length)),
            _ => None,
        }
    }

    /// Returns the deferred operations that this operation carries.
    pub fn deferred_ops(&self) -> &[DeferredOp] {
        match self {
            Self::Steps(ops) => ops,
            Self::Redo(op) => std::slice::from_ref(op),
            _ => &[],
        }
    }

    /// The name under which [`Self::deferred_ops`] was released.
    #[doc(hidden)]
    pub fn steps(&self) -> &[DeferredOp] {
        self.deferred_ops()
    }

    /// Whether it gives something back that others may wait for. It needs nobody's permission.
    pub fn gives_back(&self) -> bool {
        match self {
            Self::Release { .. }
            | Self::Commit(_)
            | Self::SetHeld(_)
            | Self::Steps(_)
            | Self::Cancel => true,
            Self::Lock(lock) => lock.request.mode.is_none(),
            _ => false,
        }
    }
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
    /// Permissions that are not given, unless the directory has a default ACL.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// Group; a directory with the setgid bit overrides it.
    pub gid: u32,
    /// Device number of a device node, else 0.
    pub rdev: u32,
    /// Target of a symbolic link, else empty.
    pub target: Vec<u8>,
    /// Whether the creator gets the exclusive grant and a pin (generation 1) with it: for regular files that
    /// are opened by the same call. Of a directory: whether its maker would like to hold it.
    pub open: bool,
}

impl Create {
    pub(crate) fn holds_directory(&self) -> bool {
        self.open && self.kind == FileKind::Directory
    }

    /// The new inode, but for umask and ACLs. Clients show it before the monitors have made it, so both ask here. Under a
    /// directory with the setgid bit the group comes from the directory, and directories hand the bit on.
    pub(crate) fn attr(&self, parent: &Attr, time: Timestamp) -> Attr {
        const SETGID: u16 = 0o2000;
        let inherits = parent.mode & SETGID != 0;
        let is_directory = self.kind == FileKind::Directory;
        let is_device = matches!(self.kind, FileKind::CharDevice | FileKind::BlockDevice);
        Attr {
            ino: self.ino,
            kind: self.kind,
            mode: self.mode & 0o7777 | if inherits && is_directory { SETGID } else { 0 },
            uid: self.uid,
            gid: if inherits { parent.gid } else { self.gid },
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

    /// Refuses what no directory could take.
    pub(crate) fn check(&self, is_sealed: bool) -> Result<(), Errno> {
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

/// Whether no directory has a name as long, even where names are sealed.
pub(crate) fn is_too_long(name: &[u8]) -> bool {
    name.len() > limits::NAME_MAX && !sealed::is_name(name)
}

/// Refuses what cannot be a name of a directory entry.
pub(crate) fn check_name(name: &[u8]) -> Result<(), Errno> {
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
    /// The directory whose volume, group and default ACL count, as if the file had a name in it.
    pub parent: Ino,
    /// The new inode's number, from a range leased to the session.
    pub ino: Ino,
    /// Permission, setuid, setgid and sticky bits, as asked for.
    pub mode: u16,
    /// Permissions that are not given, unless the directory has a default ACL.
    pub umask: u16,
    /// Owner.
    pub uid: u32,
    /// Group; a directory with the setgid bit overrides it.
    pub gid: u32,
    /// Whether its creator may give it a name ([`Op::Link`]) as long as it has it open.
    pub linkable: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Rename {
    /// The directory the entry is in.
    pub parent: Ino,
    pub name: Vec<u8>,
    /// The directory it goes to.
    pub new_parent: Ino,
    /// The name it gets.
    pub new_name: Vec<u8>,
    /// What to do with what has that name.
    pub mode: RenameMode,
}

/// What a rename does with what has the new name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum RenameMode {
    Replace,
    /// Refuse (`RENAME_NOREPLACE`).
    NoReplace,
    /// Let the two change places (`RENAME_EXCHANGE`).
    Exchange,
    /// Leave a whiteout under the old name (`RENAME_WHITEOUT`). Level 4.
    Whiteout(Whiteout),
}

/// A character device with the number 0:0, by which overlayfs hides a name of a lower layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Whiteout {
    /// Its number, from a range leased to the session.
    pub ino: Ino,
    pub uid: u32,
    pub gid: u32,
    /// Whether the rename may replace an entry.
    pub replaces: bool,
}

impl RenameMode {
    /// Returns true if an entry that has the new name is removed.
    pub(crate) fn replaces(self) -> bool {
        matches!(self, Self::Replace | Self::Whiteout(Whiteout { replaces: true, .. }))
    }
}

impl Rename {
    /// Returns the creation of the whiteout that this rename leaves.
    pub(crate) fn whiteout(&self) -> Option<Create> {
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
    pub(crate) fn apply_to(&self, attr: &mut Attr) {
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
    /// By the holder's clock, as with writes: git takes a file for changed whose ctime is not the one that it saw.
    pub ctime: Timestamp,
}

impl HeldAttrs {
    pub(crate) fn apply_to(&self, attr: &mut Attr) {
        self.changes.apply_to(attr);
        attr.ctime = attr.ctime.max(self.ctime);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Reserve {
    pub volume: VolumeId,
    /// Bytes that are wanted in all; no fewer are of use. Less than before gives the difference back.
    pub bytes: u64,
    /// Bytes beyond those that are welcome, if there is plenty.
    pub ahead: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum XattrMode {
    /// Create or replace.
    Set,
    /// Refuse when it exists.
    Create,
    /// Refuse when it does not.
    Replace,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CloneRange {
    /// The file that is read.
    pub from: Ino,
    /// Where, a multiple of the block.
    pub from_offset: u64,
    /// The file that is written.
    pub to: Ino,
    /// Where, a multiple of the block.
    pub to_offset: u64,
    /// Bytes.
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

/// One piece of a stripe that is born. Its file's size becomes at least the piece's end, its `dv` rises by
/// one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CommitPiece {
    /// Which bytes of which file.
    pub piece: StripePiece,
    /// When they were written; `None` when the program has set the mtime itself since.
    pub mtime: Option<Timestamp>,
    /// MD5 of the whole file after this piece, when the writer knows it.
    pub md5: Option<[u8; 16]>,
    /// Whether the writer gives the exclusive grant back with it (if the piece is accepted).
    pub release: bool,
}

/// What became of a piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum PieceOutcome {
    /// The piece is part of the file, whose version is now this.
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

/// What became of a change that was done.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Reply {
    /// Done; nothing more to say.
    Done,
    /// Done; the inode is now this.
    Inode(Attr),
    /// A name is gone.
    Removed(Removed),
    /// A name is another.
    Renamed {
        /// What has another name now: one inode, two where they changed places, none where both names were of one.
        moved: Vec<Attr>,
        /// What lost its name for it.
        replaced: Option<Removed>,
    },
    /// One a piece, in order.
    Committed(Vec<PieceOutcome>),
    /// This many pieces are part of their files. The extents that the others were to replace are not what they were.
    Relocated { pieces: u32 },
    /// Bytes that are reserved for the session now. When they are fewer than it asked for, there are no more,
    /// and it has what it had before.
    Reserved {
        /// Bytes.
        bytes: u64,
    },
    /// The numbers `first .. first + count` are the session's.
    Range {
        /// The first.
        first: u64,
        count: u64,
    },
    /// A directory is made, and its maker holds it until [`Op::Release`].
    HeldDirectory(Attr),
    /// The caller holds a directory until [`Op::Release`].
    Held {
        /// Where the directory lies.
        parent: Ino,
    },
}

/// An inode has lost a name.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Removed {
    /// The inode as it is now; [`Attr::nlink`] counts the names that are left.
    pub attr: Attr,
    /// Whether other sessions have it open: what is written to it is not in vain, even if it has no name left.
    pub open_elsewhere: bool,
}

impl Removed {
    /// Returns true if no other client can read the file any more.
    pub(crate) fn is_gone(&self) -> bool {
        self.attr.nlink == 0 && !self.open_elsewhere
    }
}

//! The record types of the store, one for each key family in [`keys`](super::keys).
//!
//! A record is stored as a version byte followed by the encoded value, so that later releases can
//! read the records of older ones. Fields of the key, such as an extent's inode, are not repeated
//! in the value. A record's `birth` is the [`OpSeq`] of the action that wrote it.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;
use std::ops::AddAssign;

use bincode::{Decode, Encode};
use smallvec::SmallVec;

use super::command::Outcome;
use super::courtesy::CourtesyTable;
use crate::store::{Slice, StoreError};
use okapifs_protocol::types::{
    Attr, ClientPolicy, ClusterId, DataVersion, Epoch, Errno, Extent, FileKind, Gate, Incarnation,
    Ino, KeyHash, LockTable, MonitorId, OpSeq, Position, Sealing, ServerDuty, ServerId, SessionId,
    ShardIndex, SignedNotice, SlotSeq, StorageClass, StripeId, StripeRecord, TicketKey, Timestamp,
    TokenGrant, TokenUse, VolumeId, VolumePolicy, Weight,
};
use okapifs_protocol::wire::claims::{Hold, Stage, VolumeSize};
use okapifs_protocol::wire::containers::Settings;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::metadata::ClientInfo;
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_protocol::wire::mutations::Reply;
use okapifs_protocol::wire::peers::Profile;
use okapifs_protocol::wire::quotas::{Amount, Quota};
use okapifs_protocol::wire::registry::Facts;
use okapifs_protocol::wire::retention::Weakening;
use okapifs_protocol::wire::servers::{Description, Drive, Register};
use okapifs_protocol::wire::{decode, encode_behind};

/// The size of an inode record. Few records are longer.
const TYPICAL_BYTES: usize = 256;

/// A value that is stored under a key.
pub(super) trait Record: Encode + Decode<()> {
    /// First byte of the stored form.
    const VERSION: u8 = 1;

    /// Returns the stored form.
    fn to_bytes(&self) -> Slice {
        let mut bytes = SmallVec::<u8, TYPICAL_BYTES>::new();
        bytes.push(Self::VERSION);
        encode_behind(&mut bytes, self);
        Slice::new(&bytes)
    }

    /// Decodes the output of [`Self::to_bytes`].
    fn from_bytes(bytes: &[u8]) -> Result<Self, StoreError> {
        match bytes.split_first() {
            Some((&version, value)) if version == Self::VERSION => {
                decode(value).map_err(|error| StoreError(error.to_string()))
            }
            Some((version, _)) => Err(StoreError(format!(
                "a record of version {version}, where only {} is known",
                Self::VERSION
            ))),
            None => Err(StoreError("an empty record".to_owned())),
        }
    }
}

macro_rules! records {
    ($($(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* })*) => {
        $(
            $(#[$doc])*
            #[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
            pub struct $name { $($(#[$field_doc])* pub $field: $type,)* }

            impl Record for $name {}
        )*
    };
}

/// The intended membership of a monitor.
///
/// ```text
/// Joining ──► Member ──► Replaced ──► Leaving ──► Gone
///    └──────────────────────────────────────────────▲
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum MonitorState {
    /// It has an id, but has not started with it yet.
    Joining,
    /// It should be a member.
    Member,
    /// It must leave once another monitor can replace it.
    Replaced,
    /// It must leave immediately.
    Leaving,
    /// It has been removed permanently.
    Gone,
}

records! {
    /// `I`: an inode.
    Inode {
        /// Its type.
        kind: FileKind,
        /// Permission, setuid, setgid and sticky bits.
        mode: u16,
        /// Owner.
        uid: u32,
        /// Group.
        gid: u32,
        /// As [`Attr::size`]: bytes of a file, entries of a directory, length of a link's target.
        size: u64,
        /// Bytes that extents cover.
        stored: u64,
        /// The link count. For a directory, 2 plus its subdirectories, or 0 once it is removed.
        nlink: u32,
        /// Device number.
        rdev: u32,
        /// Last access.
        atime: Timestamp,
        /// Last change of content.
        mtime: Timestamp,
        /// Last change of content or attributes.
        ctime: Timestamp,
        /// Creation.
        crtime: Timestamp,
        /// Version of the content.
        dv: DataVersion,
        /// When this record was last written.
        birth: OpSeq,
        /// The volume that it belongs to.
        volume: VolumeId,
        /// MD5 of the content at `dv`.
        md5: Option<[u8; 16]>,
        /// Directory of its first name (its own number for the root).
        parent: Ino,
        /// Its first name; the others are `LP` records.
        name: Vec<u8>,
        /// Target of a symbolic link.
        target: Vec<u8>,
        /// The size of the list of its extended attribute names, with a NUL after each.
        xattr_names: u32,
        /// The number of sessions that pin it while it has no name: its `O` records, except the one
        /// of session 0.
        pins: u32,
    }

    /// `D`: a name in a directory.
    Entry {
        /// Its inode.
        ino: Ino,
        /// Type of the inode.
        kind: FileKind,
        /// When it was written.
        birth: OpSeq,
    }

    /// `X`: an extended attribute.
    Xattr {
        value: Vec<u8>,
        /// When it was written.
        birth: OpSeq,
    }

    /// `LP`: an additional name of a file with several hard links.
    LinkName {
        /// When it was written.
        birth: OpSeq,
    }

    /// `P`: an extent. Its file offset is in the key.
    Piece {
        /// Its length in bytes.
        length: u32,
        /// The stripe that holds the data.
        stripe: StripeId,
        /// The offset in the stripe's payload.
        stripe_offset: u32,
        /// When this value was written.
        birth: OpSeq,
    }

    /// `F`: how much of a 16 MiB window of a file lies in a stripe.
    Reference {
        /// The number of extents that overlap the window, not counting the one at the start of the
        /// file.
        parts: u32,
        /// Live bytes, at least 1.
        bytes: u64,
        /// When it was last written.
        birth: OpSeq,
    }

    /// `S`: a stripe, or the tombstone of one.
    Stripe {
        /// Everything that is needed to read it.
        record: StripeRecord,
        /// The volume that its bytes are charged to.
        volume: VolumeId,
        /// Alive or dead.
        state: StripeState,
        /// Whether it was written with less parity than its volume asks for.
        thin: bool,
        /// When this record was last written.
        birth: OpSeq,
    }

    /// `R`: a server holds a shard of a stripe. It holds at most one, because shards are in
    /// different failure domains.
    Shard {
        /// The shard's index.
        index: ShardIndex,
        /// Copied from the stripe.
        thin: bool,
        /// When it was written.
        birth: OpSeq,
    }

    /// `G`: a shard that its server must delete, and has not yet reported as deleted.
    DeadShard {
        /// True if its stripe is dead, in which case the tombstone waits for this shard. Otherwise
        /// the stripe is live and places the shard elsewhere.
        of_dead: bool,
        /// When it was written.
        birth: OpSeq,
    }

    /// `H`: a record that a snapshot shows, and that has since been changed or removed.
    Old {
        /// The action that changed or removed it.
        died: OpSeq,
        /// The number of volumes with a snapshot that shows it. A volume's directory is visible in
        /// two.
        holders: u8,
        /// The record as it was stored.
        value: Vec<u8>,
    }

    /// `HG`: permissions that guard a snapshot or the old versions of a record.
    Guard {
        /// The inode that was removed, or the directory of the snapshot's volume.
        itself: Gate,
        /// Whether that inode was a directory.
        is_directory: bool,
        /// The directories above it that not every user could search.
        above: Vec<Gate>,
        /// When it was written.
        birth: OpSeq,
    }

    /// `L`: an index of the `H` records by time of death, which is in the key.
    Dead {
        /// The bytes of file data that the record keeps.
        bytes: u64,
    }

    /// `N`: a snapshot of a volume, which is the state after an action.
    Snapshot {
        /// Its name.
        name: String,
        /// When it was made, by the leader's clock.
        time: Timestamp,
        /// Whether it was deleted, and the records that only it kept are being freed.
        deleted: bool,
        /// The `L` key up to which the sweep has freed everything.
        swept: Vec<u8>,
    }

    /// `NH`: a volume that gets automatic snapshots.
    History {
        /// How many days the last snapshot of each day is kept.
        days: u32,
        /// When it was written.
        birth: OpSeq,
    }

    /// `NB`: the size of the records that a snapshot is the last one to show.
    #[derive(Default)]
    Holding {
        /// The sizes, by the first snapshot that shows the records.
        since: BTreeMap<OpSeq, Size>,
    }

    /// `ND`: the history of a volume was dropped early.
    EarlyDrop {
        /// When that last happened, by the leader's clock.
        time: Timestamp,
        /// When an event last said so.
        announced: Timestamp,
        /// The newest snapshot that was dropped.
        newest: OpSeq,
    }

    /// `NM`: a copy of a directory outside the cluster.
    MirrorRecord {
        /// The name of the client that recorded it.
        owner: String,
        mirror: Mirror,
    }

    /// `NP`: a protected volume.
    #[derive(Default)]
    Protection {
        /// How long each daily snapshot is protected.
        days: u32,
        /// The protected snapshots, with their ages.
        snapshots: BTreeMap<OpSeq, Timer>,
        /// At most one change of each kind.
        pending: Vec<Pending>,
        /// The monitors that have voted to lift it, with the ages of their votes.
        votes: BTreeMap<MonitorId, Timer>,
        /// The last action that changed more than the ages.
        changed: OpSeq,
    }

    /// `E/master`: the cluster's master key, whose parts are stored outside the state.
    Master {
        /// The key's fingerprint.
        fingerprint: u128,
        /// Whether an administrator has saved a copy.
        is_saved: bool,
    }

    /// `V`: an encrypted volume.
    Encryption {
        /// Whether names are encrypted as well as contents.
        sealing: Sealing,
        /// The birth of the key that encrypts new data.
        newest: OpSeq,
        /// The number of live stripes that are encrypted with older keys.
        old_stripes: u64,
    }

    /// `Z`: a shard that is being moved to another server.
    Move {
        /// The destination server.
        to: ServerId,
        /// When it was written.
        birth: OpSeq,
    }

    /// `A`: a range of ids that is leased to a session.
    Range {
        /// The session.
        session: SessionId,
        /// Stripe ids below this one are closed, although they lie in the range.
        open_from: u64,
        /// A bitmap of the inode numbers that were used, with bit i for the i-th of the range. No
        /// number is used twice, and an exhausted range is deleted.
        used: u64,
        /// When it was written.
        birth: OpSeq,
    }

    /// `C`: a session.
    Session {
        /// The name in the certificate of the client that opened it.
        owner: String,
        /// The client's description of itself.
        client: ClientInfo,
        /// A random number that the client chose for this session.
        nonce: u128,
        /// When it was opened, by the leader's clock.
        opened: Timestamp,
        /// Set once the session can no longer change anything. It records the progress of the
        /// cleanup, which runs in steps.
        closing: Option<Closing>,
    }

    /// `CS`: the directory to which an open or evicted session is restricted.
    SessionSubtree {
        /// Its owner, as in [`Session`].
        owner: String,
        /// The bits of the session's nonce that identify its mount.
        mount: u128,
        /// The path in the client's policy.
        path: Vec<u8>,
        /// The directory that had this path.
        root: Ino,
    }

    /// `J`: an evicted session. Its slots are kept for a while, in case its process is still alive.
    Evicted {
        /// Its owner, as in [`Session`].
        owner: String,
        /// The client's description of itself.
        client: ClientInfo,
        /// When it was evicted, by the leader's clock.
        at: Timestamp,
    }

    /// `JW`: the volumes in which an evicted session held grants, and so may have unsaved changes.
    EvictedGrants {
        volumes: BTreeSet<VolumeId>,
    }

    /// `meta/running_time`: for how long the cluster has had a leader since some of its states.
    RunningTime {
        /// States in the order of the log, each with the seconds since it.
        marks: Vec<(OpSeq, u64)>,
    }

    /// `QA`: the outcome of an administrator's command, in case it is sent again.
    Receipt {
        /// The command's outcome.
        outcome: Outcome,
        /// When, by the leader's clock.
        time: Timestamp,
    }

    /// `Q`: the last reply in a slot.
    SlotReply {
        /// The operation's sequence number.
        seq: SlotSeq,
        /// The reply.
        reply: Result<Reply, Errno>,
        /// When it was written.
        birth: OpSeq,
    }

    /// `W`: the exclusive grant of a file, or the delegation of a directory.
    Grant {
        /// The holder.
        session: SessionId,
        /// When it was granted.
        birth: OpSeq,
    }

    /// `K`: the locks that programs hold on a file.
    Locks {
        /// Out of date while the file has a [`LockDelegation`].
        holders: LockTable,
        /// When it was last written.
        birth: OpSeq,
    }

    /// `KC`: the locks that have ended on a file, and that their mounts may reclaim.
    Courtesy {
        /// One entry for each session.
        table: CourtesyTable,
    }

    /// `KD`: one session decides all locks on a file.
    LockDelegation {
        /// The holder.
        session: SessionId,
        /// When it was written.
        birth: OpSeq,
    }

    /// `O`: a session pins a nameless inode. Under session 0, the inode is being freed.
    Orphan {
        /// Whether the session may link it, because it never had a name (`O_TMPFILE`).
        linkable: bool,
        /// When it was written.
        birth: OpSeq,
    }

    /// `B`: a volume.
    Volume {
        /// Its policy.
        policy: VolumePolicy,
        /// When its byte quota was introduced, if it has one, by the leader's clock.
        limited: Timestamp,
        /// When it was written.
        birth: OpSeq,
    }

    /// `U`: the usage of a volume.
    #[derive(Default)]
    Usage {
        /// Inodes, including those that are being freed.
        inodes: u64,
        /// Bytes that extents cover.
        bytes: u64,
        /// Live stripes.
        stripes: u64,
        /// Live stripes that are thin.
        thin: u64,
        /// Bytes that sessions have reserved.
        reserved: u64,
    }

    /// `UC`: the users and groups of a volume have counters.
    Census {
        stage: CountStage,
    }

    /// `UO`: the usage of a user or a group in a volume, with at least one inode.
    OwnerUsage {
        used: Amount,
    }

    /// `UQ`: the limits of a user or a group in a volume.
    OwnerQuota {
        quota: Quota,
    }

    /// `UI`: inodes that a session may create by deferred operations, despite a file quota.
    InodeReservation {
        /// At least 1.
        inodes: u64,
        /// When it was written.
        birth: OpSeq,
    }

    /// `UR`: bytes that a session may still store in a volume with a quota.
    Reservation {
        /// Bytes, at least 1.
        bytes: u64,
        /// When it was written.
        birth: OpSeq,
    }

    /// `Y`: a storage server.
    Server {
        /// Its name, which never changes.
        name: String,
        /// Rises with each registration.
        epoch: Epoch,
        /// The key with which the monitors sign its tickets. It is created at the first
        /// registration and never changes.
        key: TicketKey,
        /// Its description of itself at its last registration.
        info: Register,
        /// Its duty, as set by an administrator.
        duty: ServerDuty,
        /// Its share of the data.
        weight: Weight,
        /// Its storage class.
        class: StorageClass,
        /// It has been away for so long that its shards are rebuilt elsewhere. Cleared when it
        /// registers again.
        given_up: bool,
        /// The action that last wrote this record.
        birth: OpSeq,
    }

    /// `YA`: a lent server has said goodbye. Deleted when it registers again or is given up.
    Goodbye {
        /// When, by the leader's clock.
        time: Timestamp,
    }

    /// `YD`: a server's own description.
    Described {
        description: Description,
        /// When it was written.
        birth: OpSeq,
    }

    /// `YM`: the drive that holds a server's directory.
    DriveRecord {
        drive: Drive,
    }

    /// `YS`: a draining server is also in maintenance, which its one duty cannot say.
    AnnouncedStop {
        /// When it was written.
        birth: OpSeq,
    }

    /// `meta/recovery`: the recovery from which this group of monitors comes.
    Recovery {
        signed: SignedNotice,
        /// The state that was recovered.
        origin: Origin,
        /// The operator knew of changes up to here, and accepted the loss of those after `origin`.
        accepted: OpSeq,
        /// `host:port` of the monitors that were retired.
        retired: Vec<String>,
        /// How many servers there were, not counting lent ones.
        servers: u32,
        /// Those of them that do not follow the recovery yet.
        awaited: BTreeSet<ServerId>,
        /// Those that the operator has named as lost.
        lost: BTreeSet<ServerId>,
        /// Those that the recovery has not reached, so that the operator knows nothing of their
        /// states.
        unsurveyed: BTreeSet<ServerId>,
        /// Those of them that have returned with a later state than `accepted`.
        ahead: BTreeSet<ServerId>,
        /// Whether files may be changed. Until then, the recovery can be repeated without loss.
        is_open: bool,
        /// Whether no monitor has a part of the master key, because the key was not loaded yet.
        awaits_key: bool,
    }

    /// `M`: a monitor and its intended membership.
    Monitor {
        /// Its name, as in its certificate.
        name: String,
        /// Its description of itself at its last start.
        profile: Profile,
        /// Whether it should be a member.
        state: MonitorState,
        /// When it was written.
        birth: OpSeq,
    }

    /// `E/ca`: the cluster's certificate authority.
    Authority {
        /// Its certificate, in PEM.
        certificate: String,
        /// Its key, encrypted with the key that every monitor keeps in a file.
        sealed_key: Vec<u8>,
        /// When it was written.
        birth: OpSeq,
    }

    /// `E/client`: a client's permissions.
    Client {
        /// The permissions.
        policy: ClientPolicy,
        /// When it was written.
        birth: OpSeq,
    }

    /// `E/machine`: the members, labels and tokens of a machine. It outlives the machine.
    #[derive(Default)]
    MachineRecord {
        facts: Facts,
    }

    /// `E/member`: a member of the cluster.
    Member {
        /// Its public key, if it was ever known.
        key: Option<KeyHash>,
        /// Whether it was revoked, and has no permissions left.
        revoked: bool,
        /// For an agent, whether its node may run a monitor.
        may_monitor: bool,
        /// When it was written.
        birth: OpSeq,
    }

    /// `E/token`: a token for joining the cluster.
    Token {
        /// The role and permissions that it grants.
        grant: TokenGrant,
        /// When it expires, by the leader's clock.
        expires: Timestamp,
        /// The machine that redeemed it.
        used: Option<TokenUse>,
        /// When it was written.
        birth: OpSeq,
    }

    /// `E/terms`: additions to a token's grant.
    #[derive(Default)]
    TokenTerms {
        is_reusable: bool,
        /// The [`VolumeHome`] of the clients that join with it.
        home: Option<Ino>,
    }

    /// `E/volumes`: the directory in which a client may manage container volumes.
    VolumeHome {
        /// `None` once the right is withdrawn. A path would let the client rename other
        /// directories into its reach.
        directory: Option<Ino>,
        birth: OpSeq,
    }

    /// `BC`: a volume that a container engine has created.
    ContainerVolume {
        settings: Settings,
        /// The clients that have used it, and have not deleted it since.
        users: BTreeSet<String>,
        /// The client that should remove its files, and when it was deleted.
        deleted: Option<(Option<String>, Timestamp)>,
    }

    /// `BK`: the Kubernetes claim of a container volume.
    #[derive(Default)]
    Claim {
        /// `NAMESPACE/NAME`.
        name: String,
        is_single_node: bool,
        stage: Stage,
    }

    /// `BH`: the latest hold of a container volume.
    HoldRecord {
        hold: Hold,
        /// The hold is free once none of these is open. A mount has two while it is upgraded.
        sessions: Vec<SessionId>,
        is_recallable: bool,
        /// A recalled hold cannot be retaken.
        is_recalled: bool,
    }

    /// `NK`: a snapshot that the CSI driver has created or deleted.
    ClaimSnapshot {
        size: VolumeSize,
        deleted: Option<Timestamp>,
    }

    /// `YE`: an event.
    EventRecord {
        /// When, by the leader's clock.
        time: Timestamp,
        /// The kind of event.
        kind: EventKind,
        /// The subject of the event.
        subject: String,
        /// A one-sentence description.
        text: String,
        /// When it was written.
        birth: OpSeq,
    }

    /// `meta/cluster`: the cluster.
    Cluster {
        id: ClusterId,
        incarnation: Incarnation,
    }

    /// `meta/*`: a number that only rises.
    Counter {
        /// The number.
        value: u64,
    }
}

/// Which inodes of a volume its counters include.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum CountStage {
    /// Those below `next`. The cursor has `found` this many.
    Counting { next: Ino, found: u64 },
    /// All, and the limits apply.
    Counted,
    /// None. The counters are outdated, and are being deleted.
    Clearing,
}

/// The place of a state in the history of a cluster, which forks with each recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Origin {
    /// The recovery whose monitors produced it; `None` for the cluster's first monitors.
    pub recovery: Option<u128>,
    /// Its last entry in their log.
    pub position: Position,
    /// Its last action that is known to be committed.
    pub state: OpSeq,
}

/// The space that kept records take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Size {
    /// Bytes of files, on the servers.
    pub bytes: u64,
    /// Bytes of records, on the monitors. It is an estimate.
    pub metadata: u64,
}

impl Size {
    /// Returns by how much this exceeds `other`.
    pub(crate) fn beyond(self, other: Self) -> Self {
        let bytes = self.bytes.saturating_sub(other.bytes);
        Self { bytes, metadata: self.metadata.saturating_sub(other.metadata) }
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.metadata += other.metadata;
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        let mut sum = Self::default();
        sizes.for_each(|size| sum += size);
        sum
    }
}

/// Time that leaders have measured with their monotonic clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Timer {
    /// The action that started it.
    pub started: OpSeq,
    pub seconds: u64,
}

/// A change that a protected volume has postponed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Pending {
    pub change: Weakening,
    /// The period of protection when it was requested, in seconds.
    pub wait_s: u64,
    pub age: Timer,
}

/// The progress of closing a session. It has no grants or locks left on inodes below these numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Closing {
    /// Exclusive grants.
    pub grants: Ino,
    pub locks: Ino,
}

/// Whether a stripe is alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum StripeState {
    /// Files refer to it.
    Live {
        /// The number of its `F` records.
        references: u32,
        /// The sum of their parts.
        parts: u32,
        /// The sum of their bytes. Shared bytes count once for each file.
        bytes: u64,
    },
    /// Nothing refers to it; a commit that names it is refused.
    Dead {
        /// The number of its `G` records, one for each shard that is not deleted yet.
        left: u16,
    },
}

impl Inode {
    /// Returns the attributes that `stat` shows.
    pub(crate) fn attr(&self, ino: Ino) -> Attr {
        Attr {
            ino,
            kind: self.kind,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            size: self.size,
            stored: self.stored,
            nlink: self.nlink,
            rdev: self.rdev,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            crtime: self.crtime,
            dv: self.dv,
            birth: self.birth,
            volume: self.volume,
            md5: self.md5,
            xattrs: self.xattr_names,
        }
    }

    /// Returns true if it is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Returns true if it is unreachable: it has no name, and no session pins it.
    pub(crate) fn is_doomed(&self) -> bool {
        self.nlink == 0 && self.pins == 0
    }
}

impl Piece {
    /// Returns this piece as an extent at that offset.
    pub(crate) fn extent(&self, offset: u64) -> Extent {
        Extent {
            offset,
            length: self.length,
            stripe: self.stripe,
            stripe_offset: self.stripe_offset,
            birth: self.birth,
        }
    }
}

impl From<Extent> for Piece {
    fn from(extent: Extent) -> Self {
        Self {
            length: extent.length,
            stripe: extent.stripe,
            stripe_offset: extent.stripe_offset,
            birth: extent.birth,
        }
    }
}

impl Stripe {
    /// Returns true if files refer to it.
    pub(crate) fn is_live(&self) -> bool {
        matches!(self.state, StripeState::Live { .. })
    }
}

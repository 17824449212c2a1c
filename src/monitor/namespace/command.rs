//! The commands stored in Raft log entries, and their outcomes.
//!
//! A command carries every input that `apply` needs. `apply` reads no clock and draws no random
//! numbers, so all monitors that apply the same log reach the same state.

use bincode::{Decode, Encode};

use super::records::RunningTime;
use super::trust::action::{TrustAction, TrustOutcome};
use crate::store::Batch;
use okapifs_protocol::types::{
    ClusterId, Epoch, Errno, Incarnation, Ino, MonitorId, OpSeq, Sealing, ServerChanges, ServerId,
    SessionId, Slot, SlotSeq, TicketKey, Timestamp, VolumeChanges, VolumeId, Width,
};
use okapifs_protocol::wire::claims::{self, Hold};
use okapifs_protocol::wire::containers;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::metadata::ClientInfo;
use okapifs_protocol::wire::metadata::TakeOver;
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_protocol::wire::mutations::{Mutation, Reply};
use okapifs_protocol::wire::peers::Profile;
use okapifs_protocol::wire::quotas::{Account, QuotaChange};
use okapifs_protocol::wire::servers::{Description, Drive, Register};
use okapifs_protocol::wire::shards::ShardId;

/// One Raft entry: a list of actions that are applied in order and independently, each with its own
/// `OpSeq`.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Command {
    /// The term of the leader that built the command. The command relies on state that exists only
    /// in that leader's memory, such as which sessions have an inode open. If the entry reaches the
    /// log in another term, other leaders may have served in between, so it is not applied
    /// ([`Outcome::Superseded`]).
    pub term: u64,
    /// The leader's clock when it proposed the entry.
    pub time: Timestamp,
    /// The actions to apply.
    pub actions: Vec<Action>,
}

/// One command to the state machine.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Action {
    /// The first action of a cluster: creates the root directory and its volume. Repeating it has
    /// no effect.
    Bootstrap {
        /// The new cluster.
        cluster: ClusterId,
        /// Its incarnation (1).
        incarnation: Incarnation,
        /// Width of the root volume's stripes.
        width: Width,
        /// The minimum number of copies with which a write is accepted.
        min_copies: u8,
    },
    /// A monitor asks to join. The outcome is [`Outcome::Monitor`] or [`Outcome::Refused`].
    AddMonitor {
        /// Its name, as in its certificate.
        name: String,
        /// Its description of itself.
        profile: Profile,
    },
    /// A member has started. The outcome is [`Outcome::Done`] or [`Outcome::Refused`].
    IntroduceMonitor {
        /// Its id.
        id: MonitorId,
        /// Its name, as in its certificate.
        name: String,
        /// Its description of itself.
        profile: Profile,
    },
    /// An administrator removes a monitor. The outcome is [`Outcome::Done`] or
    /// [`Outcome::Refused`].
    RemoveMonitor {
        /// Its name.
        name: String,
        /// Wait until another monitor can replace it.
        once_replaced: bool,
    },
    /// A monitor that was marked for removal has left the Raft group.
    MonitorLeft {
        /// Its id.
        id: MonitorId,
    },
    /// Raises the compatibility level. The outcome is [`Outcome::Done`], or [`Outcome::Refused`] if
    /// a member does not support that level after all.
    RaiseFeatureLevel(u32),
    /// A client's mutation.
    Mutate {
        /// The client's session.
        session: SessionId,
        /// The mutation.
        mutation: Mutation,
        /// For a mutation that removes a name: the inode and the sessions that have it open, as the
        /// leader found them when it proposed the mutation. If the name now refers to another
        /// inode, the mutation is not applied ([`Outcome::Held`]).
        removes: Option<Removal>,
        /// For a rename: the inodes that are renamed, as the leader found them. Other sessions'
        /// leases on them have been recalled. They are checked in the same way as `removes`.
        moves: Vec<Ino>,
    },
    /// Opens a client session. The outcome is [`Outcome::Session`], or [`Outcome::NoSession`] if
    /// the client was revoked.
    OpenSession {
        /// Its name, as in its certificate.
        owner: String,
        /// Its description of itself.
        client: ClientInfo,
        /// A random number that the client chose for this session.
        nonce: u128,
    },
    /// Closes or evicts a session, and releases its grants, id ranges and open but unlinked inodes.
    /// Its stored replies are also deleted, unless it is evicted.
    CloseSession {
        /// The session.
        session: SessionId,
        /// Whether it was evicted.
        evicted: bool,
    },
    /// Deletes the stored replies of an evicted session, once they have been kept for long enough.
    ForgetSession {
        /// The session.
        session: SessionId,
    },
    /// A session has closed an unlinked inode.
    Unpin {
        /// The session.
        session: SessionId,
        /// The inode.
        ino: Ino,
    },
    /// Continues freeing an unreachable inode (recorded in `O` under session 0).
    Free {
        /// The inode.
        ino: Ino,
    },
    /// Registers a server that has started. The name in its certificate identifies it.
    RegisterServer {
        /// Its name.
        name: String,
        /// Its description of itself.
        register: Register,
        /// A random key, which the server gets if it has none yet.
        key: TicketKey,
    },
    /// An administrator changes a server's settings. The outcome is [`Outcome::Done`] or
    /// [`Outcome::Refused`].
    SetServer {
        /// Its name.
        name: String,
        /// The changes.
        changes: ServerChanges,
    },
    /// A server has been unreachable for so long that its shards must be rebuilt elsewhere.
    GiveUpServer {
        /// The server.
        server: ServerId,
        /// Its epoch when it went missing.
        epoch: Epoch,
    },
    /// Removes a server permanently. The outcome is [`Outcome::Done`] or [`Outcome::Refused`].
    RemoveServer {
        /// Its name.
        name: String,
    },
    /// Begins moving these shards to other servers.
    BeginMoves(Vec<ShardMove>),
    /// A server has stored these shards. Completes the moves of those that were being moved to it.
    FinishMoves {
        /// The server.
        server: ServerId,
        /// Its epoch.
        epoch: Epoch,
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Cancels the moves of these shards.
    CancelMoves(Vec<ShardId>),
    /// A server has these shards, but no stripe places them there. Orders the deletion of those
    /// that really are surplus.
    Surplus {
        /// The server.
        server: ServerId,
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// A server has deleted these shards, as ordered.
    Reaped {
        /// The server.
        server: ServerId,
        /// The shards.
        shards: Vec<ShardId>,
    },
    /// Refuses a client's mutation without attempting it. The slot advances and stores the error.
    Refuse {
        /// The client's session.
        session: SessionId,
        /// The mutation's slot.
        slot: Slot,
        /// Its sequence number in that slot.
        seq: SlotSeq,
        /// The error to reply with.
        errno: Errno,
    },
    /// Turns a directory into a volume. The outcome is [`Outcome::Done`] or [`Outcome::Refused`].
    CreateVolume {
        /// The directory.
        directory: Ino,
        /// The settings that differ from the enclosing volume.
        changes: VolumeChanges,
    },
    /// Changes a volume's policy. The outcome is [`Outcome::Done`] or [`Outcome::Refused`].
    SetVolume {
        /// Its directory.
        directory: Ino,
        /// The settings to change.
        changes: VolumeChanges,
    },
    /// Adds an event to the cluster's event log.
    AddEvent {
        /// The kind of event.
        kind: EventKind,
        /// The subject of the event.
        subject: String,
        /// A one-sentence description.
        text: String,
    },
    /// Changes members, tokens or client permissions.
    Trust(TrustAction),
    /// Creates a snapshot, which shows the volume as of this action until it is deleted. The
    /// outcome is [`Outcome::Done`] or [`Outcome::Refused`].
    CreateSnapshot {
        /// The volume's directory.
        directory: Ino,
        /// The snapshot's name.
        name: String,
    },
    /// Deletes a snapshot. The outcome is [`Outcome::Done`] or [`Outcome::Refused`].
    DeleteSnapshot {
        /// The volume's directory.
        directory: Ino,
        /// The snapshot's name.
        name: String,
    },
    /// Configures the automatic snapshots of a volume. The outcome is [`Outcome::Done`] or
    /// [`Outcome::Refused`].
    SetHistory {
        /// The volume's directory.
        directory: Ino,
        /// How many days to keep them; 0 turns them off.
        days: u32,
    },
    /// Continues freeing the records that only deleted snapshots of that volume showed.
    Sweep {
        /// The volume.
        volume: VolumeId,
    },
    /// Records that the monitors have the parts of this master key, and whether an administrator
    /// has saved the whole key. The outcome of this and the following encryption actions is
    /// [`Outcome::Done`] or [`Outcome::Refused`].
    SetMasterKey {
        /// The key's fingerprint.
        fingerprint: u128,
        /// Whether an administrator has saved the key.
        is_saved: bool,
    },
    /// Like [`CreateVolume`](Self::CreateVolume), but the volume is encrypted.
    CreateEncrypted {
        /// The volume's directory.
        directory: Ino,
        /// The settings that differ from the enclosing volume.
        changes: VolumeChanges,
        /// Whether names are encrypted as well as contents.
        sealing: Sealing,
    },
    /// Turns on content encryption for an empty volume.
    Encrypt(VolumeId),
    /// Rotates the key that encrypts a volume's contents.
    NewKey(VolumeId),
    /// Marks a lent server as away, unless it has already returned with another epoch.
    ServerAway {
        /// The server.
        server: ServerId,
        /// The epoch of the process that has exited.
        epoch: Epoch,
    },
    /// Like [`Mutate`](Self::Mutate), for deferred operations that remove names from several
    /// inodes.
    MutateMany {
        /// The client's session.
        session: SessionId,
        /// The mutation.
        mutation: Mutation,
        /// One entry for each removed name, in order.
        removes: Vec<Removal>,
    },
    /// An administrator's action. If one with this id was applied before, nothing changes and the
    /// outcome is the earlier one.
    Once {
        /// Chosen at random by the command that asked.
        id: u128,
        /// The action.
        action: Box<Self>,
    },
    /// Protect the daily snapshots of a volume. Answered by [`Outcome::Done`] or
    /// [`Outcome::Refused`].
    Protect {
        /// The volume's directory.
        directory: Ino,
        /// For how many days; 0 ends the protection.
        days: u32,
    },
    /// Time has passed for a protected volume, by the leader's monotonic clock.
    AgeProtection {
        /// The volume.
        volume: VolumeId,
        /// The latest action when that time began.
        since: OpSeq,
        /// How much.
        seconds: u64,
    },
    /// A monitor votes to lift the protection of a volume. Answered by [`Outcome::Done`] or
    /// [`Outcome::Refused`].
    LiftProtection {
        /// The volume.
        volume: VolumeId,
        /// The name in the monitor's certificate.
        monitor: String,
    },
    /// Delete automatic snapshots early, because space is short, and record that.
    DropHistory {
        /// The volume.
        volume: VolumeId,
        /// The snapshots' names.
        names: Vec<String>,
    },
    /// Records a server's description, and counts the server if it follows this group's recovery.
    DescribeServer {
        /// The server.
        server: ServerId,
        /// Its description of itself.
        description: Description,
    },
    /// Passes a session on to a new process.
    TakeOver(TakeOver),
    /// Creates a temporary snapshot of a directory's volume and of each volume below it. The
    /// outcome of this and the next action is [`Outcome::Done`] or [`Outcome::Refused`].
    CreateTemporary {
        /// The directory.
        directory: Ino,
        /// The name of all these snapshots.
        name: String,
    },
    /// Adds or replaces the record of a mirror.
    RecordMirror {
        /// The name of the client that asks.
        owner: String,
        /// The mirror.
        mirror: Mirror,
    },
    /// Removes the record of a mirror.
    ForgetMirror {
        /// The mirror's id.
        id: u32,
    },
    /// Creates, changes or deletes a container volume.
    Container {
        /// The name of the client that asks.
        client: String,
        /// The volume's directory.
        directory: Ino,
        /// The change.
        change: containers::Change,
    },
    /// Applies each link if the previous one has succeeded. The outcome is [`Outcome::Chained`],
    /// unless the first link gets no reply. Each link takes a position of its own in the log.
    Chain {
        /// The session that has sent the mutations.
        session: SessionId,
        /// At least one.
        links: Vec<Proposal>,
    },
    /// Like [`Self::RegisterServer`], for a server that is fast from its first registration on.
    RegisterFastServer {
        /// The name in its certificate.
        name: String,
        /// The server's description of itself.
        register: Register,
        /// The key for its tickets, if the server is new.
        key: TicketKey,
    },
    /// Changes the volume of a Kubernetes claim.
    Claim {
        /// The name of the client that asks.
        client: String,
        /// The volume's directory.
        directory: Ino,
        /// The change.
        change: claims::Change,
    },
    /// Like [`Self::OpenSession`], and takes or retakes a hold. The outcome is [`Outcome::Held`] if
    /// the mount may not have it.
    OpenHolding {
        /// The client's name, as in its certificate.
        owner: String,
        /// Its description of itself.
        client: ClientInfo,
        /// A random number that the client chose for this session.
        nonce: u128,
        /// The hold.
        hold: Hold,
    },
    /// Records the model and serial number of a server's drive.
    DescribeDrive {
        /// The server.
        server: ServerId,
        /// Its drive.
        drive: Drive,
    },
    /// Deletes expired entries from courtesy records.
    ForgetCourtesy {
        /// The file and the session of each entry.
        entries: Vec<(Ino, SessionId)>,
        /// An entry that has changed after this state is kept.
        as_of: OpSeq,
    },
    /// Raises the level of a cluster that was stopped at a level which no monitor runs at any more.
    /// The records of its members still name their old programs, so they are not checked.
    Migrate(u32),
    /// Hands the records of an ended mount's evicted sessions to the mount that replays its journal.
    Succeed {
        /// The new mount's session.
        session: SessionId,
        /// One of the ended mount's sessions.
        earlier: SessionId,
    },
    /// Like [`Self::CreateSnapshot`], and the snapshot also covers the volumes below.
    CreateNestedSnapshot {
        /// The volume's directory.
        directory: Ino,
        /// The snapshot's name.
        name: String,
    },
    /// Stores the running time that the leader has measured.
    SetRunningTime(RunningTime),
    /// Changes the quota of a user or a group. The outcome is [`Outcome::Done`] or
    /// [`Outcome::Refused`].
    SetQuota {
        /// The volume.
        volume: VolumeId,
        /// The user or the group.
        account: Account,
        /// The limits to change.
        change: QuotaChange,
    },
    /// Continues counting the usage of a volume's users and groups, or deleting those counters.
    CountOwners {
        /// The volume.
        volume: VolumeId,
        /// The number of records to process.
        size: u32,
    },
}

/// A client's mutation, as the leader has decided to log it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Proposal {
    /// See [`Action::Mutate`].
    Mutate { mutation: Box<Mutation>, removes: Vec<Removal>, moves: Vec<Ino> },
    /// See [`Action::Refuse`].
    Refuse { slot: Slot, seq: SlotSeq, errno: Errno },
}

impl Proposal {
    pub(crate) fn refusal(mutation: &Mutation, errno: Errno) -> Self {
        Self::Refuse { slot: mutation.slot, seq: mutation.seq, errno }
    }

    /// Returns the action that logs this proposal on its own.
    pub(crate) fn into_action(self, session: SessionId) -> Action {
        match self {
            Self::Mutate { mutation, removes, moves } => {
                Action::mutate(session, *mutation, removes, moves)
            }
            Self::Refuse { slot, seq, errno } => Action::Refuse { session, slot, seq, errno },
        }
    }
}

impl Action {
    /// Wraps this action in [`Self::Once`], if its request has an id.
    pub(crate) fn once(self, id: Option<u128>) -> Self {
        match id {
            Some(id) => Self::Once { id, action: Box::new(self) },
            None => self,
        }
    }

    /// Builds the action for a client's mutation, with the inodes that the leader found it to
    /// remove and rename.
    pub fn mutate(
        session: SessionId,
        mutation: Mutation,
        mut removes: Vec<Removal>,
        moves: Vec<Ino>,
    ) -> Self {
        match removes.len() {
            0 | 1 => Self::Mutate { session, mutation, removes: removes.pop(), moves },
            _ => Self::MutateMany { session, mutation, removes },
        }
    }
}

/// The result of applying a command: the outcomes, and the changes to the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Applied {
    /// One outcome per action, in order.
    pub outcomes: Vec<Outcome>,
    /// The changes to the store.
    pub batch: Batch,
}

/// A planned move of a shard to another server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ShardMove {
    /// The shard.
    pub shard: ShardId,
    /// The destination server.
    pub to: ServerId,
}

/// An inode that loses a name.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Removal {
    /// The inode.
    pub ino: Ino,
    /// The sessions that have it open. If it loses its last name, it stays until they have closed
    /// it.
    pub pinned_by: Vec<SessionId>,
}

/// The result of an action.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Outcome {
    /// The action succeeded and has no result.
    Done,
    /// The reply to a mutation.
    Mutated(Result<Reply, Errno>),
    /// The action touches too many records for one command and was applied in part. (A mutation
    /// works backwards from the end of the file, and leaves the file consistent.) Propose it again
    /// unchanged. The client gets no reply yet.
    Partly,
    /// The mutation was not applied, because other sessions hold these inodes exclusively. Recall
    /// them and propose it again; its slot has not advanced. An empty list means that a name that
    /// the mutation removes or renames now refers to another file.
    Held(Vec<Ino>),
    /// The id of the monitor that was added.
    Monitor(MonitorId),
    /// The action was refused, with an explanation for the administrator.
    Refused(String),
    /// The session that was opened.
    Session(SessionId),
    /// The session does not exist, or no longer exists.
    NoSession,
    /// The registered server and its new epoch.
    Server {
        /// Its id.
        server: ServerId,
        /// Its epoch.
        epoch: Epoch,
        /// Its key.
        key: TicketKey,
    },
    /// The result of [`Action::Trust`].
    Trust(TrustOutcome),
    /// Nothing was applied, because another leader may have served since the action was built.
    Superseded,
    /// The reply to each link of a chain.
    Chained(Vec<Result<Reply, Errno>>),
}

//! Requests to the monitors: from clients about metadata, and from servers about themselves.
//!
//! Namespace changes are in [`mutations`](super::mutations), and namespace reads are in
//! [`queries`](super::queries). A [`Notice`] is a message that a monitor pushes to a client without
//! a request.

use std::collections::BTreeMap;
use std::fmt;

use bincode::{Decode, Encode};

use super::compaction::Portion;
use super::leases::{Aftermath, GiveBack, Leased};
use super::lending::Lending;
use super::locks::{Awaited, Forgotten, LockWait};
use super::mutations::{LastPiece, Mutation, Reply};
use super::queries::{Answer, Query, Space};
use super::registry::Place;
use super::servers::{
    Compared, Description, Heartbeat, HeartbeatReply, Inventory, Register, Registered,
};
use super::{admin, backup, recovery, trust};
use crate::types::{
    ClientPolicy, ClusterId, DiskRoom, Errno, Ino, LeaseStamp, MonitorId, OpSeq, PlacementMap,
    Program, RoomKind, ServerId, SessionId, SignedNotice, SignedTicket, Slot, SlotSeq,
};

/// A call to a monitor.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// A client begins. Answered by [`Response::Session`].
    OpenSession {
        /// What the client says of itself.
        client: ClientInfo,
        /// Drawn for this session: asked again with the same one, because the answer was lost, it gets the same
        /// session.
        nonce: u128,
    },
    /// A client that was connected before goes on with its session on this connection, and says again what
    /// a leader keeps only in memory. Answered by [`Response::Session`], or by [`Response::Done`] as long as
    /// [`Attach::more`] is to come.
    Attach(Attach),
    /// A client ends; everything of it is committed and released. Answered by [`Response::Done`].
    CloseSession(SessionId),
    /// A client lives. Sent every 0.5 to 2 s. Answered by [`Response::Renewed`].
    Renew(Renew),
    /// Changes, done in this order, each by itself. Answered by [`Response::Mutated`].
    Mutate {
        session: SessionId,
        /// What is to be done, at most [`MUTATIONS_MAX`].
        mutations: Vec<Mutation>,
    },
    /// What became of changes that this process has sent in a session that was evicted meanwhile? Answered by
    /// [`Response::OldReplies`], or refused if the replies are no longer kept.
    OldReplies {
        session: SessionId,
        /// The session before.
        evicted: SessionId,
        /// Slots and numbers of the changes, at most [`MUTATIONS_MAX`].
        operations: Vec<(Slot, SlotSeq)>,
    },
    /// Questions. Answered by [`Response::Answers`].
    Query {
        session: SessionId,
        /// At most [`MUTATIONS_MAX`].
        queries: Vec<Query>,
    },
    /// These inodes are not open any more. Answered by [`Response::Done`].
    Unpin {
        session: SessionId,
        /// The inode, and the `generation` of its latest [`Query::Open`]: an unpin that crosses a newer
        /// open does nothing.
        pins: Vec<(Ino, u64)>,
    },
    /// Shared leases that the client gives back, because it was asked to or has no use for them: nothing of these
    /// inodes is believed any more. Answered by [`Response::Done`].
    GiveBack(GiveBack),
    /// Programs wait for these locks (see [`super::locks`]). Answered by [`Response::LocksAwaited`].
    AwaitLocks {
        session: SessionId,
        /// At most [`WAITS_MAX`](super::locks::WAITS_MAX).
        waits: Vec<LockWait>,
    },
    /// Nobody waits with these tickets any more. Answered by [`Response::Done`].
    ForgetLocks {
        session: SessionId,
        /// At most [`WAITS_MAX`](super::locks::WAITS_MAX).
        tickets: Vec<Forgotten>,
    },
    /// The caller's sessions on a node, so that a new process of that node can close those of processes that
    /// died. Answered by [`Response::Sessions`].
    SessionsOfNode { node: String },
    /// The process of that session is dead (its run-lock is free, or the node has booted since).
    /// Answered by [`Response::Done`].
    EvictDead {
        session: SessionId,
        /// The node that says so; must be the session's own, as the caller must be the session's owner.
        node: String,
    },
    /// Is there anything to compact (see [`super::compaction`])? Answered by [`Response::Compaction`].
    Compaction,
    /// A server starts. Answered by [`Response::Registered`].
    Register(Register),
    /// A server lives. Sent every second. Answered by [`Response::HeartbeatReply`].
    Heartbeat(Heartbeat),
    /// A server lists what it has, in ascending order, in portions. Answered by
    /// [`Response::Compared`].
    Inventory(Inventory),
    /// What is a server to do for the backup of the metadata? Answered by [`Response::Backup`].
    Backup(backup::Ask),
    /// A command of an administrator. Answered by [`Response::Admin`].
    Admin(admin::Request),
    /// Are you there? Answered by [`Response::Alive`], by any monitor for itself.
    Ping,
    /// Somebody without a certificate has a token. Answered by [`Response::Joined`].
    Join(trust::Join),
    /// A node is to run a monitor, too. Answered by [`Response::Enrolled`].
    Enroll(trust::Enroll),
    /// An agent lives. Sent every few seconds. Answered by [`Response::AgentHeartbeatReply`].
    AgentHeartbeat(AgentHeartbeat),
    /// The caller's certificate has expired or soon will. Answered by [`Response::Certificate`].
    RenewCertificate {
        /// The request (PKCS#10, DER), for the same key.
        request: Vec<u8>,
    },
    /// What was closed when [`Notice::LocksDoubted`] came has no locks any more. Answered by [`Response::Done`]. Since level 3.
    LocksLookedAt {
        session: SessionId,
        /// The number of the question.
        doubt: u64,
    },
    /// [`Request::AgentHeartbeat`] with what the agent knows of its node's servers. Answered likewise. Level 3.
    NodeHeartbeat(NodeHeartbeat),
    /// A client is to run a lent server. Answered by [`Response::Enrolled`]. Level 3.
    EnrollLent {
        /// For its certificate (PKCS#10, DER).
        request: Vec<u8>,
    },
    /// From a lent server. Answered by [`Response::Done`], or by [`Response::ShardsLeft`] while it cannot end yet. Level 3.
    Lending(Lending),
    /// [`Request::Admin`] for a change that may be sent again. It is applied once, and each
    /// repetition gets the first outcome. Level 4.
    AdminOnce {
        /// Chosen at random for this change.
        id: u128,
        /// The change.
        request: admin::Request,
    },
    /// Which other session has last taken a lock on each of these files? Answered by
    /// [`Response::LastLockers`]. Level 4.
    LastLockers {
        session: SessionId,
        /// At most [`MUTATIONS_MAX`].
        inos: Vec<Ino>,
    },
    /// [`Request::Attach`] after [`Refusal::Detached`]. It names that refusal, because an older
    /// attachment may arrive late, when the client has filled its cache again. Level 4.
    Reattach {
        attach: Attach,
        /// The stamp in the refusal.
        detached: LeaseStamp,
    },
    /// [`Request::Mutate`] for a rename that is sent while its file's last commit is in flight. The
    /// leader waits briefly for that commit. The reply is [`Errno::Busy`] unless the file that the
    /// rename moves then contains the piece. Level 4.
    RenameAfter { session: SessionId, mutations: Vec<Mutation>, piece: LastPiece },
    /// Answered by [`Response::Recovery`], by any monitor for itself. Level 4.
    Recovery(recovery::Request),
    /// A server describes itself. Answered by [`Response::Done`]. Level 4.
    Describe { server: ServerId, description: Description },
    /// A member returns with its old key and a token. Answered by [`Response::Readmitted`]. Level 4.
    Readmit(trust::Readmit),
    /// Answered by [`Response::Done`]. Level 4.
    TakeOver(TakeOver),
    /// Like [`Request::NodeHeartbeat`]. Level 5.
    AgentReport(AgentReport),
    /// A stopped server moves to the caller's machine. Answered by [`Response::Readmitted`]. Level 5.
    MoveServer {
        name: String,
        /// A request for its certificate (PKCS#10, DER), which proves that the caller has its key.
        request: Vec<u8>,
    },
}

/// A mount's new process continues the session of the process that it has replaced. The session
/// keeps its locks, slots and reservations, and loses its ID ranges.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TakeOver {
    pub session: SessionId,
    /// The session's nonce from now on. Unless it is higher than the current one, this request is
    /// late or a repetition.
    pub nonce: u128,
    /// The new process.
    pub client: ClientInfo,
    /// The files with unsaved data, in ascending order. The session loses all other grants.
    pub kept_grants: Vec<Ino>,
    /// The session loses its pins with a lower generation.
    pub pins_from: u64,
}

/// Most mutations or queries in one request.
pub const MUTATIONS_MAX: usize = 512;

/// Most pins in one [`Attach`]: what has more open says it in parts.
pub const PINS_MAX: usize = 65_536;

/// What a monitor answers.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    Session(SessionOpened),
    /// Nothing more to say.
    Done,
    /// See [`Request::Ping`]: the room that the monitor's disk has.
    Alive(DiskRoom),
    Renewed(Renewed),
    /// One a mutation, in order.
    Mutated(Vec<Result<Reply, Errno>>, Aftermath),
    /// One an operation, in order.
    OldReplies(Vec<OldReply>),
    /// One a query, in order; and what of them may be believed for how long.
    Answers(Vec<Result<Answer, Errno>>, Leased),
    /// One a wait, in order.
    LocksAwaited(Vec<Awaited>),
    Sessions(Vec<SessionEntry>),
    /// See [`Request::Compaction`]; `None`: nothing, or another janitor is at it.
    Compaction(Option<Box<Portion>>),
    Registered(Registered),
    HeartbeatReply(HeartbeatReply),
    Compared(Compared),
    Backup(backup::Turn),
    Admin(admin::Response),
    Joined(trust::Joined),
    Enrolled(trust::Enrolled),
    AgentHeartbeatReply(AgentHeartbeatReply),
    /// See [`Request::RenewCertificate`]: the new one, in PEM.
    Certificate(String),
    /// The call was refused as a whole.
    Refused(Refusal),
    /// [`Self::Answers`], and which directories are [common](super::leases::names_told_by). Since level 3.
    CommonAnswers(Vec<Result<Answer, Errno>>, Leased, Vec<Ino>),
    /// [`Self::Mutated`], and the same. Since level 3.
    CommonMutated(Vec<Result<Reply, Errno>>, Aftermath, Vec<Ino>),
    /// See [`Request::Lending`].
    ShardsLeft(u64),
    /// One for each file, in order; `None` if the leader does not know. Level 4.
    LastLockers(Vec<Option<SessionId>>),
    /// Level 4.
    Recovery(recovery::Response),
    /// [`Self::HeartbeatReply`] with shards to delete, and the latest command that ordered one of
    /// these deletions. Level 4.
    DeletionOrders(HeartbeatReply, OpSeq),
    /// The member's new certificate, and the recovery that the monitors come from. Level 4.
    Readmitted(trust::Enrolled, Option<SignedNotice>),
}

impl Response {
    /// Answers to questions; `common` is empty as long as the cluster does not know it.
    pub fn answers(answers: Vec<Result<Answer, Errno>>, leased: Leased, common: Vec<Ino>) -> Self {
        match common.is_empty() {
            true => Self::Answers(answers, leased),
            false => Self::CommonAnswers(answers, leased, common),
        }
    }

    /// Replies to changes; likewise.
    pub fn mutated(replies: Vec<Result<Reply, Errno>>, after: Aftermath, common: Vec<Ino>) -> Self {
        match common.is_empty() {
            true => Self::Mutated(replies, after),
            false => Self::CommonMutated(replies, after, common),
        }
    }

    /// The longer form of both, which says it all.
    #[must_use]
    pub fn in_full(self) -> Self {
        match self {
            Self::Answers(answers, leased) => Self::CommonAnswers(answers, leased, Vec::new()),
            Self::Mutated(replies, after) => Self::CommonMutated(replies, after, Vec::new()),
            other => other,
        }
    }
}

/// What an evicted session was answered; `None`: it was not done, and cannot be any more.
pub type OldReply = Option<Result<Reply, Errno>>;

/// Why a monitor refused a call.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// There is no leader, or this monitor cannot reach it: ask again in a moment.
    #[error("the monitors have no leader at the moment")]
    NoLeader,
    /// The session is not attached on this connection, or is not any more: attach it, then ask again.
    #[error("this mount's session is not attached to this connection")]
    NotAttached,
    /// The session is closed or was evicted: open a new one.
    #[error("this mount's session was closed")]
    SessionClosed,
    /// The caller's certificate does not allow it.
    #[error("that certificate does not allow this")]
    Forbidden,
    /// The session or server that is named is not the caller's: it belongs to the holder of another certificate.
    #[error(
        "that session or server belongs to the holder of another certificate: mount again, or start the server with the certificate its directory was made with"
    )]
    NotOwner,
    /// The caller's certificate has expired: it may only renew it.
    #[error("this machine's certificate has expired and is not renewed yet; see its log")]
    Expired,
    /// The caller was revoked.
    #[error("this machine was revoked: it has to join again with a token from `okapifs token new`")]
    Revoked,
    /// The token is not accepted.
    #[error(transparent)]
    Token(#[from] trust::TokenRefusal),
    /// The request does not make sense; the text says why.
    #[error("{0}")]
    Malformed(String),
    /// The session has missed a recall, and the leader has revoked its shared leases. The client
    /// must empty its cache and send [`Request::Reattach`] with this stamp. Level 4.
    #[error("this mount was silent for too long, and has to attach its session again")]
    Detached(LeaseStamp),
}

/// What an agent says of its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct AgentHeartbeat {
    /// The node has no monitor and would run one.
    pub is_standby: bool,
}

/// What an agent says of its node, and of the servers there that do not run.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct NodeHeartbeat {
    /// The node has no monitor and would run one.
    pub is_standby: bool,
    /// The node (machine id).
    pub node: String,
    /// Names of those servers, and why that is so.
    pub absent: Vec<(String, Absence)>,
}

/// A [`NodeHeartbeat`] with the additions of level 5.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct AgentReport {
    pub heartbeat: NodeHeartbeat,
    pub host_name: String,
    pub place: Place,
    /// The names of the servers and monitors that are up.
    pub running: Vec<String>,
    /// Invalid files and failed notifications: a sentence for each subject.
    pub troubles: BTreeMap<String, String>,
}

/// Why a server does not run, as its agent sees it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Absence {
    /// Its directory is gone, and what was in it.
    Lost,
    /// Its directory is on a disk that is not there: where that was.
    DiskAway(String),
    /// The server fails again and again; why, the last time.
    Failing(String),
}

/// What an agent is told.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct AgentHeartbeatReply {
    /// `host:port` of the monitors.
    pub monitors: Vec<String>,
    /// Make a monitor that takes the place of this one ([`Request::Enroll`]).
    pub replace: Option<MonitorId>,
}

/// What a client says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ClientInfo {
    /// The node (machine id).
    pub node: String,
    /// The node's boot id: another one means that all its processes are dead.
    pub boot: String,
    /// Path, on the node, of a file locked for as long as the process lives.
    pub run_lock: String,
    /// Host name, for people.
    pub host: String,
    /// Where it is mounted; empty for a janitor, which is mounted nowhere.
    pub mountpoint: String,
    /// Process id on the node.
    pub pid: u32,
    /// What it runs.
    pub program: Program,
}

impl ClientInfo {
    /// Returns true if both are the same process, or one was started after the other had crashed.
    pub(crate) fn is_same_mount(&self, other: &Self) -> bool {
        *self == Self { pid: self.pid, ..other.clone() }
    }

    pub fn is_mount(&self) -> bool {
        !self.mountpoint.is_empty()
    }
}

impl fmt::Display for ClientInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_mount() {
            true => write!(f, "the mount {} of {}", self.mountpoint, self.host),
            false => write!(f, "the janitor of {}", self.host),
        }
    }
}

/// A client's session as its node's other processes see it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SessionEntry {
    pub session: SessionId,
    pub client: ClientInfo,
}

/// What a client needs to begin.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SessionOpened {
    pub session: SessionId,
    pub cluster: ClusterId,
    /// Addresses (`host:port`) of all monitors.
    pub monitors: Vec<String>,
    /// Milliseconds from the sending of a renewal until the client must stop using its grants and locks.
    pub lease_ms: u64,
    /// Where new data may go.
    pub placement: PlacementMap,
    /// What the client may have buffered and not committed.
    pub credits: Vec<Credit>,
    /// What the client may do. The monitors hold it to most of that; as whom its users count is for the client
    /// itself to see to.
    pub policy: ClientPolicy,
    /// What shows the servers that the client may read, and put the stripes whose ids are leased to it.
    pub tickets: Vec<SignedTicket>,
}

/// Room that a client may fill.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Credit {
    /// With data of volumes that need such room.
    pub kind: RoomKind,
    /// Raw bytes, parity counted.
    pub bytes: u64,
}

/// What a client holds that a leader keeps only in memory.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Attach {
    pub session: SessionId,
    /// Inodes that are open, with the generation of the latest open; at most [`PINS_MAX`].
    pub pins: Vec<(Ino, u64)>,
    /// Whether further parts follow: only with the last the session is attached.
    pub more: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Renew {
    /// Who lives.
    pub session: SessionId,
    /// The placement map that the client has.
    pub placement_version: u64,
    /// Servers that stalled this client lately.
    pub stalled: Vec<ServerId>,
    /// Whether the client wants new tickets: its own grow old, do not cover what it leased last, or were refused.
    pub tickets: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Renewed {
    /// The placement map, if the client's is not current.
    pub placement: Option<PlacementMap>,
    /// What the client may have buffered and not committed.
    pub credits: Vec<Credit>,
    /// How full the root volume is.
    pub space: Space,
    /// Whether the lease is prolonged; it is not while the client sits on what others wait for.
    pub prolonged: bool,
    /// All the client's tickets, if it wants new ones or the placement map is another.
    pub tickets: Option<Vec<SignedTicket>>,
}

/// What a monitor tells unasked.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Notice {
    /// To a client: somebody else wants these inodes; commit what is buffered and release them.
    Recall(Vec<Ino>),
    /// To a client: these inodes are about to change. Whatever it believes of them without asking it must
    /// stop to believe, and then give their leases back ([`Request::GiveBack`]) up to that stamp.
    Invalidate {
        /// When it was said.
        stamp: LeaseStamp,
        inos: Vec<Ino>,
    },
    /// To a client: these tickets may try now ([`super::locks`]).
    LocksFree(Vec<u64>),
    /// To everybody: who leads, as that monitor sees it. Of several the highest term is right.
    Leader {
        term: u64,
        /// `host:port`.
        address: String,
    },
    /// To everybody: where the monitors are, `host:port` each; again whenever that changes.
    Monitors(Vec<String>),
    /// To a client: locks that it has on this file are in somebody's way. If they belong to a file that was closed they are to be given up
    /// first; then [`Request::LocksLookedAt`]. Since level 3.
    LocksDoubted {
        ino: Ino,
        /// The number of the question.
        doubt: u64,
    },
}

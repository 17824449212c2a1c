//! Requests to the monitors: from clients about metadata, and from servers about themselves.
//!
//! Namespace changes are in [`mutations`](super::mutations), and namespace reads are in
//! [`queries`](super::queries). A [`Notice`] is a message that a monitor pushes to a client without
//! a request.

use std::collections::BTreeMap;
use std::fmt;

use bincode::{Decode, Encode};

use super::activity::{Inquiry, Report};
use super::claims::Hold;
use super::compaction::Portion;
use super::leases::{Aftermath, GiveBack, Leased};
use super::lending::Lending;
use super::locks::{Awaited, Forgotten, LockWait};
use super::mutations::{LastPiece, Mutation, Reply};
use super::queries::{Answer, Query, Space};
use super::quotas::{Remainders, Writer};
use super::registry::Place;
use super::servers::{
    Compared, Description, Drive, Heartbeat, HeartbeatReply, Inventory, Register, Registered, Usage,
};
use super::{admin, backup, recovery, trust};
use crate::types::{
    Attr, ClientPolicy, ClusterId, DiskRoom, Epoch, Errno, Ino, LeaseStamp, MonitorId, OpSeq,
    PlacementMap, Program, RoomKind, ServerId, SessionId, SignedNotice, SignedTicket, Slot,
    SlotSeq, Timestamp,
};

/// A call to a monitor.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Open a session for a client. Answered by [`Response::Session`].
    OpenSession {
        /// The client's description of itself.
        client: ClientInfo,
        /// Chosen at random for this session. If the reply is lost, a retry with the same nonce
        /// gets the same session.
        nonce: u128,
    },
    /// Resume an existing session on this connection, and resend the state that the leader keeps
    /// only in memory. Answered by [`Response::Session`], or by [`Response::Done`] if
    /// [`Attach::more`] is set.
    Attach(Attach),
    /// Close a session, with all its data committed and its grants released. Answered by
    /// [`Response::Done`].
    CloseSession(SessionId),
    /// Keep a session alive. Sent every 0.5 to 2 s. Answered by [`Response::Renewed`].
    Renew(Renew),
    /// Apply mutations in order. Each succeeds or fails independently. Answered by
    /// [`Response::Mutated`].
    Mutate {
        session: SessionId,
        /// At most [`MUTATIONS_MAX`].
        mutations: Vec<Mutation>,
    },
    /// Get the results of mutations that this process sent in a session that has since been
    /// evicted. Answered by [`Response::OldReplies`], or refused if the replies are no longer kept.
    OldReplies {
        session: SessionId,
        /// The process's previous session.
        evicted: SessionId,
        /// The slot and sequence number of each mutation, at most [`MUTATIONS_MAX`].
        operations: Vec<(Slot, SlotSeq)>,
    },
    /// Run a batch of queries. Answered by [`Response::Answers`].
    Query {
        session: SessionId,
        /// At most [`MUTATIONS_MAX`].
        queries: Vec<Query>,
    },
    /// These inodes are not open any more. Answered by [`Response::Done`].
    Unpin {
        session: SessionId,
        /// Each inode, with the `generation` of its latest [`Query::Open`]. An unpin that races
        /// with a newer open has no effect.
        pins: Vec<(Ino, u64)>,
    },
    /// Return shared leases that were recalled or are no longer needed. The client has stopped
    /// using its cached data for these inodes. Answered by [`Response::Done`].
    GiveBack(GiveBack),
    /// Programs wait for these locks (see [`super::locks`]). Answered by
    /// [`Response::LocksAwaited`].
    AwaitLocks {
        session: SessionId,
        /// At most [`WAITS_MAX`](super::locks::WAITS_MAX).
        waits: Vec<LockWait>,
    },
    /// Cancel the lock waits with these tickets. Answered by [`Response::Done`].
    ForgetLocks {
        session: SessionId,
        /// At most [`WAITS_MAX`](super::locks::WAITS_MAX).
        tickets: Vec<Forgotten>,
    },
    /// List the caller's sessions on a node, so that a new process there can close the sessions of
    /// dead processes. Answered by [`Response::Sessions`].
    SessionsOfNode { node: String },
    /// Evict a session whose process is dead: its run-lock is free, or its node has rebooted.
    /// Answered by [`Response::Done`].
    EvictDead {
        session: SessionId,
        /// The caller's node. It must be the session's node, and the caller must own the session.
        node: String,
    },
    /// Ask for compaction work (see [`super::compaction`]). Answered by [`Response::Compaction`].
    Compaction,
    /// Register a server that has started. Answered by [`Response::Registered`].
    Register(Register),
    /// A server's heartbeat, sent every second. Answered by [`Response::HeartbeatReply`].
    Heartbeat(Heartbeat),
    /// One portion of a server's list of its shards, in ascending order. Answered by
    /// [`Response::Compared`].
    Inventory(Inventory),
    /// A server asks for the next step of its metadata backup. Answered by [`Response::Backup`].
    Backup(backup::Ask),
    /// A command of an administrator. Answered by [`Response::Admin`].
    Admin(admin::Request),
    /// Check that a monitor is alive. Answered by [`Response::Alive`], and never forwarded to the
    /// leader.
    Ping,
    /// Join the cluster with a token. The caller needs no certificate. Answered by
    /// [`Response::Joined`].
    Join(trust::Join),
    /// Add a monitor or a server to an existing node. Answered by [`Response::Enrolled`].
    Enroll(trust::Enroll),
    /// An agent's heartbeat, sent every few seconds. Answered by [`Response::AgentHeartbeatReply`].
    AgentHeartbeat(AgentHeartbeat),
    /// The caller's certificate has expired or soon will. Answered by [`Response::Certificate`].
    RenewCertificate {
        /// The request (PKCS#10, DER), for the same key.
        request: Vec<u8>,
    },
    /// Confirm that the client has released the locks of all files that were already closed when
    /// [`Notice::LocksDoubted`] arrived. Answered by [`Response::Done`].
    LocksLookedAt {
        session: SessionId,
        /// The number from the notice.
        doubt: u64,
    },
    /// No longer sent. It keeps the numbers of the later variants.
    NodeHeartbeat(NodeHeartbeat),
    /// Enroll a lent server that the calling client will run. Answered by [`Response::Enrolled`].
    EnrollLent {
        /// The request for the server's certificate (PKCS#10, DER).
        request: Vec<u8>,
    },
    /// A lent server's announcement. Answered by [`Response::Done`], or by [`Response::ShardsLeft`]
    /// while the server is still being drained.
    Lending(Lending),
    /// [`Request::Admin`] for a change that may be sent again. It is applied once, and each
    /// repetition gets the first outcome.
    AdminOnce {
        /// Chosen at random for this change.
        id: u128,
        /// The change.
        request: admin::Request,
    },
    /// No longer sent. It keeps the numbers of the later variants.
    LastLockers { session: SessionId, inos: Vec<Ino> },
    /// [`Request::Attach`] after [`Refusal::Detached`]. It names that refusal, because an older
    /// attachment may arrive late, when the client has filled its cache again.
    Reattach {
        attach: Attach,
        /// The stamp in the refusal.
        detached: LeaseStamp,
    },
    /// [`Request::Mutate`] for a rename that is sent while its file's last commit is in flight. The
    /// leader waits briefly for that commit. The reply is [`Errno::Busy`] unless the file that the
    /// rename moves then contains the piece. Only mounts of 0.4.0 send it.
    RenameAfter { session: SessionId, mutations: Vec<Mutation>, piece: LastPiece },
    /// Answered by [`Response::Recovery`], and never forwarded to the leader.
    Recovery(recovery::Request),
    /// A server describes itself. Answered by [`Response::Done`].
    Describe { server: ServerId, description: Description },
    /// A member returns with its old key and a token. Answered by [`Response::Readmitted`].
    Readmit(trust::Readmit),
    /// Answered by [`Response::Done`].
    TakeOver(TakeOver),
    /// Like [`Request::AgentHeartbeat`], and with the same reply, but also reports on the node.
    AgentReport(AgentReport),
    /// A stopped server moves to the caller's machine. Answered by [`Response::Readmitted`].
    MoveServer {
        name: String,
        /// A request for its certificate (PKCS#10, DER), which proves that the caller has its key.
        request: Vec<u8>,
    },
    /// [`Request::Mutate`] for at most [`CHAIN_MAX`] mutations, called links, that share one log
    /// entry. Only the first may wait for other sessions. A later link gets [`Errno::NotTried`] if
    /// it would have to wait, or if the previous link has not succeeded in full.
    Chain { session: SessionId, mutations: Vec<Mutation> },
    /// A mount describes its programs. It never sends a report twice. Answered by
    /// [`Response::Done`].
    Report { session: SessionId, report: Report },
    /// [`Request::Register`] for a fast server.
    RegisterFast(Register),
    /// [`Request::Heartbeat`] for a fast server, with the bytes of its packed shards and their
    /// limit.
    FastHeartbeat { heartbeat: Heartbeat, packs: Usage },
    /// [`Request::OpenSession`] for a mount that takes or retakes the hold of a volume.
    OpenHolding { client: ClientInfo, nonce: u128, hold: Hold },
    /// A server names its drive. This is not a sign that it works. Answered by [`Response::Done`].
    DescribeDrive { server: ServerId, epoch: Epoch, drive: Drive },
    /// An agent asks where all agents listen. Answered by [`Response::Agents`].
    Agents,
    /// [`Request::Renew`], with the seconds by which the client's clock is ahead of the leader's,
    /// and the users and groups that it writes for. Answered by [`Response::TimedRenewed`].
    TimedRenew { renew: Renew, skew_s: i64, writers: Vec<Writer> },
    /// Wait until a second place has all changes so far (see [`Response::Uncopied`]), or until no
    /// such place answers. Answered by [`Response::Done`].
    AwaitCopy,
    /// The session's mount continues the mount that had the `earlier` session, whose process has
    /// ended. It may then use that mount's replies, inode numbers and lock history. Answered by
    /// [`Response::Done`].
    Succeed { session: SessionId, earlier: SessionId },
    /// Sent every few seconds while there is something to say. Answered by [`Response::Done`].
    MountTroubles { session: SessionId, troubles: MountTroubles },
    /// A server asks where all servers listen. Answered by [`Response::Servers`].
    Servers,
    /// [`Request::Query`] for a caller that will read no data. A mount that is streaming into one of
    /// the files may keep its grant, and report the file's [`Growth`] instead.
    Glimpse { session: SessionId, queries: Vec<Query> },
    /// The answer to [`Notice::Glimpse`], for the files whose grants the mount keeps. Answered by
    /// [`Response::Done`].
    Glimpsed { session: SessionId, glimpse: u64, files: Vec<Growth> },
}

/// The attributes that a file's writer is ahead of the monitors in. They may not be durable yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Growth {
    pub ino: Ino,
    pub size: u64,
    pub stored: u64,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
}

impl Growth {
    pub fn of(&Attr { ino, size, stored, mtime, ctime, .. }: &Attr) -> Self {
        Self { ino, size, stored, mtime, ctime }
    }

    pub fn apply_to(self, attr: &mut Attr) {
        (attr.size, attr.stored, attr.md5) = (self.size, self.stored, None);
        (attr.mtime, attr.ctime) = (self.mtime, attr.ctime.max(self.ctime));
    }
}

/// The problems on a mount's machine, which the mount reports for `okapifs status`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct MountTroubles {
    /// The number of files with parked changes.
    pub parked: u64,
    /// Their directory, or the empty string for the default one.
    pub parked_in: String,
    /// True if sync(2) does not reach the mount.
    pub lacks_sentinel: bool,
    /// True if the mount has recently refused the kernel's NFS server.
    pub refuses_nfs: bool,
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

/// The bits of the nonce that are equal in all sessions of one mount. A [`ClientInfo`] cannot
/// identify a mount, because a later mount can have the same process ID and mountpoint.
pub const NONCE_MOUNT_BITS: u128 = u128::MAX << 64;

/// The maximum number of mutations or queries in one request.
pub const MUTATIONS_MAX: usize = 512;

/// The maximum number of mutations in a [`Request::Chain`].
pub const CHAIN_MAX: usize = 3;

/// The maximum number of pins in one [`Attach`]. A client with more open inodes sends several
/// parts.
pub const PINS_MAX: usize = 65_536;

/// A monitor's reply to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    Session(SessionOpened),
    /// The request has succeeded.
    Done,
    /// See [`Request::Ping`]. Reports the free space on the monitor's disk.
    Alive(DiskRoom),
    Renewed(Renewed),
    /// One result per mutation, in order.
    Mutated(Vec<Result<Reply, Errno>>, Aftermath),
    /// One result per operation, in order.
    OldReplies(Vec<OldReply>),
    /// One result per query, in order, and the leases under which the client may cache them.
    Answers(Vec<Result<Answer, Errno>>, Leased),
    /// One result per wait, in order.
    LocksAwaited(Vec<Awaited>),
    Sessions(Vec<SessionEntry>),
    /// See [`Request::Compaction`]. `None` if there is no work, or another janitor is doing it.
    Compaction(Option<Box<Portion>>),
    Registered(Registered),
    HeartbeatReply(HeartbeatReply),
    Compared(Compared),
    Backup(backup::Turn),
    Admin(admin::Response),
    Joined(trust::Joined),
    Enrolled(trust::Enrolled),
    AgentHeartbeatReply(AgentHeartbeatReply),
    /// See [`Request::RenewCertificate`]: the new certificate, in PEM.
    Certificate(String),
    /// The call was refused as a whole.
    Refused(Refusal),
    /// [`Self::Answers`], and which directories are [common](super::leases::names_told_by).
    CommonAnswers(Vec<Result<Answer, Errno>>, Leased, Vec<Ino>),
    /// [`Self::Mutated`], and which directories are common.
    CommonMutated(Vec<Result<Reply, Errno>>, Aftermath, Vec<Ino>),
    /// See [`Request::Lending`].
    ShardsLeft(u64),
    /// No longer sent. It keeps the numbers of the later variants.
    LastLockers(Vec<Option<SessionId>>),
    Recovery(recovery::Response),
    /// [`Self::HeartbeatReply`] with shards to delete, and the latest command that ordered one of
    /// these deletions.
    DeletionOrders(HeartbeatReply, OpSeq),
    /// The member's new certificate, and the recovery that the monitors come from.
    Readmitted(trust::Enrolled, Option<SignedNotice>),
    /// The `host:port` of each agent that the leader knows, possibly more than once.
    Agents(Vec<String>),
    /// [`Self::Renewed`], with the leader's time and the remainders of the writers' quotas.
    TimedRenewed(Renewed, Timestamp, Remainders),
    /// A reply from the only voter, whose disk may be alone in having the changes that it shows. A
    /// call that promises durability must send [`Request::AwaitCopy`] afterwards.
    Uncopied(Box<Self>),
    /// The `host:port` of each server.
    Servers(Vec<(ServerId, String)>),
}

impl Response {
    /// Builds the reply to a batch of queries. `common` is empty until the cluster's level supports
    /// common directories.
    pub fn answers(answers: Vec<Result<Answer, Errno>>, leased: Leased, common: Vec<Ino>) -> Self {
        match common.is_empty() {
            true => Self::Answers(answers, leased),
            false => Self::CommonAnswers(answers, leased, common),
        }
    }

    /// Builds the reply to a batch of mutations. `common` is as in [`Self::answers`].
    pub fn mutated(replies: Vec<Result<Reply, Errno>>, after: Aftermath, common: Vec<Ino>) -> Self {
        match common.is_empty() {
            true => Self::Mutated(replies, after),
            false => Self::CommonMutated(replies, after, common),
        }
    }

    /// Converts `Answers` and `Mutated` to their `Common` variants, so that callers handle only one
    /// form.
    #[must_use]
    pub fn in_full(self) -> Self {
        match self {
            Self::Answers(answers, leased) => Self::CommonAnswers(answers, leased, Vec::new()),
            Self::Mutated(replies, after) => Self::CommonMutated(replies, after, Vec::new()),
            other => other,
        }
    }
}

/// The result of an evicted session's mutation; `None` if it was not applied, and never will be.
pub type OldReply = Option<Result<Reply, Errno>>;

/// Why a monitor refused a call.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// There is no leader, or this monitor cannot reach it: ask again in a moment.
    #[error("the monitors have no leader at the moment")]
    NoLeader,
    /// The session is not attached to this connection: attach it, then retry.
    #[error("this mount's session is not attached to this connection")]
    NotAttached,
    /// The session is closed or was evicted: open a new one.
    #[error("this mount's session was closed")]
    SessionClosed,
    /// The caller's certificate does not allow it.
    #[error("that certificate does not allow this")]
    Forbidden,
    /// The session or server in the request belongs to the holder of another certificate.
    #[error(
        "that session or server belongs to the holder of another certificate: mount again, or start the server with the certificate its directory was made with"
    )]
    NotOwner,
    /// The caller's certificate has expired, and can only be used to request its renewal.
    #[error("this machine's certificate has expired and is not renewed yet; see its log")]
    Expired,
    /// The caller was revoked.
    #[error(
        "this machine was revoked: stop its OkapiFS processes, move its directory away, and join again with a token from `okapifs token new`"
    )]
    Revoked,
    /// The token is not accepted.
    #[error(transparent)]
    Token(#[from] trust::TokenRefusal),
    /// The request does not make sense; the text says why.
    #[error("{0}")]
    Malformed(String),
    /// The session has missed a recall, and the leader has revoked its shared leases. The client
    /// must empty its cache and send [`Request::Reattach`] with this stamp.
    #[error("this mount was silent for too long, and has to attach its session again")]
    Detached(LeaseStamp),
    /// The mount has lost its hold, or did not get it.
    #[error("another node has taken this claim, or it was deleted: delete its pods on this node")]
    Fenced,
}

/// An agent's periodic report on its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct AgentHeartbeat {
    /// The node has no monitor and is willing to run one.
    pub is_standby: bool,
}

/// An agent's periodic report on its node, including the servers that are not running.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct NodeHeartbeat {
    /// The node has no monitor and is willing to run one.
    pub is_standby: bool,
    /// The node (machine id).
    pub node: String,
    /// The name of each server that is not running, and of each server or monitor whose disk has
    /// failed, with the reason. The last entry for a name counts.
    pub absent: Vec<(String, Absence)>,
}

/// A [`NodeHeartbeat`] with the rest of what an agent knows.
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
    /// The server's directory and its contents are gone.
    Lost,
    /// The disk with the server's directory is missing. The text says where it was.
    DiskAway(String),
    /// The server keeps failing. The text gives the latest reason.
    Failing(String),
}

impl Absence {
    /// A dead disk is reported as [`Self::Failing`] with this prefix, which monitors of every level
    /// can show.
    const DISK_FAILURE: &str = "its disk has failed: ";
    /// The text of [`Self::Failing`] for a server whose own disk may well be intact.
    const NODE_DISK_FAILURE: &str = "the disk with the node directory has failed";

    pub fn node_disk_failure() -> Self {
        Self::Failing(Self::NODE_DISK_FAILURE.to_owned())
    }

    pub fn disk_failure(why: impl std::fmt::Display) -> Self {
        Self::Failing(format!("{}{why}", Self::DISK_FAILURE))
    }

    pub fn is_disk_failure(&self) -> bool {
        matches!(self, Self::Failing(why) if why.starts_with(Self::DISK_FAILURE))
    }
}

/// The leader's reply to an agent's heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct AgentHeartbeatReply {
    /// `host:port` of the monitors.
    pub monitors: Vec<String>,
    /// Tells the agent to create a monitor that replaces this one ([`Request::Enroll`]).
    pub replace: Option<MonitorId>,
}

/// A client's description of itself.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ClientInfo {
    /// The node (machine id).
    pub node: String,
    /// The node's boot id. If it has changed, all of the node's earlier processes are dead.
    pub boot: String,
    /// Path, on the node, of a file locked for as long as the process lives.
    pub run_lock: String,
    /// The host name, for display.
    pub host: String,
    /// The mountpoint; empty for a janitor, which has no mount.
    pub mountpoint: String,
    /// Process id on the node.
    pub pid: u32,
    /// The client's release and level.
    pub program: Program,
}

impl ClientInfo {
    /// Returns true if both are the same process, or one was started after the other had crashed.
    pub fn is_same_mount(&self, other: &Self) -> bool {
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

/// The information that a client needs to start using its session.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SessionOpened {
    pub session: SessionId,
    pub cluster: ClusterId,
    /// Addresses (`host:port`) of all monitors.
    pub monitors: Vec<String>,
    /// Milliseconds from the sending of a renewal until the client must stop using its grants and
    /// locks. This is the grant term, and not the term of a shared lease.
    pub lease_ms: u64,
    /// The servers and volumes, for placing new data.
    pub placement: PlacementMap,
    /// The limits on the uncommitted data that the client may buffer.
    pub credits: Vec<Credit>,
    /// The client's permissions. The monitors enforce most of them, but the client maps user and
    /// group ids itself.
    pub policy: ClientPolicy,
    /// The tickets that let the client read shards, and write the stripes whose ids it has leased.
    pub tickets: Vec<SignedTicket>,
}

/// An amount of free space that a client may fill.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Credit {
    /// The credit applies to volumes that need this kind of space.
    pub kind: RoomKind,
    /// Raw bytes, including parity.
    pub bytes: u64,
}

/// The session state that the leader keeps only in memory, and that a client resends when it
/// reconnects.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Attach {
    pub session: SessionId,
    /// Inodes that are open, with the generation of the latest open; at most [`PINS_MAX`].
    pub pins: Vec<(Ino, u64)>,
    /// True if more parts follow. Only the last part attaches the session. The others may be empty,
    /// and postpone its eviction.
    pub more: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Renew {
    /// The session to renew.
    pub session: SessionId,
    /// The version of the client's placement map.
    pub placement_version: u64,
    /// Servers that stalled this client lately.
    pub stalled: Vec<ServerId>,
    /// True if the client wants new tickets, because its current ones will soon expire, do not
    /// cover its newest stripe ids, or were refused.
    pub tickets: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Renewed {
    /// The placement map, if the client's is not current.
    pub placement: Option<PlacementMap>,
    /// The limits on the uncommitted data that the client may buffer.
    pub credits: Vec<Credit>,
    /// How full the root volume is.
    pub space: Space,
    /// True if the lease was extended. It is not extended while the client fails to return
    /// something that other clients are waiting for.
    pub prolonged: bool,
    /// A full set of tickets, if the client asked for them or the placement map has changed.
    pub tickets: Option<Vec<SignedTicket>>,
}

/// A message that a monitor pushes without a request.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Notice {
    /// To a client: another session needs these inodes. Commit their buffered changes and release
    /// their grants.
    Recall(Vec<Ino>),
    /// To a client: these inodes are about to change. Invalidate their cached data, then return
    /// their leases up to `stamp` ([`Request::GiveBack`]).
    Invalidate {
        /// The leader's lease stamp when it sent this notice.
        stamp: LeaseStamp,
        inos: Vec<Ino>,
    },
    /// To a client: the waits with these tickets may retry their locks now ([`super::locks`]).
    LocksFree(Vec<u64>),
    /// To all callers: the current leader, as the sending monitor sees it. If notices disagree, the
    /// highest term wins.
    Leader {
        term: u64,
        /// `host:port`.
        address: String,
    },
    /// To all callers: the `host:port` of each monitor. Sent again whenever the list changes.
    Monitors(Vec<String>),
    /// To a client: its locks on this file are blocking another request. Release any that belong to
    /// a closed file, then send [`Request::LocksLookedAt`].
    LocksDoubted {
        ino: Ino,
        /// Identifies this notice in the client's confirmation.
        doubt: u64,
    },
    /// To a client: return this file's lock delegation.
    RecallLocks(Ino),
    /// To a mount: report the locks, open files and waiting calls of its programs.
    Inquiry(Inquiry),
    /// To a mount: report the load of its programs for the next few seconds.
    Count,
    /// To a mount: [`Notice::Recall`], except for the files that programs are streaming into. Report
    /// those with [`Request::Glimpsed`] and this number.
    Glimpse { glimpse: u64, inos: Vec<Ino> },
    /// To a client: a quota of a user or a group has changed, so its [`Remainders`] are outdated.
    Quotas,
}

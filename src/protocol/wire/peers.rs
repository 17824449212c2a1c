//! Messages between monitors: Raft, and the forwarding of requests to the leader.
//!
//! The monitors form a Raft group. One leads, the others replicate its log, and they elect a new
//! leader when it falls silent. All traffic uses the monitor's single port. A call is a [`Request`]
//! of this module if the caller's certificate identifies a monitor, and a request of
//! [`metadata`](super::metadata) otherwise.
//!
//! A member is identified by its id and the name in its certificate, never by its address, which is
//! only where it was last seen.
//!
//! Clients and servers may call any monitor, but only the leader can answer. A follower therefore
//! forwards the whole call over its own connection to the leader, and relays the leader's reply and
//! any notices for that caller. To the leader, each caller behind a follower is an **origin**: a
//! number that the follower chooses and never reuses on one connection. Forwarded identities are
//! trusted, because each monitor checks the certificates of its own callers, and a peer that
//! connects as a monitor has proved that it is one. It is trusted until it is removed.

use bincode::{Decode, Encode};

use super::keys::{Part, PartsOrder};
use super::recovery;
use crate::types::{DiskRoom, MonitorId, OpSeq, Position, Program, VolumeId};

/// A call from one monitor to another.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// A Raft message between two members. Answered by [`Response::Raft`].
    Raft {
        /// The sender.
        from: MonitorId,
        /// The intended recipient. Its address may belong to another member by now.
        to: MonitorId,
        /// The message.
        ask: Ask,
    },
    /// Ask for the monitor's identity and the current leader. Answered by [`Response::Who`].
    Who,
    /// A monitor without an id asks to become a member, under the name in its certificate. Only the
    /// leader can admit it. Answered by [`Response::Joined`].
    Join(Profile),
    /// A member has started, and reports its current address. Only the leader can record it.
    /// Answered by [`Response::Introduced`].
    Introduce {
        id: MonitorId,
        /// Identifies this run of the member's process; see [`Response::Who`].
        instance: u128,
        /// The member's description of itself.
        profile: Profile,
    },
    /// Forward another process's call. The frame's payload is an encoded
    /// [`super::metadata::Request`]. Answered by [`Response::Forwarded`].
    Forward(Forward),
    /// Forward the call of a guest, which has no valid certificate. The frame's payload is an
    /// encoded [`super::metadata::Request`]. There is no origin, because no state is kept for
    /// guests. Answered by [`Response::Forwarded`].
    ForwardGuest {
        /// The identity in the guest's expired certificate, as in [`Forward::identity`]; `None` if
        /// it has no certificate.
        identity: Option<String>,
    },
    /// An origin has disconnected. Its number is never reused. Answered by [`Response::Done`].
    ForwardClosed { origin: u64 },
    /// Manage the master key shares that `to` holds. Accepted only from the leader. Answered by
    /// [`Response::Parts`].
    Parts { to: MonitorId, order: PartsOrder },
    /// Root on the caller's machine votes to lift the protection of a volume. Only the leader can
    /// count the vote. Answered by [`Response::Done`].
    LiftProtection { volume: VolumeId },
    /// Answered by [`Response::Recovery`].
    Recovery(recovery::Request),
    /// Ping the storage server with this name. Answered by [`Response::Pinged`].
    PingServer { server: String, address: String },
    /// Ping the monitor with this name. Answered by [`Response::Pinged`].
    PingMonitor { monitor: String, address: String },
    /// Answered by [`Response::ConnectedServers`].
    ConnectedServers,
}

/// Identifies the original caller of a forwarded request.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Forward {
    /// The caller's number, unique on this connection.
    pub origin: u64,
    /// The identity in the caller's certificate: `<name>.<role>.<cluster>.okapifs`.
    pub identity: String,
}

/// The answer to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    /// The answer, an encoded [`super::metadata::Response`], is the payload of this frame.
    Forwarded,
    /// The request has succeeded.
    Done,
    Raft(Answer),
    Who {
        /// The monitor's id, if it is a member.
        id: Option<MonitorId>,
        /// Chosen at random when the process starts. Two processes with the same id and different
        /// instances are one member that was started twice.
        instance: u128,
        /// The leader's id and address, if known.
        leader: Option<(MonitorId, String)>,
    },
    /// The monitor is a member now.
    Joined {
        id: MonitorId,
        /// The key that decrypts the authority's key in the replicated state, in hex; `None` if the
        /// state has no such key.
        seal_key: Option<String>,
    },
    /// The leader has recorded the monitor's profile.
    Introduced,
    /// Ask the leader.
    NotLeader {
        /// The id of the responding monitor, if it is a member. It tells the caller which member
        /// has this address.
        here: Option<MonitorId>,
        /// The leader's id and address, if known.
        leader: Option<(MonitorId, String)>,
    },
    /// The calling monitor was permanently removed from the cluster, and must exit. No other reply
    /// makes an active member exit.
    Removed {
        id: MonitorId,
        /// The command that removed it.
        by: OpSeq,
    },
    /// A [`Request::Join`] or [`Request::Introduce`] is permanently refused. The text is a sentence
    /// for the caller's administrator.
    Refused(String),
    /// The request cannot be answered by this monitor, at this time, or by this version. The text
    /// says why.
    Unable(String),
    Parts(Vec<Part>),
    Recovery(Box<recovery::Response>),
    Pinged(Echo),
    /// The names of the storage servers that have a connection to this monitor.
    ConnectedServers(Vec<String>),
}

/// The result of a monitor's ping.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Echo {
    Answered,
    /// The server has answered that its disk is failing or dead.
    BadDisk,
    /// The text says why, and what to check.
    Unanswered(String),
    /// The machine answers, but one of the two clocks is wrong. The text gives the times.
    OtherTime(String),
}

/// A monitor's description of itself.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Profile {
    /// The monitor's `host:port`.
    pub address: String,
    /// `host:port` of the agent that starts it, if there is one.
    pub agent: Option<String>,
    /// The start number that the agent has assigned to this process; 0 without an agent.
    pub start: u64,
    /// The monitor's release and level.
    pub program: Program,
    /// The node it runs on (machine id).
    pub node: String,
    /// Its process id on that node.
    pub pid: u32,
}

/// No monitor has this id.
pub const NOBODY: u64 = u64::MAX;

/// A member's vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Vote {
    pub term: u64,
    /// The candidate; [`NOBODY`] before the member has voted.
    pub leader: u64,
    /// Whether that member is known to have won.
    pub committed: bool,
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Entry {
    pub position: Position,
    /// The entry's content, encoded as in the log.
    pub body: Vec<u8>,
}

/// A Raft request.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Ask {
    /// Append `entries` after `previous`. Answered by [`Answer::Appended`].
    Append {
        /// The vote that makes the sender the leader.
        vote: Vote,
        /// The position of the entry that precedes `entries`.
        previous: Option<Position>,
        /// Consecutive entries; empty if the message only updates `committed`.
        entries: Vec<Entry>,
        /// The position of the last committed entry.
        committed: Option<Position>,
    },
    /// Request a vote for the sender. Answered by [`Answer::Voted`].
    Vote {
        /// The vote that is asked for.
        vote: Vote,
        /// The candidate's last entry.
        last: Option<Position>,
    },
    /// A pre-vote: ask whether the member would vote for the sender. It is not binding and changes
    /// no term. Answered by [`Answer::Polled`].
    Poll {
        /// The sender's last entry.
        last: Option<Position>,
    },
    /// The leader's heartbeat. Answered by [`Answer::HeartbeatReply`].
    Heartbeat(Heartbeat),
    /// One chunk of a Raft snapshot, which is the leader's whole state. Answered by
    /// [`Answer::Spooled`].
    Chunk(Chunk),
    /// Asks when the member last counted towards a majority for a leader of a term below `term`.
    /// Answered by [`Answer::LastSupport`].
    LastSupport { term: u64 },
}

/// The message with which a leader shows that it is alive.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Heartbeat {
    pub term: u64,
    /// An entry whose state hash the leader wants to know.
    pub check: Option<u64>,
    /// The state hash that a majority has at an entry. A member with a different hash there must
    /// stop.
    pub majority_hash: Option<StateHash>,
}

/// The hash of the state after an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StateHash {
    /// The entry's index in the log.
    pub index: u64,
    pub hash: u64,
}

/// One chunk of a Raft snapshot, which consists of all key-value pairs in key order.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Chunk {
    /// The vote that makes the sender the leader.
    pub vote: Vote,
    /// Identifies the transfer that this chunk belongs to.
    pub transfer: u64,
    /// The number of bytes sent before this chunk.
    pub offset: u64,
    /// The chunk's data.
    pub bytes: Vec<u8>,
    /// Describes the whole snapshot. Only the last chunk has this.
    pub end: Option<StateEnd>,
}

/// The description of a Raft snapshot, sent with its last chunk.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StateEnd {
    /// The last entry that it covers.
    pub applied: Position,
    /// The members at that entry, encoded as in the state.
    pub members: Vec<u8>,
    /// CRC32C of all bytes.
    pub crc: u32,
}

/// The answer to an [`Ask`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Answer {
    Appended(Appended),
    Voted {
        /// The voter's vote after it has handled the request.
        vote: Vote,
        /// True if the vote went to the candidate.
        granted: bool,
        /// The voter's last entry.
        last: Option<Position>,
    },
    /// True if the member would vote for the sender.
    Polled(bool),
    HeartbeatReply {
        /// The follower's term. If it is newer, the sender is no longer the leader.
        term: u64,
        /// The last entry that it has applied.
        applied: u64,
        /// The follower's state hash at the requested entry, if it has reached that entry and still
        /// has the hash.
        hash: Option<StateHash>,
        /// The free space on the follower's disk.
        room: DiskRoom,
    },
    Spooled(Spooled),
    /// This member cannot answer; the text says why.
    Unable(String),
    LastSupport {
        ago_ms: u64,
    },
}

/// The result of an [`Ask::Append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Appended {
    /// All the entries are durable.
    Done,
    /// This member's log does not match at `previous`.
    Conflict,
    /// This member has seen a newer vote.
    Newer(Vote),
    /// This member has applied an entry that the leader lacks, and keeps it.
    Ahead,
}

/// The result of an [`Ask::Chunk`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Spooled {
    /// The chunk was stored: send the next one.
    More,
    /// The chunk does not continue the data received so far: restart the transfer.
    Restart,
    /// The snapshot is complete and is replacing the old state: ask again.
    Installing,
    /// The snapshot was installed, or was rejected because this member has seen a newer vote.
    /// Contains the member's vote.
    Installed(Vote),
}

/// A notice from the leader, which a follower relays to one of its callers.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Notice {
    /// The caller that should receive the notice.
    pub origin: u64,
    /// An encoded [`super::metadata::Notice`], to be passed on as it is.
    pub notice: Vec<u8>,
}

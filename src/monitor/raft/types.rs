//! Our instances of openraft's types, and their encoding.
//!
//! A command passes through openraft as bytes. The proposer encodes it once, and apply decodes it
//! once. The body of a log entry is a tag byte followed by:
//!
//! ```text
//! 0  nothing: a new leader's first entry
//! 1  an encoded Command
//! 2  an encoded Members
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use bincode::{Decode, Encode};
use bytes::Bytes;
use openraft::type_config::alias;
use openraft::vote::leader_id_std::{CommittedLeaderId, LeaderId};
use openraft::{EntryPayload, Membership};

use super::log::{Position, Record};
use super::runtime::Runtime;
use super::snapshot::StateImage;
use crate::namespace::command::{Command, Outcome};
use okapifs_protocol::wire::peers::{self, Vote};
use okapifs_protocol::wire::{self, DecodeError};

openraft::declare_raft_types!(
    /// The types with which OkapiFS instantiates openraft.
    pub(super) TypeConfig:
        D = Proposal,
        R = Vec<Outcome>,
        NodeId = u64,
        Node = Peer,
        LeaderId = LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

pub(super) type Entry = alias::EntryOf<TypeConfig>;
pub(super) type LogId = openraft::LogId<CommittedLeaderId<u64>>;
pub(super) type CoreVote = openraft::Vote<LeaderId<u64, u64>>;
pub(super) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(super) type Meta = alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot = alias::SnapshotOf<TypeConfig, StateImage>;
pub(super) type Watched<T> = alias::WatchReceiverOf<TypeConfig, T>;

const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERS: u8 = 2;

/// A member of the group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Peer {
    /// `host:port`.
    pub(super) address: String,
}

/// An encoded command, as it passes through the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Proposal(Bytes);

impl Proposal {
    /// Encodes a command.
    pub(super) fn new(command: &Command) -> Self {
        Self([&[COMMAND], wire::encode(command).as_slice()].concat().into())
    }

    /// Decodes the command.
    pub(super) fn command(&self) -> Result<Command, DecodeError> {
        wire::decode(&self.0[1..])
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a command of {} bytes", self.0.len())
    }
}

/// The serializable form of a membership.
#[derive(Debug, Encode, Decode)]
pub(super) struct Members {
    /// Sets of voters; two while the group changes.
    configs: Vec<Vec<u64>>,
    /// All members and their addresses.
    nodes: Vec<(u64, String)>,
}

impl Members {
    /// Converts from openraft's membership.
    pub(super) fn of(membership: &Membership<u64, Peer>) -> Self {
        let configs = membership.get_joint_config().iter();
        Self {
            configs: configs.map(|set| set.iter().copied().collect()).collect(),
            nodes: membership.nodes().map(|(id, peer)| (*id, peer.address.clone())).collect(),
        }
    }

    /// Converts to openraft's membership.
    pub(super) fn membership(self) -> Membership<u64, Peer> {
        let configs: Vec<BTreeSet<u64>> =
            self.configs.into_iter().map(|set| set.into_iter().collect()).collect();
        let mut nodes: BTreeMap<u64, Peer> =
            self.nodes.into_iter().map(|(id, address)| (id, Peer { address })).collect();
        for voter in configs.iter().flatten() {
            nodes.entry(*voter).or_default();
        }
        Membership::new(configs, nodes).expect("every voter is a node")
    }
}

/// The last applied membership and its log position, in the store's format.
#[derive(Debug, Encode, Decode)]
pub(super) struct StoredMembers {
    at: Option<Position>,
    members: Members,
}

impl StoredMembers {
    /// Converts from openraft's stored membership.
    pub(super) fn of(stored: &StoredMembership) -> Self {
        Self { at: stored.log_id().map(position), members: Members::of(stored.membership()) }
    }

    /// Converts to openraft's stored membership.
    pub(super) fn stored(self) -> StoredMembership {
        let at = self.at.map(log_id);
        StoredMembership::new(at, self.members.membership())
    }
}

/// Encodes an openraft entry as a log record.
pub(super) fn record(entry: Entry) -> Record {
    let body = match entry.payload {
        EntryPayload::Blank => Bytes::from_static(&[BLANK]),
        EntryPayload::Normal(proposal) => proposal.0,
        EntryPayload::Membership(membership) => {
            let members = wire::encode(&Members::of(&membership));
            [&[MEMBERS], members.as_slice()].concat().into()
        }
    };
    Record { position: position(entry.log_id), body }
}

/// Decodes a log record into an openraft entry.
pub(super) fn entry(record: Record) -> io::Result<Entry> {
    let payload = match record.body.first() {
        Some(&BLANK) => EntryPayload::Blank,
        Some(&COMMAND) => EntryPayload::Normal(Proposal(record.body)),
        Some(&MEMBERS) => {
            let members: Members = wire::decode(&record.body[1..])
                .map_err(|error| unreadable(record.position.index, error))?;
            EntryPayload::Membership(members.membership())
        }
        _ => {
            return Err(unreadable(record.position.index, "an entry of unknown kind"));
        }
    };
    Ok(Entry { log_id: log_id(record.position), payload })
}

/// Converts an entry to its wire format.
pub(super) fn sent_entry(entry: Entry) -> peers::Entry {
    let Record { position, body } = record(entry);
    peers::Entry { position, body: body.to_vec() }
}

/// Converts an entry from its wire format.
pub(super) fn received_entry(sent: peers::Entry) -> io::Result<Entry> {
    entry(Record { position: sent.position, body: sent.body.into() })
}

fn unreadable(index: u64, error: impl fmt::Display) -> io::Error {
    io::Error::other(format!("entry {index} cannot be decoded: {error}"))
}

/// Openraft's log id as a position.
pub(super) fn position(id: LogId) -> Position {
    Position { term: id.leader_id.term, index: id.index }
}

/// A position as openraft's log id.
pub(super) fn log_id(at: Position) -> LogId {
    LogId::new(CommittedLeaderId::new(at.term), at.index)
}

/// Converts openraft's vote to our serializable form.
pub(super) fn vote(vote: &CoreVote) -> Vote {
    let leader = vote.leader_id.voted_for;
    Vote { term: vote.leader_id.term, leader, committed: vote.committed }
}

/// Converts our serializable vote to openraft's form. openraft treats [`peers::NOBODY`] as a
/// candidate like any other, so a member with that vote grants no other vote in the same term.
pub(super) fn openraft_vote(vote: Vote) -> CoreVote {
    let leader_id = LeaderId { term: vote.term, voted_for: vote.leader };
    openraft::Vote { leader_id, committed: vote.committed }
}

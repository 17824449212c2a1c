//! The reports that storage servers send to the leader, and its replies.
//!
//! ```text
//!   server                                        leader
//!     │ Register (address, domain) ─────────────▶ │ its permanent id, and the next epoch
//!     │ Heartbeat (usage, lost shards) ─────────▶ │ shards to delete, shards to rebuild, and
//!     │                                           │ whether to list its shards or register again
//!     │ Inventory, portion by portion ──────────▶ │ the listed shards that are garbage
//! ```

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::recovery::Following;
use super::shards::ShardId;
use crate::types::{
    Epoch, OpSeq, Program, ServerId, ShardHash, ShardIndex, SignedTicket, StripeId, StripeRecord,
    TicketKey,
};

/// The part of a server's capacity that is kept for rebuilding: one in so many.
const KEPT_PART: u64 = 20;

/// See [`Request::Register`](super::metadata::Request::Register). The server's name is the one in its certificate.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Register {
    /// `host:port` where it serves.
    pub address: String,
    /// Its failure domain.
    pub domain: String,
    /// The node it runs on (machine id).
    pub node: String,
    /// Its process on that node.
    pub pid: u32,
    /// Drawn at the start of its process: what is sent again, because its answer was lost, is known by it and raises
    /// no epoch. A server that has registered during its scan adds one when the scan ends.
    pub instance: u64,
    /// Its directory on that node.
    pub dir: String,
    /// How full it is.
    pub usage: Usage,
    /// What it runs.
    pub program: Program,
    /// What it knows from before.
    pub witnessed: Witnessed,
}

/// A server sends this after it has registered, and again after each change. Level 4.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Description {
    /// Where the filesystem with its directory is mounted.
    pub mountpoint: String,
    /// The device that is mounted there.
    pub device: String,
    /// The name of its node's client.
    pub client: Option<String>,
    pub following: Option<Following>,
}

/// What a server has seen of the cluster, in its whole life. Monitors that were restored from an older state know by it
/// that they were, and give no number out again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Witnessed {
    /// The id that it was given, and its latest epoch.
    pub member: Option<(ServerId, Epoch)>,
    /// The latest metadata state that it was told.
    pub state: OpSeq,
    /// The latest stripe of which it has a shard.
    pub stripe: StripeId,
}

/// How full a server is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Usage {
    /// Bytes its shards take on disk.
    pub used_bytes: u64,
    /// Bytes of shards it could hold altogether.
    pub capacity_bytes: u64,
}

impl Usage {
    /// Bytes that new data may take in all. The rest is kept for the shards of servers that will be lost: a cluster
    /// whose users have filled it has to be able to heal.
    pub fn open_bytes(self) -> u64 {
        self.capacity_bytes - self.capacity_bytes / KEPT_PART
    }

    /// Bytes of shards that there is room for: what is kept from new data is for those that are made anew.
    pub fn free_bytes(self) -> u64 {
        self.capacity_bytes.saturating_sub(self.used_bytes)
    }

    /// Bytes of new data that there is room for.
    pub fn room_bytes(self) -> u64 {
        self.open_bytes().saturating_sub(self.used_bytes)
    }

    /// Bytes from which on new data is refused: some more than [`Self::open_bytes`], so that what clients had taken from
    /// programs before they heard that there is no room finds its place still.
    pub fn refused_bytes(self) -> u64 {
        self.capacity_bytes - self.capacity_bytes / KEPT_PART / 2
    }
}

/// What a server has found by looking at all that it has, again and again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Scrubbed {
    /// When every block had last been read, in seconds since 1970; `None`: not yet.
    pub ended: Option<i64>,
    /// Shards that were found damaged or gone, ever.
    pub damaged: u64,
    /// The damaged shards of the last 30 days ...
    pub damaged_lately: u64,
    /// ... and on how many of these days there were any.
    pub damaged_days: u32,
}

/// See [`Request::Register`](super::metadata::Request::Register).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Registered {
    /// The server's id: the same for the same name, for ever.
    pub server: ServerId,
    /// Its epoch from now on.
    pub epoch: Epoch,
    /// The key with which the monitors sign what others may ask of this server: the same for ever.
    pub key: TicketKey,
    /// The metadata state that the monitor is at: a server that has seen a later one deletes nothing.
    pub state: OpSeq,
    /// Addresses (`host:port`) of all monitors.
    pub monitors: Vec<String>,
}

/// See [`Request::Heartbeat`](super::metadata::Request::Heartbeat).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Heartbeat {
    /// Who lives.
    pub server: ServerId,
    pub epoch: Epoch,
    /// How full it is.
    pub usage: Usage,
    /// Why it accepts no writes, unless it is merely full: its disk's error, or the progress of its
    /// scan (`wire::scan`).
    pub trouble: Option<String>,
    /// Shards that it was told to delete and that are gone for good.
    pub reaped: Vec<ShardId>,
    /// Shards that it found damaged or gone.
    pub lost: Vec<ShardId>,
    /// Shards that it was to restore and that are durably there.
    pub restored: Vec<ShardId>,
    /// Shards that it was to restore and could not.
    pub unrestored: Vec<ShardId>,
    /// Whether it deletes what it is told to: not when it has seen a later state of the metadata than the monitors have.
    pub deletes: bool,
    /// What it has found in all.
    pub scrub: Scrubbed,
    /// Whether programs read or write there.
    pub serves_clients: bool,
}

/// See [`Request::Heartbeat`](super::metadata::Request::Heartbeat).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct HeartbeatReply {
    /// Shards to delete (again, until they are reported as reaped).
    pub reap: Vec<ShardId>,
    /// Shards to restore: all that are wanted of this server at the moment. What is not among them any more, and was not
    /// begun, is not wanted any more.
    pub restore: Restores,
    /// An administrator says that this state of the metadata is the one that counts, though the server knows of a later.
    pub allow_deleting: bool,
    /// What the server is to list of what it has.
    pub list: Option<Listing>,
    /// The server must register again: it is not known at that epoch.
    pub register: bool,
    /// The metadata state that the monitor is at.
    pub state: OpSeq,
    /// Addresses (`host:port`) of all monitors.
    pub monitors: Vec<String>,
}

/// What a server has was compared with what it should have.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Compared {
    /// The first shard that was not compared: where the next portion begins.
    pub to: ShardId,
    /// The shards that are to be deleted, of those that were compared.
    pub garbage: Vec<ShardId>,
}

/// Shards that a server is to list: those of the stripes `from` up to but without `to`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Listing {
    /// The first stripe.
    pub from: StripeId,
    /// The one after the last.
    pub to: StripeId,
}

impl Listing {
    /// Everything.
    pub const ALL: Self = Self { from: StripeId(0), to: StripeId(u64::MAX) };

    /// The first shard.
    pub fn first(self) -> ShardId {
        ShardId { stripe: self.from, index: ShardIndex(0) }
    }

    /// The first shard behind it.
    pub fn end(self) -> ShardId {
        ShardId { stripe: self.to, index: ShardIndex(0) }
    }
}

/// Shards that a server is to make from others, and what it needs to read those.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Restores {
    pub shards: Vec<Restore>,
    /// `host:port` of each server that has some of what is needed.
    pub sources: Vec<(ServerId, String)>,
    /// What shows them that this server may read.
    pub tickets: Vec<SignedTicket>,
}

/// A shard that a server is to make from others.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Restore {
    /// Its stripe, as it is now.
    pub stripe: StripeRecord,
    pub index: ShardIndex,
    /// Shards of the stripe that can probably be read. If the wanted one is among them it can be copied.
    pub readable: Vec<ShardIndex>,
    /// Whether the stripe cannot lose a shard more: nothing else comes first, clients included.
    pub urgent: bool,
}

impl Restore {
    pub fn shard(&self) -> ShardId {
        ShardId { stripe: self.stripe.id, index: self.index }
    }
}

/// See [`Request::Inventory`](super::metadata::Request::Inventory).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Inventory {
    /// Who lists.
    pub server: ServerId,
    pub epoch: Epoch,
    /// The metadata state ([`HeartbeatReply::state`]) that the server knew of before it began to list: what was
    /// committed later may be missing from the list without being lost.
    pub as_of: OpSeq,
    /// Everything it has from here (the end of the portion before) ...
    pub from: ShardId,
    /// ... up to but without this.
    pub to: ShardId,
    /// The shards in between, ascending. A damaged shard has the zero hash.
    pub shards: Vec<(ShardId, ShardHash)>,
}

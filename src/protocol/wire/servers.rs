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

/// A server reserves `1 / KEPT_PART` of its capacity for rebuilding.
const KEPT_PART: u64 = 20;

/// See [`Request::Register`](super::metadata::Request::Register). The server's name is the one in
/// its certificate.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Register {
    /// The server's `host:port`.
    pub address: String,
    /// Its failure domain.
    pub domain: String,
    /// The node it runs on (machine id).
    pub node: String,
    /// Its process id on that node.
    pub pid: u32,
    /// Chosen at random when the process starts. It identifies a retry after a lost reply, which
    /// must not raise the epoch. A server that has registered during its scan increments it when
    /// the scan ends.
    pub instance: u64,
    /// Its directory on that node.
    pub dir: String,
    /// The server's used space and capacity.
    pub usage: Usage,
    /// The server's release and level.
    pub program: Program,
    /// The latest cluster state that the server remembers.
    pub witnessed: Witnessed,
}

/// A server sends this after it has registered, and again after each change.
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

/// The label of the drive that holds a server's directory, as far as its system knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Drive {
    pub model: Option<String>,
    pub serial: Option<String>,
}

impl Drive {
    /// The most characters in a model or a serial number.
    const TEXT_MAX: usize = 80;

    /// Reduces both texts to short lines of printable ASCII, because they come from firmware and
    /// end up in terminals and mail. Backticks would mark a command in the web UI.
    pub fn into_plain_text(self) -> Self {
        let plain = |text: String| {
            let words = text.split(|c: char| !c.is_ascii_graphic() || c == '`');
            let mut line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
            line.truncate(Self::TEXT_MAX);
            (!line.is_empty()).then(|| line.trim_end().to_owned())
        };
        Self { model: self.model.and_then(plain), serial: self.serial.and_then(plain) }
    }
}

/// The highest numbers that a server has ever seen in the cluster. They let monitors detect that
/// they were restored from an older state, and avoid reusing numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Witnessed {
    /// The id that it was given, and its latest epoch.
    pub member: Option<(ServerId, Epoch)>,
    /// The latest metadata state that the monitors have reported to the server.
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
    /// Returns the capacity that new data may use. The rest is reserved for rebuilding the shards
    /// of lost servers, so that even a full cluster can heal.
    pub fn open_bytes(self) -> u64 {
        self.capacity_bytes - self.capacity_bytes / KEPT_PART
    }

    /// Returns the free bytes, including the reserve that only rebuilt shards may use.
    pub fn free_bytes(self) -> u64 {
        self.capacity_bytes.saturating_sub(self.used_bytes)
    }

    /// Returns the free bytes that new data may use.
    pub fn room_bytes(self) -> u64 {
        self.open_bytes().saturating_sub(self.used_bytes)
    }

    /// Returns the usage at which the server refuses new data. It is somewhat above
    /// [`Self::open_bytes`], so that clients can still store the writes that they accepted before
    /// they learned that the server is full.
    pub fn refused_bytes(self) -> u64 {
        self.capacity_bytes - self.capacity_bytes / KEPT_PART / 2
    }
}

/// The results of a server's scrubs, which periodically read all its blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct Scrubbed {
    /// When the last complete scrub ended, in seconds since 1970; `None` before the first.
    pub ended: Option<i64>,
    /// The total number of shards ever found damaged or missing.
    pub damaged: u64,
    /// The number of shards found damaged in the last 30 days.
    pub damaged_lately: u64,
    /// The number of days in that period on which damage was found.
    pub damaged_days: u32,
}

/// See [`Request::Register`](super::metadata::Request::Register).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Registered {
    /// The server's id. A name always gets the same id.
    pub server: ServerId,
    /// Its epoch from now on.
    pub epoch: Epoch,
    /// The key with which the monitors sign tickets for this server. It never changes.
    pub key: TicketKey,
    /// The monitor's current metadata state. A server that has seen a later state deletes nothing.
    pub state: OpSeq,
    /// Addresses (`host:port`) of all monitors.
    pub monitors: Vec<String>,
}

/// See [`Request::Heartbeat`](super::metadata::Request::Heartbeat).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Heartbeat {
    /// The sender.
    pub server: ServerId,
    pub epoch: Epoch,
    /// The server's used space and capacity.
    pub usage: Usage,
    /// Why it accepts no writes, unless it is merely full: its disk's error, or the progress of its
    /// scan (`wire::scan`).
    pub trouble: Option<String>,
    /// Shards that the server has permanently deleted, as ordered.
    pub reaped: Vec<ShardId>,
    /// Shards that it found damaged or gone.
    pub lost: Vec<ShardId>,
    /// Shards that the server has rebuilt as ordered, and that are now durable.
    pub restored: Vec<ShardId>,
    /// Shards that the server has failed to rebuild.
    pub unrestored: Vec<ShardId>,
    /// True if the server obeys deletion orders. It stops when it has seen newer metadata than the
    /// monitors have.
    pub deletes: bool,
    /// The cumulative results of the server's scrubs.
    pub scrub: Scrubbed,
    /// True if programs are reading from or writing to this server.
    pub serves_clients: bool,
}

/// See [`Request::Heartbeat`](super::metadata::Request::Heartbeat).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct HeartbeatReply {
    /// Shards to delete. The order is repeated until the server reports them in `reaped`.
    pub reap: Vec<ShardId>,
    /// All the shards that this server should rebuild at the moment. An earlier order that is no
    /// longer listed is cancelled, unless work on it has begun.
    pub restore: Restores,
    /// An administrator has confirmed that the monitors' metadata is authoritative, although the
    /// server has seen a later state.
    pub allow_deleting: bool,
    /// The range of shards that the server should list, if any.
    pub list: Option<Listing>,
    /// The server must register again, because the monitors do not know it at this epoch.
    pub register: bool,
    /// The monitor's current metadata state.
    pub state: OpSeq,
    /// Addresses (`host:port`) of all monitors.
    pub monitors: Vec<String>,
}

/// The result of comparing a server's inventory with the shards that it should have.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Compared {
    /// The first shard that was not compared: where the next portion begins.
    pub to: ShardId,
    /// The compared shards that the server should delete.
    pub garbage: Vec<ShardId>,
}

/// The range of stripes, `from..to`, whose shards a server should list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Listing {
    /// The first stripe.
    pub from: StripeId,
    /// The end of the range (exclusive).
    pub to: StripeId,
}

impl Listing {
    /// The range of all stripes.
    pub const ALL: Self = Self { from: StripeId(0), to: StripeId(u64::MAX) };

    /// The first shard.
    pub fn first(self) -> ShardId {
        ShardId { stripe: self.from, index: ShardIndex(0) }
    }

    /// Returns the first shard after the range.
    pub fn end(self) -> ShardId {
        ShardId { stripe: self.to, index: ShardIndex(0) }
    }
}

/// The shards that a server should rebuild, and the information that it needs to read their
/// sources.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Restores {
    pub shards: Vec<Restore>,
    /// The `host:port` of each server that holds a source shard.
    pub sources: Vec<(ServerId, String)>,
    /// The tickets that let this server read from those servers.
    pub tickets: Vec<SignedTicket>,
}

/// An order to rebuild one shard from the other shards of its stripe.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Restore {
    /// The stripe's current record.
    pub stripe: StripeRecord,
    pub index: ShardIndex,
    /// The stripe's shards that are probably readable. If they include the wanted shard, it can
    /// simply be copied.
    pub readable: Vec<ShardIndex>,
    /// True if the stripe cannot survive the loss of another shard. The rebuild then takes priority
    /// over all other work, including clients.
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
    /// The sender.
    pub server: ServerId,
    pub epoch: Epoch,
    /// The metadata state ([`HeartbeatReply::state`]) that the server knew before it began listing.
    /// Shards that were committed later may be absent from the list without being lost.
    pub as_of: OpSeq,
    /// The start of the range that this portion covers, which is the end of the previous portion.
    pub from: ShardId,
    /// The end of the range (exclusive).
    pub to: ShardId,
    /// All the server's shards in the range, in ascending order. A damaged shard has the zero hash.
    pub shards: Vec<(ShardId, ShardHash)>,
}

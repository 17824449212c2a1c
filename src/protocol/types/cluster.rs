//! Types that describe a cluster's members: server states, monitor roles, health and the placement
//! map.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{Epoch, ServerId, StorageClass, StripeRecord, VolumeEntry, VolumeId};

/// A server's liveness, as the leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServerState {
    /// The server is responding.
    Up,
    /// The server has been silent for ~5 s. It gets no new data, and reads from it are hedged.
    Suspect,
    /// The server has been silent for ~15 s.
    Down,
}

/// The operating mode that an administrator has set for a server.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Hash, Default, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ServerDuty {
    /// The server stores data normally.
    #[default]
    Serve,
    /// The server's shards move to other servers, and it gets no new data.
    Drain,
    /// The server may be down for a while. It gets no new data, and its shards are not rebuilt
    /// elsewhere.
    Maintenance,
}

/// A server's share of the data, as a percentage of the normal share for its size. The default
/// weight is 100. With 0, the server gets no new data.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode, Serialize, Deserialize,
)]
pub struct Weight(pub u16);

impl Default for Weight {
    fn default() -> Self {
        Self(100)
    }
}

impl Weight {
    /// The largest allowed weight.
    pub const MAX: Self = Self(1000);

    /// Scales `amount` by this weight.
    pub fn of(self, amount: u64) -> u64 {
        amount.saturating_mul(self.0.into()) / 100
    }
}

/// An administrator's changes to a server. `None` leaves a setting unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ServerChanges {
    pub duty: Option<ServerDuty>,
    /// The server's relative share of the data.
    pub weight: Option<Weight>,
    /// The server's storage class.
    pub class: Option<StorageClass>,
}

impl ServerChanges {
    /// Returns true if these changes stop the server from getting new data.
    pub fn takes_less(self) -> bool {
        matches!(self.duty, Some(ServerDuty::Drain | ServerDuty::Maintenance))
            || self.weight == Some(Weight(0))
    }
}

/// The position of an entry in the monitors' Raft log. Positions compare in log order.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode, Serialize, Deserialize,
)]
pub struct Position {
    /// The term of the leader that appended the entry. Each term has one leader.
    pub term: u64,
    /// The entry's index, one higher than the previous entry's.
    pub index: u64,
}

/// A monitor's role in the Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MonitorRole {
    /// Orders all commands.
    Leader,
    /// Follows the leader.
    Follower,
    /// Catches up, has no vote yet.
    Learner,
}

/// The amount of free space on a monitor's disk.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Hash, Default, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum DiskRoom {
    /// More than the emergency reserve is free.
    #[default]
    Enough,
    /// Only the reserve is free, which still allows deletions.
    Reserve,
    /// The disk is full. The monitor appends nothing to its log until space is freed.
    Full,
}

impl DiskRoom {
    /// Returns advice for the administrator about the disk of `monitor` on `machine`, or `None` if
    /// it has enough space.
    pub fn advice(self, monitor: &str, machine: &str) -> Option<String> {
        match self {
            Self::Enough => None,
            Self::Reserve => Some(format!(
                "the disk of {monitor} is nearly full: free some space on it, at {machine}"
            )),
            Self::Full => Some(format!(
                "the disk of {monitor} is full, and it takes nothing more: free some space on it, at {machine}; it then resumes automatically"
            )),
        }
    }
}

/// The cluster's overall health, which its worst problem determines.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// Everything is as it should be.
    Ok,
    /// Everything works, but something is at risk.
    Warn,
    /// Something does not work.
    Error,
}

/// The information that a client needs to place shards on a server and to read them.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ServerEntry {
    pub id: ServerId,
    /// Its current epoch; acks of older ones are refused at commit.
    pub epoch: Epoch,
    /// The server's `host:port`.
    pub address: String,
    /// Its failure domain: no two shards of a stripe share one.
    pub domain: String,
    /// Whether the server responds to the leader.
    pub state: ServerState,
    /// The server's operating mode. Only servers with the duty `Serve` get new data.
    pub duty: ServerDuty,
    /// The server's relative share of the data.
    pub weight: Weight,
    /// The server's storage class.
    pub class: StorageClass,
    /// Bytes it can still take.
    pub free_bytes: u64,
}

/// The servers and volumes, from which clients decide where to put new data. It changes when a
/// server joins, leaves or changes its state, and when a volume's policy changes.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct PlacementMap {
    /// Rises with every change.
    pub version: u64,
    /// All volumes, by id.
    pub volumes: Vec<VolumeEntry>,
    /// All servers of the cluster, by id.
    pub servers: Vec<ServerEntry>,
}

impl ServerEntry {
    /// Returns true if the server's duty and weight allow new data, whether or not it is up.
    pub fn is_for_data(&self) -> bool {
        self.duty == ServerDuty::Serve && self.weight > Weight(0)
    }

    pub fn is_fast(&self) -> bool {
        self.class == StorageClass::FAST
    }

    /// Returns true if the server can get new data now.
    pub fn takes_data(&self) -> bool {
        self.state == ServerState::Up && self.is_for_data()
    }
}

impl PlacementMap {
    /// Returns true if the stripe has more shards on offline lent servers than its parity can
    /// replace.
    pub fn is_away(&self, stripe: &StripeRecord) -> bool {
        let away = self.servers.iter().filter(|server| {
            let has_shard = stripe.shards.iter().any(|place| place.server == server.id);
            has_shard && server.class == StorageClass::LENT && server.state == ServerState::Down
        });
        away.count() > stripe.width.parity.into()
    }

    pub fn is_fast(&self, server: ServerId) -> bool {
        self.servers.iter().any(|entry| entry.id == server && entry.is_fast())
    }

    /// Returns a volume's entry, or `None` if the volume is newer than this map.
    pub fn volume(&self, id: VolumeId) -> Option<&VolumeEntry> {
        let found = self.volumes.binary_search_by_key(&id, |volume| volume.id);
        found.ok().map(|at| &self.volumes[at])
    }
}

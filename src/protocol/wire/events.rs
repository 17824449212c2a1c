//! The entries of the cluster's event log, as `okapifs events` shows them.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The type of an event.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    ServerStarted,
    /// A server does not answer: it gets no new data.
    ServerSilent,
    /// A server has been silent for long enough to count as down.
    ServerDown,
    /// A server has been silent for so long that its shards are being rebuilt elsewhere.
    ServerGivenUp,
    /// A server answers again.
    ServerBack,
    /// The disk of a server is full.
    DiskFull,
    /// A full disk has free space again.
    DiskHasRoom,
    /// Shards were found damaged or gone.
    ShardsDamaged,
    /// A monitor was elected leader.
    MonitorLeads,
    /// A monitor does not answer.
    MonitorMissed,
    /// A monitor answers again.
    MonitorBack,
    /// A mount's session was evicted.
    ClientEvicted,
    /// Rebalancing has started, because some servers are much fuller than others.
    Rebalancing,
    /// Rebalancing has ended.
    Rebalanced,
    /// An administrator was given the master key.
    KeyGiven,
    /// A lent server has announced that it is going offline.
    ServerAway,
    /// A machine has joined with a token, as a node or as a client.
    ClientJoined,
    /// An administrator has revoked a client.
    ClientRevoked,
    /// History was dropped early, because space was short.
    HistoryDropped,
    /// A volume's protection was turned on or lifted, or a change to it was requested, cancelled
    /// or applied.
    Protection,
    /// `okapifs recover` has replaced the monitors, or a server has returned with a newer state
    /// than the recovered one.
    Recovery,
    /// Nothing on a machine answers. Its servers and monitors then get no events of their own.
    MachineDown,
    MachineBack,
    VolumeDeleted,
    /// An administrator has begun or ended a server's maintenance or drain.
    ServerDuty,
    ServerRemoved,
    MonitorRemoved,
    /// A call has failed because a user or a group has used up its quota.
    QuotaReached,
}

/// An entry in the event log.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Event {
    /// Rises with every event.
    pub number: u64,
    /// The time in seconds since 1970, by the leader's clock.
    pub time: i64,
    /// The type of the event.
    pub kind: EventKind,
    /// The subject: a server's or monitor's name, a mount's host and directory.
    pub subject: String,
    /// A sentence that describes the event.
    pub text: String,
}

//! Messages about the keys of encrypted volumes. `crypto::volume`
//! explains which process has each key.

use bincode::{Decode, Encode};

use crate::types::{KeyId, MonitorId, Secret};

/// The keys of a volume, as the monitors lend them to a client.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Lent {
    pub id: KeyId,
    /// The content key that `id` identifies.
    pub contents: Secret,
    /// The key for names, if the volume encrypts them.
    pub names: Option<Secret>,
}

/// Identifies one split of the master key into shares. Later splits compare as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct Dealing {
    /// The term of the leader that split the key.
    pub term: u64,
    pub number: u64,
}

/// One monitor's share of the master key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Part {
    pub dealing: Dealing,
    /// The monitors that received a share of this split, in the order of the shares.
    pub holders: Vec<MonitorId>,
    /// The master key's fingerprint.
    pub fingerprint: u128,
    pub secret: Secret,
}

/// The leader's instruction to a monitor about its key shares. The monitor replies with the shares
/// that it holds afterwards.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum PartsOrder {
    Tell,
    Keep(Part),
    DropBefore(Dealing),
}

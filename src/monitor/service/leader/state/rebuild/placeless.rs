//! Counts the shards that no server can take, so that `status` can say why the work has paused.

use std::collections::BTreeSet;

use okapifs_protocol::types::ServerId;

/// The shards that would have a destination if it had more free space.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Shortfall {
    pub(crate) shards: u64,
    pub(crate) bytes: u64,
    /// The servers that could take some of them.
    pub(crate) servers: BTreeSet<ServerId>,
}

/// The shards for which one walk has found no destination.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    /// Includes the shards in `shortfall`.
    pub(super) shards: u64,
    pub(super) shortfall: Shortfall,
}

impl Tally {
    /// Counts one shard. The servers in `full` could take it if they had space.
    pub(super) fn of_shard(bytes: u64, full: BTreeSet<ServerId>) -> Self {
        let shortfall = (!full.is_empty()).then_some(Shortfall { shards: 1, bytes, servers: full });
        Self { shards: 1, shortfall: shortfall.unwrap_or_default() }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.shards += other.shards;
        self.shortfall.shards += other.shortfall.shards;
        self.shortfall.bytes += other.shortfall.bytes;
        self.shortfall.servers.extend(&other.shortfall.servers);
    }

    pub(super) fn or_larger<'a>(&'a self, other: &'a Self) -> &'a Self {
        if other.shards > self.shards { other } else { self }
    }
}

/// The tallies of a pass. They must not be added up, because `all` includes `urgent`.
#[derive(Debug, Default)]
pub(super) struct Placeless {
    pub(super) urgent: Tally,
    pub(super) all: Tally,
    /// The value of `all` after the last complete pass, until the work advances again.
    pub(super) before: Tally,
}

impl Placeless {
    pub(super) fn tally(&self) -> &Tally {
        self.all.or_larger(&self.urgent).or_larger(&self.before)
    }
}

//! Describes the servers and shards that are unavailable, in a form that is cheap to copy.
//!
//! A wiped disk has lost millions of shards. The leader keeps them under its lock, and every
//! `status` needs them outside that lock. So copies of a [`ShardSet`] share its chunks, and a
//! change copies only the chunk that it touches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Lost;
use okapifs_protocol::types::{ServerId, ShardIndex, StripeId};
use okapifs_protocol::wire::shards::ShardId;

/// A chunk covers this many stripe ids.
const CHUNK_STRIPES: u64 = 4096;
/// The most lost shards that a request looks up one by one.
const LOOKED_UP_MAX: usize = 1000;

/// Servers that are absent or assumed to be, and the shards that the other servers have lost.
#[derive(Clone, Debug, Default)]
pub struct Outage {
    pub servers: BTreeSet<ServerId>,
    pub lost: LostShards,
    /// Rises whenever one of the other servers loses a shard.
    pub last_loss: u64,
}

impl Outage {
    /// Returns true if a shard is unavailable on the server that should have it.
    pub(super) fn affects(&self, shard: ShardId, server: ServerId) -> bool {
        self.servers.contains(&server)
            || self.lost.0.get(&server).is_some_and(|lost| lost.contains(&shard))
    }

    /// Returns true if another server or shard was lost since `earlier`.
    pub(crate) fn is_worse_than(&self, earlier: &Self) -> bool {
        self.last_loss > earlier.last_loss || !self.servers.is_subset(&earlier.servers)
    }
}

/// The shards that servers have lost. An entry does not count if its stripe has since died, or has
/// moved the shard to another server.
#[derive(Clone, Debug, Default)]
pub struct LostShards(BTreeMap<ServerId, ShardSet>);

impl FromIterator<(ServerId, ShardSet)> for LostShards {
    fn from_iter<I: IntoIterator<Item = (ServerId, ShardSet)>>(sets: I) -> Self {
        Self(sets.into_iter().filter(|(_, set)| set.count > 0).collect())
    }
}

impl LostShards {
    pub(crate) fn count(&self) -> usize {
        self.0.values().map(|set| set.count).sum()
    }

    /// Returns true if there are too many to look up for a request.
    pub(crate) fn are_many(&self) -> bool {
        self.count() > LOOKED_UP_MAX
    }

    /// Returns the servers that have lost any.
    pub(super) fn servers(&self) -> impl Iterator<Item = ServerId> {
        self.0.keys().copied()
    }

    /// Copies all entries, which takes long if there [are many](Self::are_many).
    pub(crate) fn to_set(&self) -> Lost {
        let mut all = Vec::with_capacity(self.count());
        for (&server, set) in &self.0 {
            all.extend(set.starting_at(ShardId::default()).map(|shard| (shard, server)));
        }
        Lost::from_iter(all)
    }

    /// Returns the entries of these stripes.
    pub(crate) fn of_stripes(&self, stripes: &[StripeId]) -> Lost {
        let mut found = Lost::new();
        for (&server, set) in &self.0 {
            for &stripe in stripes {
                let shards = set.starting_at(ShardId { stripe, index: ShardIndex(0) });
                let shards = shards.take_while(|shard| shard.stripe == stripe);
                found.extend(shards.map(|shard| (shard, server)));
            }
        }
        found
    }
}

/// A set of shards whose copies share their memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardSet {
    /// No chunk is empty.
    chunks: Arc<BTreeMap<u64, Arc<BTreeSet<ShardId>>>>,
    count: usize,
}

fn chunk_of(shard: ShardId) -> u64 {
    shard.stripe.0 / CHUNK_STRIPES
}

impl ShardSet {
    pub(crate) fn contains(&self, shard: &ShardId) -> bool {
        self.chunks.get(&chunk_of(*shard)).is_some_and(|chunk| chunk.contains(shard))
    }

    /// Adds a shard. Returns true if it is new.
    pub(crate) fn insert(&mut self, shard: ShardId) -> bool {
        let is_new = !self.contains(&shard);
        if is_new {
            let chunk = Arc::make_mut(&mut self.chunks).entry(chunk_of(shard)).or_default();
            Arc::make_mut(chunk).insert(shard);
            self.count += 1;
        }
        is_new
    }

    pub(crate) fn remove(&mut self, shard: &ShardId) {
        if !self.contains(shard) {
            return;
        }
        let chunks = Arc::make_mut(&mut self.chunks);
        let chunk = Arc::make_mut(chunks.entry(chunk_of(*shard)).or_default());
        chunk.remove(shard);
        if chunk.is_empty() {
            chunks.remove(&chunk_of(*shard));
        }
        self.count -= 1;
    }

    /// Returns the shards from `from` on, in ascending order.
    pub(crate) fn starting_at(&self, from: ShardId) -> impl Iterator<Item = ShardId> {
        let chunks = self.chunks.range(chunk_of(from)..);
        chunks.flat_map(move |(_, chunk)| chunk.range(from..)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::shard;

    #[test]
    fn a_change_copies_one_chunk_and_leaves_other_copies_alone() {
        let mut set = ShardSet::default();
        for stripe in (0..10 * CHUNK_STRIPES).step_by(512) {
            assert!(set.insert(shard(stripe)));
        }
        let copy = set.clone();
        assert!(!set.insert(shard(512)));
        assert!(Arc::ptr_eq(&set.chunks, &copy.chunks));

        set.remove(&shard(512));
        let chunks = set.chunks.values().zip(copy.chunks.values());
        assert_eq!(chunks.filter(|(ours, theirs)| !Arc::ptr_eq(ours, theirs)).count(), 1);
        assert_eq!((set.count, copy.count), (79, 80));
        assert_eq!(set.starting_at(shard(1)).next(), Some(shard(1024)));
        assert_eq!(copy.starting_at(shard(1)).count(), 79);
    }
}

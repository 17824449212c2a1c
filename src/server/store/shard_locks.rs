//! Per-shard locks, so that two puts of the same shard, or a put and a deletion, never run
//! concurrently.

use std::collections::HashSet;

use parking_lot::{Condvar, Mutex};

use okapifs_protocol::wire::shards::ShardId;

/// The set of shards that are being changed.
#[derive(Default)]
pub(super) struct ShardLocks {
    locked: Mutex<HashSet<ShardId>>,
    released: Condvar,
}

/// An exclusive lock on some shards, which is released on drop.
pub(super) struct ShardGuard<'a> {
    shard_locks: &'a ShardLocks,
    ids: Vec<ShardId>,
}

impl ShardLocks {
    /// Waits until all these shards are free, and locks them at once, so that no thread waits for
    /// one shard while it holds another.
    pub(super) fn take(&self, mut ids: Vec<ShardId>) -> ShardGuard<'_> {
        ids.sort_unstable();
        ids.dedup();
        let mut locked = self.locked.lock();
        self.released.wait_while(&mut locked, |locked| ids.iter().any(|id| locked.contains(id)));
        locked.extend(&ids);
        ShardGuard { shard_locks: self, ids }
    }
}

impl Drop for ShardGuard<'_> {
    fn drop(&mut self) {
        let mut locked = self.shard_locks.locked.lock();
        for id in &self.ids {
            locked.remove(id);
        }
        self.shard_locks.released.notify_all();
    }
}

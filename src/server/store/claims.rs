//! Per-shard locks, so that two puts of the same shard, or a put and a deletion, never run
//! concurrently.

use std::collections::HashSet;

use parking_lot::{Condvar, Mutex};

use crate::wire::shards::ShardId;

/// The set of shards that are being changed.
#[derive(Default)]
pub(super) struct Claims {
    claimed: Mutex<HashSet<ShardId>>,
    released: Condvar,
}

/// An exclusive lock on some shards, which is released on drop.
pub(super) struct Claim<'a> {
    claims: &'a Claims,
    ids: Vec<ShardId>,
}

impl Claims {
    /// Waits until all these shards are free, and claims them at once, so that no thread waits for
    /// one shard while it holds another.
    pub(super) fn take(&self, mut ids: Vec<ShardId>) -> Claim<'_> {
        ids.sort_unstable();
        ids.dedup();
        let mut claimed = self.claimed.lock();
        self.released.wait_while(&mut claimed, |claimed| ids.iter().any(|id| claimed.contains(id)));
        claimed.extend(&ids);
        Claim { claims: self, ids }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut claimed = self.claims.claimed.lock();
        for id in &self.ids {
            claimed.remove(id);
        }
        self.claims.released.notify_all();
    }
}

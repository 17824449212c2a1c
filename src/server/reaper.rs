//! Deletes shards in the background, without slowing down clients.
//!
//! Removing a large file leaves hundreds of shards to delete. A dedicated thread deletes them in
//! small batches, and pauses after each batch for as long as the batch took, so puts and reads get
//! at least half of the disk's time. Deletions are reported in the next heartbeat once they are
//! durable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::shared::Shared;
use crate::env::system::panics;
use crate::wire::shards::ShardId;

/// How many shards are deleted together, sharing syncs.
const BATCH_SHARDS: usize = 64;
/// How long it waits when nothing may be deleted, or something could not be.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Deletes shards in the background, until it is dropped.
pub(super) struct Reaper {
    inner: Arc<Inner>,
}

struct Inner {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    queued: BTreeSet<ShardId>,
    deleted: BTreeSet<ShardId>,
    is_over: bool,
}

impl Reaper {
    /// Starts the thread.
    pub(super) fn start(shared: Arc<Shared>) -> std::io::Result<Self> {
        let inner = Arc::new(Inner { state: Mutex::default(), changed: Condvar::new() });
        let thread = std::thread::Builder::new().name("reaper".into());
        let background = Arc::clone(&inner);
        thread.spawn(move || background.run(&shared))?;
        Ok(Self { inner })
    }

    /// Deletes these, soon. What is gone already and not yet reported is not deleted a second time: the monitors
    /// told it before they could know.
    pub(super) fn delete(&self, mut shards: Vec<ShardId>) {
        let mut state = self.inner.state.lock();
        shards.retain(|shard| !state.deleted.contains(shard));
        state.queued.extend(shards);
        drop(state);
        self.inner.changed.notify_all();
    }

    /// Shards that are durably deleted since the last call.
    pub(super) fn take_deleted(&self) -> Vec<ShardId> {
        let deleted = std::mem::take(&mut self.inner.state.lock().deleted);
        deleted.into_iter().collect()
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        self.inner.state.lock().is_over = true;
        self.inner.changed.notify_all();
    }
}

impl Inner {
    fn run(&self, shared: &Shared) {
        while let Some(batch) = self.next_batch() {
            if shared.is_held() {
                // What was ordered before belongs to a past that may not count any more: it is asked for again if it does.
                self.state.lock().queued.clear();
                continue;
            }
            if !shared.may_delete() {
                self.rest(RETRY_DELAY);
                continue;
            }
            let started = Instant::now();
            let deleted = panics::contain(|| shared.store.delete(&batch));
            let deleted = deleted.unwrap_or_else(|| {
                log::error!(
                    "deleting panicked: {} shards stay until the monitors name them again",
                    batch.len()
                );
                Vec::new()
            });
            let is_complete = deleted.len() == batch.len();
            let mut state = self.state.lock();
            // What could not be deleted is told again by the monitors, and holds nobody up meanwhile.
            for id in &batch {
                state.queued.remove(id);
            }
            state.deleted.extend(deleted);
            drop(state);
            self.rest(if is_complete { started.elapsed().min(RETRY_DELAY) } else { RETRY_DELAY });
        }
    }

    /// Waits for something to delete; `None` when it is over.
    fn next_batch(&self) -> Option<Vec<ShardId>> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.queued.is_empty() && !state.is_over);
        (!state.is_over).then(|| state.queued.iter().take(BATCH_SHARDS).copied().collect())
    }

    fn rest(&self, time: Duration) {
        self.changed.wait_while_for(&mut self.state.lock(), |state| !state.is_over, time);
    }
}

//! Deletes shards in the background, without slowing down clients.
//!
//! Removing a large file leaves hundreds of shards to delete. A dedicated thread deletes them in
//! small batches, and pauses after each batch for as long as the batch took, so puts and reads get
//! at least half of the disk's time. Deletions are reported in the next heartbeat once they are
//! durable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::shared::Shared;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::system::panics;
use okapifs_runtime::worker::{self, Event, Next, Queue};

/// How many shards are deleted together, sharing syncs.
const BATCH_SHARDS: usize = 64;
/// The pause when deleting is not allowed, or after a deletion has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Deletes shards in the background, until it is dropped.
pub(super) struct Reaper {
    state: Arc<Mutex<State>>,
    wake: Queue<()>,
}

#[derive(Default)]
struct State {
    queued: BTreeSet<ShardId>,
    deleted: BTreeSet<ShardId>,
}

impl Reaper {
    /// Starts the thread.
    pub(super) fn start(shared: Arc<Shared>) -> std::io::Result<Self> {
        let state: Arc<Mutex<State>> = Arc::default();
        let (work, mut rests_until) = (Arc::clone(&state), Instant::now());
        let (wake, _) = worker::start("reaper", Next::Job, move |event, _| {
            if !matches!(event, Event::Closed) && Instant::now() >= rests_until {
                let Some(rest) = delete_batch(&work, &shared) else { return Next::Job };
                rests_until = Instant::now() + rest;
            }
            Next::JobOrAfter(rests_until.saturating_duration_since(Instant::now()))
        })?;
        Ok(Self { state, wake })
    }

    /// Queues shards for deletion. Skips those that are deleted but not yet reported, because the
    /// monitors sent the order before they could know that.
    pub(super) fn delete(&self, mut shards: Vec<ShardId>) {
        let mut state = self.state.lock();
        shards.retain(|shard| !state.deleted.contains(shard));
        state.queued.extend(shards);
        drop(state);
        // The thread runs for as long as this queue exists.
        self.wake.send(()).unwrap_or(());
    }

    /// Drops the orders that were not carried out yet.
    pub(super) fn cancel(&self) {
        self.state.lock().queued.clear();
    }

    /// Returns the shards that have been durably deleted since the last call.
    pub(super) fn take_deleted(&self) -> Vec<ShardId> {
        let deleted = std::mem::take(&mut self.state.lock().deleted);
        deleted.into_iter().collect()
    }
}

/// Deletes one batch. Returns how long to pause afterwards, or `None` if nothing is queued.
fn delete_batch(state: &Mutex<State>, shared: &Shared) -> Option<Duration> {
    let mut batch: Vec<ShardId> = state.lock().queued.iter().take(BATCH_SHARDS).copied().collect();
    if batch.is_empty() {
        return None;
    }
    // A recovery must be able to tell which states have lost shards. The write may take long, and
    // the orders may be cancelled meanwhile.
    shared.save_witness();
    batch.retain(|id| state.lock().queued.contains(id));
    if shared.are_deletions_suspended() {
        // The orders may come from a state that the monitors have lost. Valid ones are sent again.
        state.lock().queued.clear();
        return None;
    }
    if !shared.may_delete() {
        return Some(RETRY_DELAY);
    }
    let started = Instant::now();
    let deleted = panics::contain(|| shared.store.delete(&batch)).unwrap_or_else(|| {
        log::error!(
            "deleting panicked: {} shards stay until the monitors name them again",
            batch.len()
        );
        Vec::new()
    });
    let is_complete = deleted.len() == batch.len();
    // The monitors know of a stray shard only from a listing.
    for id in batch.iter().filter(|id| !deleted.contains(id)) {
        shared.unlisted.lock().stored(*id);
    }
    let mut state = state.lock();
    // A shard that could not be deleted does not block the queue: the monitors name it again.
    for id in &batch {
        state.queued.remove(id);
    }
    state.deleted.extend(deleted);
    Some(if is_complete { started.elapsed().min(RETRY_DELAY) } else { RETRY_DELAY })
}

//! The shared queue of deferred operations.
//!
//! It synchronizes the calls that add operations, the calls that wait for them to be saved, and the
//! task that sends them.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::bursts::Bursts;
use super::delegations::{DeferredOps, DeferredSeq};
use crate::mutex::{Mutex, MutexGuard, rank};
use crate::rider::Rider;
use okapifs_protocol::types::{SessionId, VolumeId};
use okapifs_protocol::wire::deferred_ops::DEFERRED_OPS_MAX;

/// How long deferred operations are batched when no caller is waiting for them.
const BATCH_DELAY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub struct DeferredQueue {
    /// Lock this before the metadata cache, and never while a file's state is locked.
    ops: Mutex<DeferredOps, { rank::DEFERRED_OPS }>,
    saved: watch::Sender<DeferredSeq>,
    /// The latest operation that a caller is waiting for.
    awaited: AtomicU64,
    kick: Notify,
    /// Take no other lock while holding this one.
    pub(super) bursts: Mutex<Bursts>,
    /// Held while inodes are being reserved, used or returned. Lock this before `ops`.
    pub(super) reserved: tokio::sync::Mutex<ReservedInodes>,
    /// A change that waits for the operations up to this number.
    rider: Mutex<Option<(DeferredSeq, Rider)>>,
}

/// The inodes that a session has reserved, and that no deferred operation has used yet.
#[derive(Default)]
pub(super) struct ReservedInodes {
    pub(super) session: SessionId,
    /// Has an entry for each volume in which the monitors may have a reservation.
    pub(super) left: HashMap<VolumeId, u64>,
    pub(super) last_use: Duration,
    /// After a refusal, no inodes are requested until this time.
    pub(super) next_request: Duration,
}

impl DeferredQueue {
    pub fn lock(&self) -> MutexGuard<'_, DeferredOps, { rank::DEFERRED_OPS }> {
        self.ops.lock()
    }

    /// Wakes the sending task if necessary. Call this after pushing an operation.
    pub(crate) fn grown(&self, ops: &DeferredOps) {
        if matches!(ops.unsaved(), 1 | DEFERRED_OPS_MAX) {
            self.kick.notify_one();
        }
    }

    /// Waits until all operations up to the one that `last` returns are saved or lost.
    pub(crate) async fn save(&self, last: impl FnOnce(&DeferredOps) -> DeferredSeq) {
        let last = last(&self.lock());
        if last > *self.saved.borrow() {
            self.awaited.fetch_max(last, Ordering::SeqCst);
            self.kick.notify_one();
            self.when_saved(last).await;
        }
    }

    /// Like [`Self::save`] for all operations so far, but does not send them any earlier.
    pub(crate) async fn wait_for_batch(&self) {
        let last = self.lock().last();
        self.when_saved(last).await;
    }

    async fn when_saved(&self, last: DeferredSeq) {
        // This cannot fail, because `self` owns the sender.
        drop(self.saved.subscribe().wait_for(|saved| *saved >= last).await);
    }

    /// Offers a change to the request that will contain the operation `last`. A request takes only
    /// one rider.
    pub(crate) fn offer_rider(&self, last: DeferredSeq, rider: Rider) {
        self.rider.lock().get_or_insert((last, rider));
    }

    /// Takes the change that waits for one of these operations and for no later one.
    pub(crate) fn take_rider(&self, batch: RangeInclusive<DeferredSeq>) -> Option<Rider> {
        let taken = self.rider.lock().take_if(|(last, _)| batch.contains(last));
        taken.map(|(_, rider)| rider)
    }

    /// Returns the numbers of the oldest `count` unsaved operations.
    pub(crate) fn oldest(&self, count: usize) -> RangeInclusive<DeferredSeq> {
        let saved = *self.saved.borrow();
        saved + 1..=saved + count as u64
    }

    /// Waits until a batch of operations is due to be sent.
    pub(crate) async fn due(&self) {
        while self.lock().unsaved() == 0 {
            self.kick.notified().await;
        }
        let is_awaited = || self.awaited.load(Ordering::SeqCst) > *self.saved.borrow();
        let urgent = async {
            while !is_awaited() && self.lock().unsaved() < DEFERRED_OPS_MAX {
                self.kick.notified().await;
            }
        };
        // The batch is due whether it became urgent or the delay expired.
        tokio::time::timeout(BATCH_DELAY, urgent).await.ok();
    }

    /// Marks the oldest `count` operations as finished: either saved or lost.
    pub(crate) fn settle(&self, count: usize) {
        let saved = self.lock().settle(count);
        self.saved.send_replace(saved);
    }
}

//! The shared queue of deferred operations.
//!
//! It synchronizes the calls that add operations, the calls that wait for them to be saved, and the
//! task that sends them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::delegations::{DeferredOps, DeferredSeq};
use crate::wire::deferred_ops::DEFERRED_OPS_MAX;

/// How long deferred operations are batched when no caller is waiting for them.
const BATCH_DELAY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct DeferredQueue {
    /// Lock this before the metadata cache, and never while a file's state is locked.
    ops: Mutex<DeferredOps>,
    saved: watch::Sender<DeferredSeq>,
    /// The latest operation that a caller is waiting for.
    awaited: AtomicU64,
    kick: Notify,
}

impl DeferredQueue {
    pub(crate) fn lock(&self) -> MutexGuard<'_, DeferredOps> {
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
            // This cannot fail, because `self` owns the sender.
            drop(self.saved.subscribe().wait_for(|saved| *saved >= last).await);
        }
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

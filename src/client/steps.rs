//! The list of [steps](super::core::steps), where those who take them, those who wait for them and the task that sends them meet.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::core::steps::{StepSeq, Steps};
use crate::wire::steps::STEPS_MAX;

/// How long steps gather when nobody waits for them.
const BATCH_DELAY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct StepList {
    /// Locked before the cache, and never under the lock of a file.
    steps: Mutex<Steps>,
    saved: watch::Sender<StepSeq>,
    /// The last step that somebody waits for.
    awaited: AtomicU64,
    kick: Notify,
}

impl StepList {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Steps> {
        self.steps.lock()
    }

    /// A step was pushed.
    pub(crate) fn grown(&self, steps: &Steps) {
        if matches!(steps.unsaved(), 1 | STEPS_MAX) {
            self.kick.notify_one();
        }
    }

    /// Returns when the monitors have all steps up to the one that `last` names, or those are lost.
    pub(crate) async fn save(&self, last: impl FnOnce(&Steps) -> StepSeq) {
        let last = last(&self.lock());
        if last > *self.saved.borrow() {
            self.awaited.fetch_max(last, Ordering::SeqCst);
            self.kick.notify_one();
            // The sender is in `self`.
            drop(self.saved.subscribe().wait_for(|saved| *saved >= last).await);
        }
    }

    /// Returns when there are steps, and they are to be sent.
    pub(crate) async fn due(&self) {
        while self.lock().unsaved() == 0 {
            self.kick.notified().await;
        }
        let is_awaited = || self.awaited.load(Ordering::SeqCst) > *self.saved.borrow();
        let urgent = async {
            while !is_awaited() && self.lock().unsaved() < STEPS_MAX {
                self.kick.notified().await;
            }
        };
        // Either way they are due.
        tokio::time::timeout(BATCH_DELAY, urgent).await.ok();
    }

    /// So many of the oldest steps are saved, or never will be.
    pub(crate) fn settle(&self, count: usize) {
        let saved = self.lock().settle(count);
        self.saved.send_replace(saved);
    }
}

//! Makes writers wait in order while their volume's [backlog](super::core::backlog) is full.
//!
//! A waiting write holds its file's `order` lock and grant, so that no later change overtakes it
//! if its program is killed. It therefore stops waiting when a recall, a reconnect or an upgrade
//! needs the file.

use std::ops::Range;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::flusher::Flusher;
use crate::file::{File, FileState};
use okapifs_runtime::{sometimes, wait};

/// How often a waiting writer checks the conditions that send it no signal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// While this guard lives, no write waits for the backlog.
pub(crate) struct LiftedThrottle<'a>(&'a watch::Sender<bool>);

impl Drop for LiftedThrottle<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

impl Flusher {
    /// Lets the waiting writes finish at once, because an upgrade needs a moment in which no call
    /// runs. The backlog hardly grows, because the mount accepts no further calls meanwhile.
    pub(crate) fn lift_throttle(&self) -> LiftedThrottle<'_> {
        self.is_throttle_lifted.send_replace(true);
        LiftedThrottle(&self.is_throttle_lifted)
    }

    /// Returns true if a write need not wait, and sets the size of the runs that it may begin.
    pub(crate) fn passes_throttle(&self, state: &mut FileState, range: &Range<u64>) -> bool {
        let bytes = range.end - range.start;
        // A stream waits only between its stripes, so that it fills them.
        if state.buffer.continues_stream(range.start) {
            if state.is_unthrottled {
                self.lane(state.volume()).backlog.lock().exempt(bytes);
            }
            return true;
        }
        state.is_unthrottled = false;
        let lane = self.lane(state.volume());
        let mut backlog = lane.backlog.lock();
        backlog.expire(self.session.monotonic());
        state.buffer.stripe_bytes = backlog.stripe_bytes();
        lane.turn.try_lock().is_ok() && backlog.admit()
            || state.has_little_unsaved(bytes) && backlog.admit_small(bytes)
    }

    /// Waits until a write may add to the backlog. Unless it `may_wait`, it is only counted.
    pub(crate) async fn throttle(&self, file: &File, range: &Range<u64>, may_wait: bool) {
        let lane = self.lane(file.state().volume());
        let in_order = async {
            let _turn = lane.turn.lock().await;
            let admitted = || lane.backlog.lock().admit().then_some(());
            while timeout(POLL_INTERVAL, wait::until(&lane.drained, admitted)).await.is_err() {}
        };
        let out_of_order = async {
            while !self.passes_throttle(&mut file.change(), range) {
                if !may_wait || self.is_awaited(file) || self.placer.lacks_servers(lane.volume) {
                    file.change().is_unthrottled = true;
                    return lane.backlog.lock().exempt(range.end - range.start);
                }
                sometimes!("a write waits for the backlog");
                let mut is_lifted = self.is_throttle_lifted.subscribe();
                tokio::select! {
                    biased;
                    () = file.when(|state| is_recalled(state).then_some(())) => {}
                    _ = is_lifted.wait_for(|is_lifted| *is_lifted) => {}
                    () = sleep(POLL_INTERVAL) => {}
                }
            }
        };
        tokio::select! {
            biased;
            () = out_of_order => {}
            () = in_order => {
                let stripe_bytes = lane.backlog.lock().stripe_bytes();
                file.change().buffer.stripe_bytes = stripe_bytes;
            }
        }
    }

    /// Returns true if a recall, a reconnect, an upgrade or the attachment to a new leader may be
    /// waiting for a write to this file.
    fn is_awaited(&self, file: &File) -> bool {
        !self.session.is_working()
            || *self.is_throttle_lifted.borrow()
            || self.session.leases.is_clearing()
            || is_recalled(&file.state())
    }
}

fn is_recalled(state: &FileState) -> bool {
    !state.may_use() || state.lease.recall().is_some()
}

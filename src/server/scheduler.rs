//! Schedules puts on the disk, so that a small fsync does not queue behind a large copy.
//!
//! A disk cannot be asked to reorder its queue, so the scheduler keeps the queue short. Small puts
//! always start at once. While they keep arriving, large puts run one at a time, and after each one
//! the disk is left to the small puts for as long as they had to share it:
//!
//! ```text
//!   large   ├────────────┤            ├────────────┤
//!   small    ├───────────┼─┼─┼─┼─┼─┼─┼────────────┼─┼─┼─
//! ```
//!
//! Large puts therefore keep at least half of the time, and nearly all of it when small puts are
//! rare or quick. The pause is needed because a program sends its next small put only after
//! its commit, and a waiting large put would take the disk in between.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

use okapifs_runtime::sometimes;

/// How long after a small put the next one is expected. Meanwhile, the program may be waiting for
/// the disk of another server.
const ANTICIPATION: Duration = Duration::from_secs(1);
/// A large put starts after this long in any case. Clients wait much longer before they give up.
const WAIT_MAX: Duration = Duration::from_secs(2);

pub(super) struct Scheduler {
    load: Mutex<Load>,
    /// Held by the large put that starts next.
    queue: tokio::sync::Mutex<()>,
    ended: Notify,
}

/// A put in progress, until it is dropped.
pub(super) struct Running<'a> {
    scheduler: &'a Scheduler,
    is_small: bool,
}

/// The puts in progress, and their recent history.
struct Load {
    small: u32,
    large: u32,
    /// Another small put is expected until this time.
    expected_until: Instant,
    /// How long the disk must stay free of large puts, as of `updated`.
    owed: Duration,
    updated: Instant,
}

impl Scheduler {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        let load =
            Load { small: 0, large: 0, expected_until: now, owed: Duration::ZERO, updated: now };
        Self { load: Mutex::new(load), queue: tokio::sync::Mutex::default(), ended: Notify::new() }
    }

    /// Waits until a put may start.
    pub(super) async fn begin(&self, is_small: bool) -> Running<'_> {
        let _turn = if is_small { None } else { timeout(WAIT_MAX, self.turn()).await.ok() };
        *self.load.lock().update().count(is_small) += 1;
        Running { scheduler: self, is_small }
    }

    async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let turn = self.queue.lock().await;
        loop {
            let Some(until) = self.load.lock().update().blocked_until() else { return turn };
            sometimes!("a large put waits for small ones");
            tokio::select! {
                () = self.ended.notified() => {}
                () = sleep_until(until) => {}
            }
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut load = self.scheduler.load.lock();
        *load.update().count(self.is_small) -= 1;
        match self.is_small {
            true => load.expected_until = load.updated + ANTICIPATION,
            false => self.scheduler.ended.notify_one(),
        }
    }
}

impl Load {
    /// Accounts for the time since the last call.
    fn update(&mut self) -> &mut Self {
        let now = Instant::now();
        let passed = now - std::mem::replace(&mut self.updated, now);
        self.owed = match (self.small, self.large) {
            (_, 0) => self.owed.saturating_sub(passed),
            (0, _) if now >= self.expected_until => Duration::ZERO,
            (0, _) => self.owed,
            _ => self.owed + passed,
        };
        self
    }

    fn count(&mut self, is_small: bool) -> &mut u32 {
        if is_small { &mut self.small } else { &mut self.large }
    }

    /// Returns `None` if a large put may start, or else the time at which to ask again.
    fn blocked_until(&self) -> Option<Instant> {
        let now = self.updated;
        let expected_until = if self.small > 0 { now + ANTICIPATION } else { self.expected_until };
        let until = match self.large {
            0 => expected_until.min(now + self.owed),
            _ => expected_until,
        };
        (now < until).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use tokio::join;
    use tokio::time::sleep;

    use super::*;

    const fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    /// Runs a put that arrives at `arrives` and takes `takes`. Returns when it started.
    async fn put(scheduler: &Scheduler, is_small: bool, arrives: u64, takes: u64) -> u128 {
        let zero = Instant::now();
        sleep(ms(arrives)).await;
        let _running = scheduler.begin(is_small).await;
        let started = zero.elapsed().as_millis();
        sleep(ms(takes)).await;
        started
    }

    #[tokio::test(start_paused = true)]
    async fn large_puts_run_together_unless_small_ones_are_expected() {
        let scheduler = &Scheduler::new();
        let large = |arrives| put(scheduler, false, arrives, 30);
        assert_eq!(join!(large(0), large(1)), (0, 1));
        let small = put(scheduler, true, 0, 1);
        assert_eq!(
            join!(small, large(2), large(3), large(1100), large(1101)),
            (0, 2, 32, 1100, 1101)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn small_puts_get_the_disk_for_as_long_as_they_shared_it() {
        let scheduler = &Scheduler::new();
        let (large, small) =
            (|at| put(scheduler, false, at, 60), |at| put(scheduler, true, at, 50));
        assert_eq!(join!(large(0), small(20), large(21), small(80)), (0, 20, 100, 80));
    }

    #[tokio::test(start_paused = true)]
    async fn the_pause_ends_when_no_small_put_follows() {
        let scheduler = &Scheduler::new();
        let (large, small) = (|at| put(scheduler, false, at, 1500), put(scheduler, true, 1, 1500));
        assert_eq!(join!(large(0), small, large(1000)), (0, 1, 2501));
    }

    #[tokio::test(start_paused = true)]
    async fn puts_that_hang_delay_a_large_put_only_briefly() {
        let scheduler = &Scheduler::new();
        let hung = |is_small, arrives| put(scheduler, is_small, arrives, 60_000);
        assert_eq!(join!(hung(false, 0), hung(true, 1), put(scheduler, false, 2, 1)), (0, 1, 2002));
    }
}

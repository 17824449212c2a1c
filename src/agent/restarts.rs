//! Decides when a process that has failed is restarted.
//!
//! The first failure is retried at once: most often the process or its machine was killed, and
//! every second of downtime counts. A process that fails repeatedly does not recover sooner with
//! more retries, and its log should stay readable. So the delay doubles, starting at 1 s. After the
//! fifth failure within ten minutes it is 30 s, and an administrator should investigate.
//!
//! The agent and the lender of a mount restart processes in this way. A mount's guard uses only the
//! doubling [`DELAYS`], because its attempts fail quickly and harmlessly while the cluster boots.

use std::collections::VecDeque;
use std::time::Duration;

use okapifs_runtime::backoff::Backoff;

/// How long a failure is remembered.
const FAILURE_MEMORY: Duration = Duration::from_secs(600);
/// The delays from the second failure on.
pub const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The number of remembered failures at which the last delay applies.
const FAILURES_MAX: usize = 5;

/// The recent failures of one process.
#[derive(Clone, Debug, Default)]
pub struct Failures {
    /// Oldest first.
    times: VecDeque<Duration>,
}

impl Failures {
    /// Records a failure, and returns how long to wait. `random` adds jitter of up to 25% either
    /// way, so that processes that failed together do not restart together.
    pub fn failed(&mut self, now: Duration, random: u64) -> Duration {
        self.forget(now);
        self.times.push_back(now);
        match self.times.len() {
            1 => Duration::ZERO,
            count if count < FAILURES_MAX => DELAYS.after(count - 2, random),
            _ => DELAYS.after(usize::MAX, random),
        }
    }

    /// Returns the number of remembered failures.
    pub(crate) fn count(&self) -> usize {
        self.times.len()
    }

    /// Returns true if the process has failed so often that an administrator should investigate.
    pub(crate) fn is_failing(&self) -> bool {
        self.times.len() >= FAILURES_MAX
    }

    /// Forgets the failures that are older than [`FAILURE_MEMORY`].
    pub(crate) fn forget(&mut self, now: Duration) {
        while self
            .times
            .front()
            .is_some_and(|failure| now.saturating_sub(*failure) > FAILURE_MEMORY)
        {
            self.times.pop_front();
        }
    }

    /// Forgets all failures, after an administrator has intervened.
    pub(crate) fn clear(&mut self) {
        self.times.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIDDLE: u64 = 25;

    #[test]
    fn the_first_try_is_at_once_and_the_pause_doubles() {
        let mut failures = Failures::default();
        let pauses: Vec<u64> =
            (0..7).map(|n| failures.failed(Duration::from_secs(n), MIDDLE).as_secs()).collect();
        assert_eq!(pauses, [0, 1, 2, 4, 30, 30, 30]);
        assert!(failures.is_failing());
        failures.clear();
        assert_eq!(failures.failed(Duration::from_secs(8), MIDDLE), Duration::ZERO);
    }

    #[test]
    fn failures_are_forgotten() {
        let mut failures = Failures::default();
        for n in 0..5 {
            failures.failed(Duration::from_secs(n), MIDDLE);
        }
        failures.forget(Duration::from_secs(602));
        assert_eq!((failures.count(), failures.is_failing()), (3, false));
        assert_eq!(failures.failed(Duration::from_secs(3000), MIDDLE), Duration::ZERO);
    }

    #[test]
    fn chance_moves_a_pause_by_a_quarter_at_most() {
        let second = |random| {
            let mut failures = Failures::default();
            failures.failed(Duration::ZERO, random);
            failures.failed(Duration::ZERO, random)
        };
        let pauses: Vec<Duration> = (0..51).map(second).collect();
        assert_eq!(pauses.iter().min(), Some(&Duration::from_millis(750)));
        assert_eq!(pauses.iter().max(), Some(&Duration::from_millis(1250)));
    }
}

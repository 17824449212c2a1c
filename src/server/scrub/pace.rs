//! The pure logic that decides when the scrubber checks the next shard.
//!
//! A walk over all shards restarts as soon as it ends, so only its speed matters: it must cover the
//! same fraction of the data as the elapsed fraction of the period. Each shard is then checked once
//! per period, wherever the walk currently is. Work never piles up, and a server that was down has
//! no backlog except the shards that it has not yet checked.
//!
//! ```text
//!   a shard looked at      two thirds of its share of the period      its share, nearly
//!   ├──────────────────────────────────┼──────────────────────────────────┤
//!        nothing to do                   due, when no client is served       due
//! ```
//!
//! So on an idle disk the walk is faster than necessary, and it gives up that margin when clients
//! are active.
//!
//! A walk can also have a speed limit, and then takes longer than its period if there are many
//! shards.

use std::time::Duration;

/// The maximum pause after a walk has ended, or when there are no shards.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Spaces out the checks of one walk. Times come from a monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// How long a walk over all shards may take.
    period: Duration,
    /// The time at which the last check began.
    since: Duration,
    /// The size of the last check, in the walk's unit: shards or bytes.
    amount: u64,
    /// The speed limit: the shortest time between two shards.
    interval_min: Duration,
    /// The amount that may still be checked without the speed limit.
    exempt: u64,
}

impl Pace {
    /// Returns a pace whose first check is due after a short pause.
    pub(super) fn new(period: Duration, now: Duration) -> Self {
        Self { period, since: now, amount: 0, interval_min: Duration::ZERO, exempt: 0 }
    }

    /// Limits the walk to one shard per `interval_min`.
    pub(super) fn limited(self, interval_min: Duration) -> Self {
        Self { interval_min, ..self }
    }

    /// Lifts the speed limit for the next `amount` that is checked.
    pub(super) fn lift_limit(&mut self, amount: u64) {
        self.exempt = amount;
    }

    /// Returns the time until the next check, or zero if it is due. `total` is the current amount
    /// of all shards, and `is_busy` is true while clients are being served.
    pub(super) fn wait(&self, now: Duration, total: u64, is_busy: bool) -> Duration {
        let share = self.share(total);
        let interval = if is_busy { share * 9 / 10 } else { share * 2 / 3 };
        let interval_min = if self.exempt == 0 { self.interval_min } else { Duration::ZERO };
        (self.since + interval.max(interval_min)).saturating_sub(now)
    }

    /// Records that a check of size `amount` begins now. An amount of zero marks the end of the
    /// walk.
    pub(super) fn began(&mut self, amount: u64, now: Duration) {
        self.amount = amount;
        self.since = now;
        self.exempt = self.exempt.saturating_sub(amount);
    }

    fn share(&self, total: u64) -> Duration {
        if total == 0 || self.amount == 0 {
            return self.period.min(PAUSE_MAX);
        }
        let share = self.period.as_nanos() * u128::from(self.amount) / u128::from(total);
        Duration::from_nanos(u64::try_from(share).unwrap_or(u64::MAX)).min(self.period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::at;

    const DAY: Duration = Duration::from_secs(86_400);

    /// Returns the duration of a walk over this many shards.
    fn walk(shards: u64, is_busy: impl Fn(Duration) -> bool) -> Duration {
        let mut pace = Pace::new(DAY, at(0));
        let mut now = at(0);
        for _ in 0..shards {
            loop {
                let wait = pace.wait(now, shards, is_busy(now));
                if wait.is_zero() {
                    break;
                }
                now += wait.min(at(1));
            }
            pace.began(1, now);
        }
        now
    }

    #[test]
    fn a_walk_ends_within_its_period_however_busy_the_server_is() {
        let idle = walk(1000, |_| false);
        assert!(idle > DAY / 2 && idle < DAY * 3 / 4, "{idle:?}");
        let busy = walk(1000, |_| true);
        assert!(busy > DAY * 4 / 5 && busy < DAY, "{busy:?}");
        let often = walk(1000, |now| now.as_secs() % 60 < 50);
        assert!(often > idle && often < busy, "{often:?}");
    }

    #[test]
    fn a_scrub_speeds_up_when_data_is_added_during_the_pass() {
        let mut pace = Pace::new(DAY, at(0));
        pace.began(4, at(10));
        assert_eq!(pace.wait(at(10), 4, false), DAY * 2 / 3);
        assert_eq!(pace.wait(at(10), 4 * 86_400, false), Duration::from_millis(1000) * 2 / 3);
        assert_eq!(pace.wait(at(11), 4 * 86_400, true), Duration::ZERO);
        assert_eq!(pace.wait(at(10), 0, false), PAUSE_MAX * 2 / 3, "all was deleted");
    }
}

//! Detects steps of the wall clock, and limits how far the clock is trusted to age stored times.
//!
//! A monitor cannot tell a clock that is two months ahead from a cluster that was off for two
//! months. Believing the wrong clock would delete the whole history and give up every lent server
//! that is away. So until the clock has run for an hour without a step, nothing counts as older
//! than the time that the monitor has measured itself. NTP or a person has that long to correct it.

use std::time::Duration;

use okapifs_protocol::types::Timestamp;
use okapifs_protocol::wire::hello::CLOCKS_APART_MAX;

/// How long the clock must run without a step before it is believed, in seconds.
const SETTLED_S: i64 = 60 * 60;
/// The largest change of the clock that is not a step, in seconds.
const TOLERANCE_S: u64 = CLOCKS_APART_MAX.as_secs();

/// The wall clock and the monotonic clock at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    pub wall: Timestamp,
    pub monotonic: Duration,
}

impl Reading {
    /// Whether the wall clock was set between the two readings.
    pub(crate) fn is_stepped_since(self, earlier: Self) -> bool {
        let expected = earlier.wall.seconds.saturating_add(self.seconds_since(earlier));
        self.wall.seconds.abs_diff(expected) > TOLERANCE_S
    }

    fn seconds_since(self, earlier: Self) -> i64 {
        self.monotonic.saturating_sub(earlier.monotonic).as_secs().cast_signed()
    }
}

/// The first reading after the last step of the clock.
#[derive(Debug, Default)]
pub struct Steadiness(Option<Reading>);

impl Steadiness {
    /// Records a reading, and returns an `Aging` that reflects how long the clock has been steady.
    pub fn observe(&mut self, now: Reading) -> Aging {
        let since = self.0.filter(|since| !now.is_stepped_since(*since)).unwrap_or(now);
        self.0 = Some(since);
        Aging { now: now.wall, steady_s: now.seconds_since(since) }
    }
}

/// Tells how old a stored time is, erring on the young side.
#[derive(Clone, Copy, Debug)]
pub struct Aging {
    pub now: Timestamp,
    /// How long the clock has run without a step, in seconds.
    pub steady_s: i64,
}

impl Aging {
    /// Returns the age of `time` in seconds. `time` is in seconds since 1970.
    pub fn of(self, time: i64) -> i64 {
        let by_clock = self.now.seconds.saturating_sub(time);
        if self.is_future(time) {
            // A future time was stored before the clock was set back, so it is at least this old.
            self.steady_s
        } else if self.steady_s < SETTLED_S {
            by_clock.min(self.steady_s)
        } else {
            by_clock
        }
    }

    /// Whether a time is further ahead than another monitor's clock may be.
    pub fn is_future(self, time: i64) -> bool {
        time > self.now.seconds.saturating_add_unsigned(TOLERANCE_S)
    }
}

#[cfg(any(test, feature = "testing"))]
impl Aging {
    /// Returns an `Aging` whose clock has been steady for long enough to be trusted.
    pub fn settled(seconds: i64) -> Self {
        Self { now: Timestamp { seconds, nanos: 0 }, steady_s: SETTLED_S }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn reading(seconds: i64, monotonic_s: u64) -> Reading {
        Reading {
            wall: Timestamp { seconds, nanos: 0 },
            monotonic: Duration::from_secs(monotonic_s),
        }
    }

    #[test]
    fn a_clock_is_believed_after_an_hour_without_a_step() {
        let mut steadiness = Steadiness::default();
        let mut age_of_zero = |wall, monotonic| steadiness.observe(reading(wall, monotonic)).of(0);
        assert_eq!(age_of_zero(DAY, 0), 0);
        assert_eq!(age_of_zero(DAY + 3599, 3599), 3599);
        assert_eq!(age_of_zero(DAY + 3610, 3600), DAY + 3610, "ten seconds are not a step");
        assert_eq!(age_of_zero(60 * DAY, 3601), 0);
        assert_eq!(age_of_zero(60 * DAY + 3600, 7201), 60 * DAY + 3600);
    }

    #[test]
    fn a_time_in_the_future_ages_from_the_last_step() {
        let mut steadiness = Steadiness::default();
        steadiness.observe(reading(0, 0));
        let ages = steadiness.observe(reading(DAY, DAY.cast_unsigned()));
        assert_eq!(ages.of(60 * DAY), DAY);
        assert!(ages.of(DAY + 120) <= 0, "the previous leader's clock was slightly ahead");
    }
}

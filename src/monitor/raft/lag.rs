//! Measures how far a follower is behind the leader, in time.
//!
//! A follower with a hung disk or a slow link still answers heartbeats, but cannot help to commit a
//! change. The number of entries that it lacks does not show that: a healthy follower in a busy
//! cluster lacks hundreds, and a hung one in a quiet cluster may lack one.

use std::collections::VecDeque;
use std::time::Duration;

/// Limits the memory for a follower that makes no progress. This covers ten minutes of heartbeats.
const SAMPLES_MAX: usize = 4096;

/// The lag of one follower.
#[derive(Default)]
pub(super) struct Lag {
    /// Indexes that the follower lacks, in ascending order, and when that was first seen.
    lacking: VecDeque<(u64, Duration)>,
}

impl Lag {
    /// Records the last entries that the leader and the follower have applied.
    pub(super) fn record(&mut self, now: Duration, leader: u64, follower: u64) {
        let is_new = self.lacking.back().is_none_or(|(index, _)| *index < leader);
        if is_new && self.lacking.len() < SAMPLES_MAX {
            self.lacking.push_back((leader, now));
        }
        let reached = self.lacking.partition_point(|(index, _)| *index <= follower);
        self.lacking.drain(..reached);
    }

    /// Returns how long the follower has lacked its oldest missing entry.
    pub(super) fn behind(&self, now: Duration) -> Duration {
        self.lacking.front().map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lag in seconds after a minute, given both indexes at each second.
    fn after_a_minute(applied: impl Fn(u64) -> (u64, u64)) -> u64 {
        let mut lag = Lag::default();
        for second in 0..=60 {
            let (leader, follower) = applied(second);
            lag.record(Duration::from_secs(second), leader, follower);
        }
        lag.behind(Duration::from_secs(60)).as_secs()
    }

    #[test]
    fn the_lag_is_the_age_of_the_oldest_missing_entry() {
        assert_eq!(after_a_minute(|_| (7, 7)), 0, "idle");
        assert_eq!(after_a_minute(|now| (1000 * now + 500, 1000 * now)), 0, "busy");
        assert_eq!(after_a_minute(|_| (8, 7)), 60, "hung");
        assert_eq!(after_a_minute(|now| (2 * now, now)), 29, "half as fast");
        assert_eq!(after_a_minute(|now| (60, now)), 0, "caught up");
    }
}

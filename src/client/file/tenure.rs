//! Decides how long a mount may keep writing to a file after another has asked for its grant.
//!
//! Each handover costs a commit and a new grant. Two mounts that write to one file would otherwise
//! pay that for every write.

use std::time::Duration;

/// A file is contended if it is recalled twice within this time.
const CONTENTION: Duration = Duration::from_secs(1);
/// The grant of a contended file is kept until it has this age, unless it is idle.
const TURN: Duration = Duration::from_millis(50);
const IDLE: Duration = Duration::from_millis(5);

/// When this mount last received and last surrendered a file's grant.
#[derive(Debug, Default)]
pub(crate) struct Tenure {
    pub(crate) granted: Duration,
    pub(crate) surrendered: Option<Duration>,
}

impl Tenure {
    /// Returns how long a recall should wait before it asks again, or zero if it may proceed.
    pub(crate) fn time_left(&self, last_use: Duration, now: Duration) -> Duration {
        let is_contended = self.surrendered.is_some_and(|at| now < at + CONTENTION);
        let end = (self.granted + TURN).min(self.granted.max(last_use) + IDLE);
        if is_contended { end.saturating_sub(now) } else { Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_contended_grant_that_is_young_and_busy_is_kept() {
        let ms = Duration::from_millis;
        let left = |surrendered: Option<u64>, last_use, now| {
            let tenure = Tenure { granted: ms(2000), surrendered: surrendered.map(ms) };
            tenure.time_left(ms(last_use), ms(now)).as_millis()
        };
        assert_eq!([None, Some(1000), Some(1900)].map(|at| left(at, 2010, 2011)), [0, 0, 4]);
        assert_eq!(left(Some(1900), 0, 2000), 5, "the first write has not run yet");
        assert_eq!([2015, 2049, 2050].map(|now| left(Some(1900), now, now)), [5, 1, 0]);
        assert_eq!(left(Some(1900), 2010, 2015), 0);
    }
}

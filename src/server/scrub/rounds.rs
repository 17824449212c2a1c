//! Decides when the scrubber retries everything that the disk has failed to read.
//!
//! A loose cable is soon fixed, but a bad sector stays bad, and each attempt can occupy the disk
//! for seconds. So the pause between two rounds doubles for as long as nothing changes.

use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);

/// Schedules the rounds. All times come from a monotonic clock.
pub(super) struct Rounds {
    due: Duration,
    /// The pause after the next round.
    pause: Duration,
}

impl Rounds {
    pub(super) fn new(now: Duration) -> Self {
        Self { due: now + PAUSE_MIN, pause: PAUSE_MIN }
    }

    /// Brings the next round forward, because the disk's behaviour has changed.
    pub(super) fn hurry(&mut self, now: Duration) {
        (self.due, self.pause) = (self.due.min(now + PAUSE_MIN), PAUSE_MIN);
    }

    /// Returns the time until the next attempt.
    pub(super) fn wait(&self, now: Duration) -> Duration {
        self.due.saturating_sub(now)
    }

    /// Leaves the disk to other work for as long as an attempt has taken.
    pub(super) fn attempted(&mut self, began: Duration, now: Duration) {
        self.due = now + (now - began);
    }

    pub(super) fn ended(&mut self, now: Duration) {
        (self.due, self.pause) = (now + self.pause, PAUSE_MAX.min(2 * self.pause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_up_to_an_hour_until_something_changes() {
        let (mut rounds, mut now) = (Rounds::new(Duration::ZERO), Duration::ZERO);
        for expected in [5, 10, 20, 40, 80, 160, 320, 640, 1280, 2560, 3600, 3600] {
            now += rounds.wait(now);
            rounds.ended(now);
            assert_eq!(rounds.wait(now).as_secs(), expected);
        }
        rounds.hurry(now);
        rounds.hurry(now + PAUSE_MIN);
        assert_eq!(rounds.wait(now), PAUSE_MIN, "constant news must not postpone a round");
    }
}

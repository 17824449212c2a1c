//! The timeout for writers that wait for space when the servers are full.
//!
//! Space may be about to become free, because removed data is deleted in the background. However,
//! other clients may take that space immediately, and a program that writes a lot asks for space
//! many times. All waiting writers therefore share one timeout, which restarts when a stripe is
//! placed. It does not run while an absent server may be rebooting, because the leader decides how
//! long writers wait for that.

use std::time::Duration;

use okapifs_protocol::types::ServerId;
use okapifs_protocol::types::space::reboot_grace;

/// The longest time to wait for space while space is being freed.
const FREEING_TIMEOUT: Duration = Duration::from_secs(60);

/// If no writer has asked for space for this long, writing has paused and the timeout restarts.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

/// The shared timeout. See the module documentation.
#[derive(Default, Debug)]
pub(crate) struct Full {
    /// When the servers were first and last found to be full.
    since: Option<(Duration, Duration)>,
    absent: Vec<ServerId>,
    /// When `absent` last changed.
    absent_since: Duration,
    /// The timeout starts no earlier than this.
    paused_until: Duration,
}

impl Full {
    /// Returns true if a writer that has waited for space since `waiting` should try again.
    /// `is_freeing` says whether space is being freed.
    pub(crate) fn is_worth_waiting(
        &mut self,
        is_freeing: bool,
        waiting: Duration,
        now: Duration,
    ) -> bool {
        let recent = self.since.filter(|(_, last)| now < *last + FORGOTTEN_AFTER);
        let began = recent.map_or(now, |(began, _)| began);
        self.since = is_freeing.then_some((began, now));
        is_freeing && now < began.min(waiting).max(self.paused_until) + FREEING_TIMEOUT
    }

    /// Records which servers are absent, and postpones the timeout while they may be rebooting.
    pub(crate) fn note_absent(&mut self, absent: Vec<ServerId>, now: Duration) {
        if absent != self.absent {
            (self.absent, self.absent_since) = (absent, now);
        }
        if !self.absent.is_empty() {
            // An election restarts the leader's grace, so allow for two.
            self.paused_until = now.min(self.absent_since + 2 * reboot_grace());
        }
    }

    /// Resets the timeout, because a stripe was placed.
    pub(crate) fn found_room(&mut self) {
        self.since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn writers_that_wait_for_space_share_one_timeout() {
        let mut full = Full::default();
        let mut ask = |is_freeing, at| full.is_worth_waiting(is_freeing, at * SECOND, at * SECOND);
        assert!((0..60).all(|second| ask(true, second)));
        assert!(!ask(true, 60) && !ask(true, 69), "others take it all");
        assert!(ask(true, 79), "nobody wrote in between");
        assert!(!ask(false, 80) && ask(true, 81));
    }

    #[test]
    fn an_absence_postpones_the_timeout_but_not_forever() {
        for (absent_until, expected) in [(300, 360), (u32::MAX, 1860)] {
            let mut full = Full::default();
            let end = (0..5000).find(|second| {
                let absent = (*second <= absent_until).then_some(ServerId(1));
                full.note_absent(Vec::from_iter(absent), *second * SECOND);
                !full.is_worth_waiting(true, Duration::ZERO, *second * SECOND)
            });
            assert_eq!(end, Some(expected));
        }
    }

    #[test]
    fn short_waits_do_not_add_up_and_a_long_one_ends() {
        let mut full = Full::default();
        for at in (0..20).map(|round| round * 9 * SECOND) {
            assert!(full.is_worth_waiting(true, at, at));
            let is_young = at < FREEING_TIMEOUT;
            assert_eq!(full.is_worth_waiting(true, Duration::ZERO, at), is_young);
            full.found_room();
        }
    }
}

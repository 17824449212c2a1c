//! How long writers wait when the servers are full.
//!
//! Room may be on its way: what was removed is deleted in the background. But it may also go to others as soon as it comes, and a
//! program that writes much asks many times. So all who wait have one time together, from when the last stripe found room.

use std::time::Duration;

/// Longest that there is no room although some is being made.
const FREEING_TIMEOUT: Duration = Duration::from_secs(60);

/// Nobody has asked for so long: nobody wrote.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

/// See the module.
#[derive(Default, Debug)]
pub(crate) struct Full {
    /// When that began, and when somebody found it so last.
    since: Option<(Duration, Duration)>,
}

impl Full {
    /// Whether somebody who has been `waiting` for room since then is to try again, when room `is_freeing` or not.
    pub(crate) fn is_worth_waiting(
        &mut self,
        is_freeing: bool,
        waiting: Duration,
        now: Duration,
    ) -> bool {
        let recent = self.since.filter(|(_, last)| now < *last + FORGOTTEN_AFTER);
        let began = recent.map_or(now, |(began, _)| began);
        self.since = is_freeing.then_some((began, now));
        is_freeing && now < began.min(waiting) + FREEING_TIMEOUT
    }

    /// A stripe was placed.
    pub(crate) fn found_room(&mut self) {
        self.since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn all_who_wait_have_one_time_together() {
        let mut full = Full::default();
        let mut ask = |is_freeing, at| full.is_worth_waiting(is_freeing, at * SECOND, at * SECOND);
        assert!((0..60).all(|second| ask(true, second)));
        assert!(!ask(true, 60) && !ask(true, 69), "others take it all");
        assert!(ask(true, 79), "nobody wrote in between");
        assert!(!ask(false, 80) && ask(true, 81));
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

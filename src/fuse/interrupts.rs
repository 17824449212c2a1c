//! Tracks waiting requests and selects those whose programs must be checked for a fatal signal.
//!
//! This module is pure: the time is passed in. It holds only requests that could not be answered at
//! once. The kernel reports the first signal for each request (FUSE_INTERRUPT), whatever the signal
//! is, and stays silent if a fatal one follows. For reads and writes that it splits, it reports no
//! signal at all. So every interrupted request is checked repeatedly, and so is every request that
//! has waited for [`PATIENCE`].

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::process::Fate;

/// How long a request waits before its program is checked even without a FUSE_INTERRUPT.
const PATIENCE: Duration = Duration::from_millis(300);

/// How long a request waits after a signal if its program cannot be inspected. The signal may be
/// harmless, so a timely reply should win, but it may also be SIGKILL.
const UNSEEN_PATIENCE: Duration = Duration::from_millis(700);

/// How long a request waits if its program is exiting normally. No signal can end that wait.
const EXIT_PATIENCE: Duration = Duration::from_secs(5);

/// The waiting requests, each represented by an `R`.
#[derive(Debug)]
pub(super) struct UnderWay<R> {
    requests: HashMap<u64, Waiting<R>>,
}

#[derive(Debug)]
struct Waiting<R> {
    request: R,
    since: Instant,
    interrupted: Option<Instant>,
}

/// A request whose program must be checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Suspect<R> {
    /// The request.
    pub(super) request: R,
    /// How long it has waited.
    pub(super) waited_for: Duration,
    /// The time since its program got a signal, if the kernel has reported one.
    pub(super) interrupted_for: Option<Duration>,
}

impl<R: Clone> UnderWay<R> {
    /// Creates an empty table.
    pub(super) fn new() -> Self {
        Self { requests: HashMap::new() }
    }

    /// Returns true if no request is waiting.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn all(&self) -> Vec<R> {
        self.requests.values().map(|waiting| waiting.request.clone()).collect()
    }

    /// Adds a request that has started to wait.
    pub(super) fn enter(&mut self, unique: u64, request: R, now: Instant) {
        self.requests.insert(unique, Waiting { request, since: now, interrupted: None });
    }

    /// Removes a request that has been answered.
    pub(super) fn leave(&mut self, unique: u64) {
        self.requests.remove(&unique);
    }

    /// Records that a request's program got a signal. Returns the request if it is in the table.
    pub(super) fn interrupt(&mut self, unique: u64, now: Instant) -> Option<R> {
        let waiting = self.requests.get_mut(&unique)?;
        waiting.interrupted.get_or_insert(now);
        Some(waiting.request.clone())
    }

    /// Returns the requests whose programs must be checked.
    pub(super) fn suspects(&self, now: Instant) -> Vec<Suspect<R>> {
        let suspicious = |waiting: &&Waiting<R>| {
            waiting.interrupted.is_some()
                || now.saturating_duration_since(waiting.since) >= PATIENCE
        };
        let suspect = |waiting: &Waiting<R>| Suspect {
            request: waiting.request.clone(),
            waited_for: now.saturating_duration_since(waiting.since),
            interrupted_for: waiting.interrupted.map(|at| now.saturating_duration_since(at)),
        };
        self.requests.values().filter(suspicious).map(suspect).collect()
    }
}

impl<R> Suspect<R> {
    /// Returns true if the request must be abandoned, because its program would not live to use the
    /// result.
    pub(super) fn must_end(&self, fate: Fate) -> bool {
        match fate {
            Fate::Dies => true,
            Fate::Lives => false,
            Fate::Exits => self.waited_for >= EXIT_PATIENCE,
            Fate::Unknown => self.interrupted_for.is_some_and(|since| since >= UNSEEN_PATIENCE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOMENT: Duration = Duration::from_millis(1);

    fn names(suspects: Vec<Suspect<&'static str>>) -> Vec<&'static str> {
        let mut names: Vec<_> = suspects.into_iter().map(|suspect| suspect.request).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn the_interrupted_are_looked_at_at_once_and_the_others_after_a_while() {
        let start = Instant::now();
        let mut under_way = UnderWay::new();
        under_way.enter(2, "read", start);
        under_way.enter(4, "write", start);
        assert_eq!(under_way.interrupt(6, start), None, "it was answered");
        assert_eq!(names(under_way.suspects(start)), [""; 0]);
        assert_eq!(under_way.interrupt(4, start), Some("write"));
        assert_eq!(names(under_way.suspects(start)), ["write"]);
        assert_eq!(names(under_way.suspects(start + PATIENCE)), ["read", "write"]);
        under_way.leave(4);
        assert_eq!(names(under_way.suspects(start + PATIENCE)), ["read"]);
        under_way.leave(2);
        assert!(under_way.is_empty());
    }

    #[test]
    fn requests_end_at_once_for_dying_callers_and_later_for_unseen_ones() {
        let suspect =
            |waited_for, interrupted_for| Suspect { request: (), waited_for, interrupted_for };
        let interrupted_for = |since| suspect(Duration::ZERO, since);
        let never = interrupted_for(None);
        assert!(never.must_end(Fate::Dies));
        assert!(!never.must_end(Fate::Lives) && !never.must_end(Fate::Unknown));
        assert!(!suspect(EXIT_PATIENCE - MOMENT, None).must_end(Fate::Exits));
        assert!(suspect(EXIT_PATIENCE, None).must_end(Fate::Exits));
        let now = interrupted_for(Some(UNSEEN_PATIENCE - MOMENT));
        assert!(now.must_end(Fate::Dies));
        assert!(!now.must_end(Fate::Lives) && !now.must_end(Fate::Unknown));
        let long_ago = interrupted_for(Some(UNSEEN_PATIENCE));
        assert!(long_ago.must_end(Fate::Unknown) && !long_ago.must_end(Fate::Lives));
    }

    #[test]
    fn a_second_signal_does_not_restart_the_timeout() {
        let start = Instant::now();
        let mut under_way = UnderWay::new();
        under_way.enter(2, "read", start);
        under_way.interrupt(2, start);
        under_way.interrupt(2, start + UNSEEN_PATIENCE / 2);
        let suspects = under_way.suspects(start + UNSEEN_PATIENCE);
        assert!(suspects[0].must_end(Fate::Unknown));
    }
}

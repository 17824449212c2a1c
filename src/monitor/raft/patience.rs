//! Gives an election more time when disks are slow.
//!
//! Before a new leader can send its first heartbeat, three votes are saved in series: the
//! candidate's, the voter's, and the winner's again. Each takes two flushes. On busy hard disks
//! that is longer than the timeouts of `elections`, so each election would be interrupted by the
//! next. Longer timeouts would slow down every failover. So a member waits, neither polling nor
//! supporting a poll, only if it has one of two reasons:
//!
//! * Its own vote was slow to save. It allows the same time for each of the other two votes.
//! * Several terms have passed without a committed entry, so other members' disks may be slow. This
//!   wait doubles with each term.
//!
//! The wait ends as soon as there is a leader.

use std::time::Duration;

/// The longest time that a member waits for the other members to save their votes.
pub(super) const PATIENCE_MAX: Duration = Duration::from_secs(8);
/// A failover on fast disks can take this many terms, for example after a split vote.
const USUAL_TERMS: u32 = 2;
/// The wait in the first term after those.
const FIRST_WAIT: Duration = Duration::from_secs(1);

/// The facts that show whether elections succeed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub(super) term: u64,
    /// The last entry that this member has applied.
    pub(super) applied: u64,
    /// How long this member has been saving a vote, or zero.
    pub(super) saving_vote: Duration,
}

/// Decides how long a member leaves the current election undisturbed.
#[derive(Default)]
pub(super) struct Patience {
    last: Progress,
    /// How many terms this member has entered since it last applied an entry.
    terms: u32,
    until: Duration,
}

impl Patience {
    /// Must be called frequently.
    pub(super) fn observe(&mut self, now: Duration, progress: Progress) {
        let last = std::mem::replace(&mut self.last, progress);
        let mut wait = progress.saving_vote * 2;
        if progress.applied != last.applied {
            self.terms = 0;
        } else if progress.term != last.term {
            self.terms += 1;
            if let Some(doublings) = self.terms.checked_sub(USUAL_TERMS + 1) {
                wait = wait.max(FIRST_WAIT * 2u32.saturating_pow(doublings));
            }
        }
        self.until = self.until.max(now + wait.min(PATIENCE_MAX));
    }

    /// Ends the wait, because the election has a winner.
    pub(super) fn end(&mut self) {
        self.until = Duration::ZERO;
    }

    pub(super) fn waits(&self, now: Duration) -> bool {
        now < self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_doubles_from_the_third_term_until_an_entry_is_applied() {
        let mut patience = Patience::default();
        let mut wait = |term, applied| {
            patience.end();
            patience.observe(Duration::ZERO, Progress { term, applied, ..Progress::default() });
            patience.until.as_secs()
        };
        assert_eq!([1, 2, 3, 4, 5, 6, 7].map(|term| wait(term, 0)), [0, 0, 1, 2, 4, 8, 8]);
        assert_eq!([7, 50, 51, 52].map(|term| wait(term, 1)), [0, 0, 0, 1]);
    }
}

//! Measures how long ago an earlier leader can last have extended a client's lease.
//!
//! A new leader must wait until the shared leases of silent mounts have lapsed. If that wait began
//! with its leadership, a slow election would add to it. This module lets the two overlap.
//!
//! A lease counts from the moment at which the client sent its request. The leader grants it only
//! after a majority has **supported** the leader since then: the leader itself by starting a
//! confirmation or a proposal, and each follower by receiving an append. Any two majorities share a
//! member. So a new leader asks a majority when they last supported an earlier term, and no lease
//! counts from a later time than the most recent answer. A member answers only once it has entered
//! the new term, because it rejects all earlier leaders from then on.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use super::elections::View;
use super::{ANSWER_MS, Raft};
use okapifs_protocol::wire::peers::{Answer, Ask};

/// The times at which this member last supported a leader.
pub(super) struct Support {
    newest_term: u64,
    in_newest_term: Instant,
    in_earlier_terms: Instant,
}

impl Support {
    /// The member's previous process may have supported any leader until `started`.
    pub(super) fn new(started: Instant) -> Self {
        Self { newest_term: 0, in_newest_term: started, in_earlier_terms: started }
    }

    fn record(&mut self, term: u64, now: Instant) {
        if term < self.newest_term {
            self.in_earlier_terms = now;
        } else {
            self.in_earlier_terms = self.last_before(term);
            (self.newest_term, self.in_newest_term) = (term, now);
        }
    }

    /// Returns a time after which this member has supported no term below `term`.
    fn last_before(&self, term: u64) -> Instant {
        match self.newest_term < term {
            true => self.in_earlier_terms.max(self.in_newest_term),
            false => self.in_earlier_terms,
        }
    }
}

impl Raft {
    /// Must be called before this member can count towards a majority for the leader of `term`.
    pub(super) fn record_support(&self, term: u64) {
        self.inner.support.lock().record(term, Instant::now());
    }

    /// Returns the time since this member last supported a term below `term`, or `None` if it could
    /// still do so.
    pub(super) fn since_support_before(&self, term: u64) -> Option<Duration> {
        let has_entered = self.inner.metrics.borrow_watched().vote.leader_id.term >= term;
        has_entered.then(|| self.inner.support.lock().last_before(term).elapsed())
    }

    /// Returns the minimum age of all leases from terms below `term`, in which this member leads.
    /// Returns `None` if the voters have changed in this term, or no majority answers.
    pub(crate) async fn age_of_earlier_leases(&self, term: u64) -> Option<Duration> {
        let members = self.inner.metrics.borrow_watched().membership_config.clone();
        // Only the voters that elected this leader are certain to overlap with earlier majorities.
        let has_changed = members.log_id().is_some_and(|id| id.leader_id.term >= term);
        if has_changed {
            return None;
        }
        let voters = members.membership().get_joint_config().clone();
        let (view, me) = (View { voters, ..View::default() }, self.inner.id.0);
        let mut answers = FuturesUnordered::new();
        for to in members.voter_ids().filter(|id| *id != me) {
            let (ask, timeout) = (Ask::LastSupport { term }, Duration::from_millis(ANSWER_MS));
            answers.push(async move { (to, self.inner.heartbeats.ask(to, ask, timeout).await) });
        }
        let (mut answered, mut age) = (BTreeSet::from([me]), Duration::MAX);
        while !view.is_majority(&answered) {
            if let (from, Some(Answer::LastSupport { ago_ms })) = answers.next().await? {
                answered.insert(from);
                age = age.min(Duration::from_millis(ago_ms));
            }
        }
        Some(age.min(self.since_support_before(term)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_support_for_earlier_terms_counts() {
        let started = Instant::now();
        let at = |seconds| started + Duration::from_secs(seconds);
        let mut support = Support::new(started);
        support.record(3, at(1));
        assert_eq!([3, 4].map(|term| support.last_before(term)), [started, at(1)]);
        support.record(4, at(2));
        support.record(4, at(3));
        assert_eq!([4, 5].map(|term| support.last_before(term)), [at(1), at(3)]);
        support.record(3, at(4));
        assert_eq!([4, 5].map(|term| support.last_before(term)), [at(4), at(4)]);
    }
}

//! The state of a mount's session: whether the mount may use its caches and accept changes.
//!
//! ```text
//!              12 s without a renewal
//!    working ──────────────────────────▶ lapsed
//!     ▲   │  ◀──────── renewal ─────────   │
//!     │   └─────────┬──────────────────────┘
//!     │             │ the monitors have ended the session, and opened a new one
//!     │             ▼
//!     │        forgetting ◀───────────────────┐
//!     │             │ no cache or grant       │ the new session
//!     │             ▼ is left                 │ has ended too
//!     └──────── replaying ────────────────────┘
//! ```
//!
//! Working and lapsed differ only in the time, so they share one [`Stage`].
//! `docs/internals/design.md` says what happens to each kind of call in each state. The metadata
//! cache has its own, shorter term, which can lapse while the mount is still working.

use std::marker::PhantomData;
use std::time::Duration;

use okapifs_protocol::types::SessionId;
use okapifs_protocol::types::timing::SHARED_TERM;

/// Proof that the grant term, during which the session may use its grants and locks, was still
/// running a moment ago. Every function that answers under a grant takes one.
///
/// It is not `Send`, so a task that keeps it across an `await` does not compile.
pub struct GrantTerm(PhantomData<*const ()>);

/// Like [`GrantTerm`], for the shorter term of the shared leases that cover the metadata cache.
pub struct SharedTerm(PhantomData<*const ()>);

/// The current session, and the progress of the reconnect if the previous one was lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Contact {
    session: SessionId,
    grant_term_end: Duration,
    shared_term_end: Duration,
    /// When the latest renewal that got any reply was sent.
    last_answered: Duration,
    stage: Stage,
}

/// `since` is the time at which the mount learned that it had lost the last session in which it
/// was working.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Working,
    Forgetting {
        ended: SessionId,
        since: Duration,
    },
    Replaying {
        since: Duration,
    },
    /// A new process replays its predecessor's changes in the same session.
    Resuming,
}

impl Contact {
    /// The first session of a mount. It has no grant term until it is [renewed](Self::renewed).
    pub(crate) fn new(session: SessionId) -> Self {
        let (grant_term_end, shared_term_end, last_answered) = Default::default();
        Self { session, grant_term_end, shared_term_end, last_answered, stage: Stage::Working }
    }

    /// The session of an earlier process, which may have been reconnecting since `lost_at`.
    pub(crate) fn inherited(session: SessionId, lost_at: Option<Duration>) -> Self {
        let stage = lost_at.map_or(Stage::Resuming, |since| Stage::Replaying { since });
        Self { stage, ..Self::new(session) }
    }

    pub(crate) fn is_reconnecting(&self) -> bool {
        self.stage != Stage::Working
    }

    pub(crate) fn session(&self) -> SessionId {
        self.session
    }

    pub(crate) fn grant_term(&self, now: Duration) -> Option<GrantTerm> {
        (now < self.grant_term_end && !self.is_forgetting()).then_some(GrantTerm(PhantomData))
    }

    /// The time until which the metadata cache may be used.
    pub(crate) fn shared_term_end(&self) -> Duration {
        if self.is_forgetting() { Duration::ZERO } else { self.shared_term_end }
    }

    pub(crate) fn shared_term(&self, now: Duration) -> Option<SharedTerm> {
        (now < self.shared_term_end()).then_some(SharedTerm(PhantomData))
    }

    pub(crate) fn last_answered(&self) -> Duration {
        self.last_answered
    }

    /// The monitors have answered a renewal that was sent at this time, perhaps with a refusal.
    pub(crate) fn answered(&mut self, sent: Duration) {
        self.last_answered = self.last_answered.max(sent);
    }

    pub(crate) fn is_forgetting(&self) -> bool {
        matches!(self.stage, Stage::Forgetting { .. })
    }

    pub(crate) fn is_replaying(&self) -> bool {
        matches!(self.stage, Stage::Replaying { .. } | Stage::Resuming)
    }

    /// Returns when the mount learned that it had lost its session, or `None` if it is not
    /// reconnecting after such a loss.
    pub(crate) fn reconnecting_since(&self) -> Option<Duration> {
        match self.stage {
            Stage::Working | Stage::Resuming => None,
            Stage::Forgetting { since, .. } | Stage::Replaying { since } => Some(since),
        }
    }

    /// The monitors have granted a request to extend the terms of `session` that was sent at this
    /// time. A late answer for an earlier session is ignored.
    pub(crate) fn renewed(&mut self, session: SessionId, sent: Duration, term: Duration) {
        if session == self.session {
            self.grant_term_end = self.grant_term_end.max(sent + term);
            self.shared_term_end = self.shared_term_end.max(sent + SHARED_TERM);
        }
    }

    /// The monitors have ended the current session and opened `next`.
    pub(crate) fn replaced(&mut self, next: SessionId, now: Duration) {
        let since = self.reconnecting_since().unwrap_or(now);
        *self = Self { stage: Stage::Forgetting { ended: self.session, since }, ..Self::new(next) };
    }

    /// Returns true if the session is only a stand-in, because the monitors refuse to open one.
    pub(crate) fn is_revoked(&self) -> bool {
        self.session == self.session.stand_in()
    }

    /// Everything that `session` held has been dropped or set aside.
    pub(crate) fn forgotten(&mut self, session: SessionId) {
        if let Stage::Forgetting { ended, since } = self.stage
            && ended == session
        {
            self.stage = Stage::Replaying { since };
        }
    }

    /// The replay has finished in `session`.
    pub(crate) fn replayed(&mut self, session: SessionId) {
        if self.is_replaying() && session == self.session {
            self.stage = Stage::Working;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: SessionId = SessionId(1);
    const SECOND: SessionId = SessionId(2);
    const THIRD: SessionId = SessionId(3);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn no_term_runs_until_the_old_session_is_forgotten() {
        let mut contact = Contact::new(FIRST);
        contact.renewed(FIRST, at(0), at(12));
        assert!(contact.shared_term(at(2)).is_some() && contact.shared_term(at(3)).is_none());
        assert!(contact.grant_term(at(11)).is_some() && contact.grant_term(at(12)).is_none());
        contact.replaced(SECOND, at(20));
        contact.renewed(SECOND, at(20), at(12));
        assert!(contact.grant_term(at(20)).is_none() && contact.shared_term(at(20)).is_none());
        contact.forgotten(FIRST);
        contact.renewed(FIRST, at(99), at(12));
        assert!(contact.grant_term(at(31)).is_some() && contact.grant_term(at(32)).is_none());
    }

    #[test]
    fn a_second_loss_restarts_the_reconnect() {
        let mut contact = Contact::new(FIRST);
        contact.replaced(SECOND, at(20));
        contact.replaced(THIRD, at(40));
        contact.forgotten(FIRST);
        assert!(contact.is_forgetting());
        contact.forgotten(SECOND);
        contact.replayed(SECOND);
        assert_eq!(contact.reconnecting_since(), Some(at(20)));
        contact.replayed(THIRD);
        assert_eq!(contact.reconnecting_since(), None);
    }
}

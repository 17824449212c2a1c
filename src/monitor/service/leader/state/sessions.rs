//! Tracks which client sessions are alive.
//!
//! Renewals keep a session alive. The client stops using its grants and locks `GRANT_TERM` after it
//! *sent* the last renewal that was answered. The leader evicts the session [`SESSION_TIMEOUT`]
//! after that renewal *arrived*. The difference allows for clock drift and message delay. Because
//! the client's timer starts earlier and is shorter, the client always stops before its grants and
//! leases are given to another session.
//!
//! This timeout is the only way in which a session is evicted. If a session renews but does not
//! release something that others are waiting for, it is no longer extended, until it shows progress
//! or times out. (Evicting it at once would let it serve stale data for the rest of its term.)
//!
//! Shared leases end much earlier ([`wire::leases`](okapifs_protocol::wire::leases)). If a change is still
//! waiting for one [`SHARED_TIMEOUT`] after the session's last extension, the session is
//! **detached**. It loses all its shared leases and its calls are refused until it attaches again,
//! but it keeps its grants and locks. It may have opened files under those leases, so meanwhile it
//! counts as having every file open.
//!
//! A new leader knows the sessions from the replicated state, but not their leases and open files.
//! It is in a **grace** period, and holds back changes, until every session has attached again, is
//! detached or was evicted. Grace does not wait for janitors, because they open and cache nothing.
//! Its 3 s count from the last moment at which an earlier leader can have extended a lease, or from
//! the start of this leadership if that moment is unknown.
//!
//! A client cannot renew until it has emptied its cache and attached. Its reports of progress
//! postpone only its eviction, so they delay neither the grace period nor a detachment.
//!
//! ```text
//!    a new leader ──▶ awaited ──── attach ────▶ attached
//!                        │ 3 s                   │    ▲
//!                        ▼          misses a     │    │ an attachment that
//!                     detached ◀─── recall ──────┘    │ names the refusal
//!                        └────────────────────────────┘
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use okapifs_protocol::types::timing::{
    POSTPONEMENT_MAX, RECALL_TIMEOUT, SESSION_TIMEOUT, SHARED_TIMEOUT,
};
use okapifs_protocol::types::{Ino, LeaseStamp, SessionId, VolumeId};
use okapifs_protocol::wire::metadata::MountTroubles;

/// A new leader gives live mounts at least this long to attach, even if all leases have lapsed.
pub(crate) const GRACE_MIN: Duration = Duration::from_secs(1);

/// The minimum interval between notices of one recall. A notice at every check would be too many.
pub(crate) const NOTICE_INTERVAL: Duration = Duration::from_millis(400);

/// A clock may differ from the leader's by this many seconds without a warning.
const SKEW_MAX_S: u64 = 5;

/// The sessions of the cluster as the leader sees them. Times are the leader's monotonic clock.
#[derive(Default, Debug)]
pub(crate) struct Sessions {
    live: BTreeMap<SessionId, Live>,
    /// The detached sessions, each with the stamp of its detachment, which the client must send to
    /// attach again.
    detached: BTreeMap<SessionId, LeaseStamp>,
}

/// The outcome of a renewal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Renewal {
    /// The session is extended for a full term.
    Prolonged,
    /// The session is not extended, because the session is ignoring a recall that others wait for.
    Withheld,
    /// There is no such session.
    Gone,
}

#[derive(Debug)]
struct Live {
    /// When the session's grant term was last extended.
    renewed: Duration,
    /// The time from that extension to the latest progress of an unfinished attachment.
    postponement: Duration,
    /// When it last renewed or asked for a grant, successfully or not.
    heard: Duration,
    progressed: Duration,
    /// The seconds by which its machine's clock is ahead of the leader's.
    skew_s: i64,
    troubles: MountTroubles,
    /// When it last committed data to each volume.
    committed: BTreeMap<VolumeId, Duration>,
    /// The inodes that the session was asked to release, and that calls are still waiting for.
    recalled: BTreeMap<Ino, Recall>,
    /// Whether the grace period is waiting for it.
    is_awaited: bool,
    /// The part of the grace period that had passed before this leadership began.
    grace_passed: Duration,
    /// True while the session is being closed. It must not be revived, or its client would trust
    /// its cache for another whole lease while other sessions are given what it held.
    condemned: bool,
}

/// The permission on an inode that a recall asks a session to return.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wanted {
    /// The exclusive grant.
    Grant,
    /// The shared lease.
    Lease,
    /// The lock delegation.
    Locks,
}

#[derive(Default, Debug)]
struct Recall {
    since: Duration,
    /// When the session was last told to return its grant.
    told_grant: Option<Duration>,
    /// When the session was last told to return its lease. This is tracked separately, because a
    /// holder takes a lease as it releases its grant, and a call that needs both must not wait for
    /// the next notice.
    told_lease: Option<Duration>,
    told_locks: Option<Duration>,
    /// Whether a change is waiting for the shared lease, and not only for the grant.
    is_for_lease: bool,
    /// The number of calls that wait for this recall.
    waiting: usize,
}

impl Sessions {
    /// Starts a new leader with the sessions from the replicated state, none of them attached.
    pub(crate) fn for_new_leader(ids: impl IntoIterator<Item = SessionId>, now: Duration) -> Self {
        let awaited = |id| (id, Live { is_awaited: true, ..Live::new(now) });
        Self { live: ids.into_iter().map(awaited).collect(), detached: BTreeMap::new() }
    }

    /// Records that all leases from earlier leaders are at least `age` old. Evictions still count
    /// from the start of this leadership, because no mount could renew before it.
    pub(crate) fn shorten_grace(&mut self, now: Duration, age: Duration) {
        for live in self.live.values_mut().filter(|live| live.is_awaited) {
            let passed = age.saturating_sub(now.saturating_sub(live.renewed));
            live.grace_passed = passed.min(SHARED_TIMEOUT - GRACE_MIN);
        }
    }

    /// Returns true if this leader knows the session, and it has not ended.
    pub(crate) fn is_live(&self, id: SessionId) -> bool {
        self.live.contains_key(&id)
    }

    /// Adds a session that needs no grace period, because it is new or cannot have anything open or
    /// cached.
    pub(crate) fn opened(&mut self, id: SessionId, now: Duration) {
        self.live.entry(id).or_insert_with(|| Live::new(now));
    }

    /// Records that a session has attached and reported its open files. Its pending recalls will be
    /// sent again. Returns false if there is no such session.
    pub(crate) fn attached(&mut self, id: SessionId, now: Duration) -> bool {
        let Some(live) = self.live.get_mut(&id) else { return false };
        live.is_awaited = false;
        live.progressed = now;
        for recall in live.recalled.values_mut() {
            (recall.told_grant, recall.told_lease, recall.told_locks) = (None, None, None);
        }
        live.extend(now);
        true
    }

    /// Records that a session has made progress with an attachment.
    pub(crate) fn postpone_eviction(&mut self, id: SessionId, now: Duration) {
        if let Some(live) = self.live.get_mut(&id) {
            live.postponement = now.saturating_sub(live.renewed).min(POSTPONEMENT_MAX);
        }
    }

    /// Returns the earliest time at which a session can be detached, if a change is waiting for
    /// one.
    pub(crate) fn next_lapse(&self) -> Option<Duration> {
        self.live.values().filter_map(Live::lapse).min()
    }

    /// Detaches and returns the sessions that changes have waited for long enough. `stamp` is the
    /// clock of the lease table, which differs for any two detachments of one session.
    pub(crate) fn detach_lapsed(&mut self, now: Duration, stamp: LeaseStamp) -> Vec<SessionId> {
        let mut lapsed = Vec::new();
        for (id, live) in &mut self.live {
            if live.lapse().is_some_and(|lapse| now >= lapse) {
                live.is_awaited = false;
                live.recalled.values_mut().for_each(|recall| recall.is_for_lease = false);
                self.detached.insert(*id, stamp);
                lapsed.push(*id);
            }
        }
        lapsed
    }

    /// The detached sessions, each with the stamp of its detachment, which the client must send to
    /// attach again.
    pub(crate) fn detached(&self) -> &BTreeMap<SessionId, LeaseStamp> {
        &self.detached
    }

    /// Records that a session has emptied its cache and reported all its open files. Returns true
    /// if it was detached.
    pub(crate) fn reported(&mut self, id: SessionId) -> bool {
        self.detached.remove(&id).is_some()
    }

    pub(crate) fn heard(&mut self, id: SessionId, now: Duration) {
        if let Some(live) = self.live.get_mut(&id) {
            live.heard = now;
        }
    }

    /// Returns when the session last renewed, or when this leadership began.
    pub(crate) fn last_heard(&self, id: SessionId) -> Option<Duration> {
        self.live.get(&id).map(|live| live.heard)
    }

    /// Returns true if the session has missed a renewal, so that its machine may be dead.
    pub(crate) fn is_silent(&self, id: SessionId, now: Duration) -> bool {
        self.live.get(&id).is_some_and(|live| now > live.heard + SHARED_TIMEOUT)
    }

    /// Returns the inodes that other sessions are waiting for this session to release.
    pub(crate) fn recalled_of(&self, id: SessionId) -> Vec<Ino> {
        self.live.get(&id).into_iter().flat_map(|live| live.recalled.keys().copied()).collect()
    }

    /// Handles a renewal. A session that is itself waiting for servers (`is_excused`) is not blamed
    /// for its unanswered recalls.
    pub(crate) fn renewed(&mut self, id: SessionId, now: Duration, is_excused: bool) -> Renewal {
        self.heard(id, now);
        match self.live.get_mut(&id) {
            Some(live) if live.is_stuck(now) && !is_excused => Renewal::Withheld,
            Some(live) => {
                live.extend(now);
                Renewal::Prolonged
            }
            None => Renewal::Gone,
        }
    }

    pub(crate) fn note_skew(&mut self, id: SessionId, skew_s: i64) {
        if let Some(live) = self.live.get_mut(&id) {
            live.skew_s = skew_s;
        }
    }

    pub(crate) fn note_troubles(&mut self, id: SessionId, troubles: MountTroubles) {
        if let Some(live) = self.live.get_mut(&id) {
            live.troubles = troubles;
        }
    }

    pub(crate) fn troubled(&self) -> Vec<(SessionId, MountTroubles)> {
        let all = self.live.iter().filter(|(_, live)| live.troubles != MountTroubles::default());
        all.map(|(id, live)| (*id, live.troubles.clone())).collect()
    }

    /// Returns the sessions whose clocks are wrong enough for a warning, with their skews.
    pub(crate) fn skewed(&self) -> Vec<(SessionId, i64)> {
        let all = self.live.iter().map(|(id, live)| (*id, live.skew_s));
        all.filter(|(_, skew_s)| skew_s.unsigned_abs() > SKEW_MAX_S).collect()
    }

    /// Records that the session has committed or released something.
    pub(crate) fn progressed(&mut self, id: SessionId, now: Duration) {
        if let Some(live) = self.live.get_mut(&id) {
            live.progressed = now;
        }
    }

    pub(crate) fn committed(&mut self, id: SessionId, volume: VolumeId, now: Duration) {
        if let Some(live) = self.live.get_mut(&id) {
            live.committed.insert(volume, now);
        }
    }

    /// Returns when the session last committed data to a volume under this leader.
    pub(crate) fn last_commit(&self, id: SessionId, volume: VolumeId) -> Option<Duration> {
        self.live.get(&id)?.committed.get(&volume).copied()
    }

    /// One more call waits for the session to release an inode; [`Self::settled`] must follow.
    pub(crate) fn recalled(&mut self, id: SessionId, ino: Ino, now: Duration) {
        if let Some(live) = self.live.get_mut(&id) {
            let new = || Recall { since: now, ..Recall::default() };
            live.recalled.entry(ino).or_insert_with(new).waiting += 1;
        }
    }

    /// Records whether the calls that wait for this recall need the session's shared lease.
    pub(crate) fn needs_lease(&mut self, id: SessionId, ino: Ino, is_needed: bool) {
        if let Some(recall) = self.live.get_mut(&id).and_then(|live| live.recalled.get_mut(&ino)) {
            recall.is_for_lease = is_needed;
        }
    }

    /// Returns true if a recall notice should be sent to the session now, and counts it as sent.
    pub(crate) fn wants_notice(
        &mut self,
        id: SessionId,
        ino: Ino,
        wanted: Wanted,
        now: Duration,
    ) -> bool {
        let recall = self.live.get_mut(&id).and_then(|live| live.recalled.get_mut(&ino));
        recall.is_some_and(|recall| {
            let told = match wanted {
                Wanted::Grant => &mut recall.told_grant,
                Wanted::Lease => &mut recall.told_lease,
                Wanted::Locks => &mut recall.told_locks,
            };
            let wants = told.is_none_or(|told| now.saturating_sub(told) >= NOTICE_INTERVAL);
            if wants {
                *told = Some(now);
            }
            wants
        })
    }

    /// Records that the session has returned a grant or lease. If it takes it again, it gets a new
    /// notice at once. Returns true if calls are waiting for the inode.
    pub(crate) fn gave_back(&mut self, id: SessionId, ino: Ino, what: Wanted) -> bool {
        let recall = self.live.get_mut(&id).and_then(|live| live.recalled.get_mut(&ino));
        let Some(recall) = recall else { return false };
        match what {
            Wanted::Grant => recall.told_grant = None,
            Wanted::Lease => recall.told_lease = None,
            Wanted::Locks => recall.told_locks = None,
        }
        true
    }

    /// Records that a call has stopped waiting, because the session released the inode or the call
    /// was abandoned.
    pub(crate) fn settled(&mut self, id: SessionId, ino: Ino) {
        if let Some(live) = self.live.get_mut(&id)
            && let Some(recall) = live.recalled.get_mut(&ino)
        {
            recall.waiting -= 1;
            if recall.waiting == 0 {
                live.recalled.remove(&ino);
            }
        }
    }

    /// Discounts a time in which this process was stalled and could not receive renewals.
    pub(crate) fn excuse(&mut self, pause: Duration) {
        for live in self.live.values_mut() {
            live.renewed += pause;
            live.heard += pause;
            live.progressed += pause;
        }
    }

    /// Marks the [`Self::expired`] sessions as being evicted, and returns them.
    pub(crate) fn condemn_expired(&mut self, now: Duration) -> Vec<SessionId> {
        let expired = self.expired(now);
        expired.iter().for_each(|id| self.condemn(*id));
        expired
    }

    /// Returns the time until a session ends unless it is renewed.
    pub(crate) fn time_left(&self, id: SessionId, now: Duration) -> Duration {
        let end = self.live.get(&id).map_or(now, Live::end);
        end.saturating_sub(now)
    }

    /// Marks a session as being closed.
    pub(crate) fn condemn(&mut self, id: SessionId) {
        if let Some(live) = self.live.get_mut(&id) {
            live.condemned = true;
        }
    }

    /// Returns true if the session is being closed, so that it can neither attach nor renew.
    pub(crate) fn is_condemned(&self, id: SessionId) -> bool {
        self.live.get(&id).is_some_and(|live| live.condemned)
    }

    /// Records that closing the session has failed. It may come back before the next attempt.
    pub(crate) fn pardon(&mut self, id: SessionId) {
        if let Some(live) = self.live.get_mut(&id) {
            live.condemned = false;
        }
    }

    /// Forgets a closed session.
    pub(crate) fn closed(&mut self, id: SessionId) {
        self.live.remove(&id);
        self.detached.remove(&id);
    }

    /// Whether the leader is still waiting for a session that it found at its election.
    pub(crate) fn in_grace(&self) -> bool {
        self.live.values().any(|live| live.is_awaited)
    }

    pub(crate) fn count(&self) -> usize {
        self.live.len()
    }

    /// Returns the sessions to evict now. Their clients have stopped using their grants and leases.
    fn expired(&self, now: Duration) -> Vec<SessionId> {
        self.live.iter().filter(|(_, live)| now > live.end()).map(|(id, _)| *id).collect()
    }
}

impl Live {
    fn new(now: Duration) -> Self {
        let (recalled, is_awaited, grace_passed, condemned) = Default::default();
        Self {
            renewed: now,
            postponement: Duration::ZERO,
            heard: now,
            progressed: now,
            skew_s: 0,
            troubles: MountTroubles::default(),
            committed: BTreeMap::new(),
            recalled,
            is_awaited,
            grace_passed,
            condemned,
        }
    }

    fn extend(&mut self, now: Duration) {
        (self.renewed, self.heard, self.postponement) = (now, now, Duration::ZERO);
    }

    /// Returns the time after which the session is evicted.
    fn end(&self) -> Duration {
        self.renewed + self.postponement + SESSION_TIMEOUT
    }

    /// Returns the time at which its shared leases are certain to have lapsed, if a change is
    /// waiting for them.
    fn lapse(&self) -> Option<Duration> {
        if self.is_awaited {
            return Some(self.renewed + SHARED_TIMEOUT - self.grace_passed);
        }
        let is_needed = self.recalled.values().any(|recall| recall.is_for_lease);
        is_needed.then_some(self.renewed + SHARED_TIMEOUT)
    }

    /// Returns true if the session has left a recall unanswered for too long, without any progress.
    fn is_stuck(&self, now: Duration) -> bool {
        let oldest = self.recalled.values().map(|recall| recall.since).min();
        !self.is_awaited
            && oldest.is_some_and(|at| now.saturating_sub(at.max(self.progressed)) > RECALL_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::timing::GRANT_TERM;
    use okapifs_runtime::fixtures::at;

    const ONE: SessionId = SessionId(1);
    const TWO: SessionId = SessionId(2);
    const FILE: Ino = Ino(7);
    const OTHER: Ino = Ino(8);

    #[test]
    fn a_silent_session_expires_after_the_client_has_stopped_trusting_its_cache() {
        assert!(GRANT_TERM < SESSION_TIMEOUT);
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        sessions.opened(TWO, at(0));
        assert_eq!(sessions.renewed(TWO, at(10), false), Renewal::Prolonged);
        assert_eq!(sessions.expired(at(15)), []);
        assert_eq!(sessions.expired(at(16)), [ONE]);
        sessions.closed(ONE);
        assert_eq!(sessions.renewed(ONE, at(16), false), Renewal::Gone);
        assert_eq!(sessions.count(), 1);
    }

    #[test]
    fn grace_ends_when_all_sessions_have_attached_or_closed() {
        let mut sessions = Sessions::for_new_leader([ONE, TWO], at(0));
        assert!(sessions.in_grace());
        sessions.attached(ONE, at(1));
        assert!(sessions.in_grace());
        assert_eq!(sessions.expired(at(16)), [TWO]);
        sessions.closed(TWO);
        assert!(!sessions.in_grace());
    }

    #[test]
    fn grace_detaches_a_session_that_does_not_attach() {
        let mut sessions = Sessions::for_new_leader([ONE, TWO], at(10));
        sessions.attached(ONE, at(10));
        assert_eq!(sessions.next_lapse(), Some(at(13)));
        assert_eq!(sessions.detach_lapsed(at(12), LeaseStamp(5)), []);
        assert_eq!(sessions.detach_lapsed(at(13), LeaseStamp(5)), [TWO]);
        assert!(!sessions.in_grace() && sessions.next_lapse().is_none());
        assert_eq!(sessions.expired(at(26)), [ONE, TWO], "it keeps its grants until then");
    }

    #[test]
    fn an_unfinished_attachment_postpones_only_the_eviction_and_not_forever() {
        let mut sessions = Sessions::for_new_leader([ONE], at(0));
        sessions.postpone_eviction(ONE, at(2));
        assert_eq!(sessions.detach_lapsed(at(3), LeaseStamp(5)), [ONE]);
        assert_eq!(sessions.time_left(ONE, at(3)), at(14));
        sessions.postpone_eviction(ONE, at(134));
        assert_eq!((sessions.expired(at(135)), sessions.expired(at(136))), (vec![], vec![ONE]));
        sessions.attached(ONE, at(135));
        assert_eq!(sessions.time_left(ONE, at(135)), SESSION_TIMEOUT);
    }

    #[test]
    fn grace_counts_from_the_last_lease_of_an_earlier_leader() {
        for (age, lapse) in [(0, 13), (1, 13), (2, 12), (60, 11)] {
            let mut sessions = Sessions::for_new_leader([ONE], at(10));
            sessions.shorten_grace(at(11), at(age));
            assert_eq!(sessions.next_lapse(), Some(at(lapse)));
            assert_eq!(sessions.expired(at(25)), []);
            sessions.attached(ONE, at(11));
            sessions.recalled(ONE, FILE, at(11));
            sessions.needs_lease(ONE, FILE, true);
            assert_eq!(sessions.next_lapse(), Some(at(14)), "a new lease has its full term");
        }
    }

    #[test]
    fn only_a_missed_recall_of_a_lease_detaches_a_session() {
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        sessions.recalled(ONE, FILE, at(1));
        assert_eq!(sessions.detach_lapsed(at(9), LeaseStamp(5)), []);
        sessions.needs_lease(ONE, FILE, true);
        assert_eq!(sessions.renewed(ONE, at(4), false), Renewal::Prolonged);
        assert_eq!(sessions.renewed(ONE, at(5), false), Renewal::Withheld);
        assert_eq!(sessions.detach_lapsed(at(6), LeaseStamp(5)), []);
        assert_eq!(sessions.detach_lapsed(at(7), LeaseStamp(5)), [ONE]);
        assert_eq!(sessions.detach_lapsed(at(8), LeaseStamp(6)), []);
        assert_eq!(sessions.detached()[&ONE], LeaseStamp(5));
    }

    #[test]
    fn a_recall_is_answered_by_progress_or_ends_in_eviction() {
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        sessions.recalled(ONE, FILE, at(1));
        sessions.recalled(ONE, FILE, at(5));
        assert_eq!(sessions.renewed(ONE, at(4), false), Renewal::Prolonged);
        assert_eq!(
            sessions.renewed(ONE, at(6), false),
            Renewal::Withheld,
            "since the first recall"
        );
        assert_eq!(sessions.renewed(ONE, at(6), true), Renewal::Prolonged, "it waits for servers");
        sessions.progressed(ONE, at(7));
        assert_eq!(sessions.renewed(ONE, at(10), false), Renewal::Prolonged);
        sessions.settled(ONE, FILE);
        assert_eq!(sessions.renewed(ONE, at(12), false), Renewal::Withheld, "somebody waits still");
        assert_eq!(sessions.expired(at(25)), []);
        assert_eq!(sessions.expired(at(26)), [ONE]);
        sessions.settled(ONE, FILE);
        assert_eq!(sessions.renewed(ONE, at(26), false), Renewal::Prolonged);
        assert_eq!(sessions.expired(at(26)), []);
    }

    #[test]
    fn a_session_does_not_expire_while_its_lease_is_valid() {
        // The client is cut off right after a renewal, and then its file is recalled.
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        assert_eq!(sessions.renewed(ONE, at(10), false), Renewal::Prolonged);
        sessions.recalled(ONE, FILE, at(10));
        assert_eq!(sessions.expired(at(10) + GRANT_TERM), []);
        // If the client renews but ignores the recall, its last extended lease counts.
        for second in 10..40 {
            if sessions.renewed(ONE, at(second), false) == Renewal::Prolonged {
                assert_eq!(sessions.expired(at(second) + GRANT_TERM), []);
            }
        }
        assert_eq!(sessions.expired(at(40)), [ONE]);
    }

    #[test]
    fn settling_one_recall_does_not_hide_an_older_one() {
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        sessions.recalled(ONE, FILE, at(1));
        sessions.recalled(ONE, OTHER, at(3));
        sessions.settled(ONE, OTHER);
        assert_eq!(sessions.renewed(ONE, at(5), false), Renewal::Withheld);
    }

    #[test]
    fn a_session_that_has_yet_to_attach_has_until_it_counts_as_silent() {
        let mut sessions = Sessions::for_new_leader([ONE], at(0));
        sessions.recalled(ONE, FILE, at(1));
        assert_eq!(sessions.expired(at(15)), []);
        sessions.attached(ONE, at(15));
        assert!(sessions.wants_notice(ONE, FILE, Wanted::Grant, at(15)));
        assert!(!sessions.wants_notice(ONE, FILE, Wanted::Grant, at(15)));
        assert!(sessions.wants_notice(ONE, FILE, Wanted::Grant, at(16)));
        assert_eq!(sessions.renewed(ONE, at(18), false), Renewal::Prolonged);
        assert_eq!(sessions.renewed(ONE, at(19), false), Renewal::Withheld);
    }

    #[test]
    fn a_grant_recall_does_not_delay_the_notice_of_a_lease_recall() {
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        sessions.recalled(ONE, FILE, at(1));
        assert!(sessions.wants_notice(ONE, FILE, Wanted::Grant, at(1)));
        assert!(sessions.wants_notice(ONE, FILE, Wanted::Lease, at(1)));
        assert!(!sessions.wants_notice(ONE, FILE, Wanted::Grant, at(1)));
        assert!(!sessions.wants_notice(ONE, FILE, Wanted::Lease, at(1)));
        sessions.gave_back(ONE, FILE, Wanted::Lease);
        assert!(sessions.wants_notice(ONE, FILE, Wanted::Lease, at(1)), "it has taken it again");
        assert!(!sessions.wants_notice(ONE, FILE, Wanted::Grant, at(1)));
    }

    #[test]
    fn a_session_stays_condemned_unless_its_eviction_fails() {
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        sessions.opened(TWO, at(9));
        assert_eq!(sessions.condemn_expired(at(16)), [ONE]);
        assert!(sessions.is_condemned(ONE) && !sessions.is_condemned(TWO));
        sessions.pardon(ONE);
        assert!(!sessions.is_condemned(ONE));
    }

    #[test]
    fn a_stall_of_the_monitor_does_not_expire_sessions() {
        let mut sessions = Sessions::default();
        sessions.opened(ONE, at(0));
        sessions.excuse(at(100));
        assert_eq!(sessions.expired(at(101)), []);
        assert_eq!(sessions.expired(at(116)), [ONE]);
    }
}

//! The leader's table of shared leases, which records the inodes that each client may cache.
//!
//! The reply to a client's query describes a few inodes ([`told_of`]), and the leader records a
//! lease on each of them for that client. The client then serves its programs from its cache until
//! another client needs to change one of those inodes. The leader holds that change back and
//! **fences** the inode, so that no new lease on it is granted, and recalls all other clients'
//! leases. When every holder has returned its lease (or was evicted, which takes longer than any
//! client trusts its cache), the leader applies the change, replies to its author and lifts the
//! fence.
//!
//! So when a change is applied, only its author has cached the affected inodes. A program can never
//! see the new state through one client and the old state through another.
//!
//! The state may change between reading a reply and recording its leases. **Stamps** close that
//! race: a reader first takes a stamp from this table's clock, and gets no lease on an inode that
//! was fenced at that time or since ([`Leases::grant`]). Only the latest changes are remembered per
//! inode, so a reader that is slower than that gets no lease.
//!
//! A returned lease can cross a new grant on the network. So a lease stays if it is newer than the
//! latest stamp that the client had seen when it returned the lease.
//!
//! A lease is **idle** if it was granted more than [`IDLE_AGE`] ago. A program that has scanned a
//! tree once leaves such leases behind, and they are no sign that anyone still uses the tree.
//!
//! The table lasts for one leadership and is not replicated. Clients drop their caches before they
//! attach to another leader, so a new leader starts with an empty table, however many files there
//! are.
//!
//! [`told_of`]: okapifs_protocol::wire::leases::told_of

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use okapifs_protocol::types::{Ino, LeaseStamp, SessionId};

/// The maximum number of leases per session. A client returns some long before it reaches this.
const SESSION_MAX: usize = 1 << 18;
/// The clock of term t starts at t · 2^40, so a stamp from an earlier leader cannot release a lease
/// of this term.
const TERM_SHIFT: u32 = 40;
/// How many of the latest changes are remembered.
const CHANGES_MAX: usize = 8192;
const IDLE_AGE: Duration = Duration::from_secs(10);

/// The shared leases of all sessions during one leadership. The module's documentation explains the
/// protocol.
#[derive(Debug)]
pub struct Leases {
    clock: LeaseStamp,
    /// Each session's leases, with the stamp at which each was granted.
    sessions: BTreeMap<SessionId, HashMap<Ino, LeaseStamp>>,
    /// The same leases by inode, so that a change need not visit every session.
    holders: BTreeSet<(Ino, SessionId)>,
    /// The number of changes in progress for each fenced inode.
    fences: HashMap<Ino, u32>,
    changes: Changes,
    /// Samples of the time and the clock, covering the last [`IDLE_AGE`].
    samples: VecDeque<(Duration, LeaseStamp)>,
    /// Leases up to this stamp are idle.
    idle: LeaseStamp,
}

/// The stamps of the most recent changes to inodes.
#[derive(Default, Debug)]
struct Changes {
    latest: HashMap<Ino, LeaseStamp>,
    order: VecDeque<(Ino, LeaseStamp)>,
    /// Changes up to this stamp are no longer remembered.
    forgotten: LeaseStamp,
}

impl Leases {
    /// Creates an empty table for the leader of `term`.
    pub fn new(term: u64) -> Self {
        let clock = LeaseStamp(term << TERM_SHIFT);
        let changes = Changes { forgotten: clock, ..Changes::default() };
        let (sessions, holders, fences, samples) = Default::default();
        Self { clock, sessions, holders, fences, changes, samples, idle: clock }
    }

    /// Lets the leases age. The leader calls this several times a second.
    pub(crate) fn tick(&mut self, now: Duration) {
        self.samples.push_back((now, self.clock));
        while let Some((_, stamp)) = self.samples.pop_front_if(|(then, _)| *then + IDLE_AGE <= now)
        {
            self.idle = stamp;
        }
    }

    pub(crate) fn is_idle(&self, (ino, session): (Ino, SessionId)) -> bool {
        let given = self.sessions.get(&session).and_then(|leases| leases.get(&ino));
        given.is_some_and(|given| *given <= self.idle)
    }

    /// Returns the current stamp of this table's logical clock.
    pub fn now(&self) -> LeaseStamp {
        self.clock
    }

    /// Tries to grant `session` a lease on `ino`, whose state was read at the stamp `since` or
    /// later. Returns true if the lease was granted.
    pub fn grant(&mut self, session: SessionId, ino: Ino, since: LeaseStamp) -> bool {
        if self.fences.contains_key(&ino) || self.changes.may_include(ino, since) {
            return false;
        }
        let leases = self.sessions.entry(session).or_default();
        if leases.len() >= SESSION_MAX && !leases.contains_key(&ino) {
            return false;
        }
        self.grant_to_maker(session, ino);
        true
    }

    /// Grants a lease unconditionally, because `session` is creating the inode and already caches
    /// it.
    pub(crate) fn grant_to_maker(&mut self, session: SessionId, ino: Ino) {
        self.clock.0 += 1;
        self.sessions.entry(session).or_default().insert(ino, self.clock);
        self.holders.insert((ino, session));
    }

    /// Fences inodes that are about to change: no lease on them is granted until [`Self::unfence`].
    pub fn fence(&mut self, inos: &[Ino]) {
        for ino in inos {
            *self.fences.entry(*ino).or_default() += 1;
        }
    }

    /// Lifts a change's fences, after the change was applied or abandoned.
    pub(crate) fn unfence(&mut self, inos: &[Ino]) {
        for ino in inos {
            if let Some(count) = self.fences.get_mut(ino) {
                *count -= 1;
                if *count == 0 {
                    self.fences.remove(ino);
                }
            }
            self.clock.0 += 1;
            self.changes.add(*ino, self.clock);
        }
    }

    /// Returns the leases on `inos` that sessions other than `author` hold.
    pub(crate) fn held_by_others(&self, author: SessionId, inos: &[Ino]) -> Vec<(Ino, SessionId)> {
        inos.iter().flat_map(|ino| self.others(author, *ino)).collect()
    }

    pub(crate) fn is_held_by(&self, session: SessionId, ino: Ino) -> bool {
        self.holders.contains(&(ino, session))
    }

    /// Returns true if a session other than `session` holds a lease on `ino`.
    pub fn is_common(&self, session: SessionId, ino: Ino) -> bool {
        self.others(session, ino).next().is_some()
    }

    fn others(&self, session: SessionId, ino: Ino) -> impl Iterator<Item = (Ino, SessionId)> {
        let holders = self.holders.range((ino, SessionId(0))..=(ino, SessionId(u64::MAX)));
        holders.copied().filter(move |(_, holder)| *holder != session)
    }

    /// Returns true if a session other than `session` holds any lease.
    pub(crate) fn have_others_any(&self, session: SessionId) -> bool {
        self.sessions.iter().any(|(other, leases)| *other != session && !leases.is_empty())
    }

    /// Removes a lease that `session` has returned, unless it was granted after `heard`, the latest
    /// stamp that the client had seen.
    pub(crate) fn given_back(&mut self, session: SessionId, ino: Ino, heard: LeaseStamp) {
        if let Some(leases) = self.sessions.get_mut(&session)
            && leases.get(&ino).is_some_and(|given| *given <= heard)
        {
            leases.remove(&ino);
            self.holders.remove(&(ino, session));
        }
    }

    /// Removes all leases of a session that has ended or dropped its cache.
    pub fn forget(&mut self, session: SessionId) {
        for ino in self.sessions.remove(&session).into_iter().flat_map(HashMap::into_keys) {
            self.holders.remove(&(ino, session));
        }
    }

    /// Returns the total number of leases.
    pub fn count(&self) -> usize {
        self.holders.len()
    }
}

impl Changes {
    fn add(&mut self, ino: Ino, at: LeaseStamp) {
        self.latest.insert(ino, at);
        self.order.push_back((ino, at));
        if self.order.len() > CHANGES_MAX
            && let Some((ino, at)) = self.order.pop_front()
        {
            self.forgotten = at;
            if self.latest.get(&ino) == Some(&at) {
                self.latest.remove(&ino);
            }
        }
    }

    /// Whether `ino` may have been changed after `since`.
    fn may_include(&self, ino: Ino, since: LeaseStamp) -> bool {
        since < self.forgotten || self.latest.get(&ino).is_some_and(|at| *at > since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: SessionId = SessionId(1);
    const TWO: SessionId = SessionId(2);
    const FILE: Ino = Ino(7);
    const DIR: Ino = Ino(8);

    #[test]
    fn a_change_waits_for_all_lease_holders_except_its_author() {
        let mut leases = Leases::new(3);
        let since = leases.now();
        for session in [ONE, TWO] {
            assert!(leases.grant(session, FILE, since) && leases.grant(session, DIR, since));
        }
        assert_eq!(leases.held_by_others(ONE, &[FILE, DIR]), [(FILE, TWO), (DIR, TWO)]);
        let heard = leases.now();
        leases.given_back(TWO, FILE, heard);
        assert_eq!(leases.held_by_others(ONE, &[FILE]), []);
        leases.forget(TWO);
        assert_eq!(leases.held_by_others(ONE, &[DIR]), []);
        assert_eq!(leases.held_by_others(TWO, &[DIR]), [(DIR, ONE)]);
        assert_eq!(leases.count(), 2);
    }

    #[test]
    fn a_lease_is_idle_until_it_is_granted_again() {
        let mut leases = Leases::new(3);
        assert!(leases.grant(ONE, FILE, leases.now()));
        leases.tick(Duration::ZERO);
        assert!(leases.grant(ONE, DIR, leases.now()));
        leases.tick(IDLE_AGE / 2);
        assert!(!leases.is_idle((FILE, ONE)));
        leases.tick(IDLE_AGE);
        assert!(leases.is_idle((FILE, ONE)) && !leases.is_idle((DIR, ONE)));
        assert!(leases.grant(ONE, FILE, leases.now()) && !leases.is_idle((FILE, ONE)));
    }

    #[test]
    fn no_lease_is_granted_on_an_inode_that_is_being_changed() {
        let mut leases = Leases::new(3);
        leases.fence(&[FILE]);
        leases.fence(&[FILE]);
        let since = leases.now();
        assert!(!leases.grant(ONE, FILE, since) && leases.grant(ONE, DIR, since));
        leases.unfence(&[FILE]);
        let since = leases.now();
        assert!(!leases.grant(ONE, FILE, since));
        leases.unfence(&[FILE]);
        assert!(!leases.grant(ONE, FILE, since), "read before the change was made");
        assert!(leases.grant(ONE, FILE, leases.now()));
    }

    #[test]
    fn a_read_older_than_the_remembered_changes_gets_no_lease() {
        let mut leases = Leases::new(3);
        let since = leases.now();
        for ino in 0..=CHANGES_MAX as u64 {
            leases.fence(&[Ino(100 + ino)]);
            leases.unfence(&[Ino(100 + ino)]);
        }
        assert!(!leases.grant(ONE, FILE, since), "it may have been changed");
        assert!(leases.grant(ONE, FILE, leases.now()));
        assert!(leases.changes.latest.len() <= CHANGES_MAX);
    }

    #[test]
    fn returning_an_old_lease_does_not_end_a_newer_one() {
        let mut leases = Leases::new(3);
        let mut before = Leases::new(2);
        assert!((0..9).all(|_| before.grant(ONE, FILE, before.now())));
        assert!(leases.grant(ONE, FILE, leases.now()));
        let heard = leases.now();
        assert!(leases.grant(ONE, FILE, leases.now()));
        leases.given_back(ONE, FILE, heard);
        leases.given_back(ONE, FILE, before.now());
        assert_eq!(leases.held_by_others(TWO, &[FILE]), [(FILE, ONE)]);
        leases.given_back(ONE, FILE, leases.now());
        assert_eq!(leases.held_by_others(TWO, &[FILE]), []);
    }
}

//! The queues of waiters for file locks.
//!
//! Like pins, the queues exist only in the leader's memory. Clients report their waits again after
//! a failover, so the queues can be lost at any time without harm. Each file has a queue in order
//! of arrival. When a lock is released, the waiters at the front whose requests could now succeed
//! are **woken**: told to try again. Until a woken waiter has tried, its lock counts as taken. So
//! one unlock wakes one waiter instead of all, and a new blocking request cannot jump the queue. A
//! woken waiter that does not try within [`WOKEN_TIMEOUT`] loses its place.
//!
//! ```text
//!             wake: no conflicting lock
//!   Waiting ─────────────────────────────▶ Woken ──▶ got the lock: leaves the queue
//!      ▲                                     │  └──▶ timed out: leaves the queue
//!      └─────────────────────────────────────┘ tried, but another request was faster
//! ```
//!
//! A waiter that cannot proceed yet never blocks other requests: readers overtake a waiting writer,
//! as on a local filesystem. (Otherwise a process that holds one lock and requests another could
//! end up waiting for a process that is waiting for it.)
//!
//! **Deadlocks.** A waiter waits for the owners of the conflicting locks, which may be waiting
//! themselves. A wait that would complete a cycle fails with EDEADLK. Only fcntl(2) promises this,
//! so only its locks are checked.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use okapifs_protocol::types::{Ino, LockKind, LockOwner, LockRequest, SessionId};
use okapifs_protocol::wire::locks::LockWait;

/// How long a woken waiter may take until it tries.
pub(crate) const WOKEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of waiters per session, so that a client cannot fill the leader's memory.
const WAITERS_MAX: usize = 1 << 16;

/// The lock waiters of all files. Times are the leader's monotonic clock.
#[derive(Default, Debug)]
pub(crate) struct LockQueues {
    queues: BTreeMap<Ino, Vec<Waiter>>,
    counts: BTreeMap<SessionId, usize>,
}

/// The cluster-wide identity of a lock's owner.
pub(crate) type Owner = (SessionId, LockOwner);

#[derive(Clone, Copy, Debug)]
struct Waiter {
    session: SessionId,
    wait: LockWait,
    /// The time at which the waiter was told to retry.
    woken: Option<Duration>,
}

impl Waiter {
    fn owner(&self) -> Owner {
        (self.session, self.wait.request.owner)
    }

    fn is(&self, session: SessionId, ticket: u64) -> bool {
        self.session == session && self.wait.ticket == ticket
    }
}

impl LockQueues {
    /// Adds a waiter. One that is already queued keeps its place. Returns false if the session has
    /// too many waiters.
    pub(crate) fn enlist(&mut self, session: SessionId, wait: LockWait) -> bool {
        let queue = self.queues.entry(wait.request.ino).or_default();
        if queue.iter().any(|waiter| waiter.is(session, wait.ticket)) {
            return true;
        }
        let count = self.counts.entry(session).or_default();
        if *count >= WAITERS_MAX {
            return false;
        }
        *count += 1;
        queue.push(Waiter { session, wait, woken: None });
        true
    }

    /// Removes a waiter.
    pub(crate) fn forget(&mut self, session: SessionId, ino: Ino, ticket: u64) {
        self.remove(ino, |waiter| waiter.is(session, ticket));
    }

    /// Removes all waiters of a session.
    pub(crate) fn closed(&mut self, session: SessionId) {
        for ino in self.files() {
            self.remove(ino, |waiter| waiter.session == session);
        }
    }

    /// Records a waiter's attempt. It leaves the queue on success, and otherwise keeps its place.
    pub(crate) fn tried(&mut self, session: SessionId, ino: Ino, ticket: u64, is_done: bool) {
        if is_done {
            self.forget(session, ino, ticket);
        } else if let Some(waiter) = self.find(session, ino, ticket) {
            waiter.woken = None;
        }
    }

    /// Returns the files that have waiters.
    pub(crate) fn files(&self) -> Vec<Ino> {
        self.queues.keys().copied().collect()
    }

    /// Returns true if the file has waiters.
    pub(crate) fn is_awaited(&self, ino: Ino) -> bool {
        self.queues.contains_key(&ino)
    }

    /// Returns true if the waiter with this ticket may retry now.
    pub(crate) fn is_woken(&self, session: SessionId, ino: Ino, ticket: u64) -> bool {
        let mut queue = self.queues.get(&ino).into_iter().flatten();
        queue.any(|waiter| waiter.is(session, ticket) && waiter.woken.is_some())
    }

    /// Wakes and returns the waiters that may retry after a file's locks have changed. `is_free`
    /// returns true if no held lock conflicts with a request.
    pub(crate) fn wake(
        &mut self,
        ino: Ino,
        now: Duration,
        is_free: impl Fn(SessionId, &LockRequest) -> bool,
    ) -> Vec<(SessionId, u64)> {
        let Some(queue) = self.queues.get_mut(&ino) else { return Vec::new() };
        let mut promised: Vec<(Owner, LockRequest)> = queue
            .iter()
            .filter(|waiter| waiter.woken.is_some())
            .map(|waiter| (waiter.owner(), waiter.wait.request))
            .collect();
        let mut woken = Vec::new();
        for waiter in queue.iter_mut().filter(|waiter| waiter.woken.is_none()) {
            let (owner, request) = (waiter.owner(), waiter.wait.request);
            if is_promised(&promised, owner, &request) || !is_free(waiter.session, &request) {
                continue;
            }
            waiter.woken = Some(now);
            promised.push((owner, request));
            woken.push((waiter.session, waiter.wait.ticket));
        }
        woken
    }

    /// Returns true if another owner was woken for a conflicting lock. A blocking request must then
    /// wait.
    pub(crate) fn comes_first(&self, session: SessionId, request: &LockRequest) -> bool {
        let queue = self.queues.get(&request.ino).into_iter().flatten();
        let mut woken = queue.filter(|waiter| waiter.woken.is_some());
        woken.any(|waiter| {
            waiter.owner() != (session, request.owner) && waiter.wait.request.excludes(request)
        })
    }

    /// Drops the woken waiters that did not retry in time. Returns their files, on which other
    /// waiters may now be woken.
    pub(crate) fn lapse(&mut self, now: Duration) -> Vec<Ino> {
        let is_late = |waiter: &Waiter| {
            waiter.woken.is_some_and(|since| now.saturating_sub(since) > WOKEN_TIMEOUT)
        };
        let late = self.queues.iter().filter(|(_, queue)| queue.iter().any(is_late));
        let late: Vec<Ino> = late.map(|(ino, _)| *ino).collect();
        for &ino in &late {
            self.remove(ino, is_late);
        }
        late
    }

    /// Returns true if the owner of a conflicting lock waits, directly or indirectly, for the
    /// requester. `in_the_way` returns the owners of the locks that conflict with a request.
    pub(crate) fn would_deadlock<E>(
        &self,
        session: SessionId,
        request: &LockRequest,
        mut in_the_way: impl FnMut(SessionId, &LockRequest) -> Result<Vec<Owner>, E>,
    ) -> Result<bool, E> {
        if request.kind != LockKind::Posix {
            return Ok(false);
        }
        let mut waited_for = in_the_way(session, request)?;
        let mut seen = HashSet::new();
        while let Some(owner) = waited_for.pop() {
            if owner == (session, request.owner) {
                return Ok(true);
            }
            if !seen.insert(owner) {
                continue;
            }
            for waiter in self.queues.values().flatten() {
                let waits = waiter.owner() == owner && waiter.wait.request.kind == LockKind::Posix;
                if waits && waiter.woken.is_none() {
                    waited_for.extend(in_the_way(waiter.session, &waiter.wait.request)?);
                }
            }
        }
        Ok(false)
    }

    fn find(&mut self, session: SessionId, ino: Ino, ticket: u64) -> Option<&mut Waiter> {
        let queue = self.queues.get_mut(&ino)?;
        queue.iter_mut().find(|waiter| waiter.is(session, ticket))
    }

    fn remove(&mut self, ino: Ino, goes: impl Fn(&Waiter) -> bool) {
        let Self { queues, counts } = self;
        let Some(queue) = queues.get_mut(&ino) else { return };
        queue.retain(|waiter| {
            let goes = goes(waiter);
            if goes && let Some(count) = counts.get_mut(&waiter.session) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(&waiter.session);
                }
            }
            !goes
        });
        if queue.is_empty() {
            queues.remove(&ino);
        }
    }
}

fn is_promised(promised: &[(Owner, LockRequest)], owner: Owner, request: &LockRequest) -> bool {
    promised.iter().any(|(other, theirs)| *other != owner && theirs.excludes(request))
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{LockMode, LockRange};
    use okapifs_runtime::fixtures::ms;

    const FILE: Ino = Ino(7);
    const OTHER: Ino = Ino(8);
    const ONE: SessionId = SessionId(1);
    const TWO: SessionId = SessionId(2);

    fn request(ino: Ino, owner: u64, mode: LockMode) -> LockRequest {
        let (kind, range) = (LockKind::Posix, LockRange::WHOLE);
        LockRequest { ino, kind, owner: LockOwner(owner), pid: 1, range, mode: Some(mode) }
    }

    fn wait(ticket: u64, mode: LockMode) -> LockWait {
        LockWait { ticket, request: request(FILE, ticket, mode) }
    }

    fn free(_: SessionId, _: &LockRequest) -> bool {
        true
    }

    #[test]
    fn only_compatible_waiters_are_woken_together_in_queue_order() {
        use LockMode::{Exclusive, Shared};
        let mut lock_queues = LockQueues::default();
        for (ticket, mode) in [(1, Shared), (2, Shared), (3, Exclusive), (4, Shared)] {
            assert!(lock_queues.enlist(ONE, wait(ticket, mode)));
        }
        assert_eq!(lock_queues.wake(FILE, ms(0), free), [(ONE, 1), (ONE, 2), (ONE, 4)]);
        assert_eq!(lock_queues.wake(FILE, ms(0), free), []);
        for ticket in [1, 2, 4] {
            lock_queues.tried(ONE, FILE, ticket, true);
        }
        assert_eq!(lock_queues.wake(FILE, ms(0), |_, _| false), []);
        assert_eq!(lock_queues.wake(FILE, ms(0), free), [(ONE, 3)]);
        lock_queues.tried(ONE, FILE, 3, true);
        assert!(!lock_queues.is_awaited(FILE) && lock_queues.counts.is_empty());
    }

    #[test]
    fn a_woken_waiter_is_not_overtaken_by_a_newcomer() {
        let mut lock_queues = LockQueues::default();
        lock_queues.enlist(ONE, wait(1, LockMode::Exclusive));
        let newcomer = request(FILE, 9, LockMode::Shared);
        assert!(
            !lock_queues.comes_first(TWO, &newcomer),
            "nobody can be helped by holding it back"
        );
        lock_queues.wake(FILE, ms(0), free);
        assert!(lock_queues.comes_first(TWO, &newcomer));
        assert!(!lock_queues.comes_first(ONE, &request(FILE, 1, LockMode::Shared)), "its own");
        lock_queues.tried(ONE, FILE, 1, false);
        assert!(!lock_queues.comes_first(TWO, &newcomer));
        assert_eq!(lock_queues.wake(FILE, ms(0), free), [(ONE, 1)], "it has kept its place");
    }

    #[test]
    fn a_woken_waiter_that_does_not_retry_loses_its_place() {
        let mut lock_queues = LockQueues::default();
        lock_queues.enlist(ONE, wait(1, LockMode::Exclusive));
        lock_queues.enlist(TWO, wait(2, LockMode::Exclusive));
        assert_eq!(lock_queues.wake(FILE, ms(0), free), [(ONE, 1)]);
        assert_eq!(lock_queues.lapse(ms(2000)), []);
        assert_eq!(lock_queues.lapse(ms(2001)), [FILE]);
        assert_eq!(lock_queues.wake(FILE, ms(2001), free), [(TWO, 2)]);
        lock_queues.closed(TWO);
        assert_eq!(lock_queues.files(), []);
    }

    /// Owners 1, 2, 3 ... hold files 1, 2, 3 ...
    #[expect(clippy::unnecessary_wraps, reason = "what is asked may fail")]
    fn holders(_: SessionId, request: &LockRequest) -> Result<Vec<Owner>, ()> {
        let holder = (ONE, LockOwner(request.ino.0));
        Ok(if holder.1 == request.owner { Vec::new() } else { vec![holder] })
    }

    #[test]
    fn a_circle_of_waiters_is_found() {
        let mut lock_queues = LockQueues::default();
        let wants = |owner, file| request(Ino(file), owner, LockMode::Exclusive);
        for (ticket, (owner, file)) in [(1, 2), (2, 3), (3, 4), (5, 2)].into_iter().enumerate() {
            let (ticket, request) = (ticket as u64, wants(owner, file));
            assert_eq!(lock_queues.would_deadlock(ONE, &request, holders), Ok(false));
            lock_queues.enlist(ONE, LockWait { ticket, request });
        }
        assert_eq!(lock_queues.would_deadlock(ONE, &wants(4, 1), holders), Ok(true));
        assert_eq!(lock_queues.would_deadlock(ONE, &wants(4, 2), holders), Ok(true));
        assert_eq!(lock_queues.would_deadlock(ONE, &wants(4, 5), holders), Ok(true));
        assert_eq!(lock_queues.would_deadlock(ONE, &wants(4, 9), holders), Ok(false));
        assert_eq!(
            lock_queues.would_deadlock(TWO, &wants(4, 1), holders),
            Ok(false),
            "another client's"
        );
        let flock = LockRequest { kind: LockKind::Flock, ..wants(4, 1) };
        assert_eq!(lock_queues.would_deadlock(ONE, &flock, holders), Ok(false));
        lock_queues.forget(ONE, Ino(3), 1);
        assert_eq!(lock_queues.would_deadlock(ONE, &wants(4, 1), holders), Ok(false));
    }

    #[test]
    fn no_session_fills_the_queues() {
        let mut lock_queues = LockQueues::default();
        for ticket in 0..WAITERS_MAX as u64 {
            let request = request(Ino(ticket), 1, LockMode::Shared);
            assert!(lock_queues.enlist(ONE, LockWait { ticket, request }));
        }
        let one_more = LockWait { ticket: u64::MAX, request: request(OTHER, 1, LockMode::Shared) };
        assert!(!lock_queues.enlist(ONE, one_more));
        assert!(lock_queues.enlist(TWO, one_more));
    }
}

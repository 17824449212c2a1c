//! Handles waits for file locks (the queues are in `state::lock_queues`), and asks clients about
//! locks on files that were just closed (`state::lock_checks`).
//!
//! Every change to a file's locks is followed by a check of its queue
//! ([`Leadership::wake_lockers`]), and a new waiter joins the queue before the locks are checked.
//! So a waiter can never miss an unlock.

use std::time::Duration;

use tokio::time::timeout;

use crate::namespace::locks;
use crate::service::leader::state::lock_queues::Owner;
use crate::service::leader::state::sessions::Wanted;
use crate::service::leader::{Leadership, State};
use crate::store::StoreError;
use okapifs_protocol::types::{Errno, Ino, LockRequest, SessionId};
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::locks::{Awaited, Forgotten, LockWait, SetLock, WAITS_MAX};
use okapifs_protocol::wire::metadata::{Notice, Refusal, Response};
use okapifs_protocol::wire::mutations::Op;

/// How long clients may take to check their locks. A client that cannot hear from its kernel in
/// that time keeps them.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

impl Leadership {
    /// Queues the lock requests for which a client's programs are waiting.
    pub(crate) async fn await_locks(
        &self,
        session: SessionId,
        waits: &[LockWait],
    ) -> Result<Response, Refusal> {
        check_count(waits.len())?;
        // A deposed leader might report deadlocks that do not exist.
        self.confirm_leadership().await?;
        let awaited: Result<_, _> =
            waits.iter().map(|wait| self.await_lock(session, wait)).collect();
        Ok(Response::LocksAwaited(awaited?))
    }

    fn await_lock(&self, session: SessionId, wait: &LockWait) -> Result<Awaited, Refusal> {
        let LockWait { ticket, request } = *wait;
        let op = Op::Lock(SetLock { request, ticket: Some(ticket) });
        if let Some(errno) = self.forbidden(session, &op)? {
            return Ok(Awaited::Refused(errno));
        }
        self.state.lock().lock_conflicts.note(request.ino, self.clock.monotonic());
        if !self.state.lock().lock_queues.enlist(session, *wait) {
            return Ok(Awaited::Refused(Errno::NoLocks));
        }
        // Every woken waiter gets a notice. This one also learns it from the reply, which is
        // harmless.
        self.wake_lockers(&[request.ino])?;
        let mut state = self.state.lock();
        if state.lock_queues.is_woken(session, request.ino, ticket) {
            return Ok(Awaited::Free);
        }
        let in_the_way = |session: SessionId, request: &LockRequest| self.holders(session, request);
        if state.lock_queues.would_deadlock(session, &request, in_the_way)? {
            state.lock_queues.forget(session, request.ino, ticket);
            return Ok(Awaited::Refused(Errno::Deadlock));
        }
        Ok(Awaited::Waiting)
    }

    /// Cancels the lock waits that have these tickets.
    pub(crate) fn forget_locks(
        &self,
        session: SessionId,
        tickets: &[Forgotten],
    ) -> Result<Response, Refusal> {
        check_count(tickets.len())?;
        {
            let mut state = self.state.lock();
            tickets
                .iter()
                .for_each(|(ino, ticket)| state.lock_queues.forget(session, *ino, *ticket));
        }
        // A cancelled waiter that was already woken may have blocked others.
        let files: Vec<Ino> = tickets.iter().map(|(ino, _)| *ino).collect();
        self.wake_lockers(&files)?;
        Ok(Response::Done)
    }

    /// Returns `WouldBlock` if a blocking lock request must yield to a waiter that was already
    /// woken.
    pub(crate) fn must_wait(&self, session: SessionId, op: &Op) -> Option<Errno> {
        let Op::Lock(SetLock { request, ticket: Some(_) }) = op else { return None };
        let comes_first = self.state.lock().lock_queues.comes_first(session, request);
        comes_first.then_some(Errno::WouldBlock)
    }

    /// Returns `Busy` if the operation asks for a lock delegation that would soon be recalled.
    /// During the grace period, the leader does not know all waiters yet.
    pub(super) fn must_not_delegate_locks(&self, op: &Op) -> Option<Errno> {
        let Op::HoldLocks { ino } = *op else { return None };
        let mut state = self.state.lock();
        let is_wanted = state.sessions.in_grace()
            || state.lock_queues.is_awaited(ino)
            || state.lock_conflicts.contains(ino, self.clock.monotonic());
        is_wanted.then_some(Errno::Busy)
    }

    /// Wakes the calls and waiters on a file whose lock delegation was given or returned.
    pub(super) fn lock_delegation_changed(&self, session: SessionId, ino: Ino) {
        self.state.lock().sessions.gave_back(session, ino, Wanted::Locks);
        self.changed.wake(ino);
        self.wake_or_complain(&[ino]);
    }

    /// Updates the queues after an attempt to take or release a lock.
    pub(crate) fn lock_tried(&self, session: SessionId, lock: &SetLock, is_done: bool) {
        let ino = lock.request.ino;
        {
            let mut state = self.state.lock();
            if let Some(ticket) = lock.ticket {
                state.lock_queues.tried(session, ino, ticket, is_done);
            }
            if !state.lock_queues.is_awaited(ino) {
                return;
            }
        }
        self.wake_or_complain(&[ino]);
    }

    /// Removes a session from the queues, because it has ended or has a new process.
    pub(crate) fn forget_lock_waits(&self, session: SessionId) {
        let files = {
            let mut state = self.state.lock();
            state.lock_queues.closed(session);
            state.lock_queues.files()
        };
        self.wake_or_complain(&files);
    }

    /// Drops the waiters that were woken but did not retry in time.
    pub(crate) fn expire_lock_waiters(&self) {
        let files = self.state.lock().lock_queues.lapse(self.clock.monotonic());
        self.wake_or_complain(&files);
    }

    fn wake_or_complain(&self, files: &[Ino]) {
        if let Err(refusal) = self.wake_lockers(files) {
            // The waiters ask again after a while.
            log::warn!("could not check the waiters for a lock: {refusal}");
        }
    }

    /// Wakes the waiters that could now get their locks on these files.
    fn wake_lockers(&self, files: &[Ino]) -> Result<(), Refusal> {
        for &ino in files {
            let held = locks::of(&*self.store, ino)?;
            let is_free = |session: SessionId, request: &LockRequest| {
                held.all_against(session, request).next().is_none()
            };
            let mut guard = self.state.lock();
            let State { lock_queues, callers, .. } = &mut *guard;
            for (session, ticket) in lock_queues.wake(ino, self.clock.monotonic(), is_free) {
                if let Some(caller) = callers.get(&session) {
                    caller.notify(encode(&Notice::LocksFree(vec![ticket])));
                }
            }
        }
        Ok(())
    }

    /// Returns the owners of the locks that conflict with a request.
    pub(crate) fn holders(
        &self,
        session: SessionId,
        request: &LockRequest,
    ) -> Result<Vec<Owner>, StoreError> {
        let held = locks::of(&*self.store, request.ino)?;
        let conflicts = held.all_against(session, request);
        Ok(conflicts.map(|conflict| (conflict.session, conflict.owner)).collect())
    }
}

fn check_count(count: usize) -> Result<(), Refusal> {
    if count <= WAITS_MAX {
        return Ok(());
    }
    Err(Refusal::Malformed(format!(
        "one request waits for {count} locks; the limit is {WAITS_MAX}"
    )))
}

/// A request that waits for clients to check their locks.
struct LockCheck<'a> {
    leader: &'a Leadership,
    number: u64,
}

impl Drop for LockCheck<'_> {
    fn drop(&mut self) {
        self.leader.state.lock().lock_checks.open.remove(&self.number);
    }
}

impl Leadership {
    /// Asks the other clients whose locks conflict with `request` to release the locks of closed
    /// files. Afterwards, as far as can be known, any remaining conflict is with a program that has
    /// the file open.
    pub(crate) async fn check_locks(
        &self,
        session: SessionId,
        request: &LockRequest,
    ) -> Result<(), Refusal> {
        let owners = self.holders(session, request)?;
        let mut holders: Vec<SessionId> = owners.into_iter().map(|(holder, _)| holder).collect();
        holders.sort_unstable();
        holders.dedup();
        holders.retain(|holder| *holder != session);
        if holders.is_empty() {
            return Ok(());
        }
        let ino = request.ino;
        let check = {
            let mut state = self.state.lock();
            state.lock_conflicts.note(ino, self.clock.monotonic());
            let number = state.lock_checks.ask(ino, holders.clone());
            let notice = encode(&Notice::LocksDoubted { ino, doubt: number });
            let callers = holders.iter().filter_map(|holder| state.callers.get(holder));
            callers.for_each(|caller| caller.notify(notice.clone()));
            LockCheck { leader: self, number }
        };
        let settled = self.wait_past(|in_the_way| {
            *in_the_way = Some(ino);
            let state = self.state.lock();
            let is_there = |holder| state.callers.contains_key(&holder);
            Ok(state.lock_checks.is_settled(check.number, is_there).then_some(()))
        });
        // A client that does not answer in time keeps its locks.
        timeout(CHECK_TIMEOUT, settled).await.unwrap_or(Ok(()))
    }

    /// Records that a client has released the locks of its closed files.
    pub(crate) fn locks_looked_at(&self, session: SessionId, doubt: u64) {
        let ino = self.state.lock().lock_checks.answered(session, doubt);
        if let Some(ino) = ino {
            self.changed.wake(ino);
        }
    }
}

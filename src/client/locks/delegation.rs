//! Lock delegations, under which this mount decides a file's locks without the monitors.
//!
//! SQLite makes six lock calls for each commit, and usually no other machine wants those locks.
//!
//! ```text
//!          second exclusive lock                reply with the lock table
//!   none ─────────────────────────▶ requested ───────────────────────────▶ held
//!    ▲                                  │ refused                           │ recalled, idle, or a
//!    ├──────────────────────────────────┘                                   │ call needs the leader
//!    └─────────────────────────────────────────────────── being returned ◀──┘
//! ```
//!
//! [`FileLocks::delegation`] is locked while a request or a return is in flight. Lock calls wait
//! for it, and so does a recall that has overtaken the reply. A return needs neither the file's
//! turn nor the queue of deferred operations, because both can wait for other mounts. It waits
//! only for [`mappings`](super::mappings), whose grants never depend on a lock.
//!
//! A program never waits for a lock under a delegation, so the leader sees every queue and every
//! deadlock.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use futures::future::join_all;

use super::{FileLocks, Locks};
use crate::fs::args::Handle;
use crate::journal::mutations::{DelegatedLocks, LockRow};
use crate::rider::Replies;
use crate::session::Coupling;
use okapifs_protocol::types::limits::DELEGATED_LOCKS_MAX;
use okapifs_protocol::types::{Conflict, Errno, Ino, LockMode, LockRequest, SessionId};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_runtime::{knob, sometimes, task};

impl Locks {
    /// Records a lock call, and returns true if it should also ask for the delegation.
    pub(super) fn wants_delegation(&self, steps: &[LockRequest]) -> bool {
        steps.iter().any(|step| step.mode == Some(LockMode::Exclusive))
            && self.demand.lock().note_exclusive(steps[0].ino, self.session.monotonic())
            && steps.len() == 1
            // A return waits for mapped pages, which the kernel cannot send during a handover's pause.
            && !self.session.leases.is_leaving.load(SeqCst)
    }

    /// Sends a lock request, and asks for the delegation if it succeeds. Returns the lock's reply.
    pub(super) async fn lock_with_delegation(
        self: &Arc<Self>,
        (ino, file): (Ino, &Arc<FileLocks>),
        session: SessionId,
        mut ops: Vec<Op>,
    ) -> Replies {
        let mut delegation = file.delegation.lock().await;
        sometimes!("a lock delegation is requested");
        ops.push(Op::HoldLocks { ino });
        let mut replies = self.session.mutate_chain(session, ops).await;
        if let Some(Ok(Reply::Locks(table))) = replies.pop() {
            *delegation = Some(DelegatedLocks { session, table });
            task::spawn(Arc::clone(self).return_when_idle(ino, Arc::clone(file)));
        } else if replies[0].is_ok() {
            self.demand.lock().back_off(ino, self.session.monotonic());
        }
        replies
    }

    /// Makes a change under the delegation, and returns the outcome of its last step. Returns
    /// `None` if the monitors must decide, and then the mount has no delegation.
    pub(super) async fn change_delegated(
        &self,
        file: &FileLocks,
        (session, handle): (SessionId, Handle),
        steps: &[LockRequest],
        may_wait: bool,
    ) -> Option<Result<(), Errno>> {
        file.delegation.lock().await.as_ref()?;
        // Otherwise a lock would not protect the taking of a job, and a crash could bring back the
        // journal of a finished transaction.
        let gives_back = steps.iter().all(|step| step.mode.is_none());
        if let Err(errno) = self.session.follow_deferred(session, gives_back).await {
            return Some(Err(errno));
        }
        let (ino, mut delegation) = (steps[0].ino, file.delegation.lock().await);
        let delegated = delegation.as_mut()?;
        let waits =
            may_wait && steps.iter().any(|it| delegated.table.first_against(session, it).is_some());
        // Each step can split one lock into three.
        let fits = delegated.table.count() + 2 * steps.len() <= knob(DELEGATED_LOCKS_MAX, 4);
        {
            let mut own = file.own.lock();
            if fits && !waits && self.may_answer(delegated, session) {
                sometimes!("a lock is decided locally");
                let outcome = steps.iter().try_for_each(|step| {
                    delegated.table.set(session, step).map(|()| own.done(step, handle, session))
                });
                self.session.journal.update(|rows| {
                    rows.put(ino, &LockRow(own.clone(), handle));
                    rows.put(ino, &*delegated);
                });
                return Some(outcome);
            }
        }
        self.send_return((ino, file), delegation.take()?).await;
        None
    }

    /// Answers F_GETLK under the delegation. Returns `None` if the monitors must be asked.
    pub(crate) async fn test_delegated(
        self: &Arc<Self>,
        session: SessionId,
        request: &LockRequest,
    ) -> Option<Option<Conflict>> {
        let file = self.find(request.ino)?;
        let delegation = file.delegation.lock().await;
        let delegated = delegation.as_ref()?;
        if self.may_answer(delegated, session) {
            return Some(delegated.table.first_against(session, request));
        }
        drop(delegation);
        self.recall(request.ino).await;
        None
    }

    /// Returns true if this mount decides a file's locks, so that no other mount has had one lately.
    pub fn is_delegated(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| file.delegation.try_lock().is_ok_and(|it| it.is_some()))
    }

    /// A disconnected mount stops granting locks when its shared leases lapse.
    fn may_answer(&self, delegated: &DelegatedLocks, session: SessionId) -> bool {
        self.session.shared_term().is_some()
            && [delegated.session, self.session.id()] == [session; 2]
            && !self.session.read_only()
    }

    /// Returns a file's delegation, if this mount has it, whether or not the future is awaited.
    pub(crate) fn recall(self: &Arc<Self>, ino: Ino) -> impl Future<Output = ()> + use<> {
        let locks = Arc::clone(self);
        let returning = task::spawn(async move {
            let Some(file) = locks.find(ino) else { return };
            let mut delegation = file.delegation.lock().await;
            if let Some(delegated) = delegation.take() {
                locks.send_return((ino, &file), delegated).await;
            }
            drop(delegation);
            drop(file);
            locks.tidy(ino);
        });
        // A panic in that task ends the process.
        async { drop(returning.await) }
    }

    pub async fn return_delegations(self: &Arc<Self>) {
        let inos = Vec::from_iter(self.table.lock().keys().copied());
        join_all(inos.into_iter().map(|ino| self.recall(ino))).await;
    }

    /// Begins to return the delegations of a dead process. Only lock calls on their files wait for
    /// that. The monitors ignore one that the process had returned already.
    pub(super) async fn return_inherited(self: &Arc<Self>) {
        for (ino, delegated) in self.session.journal.all::<DelegatedLocks>() {
            let file = Arc::clone(self.table.lock().entry(ino).or_default());
            let in_flight = Arc::clone(&file.delegation).lock_owned().await;
            let locks = Arc::clone(self);
            task::spawn(async move {
                // The dead process has taken the holders' IDs with it.
                file.callers.lock().note(0);
                locks.send_return((ino, &file), delegated).await;
                drop((in_flight, file));
                locks.tidy(ino);
            });
        }
    }

    /// `file` keeps its entry in the table until the delegation has ended.
    async fn return_when_idle(self: Arc<Self>, ino: Ino, file: Arc<FileLocks>) {
        let time_left = || self.demand.lock().time_left(ino, self.session.monotonic());
        while !time_left().is_zero() {
            tokio::time::sleep(time_left()).await;
        }
        self.recall(ino).await;
        drop(file);
        self.tidy(ino);
    }

    /// The caller must not cancel this.
    async fn send_return(&self, (ino, file): (Ino, &FileLocks), delegated: DelegatedLocks) {
        let DelegatedLocks { session, table } = delegated;
        sometimes!("a lock delegation is returned");
        self.write_mappings_back((ino, file), session).await;
        self.demand.lock().back_off(ino, self.session.monotonic());
        let locks = table.requests(ino).map(|(_, lock)| lock).collect();
        let (ops, asking) = (vec![Op::ReturnLocks { ino, locks }], self.session.leases.ask());
        let (_, replies) = self.session.send(session, ops, Coupling::Independent, asking).await;
        if let [Err(errno)] = replies[..] {
            log::debug!("inode {ino}: its lock delegation has ended with the session: {errno}");
        }
        self.session.journal.remove::<DelegatedLocks>(ino);
    }
}

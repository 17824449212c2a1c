//! The file locks (flock and fcntl) of the programs on this mount.
//!
//! The monitors store the locks. This module requests them, one change at a time for each file, and
//! releases them when a program closes the file.
//!
//! **Waiting for a lock.** After a request is refused because of a conflict, the client announces
//! the wait ([`waits`]) and the program sleeps with no call in flight. When the leader reports that
//! the lock is free, the client tries again. A signal can end the wait at any moment by dropping
//! the future, and with it the ticket. If an attempt was in flight then and succeeds, or the
//! program dies before it gets the reply, the change is undone ([`Granted`]), so that other
//! programs can again share the locks that it held before.
//!
//! **Unlocking.** An exiting program must not hang while the monitors are unreachable, so it waits
//! at most [`UNLOCK_TIMEOUT`] for its locks to be released. The release continues in the
//! background, and later changes to that file's locks queue behind it. The release waits for the
//! writes to the file that are in progress. A killed program does not wait for its last writes,
//! which would otherwise overwrite the data of the lock's next holder.
//!
//! close(2) returns before the client learns that a flock(2) lock must be released. When a lock of
//! this mount blocks a non-waiting request, the client therefore first handles the kernel's pending
//! messages ([`Locks::doubted`], [`Locks::make_way`]).
//!
//! **Lost locks.** When the session ends, the mount tries to get its locks back ([`outage`]). If it
//! cannot, every handle through which a lock was taken fails with EIO until it is closed, as on NFS.
//! The FUSE adapter also refuses all changes by the programs that had an exclusive lock, and by the
//! [`creators`] of lost lock files.
//!
//! Before a lock leaves this mount, the kernel writes its holders' [`mappings`] back.
//!
//! Under a [`delegation`], this mount decides a file's locks itself. [`wal`] has the special rules
//! for SQLite databases in WAL mode, and [`lmdb`] those for LMDB. [`mirror`], [`demand`] and
//! [`history`] are pure.

pub(crate) mod creators;
mod delegation;
pub(crate) mod demand;
pub(crate) mod history;
mod holders;
pub(crate) mod lmdb;
mod mappings;
pub(crate) mod mirror;
mod outage;
mod rows;
mod waits;
pub(crate) mod wal;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, ready};
use tokio::runtime;
use tokio::sync::{OwnedMutexGuard, oneshot, watch};

use self::lmdb::LmdbGuard;
use self::mappings::Callers;
use self::rows::{ClosedOwner, Undo};
use self::waits::{Waiter, Waits};
use self::wal::{Verdict, WalGuard};
use super::files::Files;
use super::fs::Requester;
use super::fs::args::Handle;
use super::mutex::{Mutex, rank};
use super::session::{Session, refused_after_loss};
use crate::journal::mutations::{DelegatedLocks, LockRow};
use crate::locks::demand::LockDemand;
use crate::locks::history::LockHistory;
use crate::locks::mirror::OwnLocks;
use crate::session::change_error::ChangeError;
use okapifs_protocol::types::{
    Errno, Ino, LockKind, LockMode, LockOwner, LockRange, LockRequest, SessionId,
};
use okapifs_protocol::wire::locks::SetLock;
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::Op;
use okapifs_runtime::task;

/// How long closing a file waits for its locks to be released.
const UNLOCK_TIMEOUT: Duration = Duration::from_millis(400);

pub struct Locks {
    session: Arc<Session>,
    files: Arc<Files>,
    pub(super) waits: Arc<Waits>,
    pub wal: WalGuard,
    pub(crate) lmdb: LmdbGuard,
    pub creators: creators::Creators,
    /// The files on which a local program holds or wants a lock.
    table: Mutex<HashMap<Ino, Arc<FileLocks>>, { rank::LOCK_TABLE }>,
    /// Lock this after `FileLocks::own`, and before the table in `Files`.
    history: Mutex<LockHistory, { rank::LOCK_HISTORY }>,
    demand: Mutex<LockDemand>,
    /// Each running [`Self::change`] holds a receiver.
    changing: watch::Sender<()>,
    runtime: runtime::Handle,
}

#[derive(Default)]
struct FileLocks {
    own: Mutex<OwnLocks, { rank::OWN_LOCKS }>,
    /// Each owner's latest process, and the time of its request. Lock this after `own`.
    takers: Mutex<HashMap<(LockKind, LockOwner), (u32, Duration)>>,
    callers: Mutex<Callers>,
    /// Held while a change is in flight to the monitors.
    order: Arc<tokio::sync::Mutex<()>>,
    /// The number of running releases that were caused by closing the file.
    closing: watch::Sender<usize>,
    /// Each change of the content that has begun since the last close holds a receiver.
    writing: Mutex<watch::Sender<()>>,
    /// Take this after `order`.
    delegation: Arc<tokio::sync::Mutex<Option<DelegatedLocks>>>,
}

/// The maximum number of rounds of read-ahead to wait for on a closed file. A limit is needed
/// because a program that has the file open may never stop reading.
const READS_AHEAD: usize = 8;

/// A guard that gives its holder the turn to change a file's locks.
type Turn = OwnedMutexGuard<()>;

/// The outcome of an attempt to change a lock.
enum Attempt {
    Granted(Granted),
    /// Another lock is in the way, and the program may wait for it.
    Blocked,
    /// The [`WalGuard`] allows neither the lock nor a wait.
    Refused,
}

impl Locks {
    /// Creates an empty lock table. Must be called in a tokio runtime.
    pub(crate) fn new(session: Arc<Session>, files: Arc<Files>) -> Arc<Self> {
        Arc::new(Self {
            waits: Waits::new(Arc::clone(&session)),
            creators: creators::Creators::new(&session.journal),
            wal: WalGuard::new(Arc::clone(&session), Arc::clone(&files)),
            lmdb: LmdbGuard::new(&session.journal),
            session,
            files,
            table: Mutex::default(),
            history: Mutex::default(),
            demand: Mutex::default(),
            changing: watch::Sender::default(),
            runtime: runtime::Handle::current(),
        })
    }

    /// Takes or releases a lock through `handle`. With `wait`, waits indefinitely for conflicting
    /// locks. If the future or its result is dropped, the locks are unchanged or are soon restored.
    pub(crate) async fn set(
        self: &Arc<Self>,
        handle: Handle,
        request: LockRequest,
        wait: bool,
        guards_wal: bool,
    ) -> Result<Granted, Errno> {
        self.let_rivals_in(&request).await;
        let mut waiter = (wait && request.mode.is_some()).then(|| self.waits.waiter(request));
        if waiter.is_none() {
            self.make_way(&request).await;
        }
        loop {
            let ticket = waiter.as_ref().map(Waiter::ticket);
            match (self.attempt(handle, request, ticket, guards_wal).await?, &mut waiter) {
                (Attempt::Granted(granted), waiter) => {
                    waiter.iter_mut().for_each(Waiter::mark_granted);
                    return Ok(granted);
                }
                (Attempt::Blocked, Some(waiter)) => waiter.wait().await?,
                (Attempt::Blocked | Attempt::Refused, _) => {
                    self.wal.refused(handle, &request);
                    return Err(Errno::WouldBlock);
                }
            }
        }
    }

    /// Waits out a pause of [`LockDemand`]. An owner with a lock would only block rivals longer.
    async fn let_rivals_in(&self, request: &LockRequest) {
        let pause = self.demand.lock().pause_left(request.ino, self.session.monotonic());
        let has_lock = |file: Arc<FileLocks>| file.own.lock().has_any(request.kind, request.owner);
        if !pause.is_zero()
            && request.mode.is_some()
            && !self.find(request.ino).is_some_and(has_lock)
        {
            tokio::time::sleep(pause).await;
        }
    }

    /// Grants a lock that can conflict with no other, and so need not be recorded.
    pub(crate) fn unrecorded(self: &Arc<Self>, handle: Handle) -> Granted {
        let (locks, file, session) = (Arc::clone(self), Arc::default(), self.session.id());
        Granted { locks, file, turn: None, handle, session, undo: Vec::new() }
    }

    /// Returns a guard that keeps later closes from releasing the file's locks. Hold it during all
    /// of a change to the content, because `File::order` is free while that waits for a reconnect.
    pub(crate) fn begin_write(&self, ino: Ino) -> Option<watch::Receiver<()>> {
        self.table.lock().get(&ino).map(|file| file.writing.lock().subscribe())
    }

    /// Releases a process's fcntl(2) locks, because it has closed a descriptor of the file.
    pub(crate) async fn process_closes(self: &Arc<Self>, ino: Ino, owner: LockOwner) {
        self.wal.process_closes(ino, owner);
        let Handle(row) = self.files.next_handle();
        let Some(file) = self.find(ino) else {
            return self.session.journal.remove::<ClosedOwner>(row);
        };
        file.callers.lock().note(Requester::current().thread);
        self.record_close(row, ino, owner);
        self.release_owner(file, row, ClosedOwner(ino, owner)).await;
    }

    async fn release_owner(
        self: &Arc<Self>,
        file: Arc<FileLocks>,
        row: u64,
        ClosedOwner(ino, owner): ClosedOwner,
    ) {
        // This includes locks that are just being granted to it.
        self.give_up(ino, file, Some(row), move |own| {
            let has_any = own.has_any(LockKind::Posix, owner);
            has_any.then_some((LockKind::Posix, owner)).into_iter().collect()
        })
        .await;
    }

    /// Releases the locks that belong to a closed handle.
    pub(crate) async fn closed(self: &Arc<Self>, ino: Ino, handle: Handle) {
        let Some(file) = self.find(ino) else { return };
        self.give_up(ino, file, None, move |own| own.closed(handle)).await;
    }

    /// Handles a notice that this mount's locks on a file block a request. Replies to the monitors
    /// once the locks of closed descriptors are released.
    pub(crate) fn doubted(self: &Arc<Self>, ino: Ino, doubt: u64) {
        let locks = Arc::clone(self);
        task::spawn(async move {
            drop(locks.session.requests.wait_for_turn().await);
            let session = locks.session.id();
            if let Some(file) = locks.find(ino) {
                let holders = file.own.lock().exclusive_owners();
                locks.demand.lock().note_rival(ino, holders, locks.session.monotonic());
                locks.hear_of_closed(&file).await;
            }
            locks.settle(ino).await;
            locks.session.tell(&Request::LocksLookedAt { session, doubt }).await;
        });
    }

    /// Waits until every conflicting local lock whose holder has closed the file is released, or is
    /// queued for release ahead of any other change.
    pub(crate) async fn make_way(&self, request: &LockRequest) {
        let in_the_way = self.find(request.ino).filter(|file| file.own.lock().excludes(request));
        if let Some(file) = in_the_way {
            self.hear_of_closed(&file).await;
        }
    }

    /// Returns when the monitors have released the locks on a file that were held through closed
    /// descriptors.
    pub async fn settle(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            // This cannot fail, because `file` owns the sender.
            drop(file.closing.subscribe().wait_for(|closing| *closing == 0).await);
        }
    }

    /// Waits until the kernel has reported every close of the file so far.
    async fn hear_of_closed(&self, file: &FileLocks) {
        // The kernel does not report a close while it is reading ahead, and each completed read may
        // start the next. Its messages are therefore complete only if no read has ended meanwhile.
        for _ in 0..=READS_AHEAD {
            let handles = file.own.lock().handles();
            let open = handles.into_iter().filter_map(|handle| self.files.handle(handle).ok());
            let open: Vec<_> = open.map(|open| (open.reads_ended(), open)).collect();
            self.session.leases.hear_kernel_out().await;
            // After a restart they may still be queued, and only another task can wait for them.
            let requests = Arc::clone(&self.session.requests);
            drop(task::spawn(async move { drop(requests.wait_for_turn().await) }).await);
            for (_, open) in &open {
                open.when_read().await;
            }
            if open.iter().all(|(ended, open)| open.reads_ended() == *ended) {
                return;
            }
        }
    }

    /// Returns true unless a lock is changing or delegated.
    pub fn are_at_rest(&self) -> bool {
        self.table.lock().values().all(|file| {
            file.order.try_lock().is_ok()
                && *file.closing.borrow() == 0
                && file.delegation.try_lock().is_ok_and(|delegation| delegation.is_none())
        })
    }

    /// Makes one attempt to take a lock. An attempt that a lost session interrupts has no effect,
    /// and is repeated, unless a deferred operation that it has waited for may be lost.
    async fn attempt(
        self: &Arc<Self>,
        handle: Handle,
        request: LockRequest,
        ticket: Option<u64>,
        guards_wal: bool,
    ) -> Result<Attempt, Errno> {
        // That operation may have taken a job, and the lock would confirm that it succeeded.
        let losses_before = self.session.losses().count();
        let may_confirm = request.mode.is_some() && self.session.deferred.lock().unsaved() > 0;
        loop {
            let session = self.session.when_reconnected().await;
            if may_confirm && self.session.losses().has_lost_since(losses_before) {
                return Err(refused_after_loss());
            }
            match self.attempt_in(session, handle, request, ticket, guards_wal).await {
                Err(ChangeError::TryAgain) => {}
                outcome => return outcome.map_err(ChangeError::errno),
            }
        }
    }

    async fn attempt_in(
        self: &Arc<Self>,
        session: SessionId,
        handle: Handle,
        request: LockRequest,
        ticket: Option<u64>,
        guards_wal: bool,
    ) -> Result<Attempt, ChangeError> {
        let file = Arc::clone(self.table.lock().entry(request.ino).or_default());
        let turn = Arc::clone(&file.order).lock_owned().await;
        // The kernel names no process in an unlock.
        let caller = if request.mode.is_some() { request.pid } else { Requester::current().thread };
        file.callers.lock().note(caller);
        if file.own.lock().is_met(&request) {
            // This answer comes from memory, so the lock must still be ours.
            self.session.wait_for_grant_term().await;
        }
        self.files.handle(handle)?;
        if self.wal.builds_on_lost_lock(&request) {
            return Err(Errno::Io.into());
        }
        if self.session.id() != session {
            return Err(ChangeError::TryAgain);
        }
        let (locks, turn) = (Arc::clone(self), Some(turn));
        let granted = Granted { locks, file, turn, handle, session, undo: Vec::new() };
        if granted.file.own.lock().confirm(&request, handle) {
            if request.mode.is_some() {
                self.record(&granted.file, request.ino, handle);
            }
            return Ok(Attempt::Granted(granted));
        }
        granted.file.note_taker(&request, self.session.monotonic());
        let verdict = self.wal.judge(&granted.file.own.lock(), handle, &request, guards_wal);
        let locks = Arc::clone(self);
        let mut work =
            Box::pin(async move { locks.carry_out(granted, request, ticket, verdict).await });
        // Under a delegation the answer is usually ready at once.
        if let std::task::Poll::Ready(outcome) = futures::poll!(&mut work) {
            return outcome;
        }
        let (tell, told) = oneshot::channel();
        // A separate task, so that it completes even if the caller is cancelled. The `Granted` is
        // then dropped unused, either here or in the channel.
        task::spawn(async move { drop(tell.send(work.await)) });
        told.await.unwrap_or(Err(Errno::Io.into()))
    }

    /// Takes or releases a lock. `granted` holds the turn, and has nothing to undo yet.
    async fn carry_out(
        self: &Arc<Self>,
        mut granted: Granted,
        request: LockRequest,
        ticket: Option<u64>,
        verdict: Verdict,
    ) -> Result<Attempt, ChangeError> {
        let first = match verdict {
            Verdict::Ordinary => request,
            Verdict::ExclusiveFirst | Verdict::ExclusiveOnly => {
                LockRequest { mode: Some(LockMode::Exclusive), ..request }
            }
            Verdict::Refused => return Ok(Attempt::Refused),
        };
        let (session, handle, is_raised) = (granted.session, granted.handle, first != request);
        let downgrades = is_raised && verdict == Verdict::ExclusiveFirst;
        let (steps, undo) = {
            let own = granted.file.own.lock();
            (own.steps(&first), request.mode.map_or(Vec::new(), |_| own.undo(&request)))
        };
        if ticket.is_some() || downgrades {
            self.session.journal.put(request.ino, &Undo(session, handle, undo.clone()));
        }
        if let Err(error) = self.change(&granted.file, (session, handle), &steps, ticket).await {
            self.session.journal.remove::<Undo>(request.ino);
            if error == Errno::WouldBlock.into() && verdict == Verdict::ExclusiveFirst {
                self.wal.log_other_mount(request.ino);
            }
            return match error {
                ChangeError::Failed(Errno::WouldBlock) if is_raised => Ok(Attempt::Refused),
                ChangeError::Failed(Errno::WouldBlock) => Ok(Attempt::Blocked),
                error => Err(error),
            };
        }
        granted.undo = undo;
        if downgrades {
            self.change(&granted.file, (session, handle), &[request], None).await?;
        }
        Ok(Attempt::Granted(granted))
    }

    /// Makes these changes, and remembers those that succeed. Returns the outcome of the last one,
    /// or [`ChangeError::TryAgain`].
    async fn change(
        self: &Arc<Self>,
        file: &Arc<FileLocks>,
        (session, handle): (SessionId, Handle),
        steps: &[LockRequest],
        ticket: Option<u64>,
    ) -> Result<(), ChangeError> {
        let (ino, wants_delegation) = (steps[0].ino, self.wants_delegation(steps));
        let _changing = self.changing.subscribe();
        let oldest_op = self.session.deferred.lock().oldest();
        let ended = file.own.lock().ended_by(steps);
        self.note_ended(ino, session, &ended, oldest_op);
        let decided = self.change_delegated(file, (session, handle), steps, ticket.is_some());
        if let Some(outcome) = decided.await {
            return Ok(outcome?);
        }
        if !ended.is_empty() {
            self.write_mappings_back((ino, file), session).await;
            // The pages were written under these locks, so a replay of them depends on the locks.
            self.note_ended(ino, session, &ended, oldest_op);
        }
        let set = |request: &LockRequest| {
            let ticket = ticket.filter(|_| request.mode.is_some());
            Op::Lock(SetLock { request: *request, ticket })
        };
        self.record(file, ino, handle);
        let ops = steps.iter().map(set).collect();
        let replies = match wants_delegation {
            true => self.lock_with_delegation((ino, file), session, ops).await,
            false => self.session.mutate_all(session, ops).await,
        };
        let mut own = file.own.lock();
        if self.session.id() != session {
            // Record only unlocks and downgrades. A new lock is requested again after the verdict,
            // so losing it costs nothing.
            for (step, reply) in steps.iter().zip(replies) {
                if reply.is_ok() && own.only_weakens(step) {
                    own.done(step, handle, session);
                }
            }
            self.session.journal.put(ino, &LockRow(own.clone(), handle));
            return Err(ChangeError::TryAgain);
        }
        let mut outcome = Ok(());
        for (step, reply) in steps.iter().zip(replies) {
            outcome = match reply {
                // A deleted file has no locks left to release.
                Err(ChangeError::GONE) if step.mode.is_none() => {
                    own.done(step, handle, session);
                    self.session.journal.put(ino, &LockRow(own.clone(), handle));
                    Ok(())
                }
                Err(error) => Err(error),
                Ok(_) => {
                    own.done(step, handle, session);
                    if !own.has_any(step.kind, step.owner) {
                        let (owner, now) = ((step.kind, step.owner), self.session.monotonic());
                        self.demand.lock().note_released(ino, owner, now);
                    }
                    Ok(())
                }
            };
        }
        outcome
    }

    /// Makes changes for which no program waits, in whichever session has the locks. Otherwise a
    /// reconnect would restore a lock that nothing releases. The caller has the file's turn.
    async fn clean_up(
        self: &Arc<Self>,
        file: &Arc<FileLocks>,
        handle: Handle,
        mut steps: Vec<LockRequest>,
    ) {
        while !steps.is_empty() {
            let session = self.when_decided().await;
            // The next reconnect must not read the locks before this round has ended.
            let _changing = self.changing.subscribe();
            if self.session.id() != session {
                continue;
            }
            // An undo must not take a lost lock again.
            steps.retain(|step| file.own.lock().has_any(step.kind, step.owner));
            let Some(ino) = steps.first().map(|step| step.ino) else { return };
            match self.change(file, (session, handle), &steps, None).await {
                Ok(()) => return,
                Err(ChangeError::TryAgain) => {}
                Err(error) => return log::debug!("inode {ino}: a lock was not given up: {error}"),
            }
            // No program needs these locks, so it must cost nothing if another machine takes them.
            for unlock in steps.extract_if(.., |step| step.mode.is_none()) {
                file.own.lock().done(&unlock, handle, session);
            }
            self.record(file, ino, handle);
        }
    }

    /// Waits for its turn, and then releases all locks of the owners that `whose` returns. Then
    /// removes the [`ClosedOwner`] with the number `row`.
    async fn give_up(
        self: &Arc<Self>,
        ino: Ino,
        file: Arc<FileLocks>,
        row: Option<u64>,
        whose: impl FnOnce(&mut OwnLocks) -> Vec<(LockKind, LockOwner)> + Send + 'static,
    ) {
        let mut turn = Box::pin(Arc::clone(&file.order).lock_owned());
        // Poll once to join the queue now, however late the task below starts.
        let turn = match futures::poll!(turn.as_mut()) {
            std::task::Poll::Ready(turn) => Either::Left(ready(turn)),
            std::task::Poll::Pending => Either::Right(turn),
        };
        let (locks, written) = (Arc::clone(self), self.files.find(ino));
        file.closing.send_modify(|closing| *closing += 1);
        let work = task::spawn(async move {
            let turn = turn.await;
            if let Some(written) = written.filter(|_| !file.own.lock().is_empty()) {
                let earlier = std::mem::take(&mut *file.writing.lock());
                earlier.closed().await;
                drop(written.order.lock().await);
            }
            let unlock = |(kind, owner)| {
                let (pid, range, mode) = (0, LockRange::WHOLE, None);
                LockRequest { ino, kind, owner, pid, range, mode }
            };
            let steps: Vec<LockRequest> =
                whose(&mut file.own.lock()).into_iter().map(unlock).collect();
            locks.clean_up(&file, Handle(0), steps).await;
            row.into_iter().for_each(|row| locks.session.journal.remove::<ClosedOwner>(row));
            file.closing.send_modify(|closing| *closing -= 1);
            drop((turn, file));
            locks.tidy(ino);
        });
        // The caller waits no longer than this, but the release continues.
        drop(tokio::time::timeout(UNLOCK_TIMEOUT, work).await);
    }

    fn find(&self, ino: Ino) -> Option<Arc<FileLocks>> {
        self.table.lock().get(&ino).map(Arc::clone)
    }

    /// Forgets a file on which no local program holds or wants a lock.
    fn tidy(&self, ino: Ino) {
        let mut table = self.table.lock();
        // The table is locked, so no task can take a new reference to the entry.
        let is_idle = table
            .get(&ino)
            .is_some_and(|file| Arc::strong_count(file) == 1 && file.own.lock().is_empty());
        if is_idle {
            table.remove(&ino);
            self.session.journal.remove::<LockRow>(ino);
        }
    }
}

/// The result of taking or releasing a lock. Unless the program receives the reply
/// ([`Self::keep`]), a granted lock is undone before any other change to that file's locks.
#[must_use]
pub struct Granted {
    locks: Arc<Locks>,
    file: Arc<FileLocks>,
    turn: Option<Turn>,
    handle: Handle,
    session: SessionId,
    undo: Vec<LockRequest>,
}

impl Granted {
    /// Call this before the reply is sent, so that a crash no longer undoes the lock.
    pub fn announce(&self) {
        self.undo.first().inspect(|step| self.locks.session.journal.remove::<Undo>(step.ino));
    }

    /// Keeps the lock, because the program has received the reply.
    pub fn keep(mut self) {
        self.announce();
        self.undo.clear();
    }
}

impl Drop for Granted {
    fn drop(&mut self) {
        let undo = std::mem::take(&mut self.undo);
        if undo.is_empty() {
            return;
        }
        let (locks, file) = (Arc::clone(&self.locks), Arc::clone(&self.file));
        let (turn, handle, ino) = (self.turn.take(), self.handle, undo[0].ino);
        task::spawn_on(&self.locks.runtime, async move {
            locks.clean_up(&file, handle, undo).await;
            locks.session.journal.remove::<Undo>(ino);
            drop(turn);
        });
    }
}

#[cfg(any(test, feature = "testing"))]
mod audit;

//! Gets this mount's locks back after a lost session, unless another machine has taken one.
//!
//! A program that takes a lock expects that the files it protects no longer change. So a change
//! that was made under a lock cannot be replayed once another machine has had that lock. The replay
//! first *borrows* each such lock, so that no other machine can take it between the check and the
//! change. Afterwards it returns the held locks to their programs, and releases the others.
//!
//! A process keeps all its locks or none. Otherwise SQLite could keep the lock on its database, and
//! write a checkpoint from a stale index. A lost change may belong to any process, so it costs the
//! mount all its locks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bincode::{Decode, Encode};

use super::Reconnector;
use crate::journal::{JournaledMap, tables};
use crate::locks::history::PlainLock;
use crate::locks::lmdb::GUARD_OWNER;
use crate::locks::mirror::BORROWER;
use crate::losses::Loss;
use crate::reconnect::replay_plan::Plan;
use crate::session::unpack;
use okapifs_protocol::types::{Ino, LockMode, LockRequest, SessionId};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_runtime::sometimes;

/// This many files fit into one request, even if each has thousands of locks.
const FILES_PER_REQUEST: usize = 16;

/// A file on which a replay may have reclaimed locks.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub(crate) struct Reclaimed;

tables!(ReclaimedLocks: Ino => Reclaimed);

/// The files whose locks the running reconnect must return.
pub(crate) type Loans = JournaledMap<Reclaimed>;

/// A lock to reclaim, with the time until which this mount held it.
type Wanted = (LockRequest, Duration);
type WantedLocks = BTreeMap<Ino, Vec<Wanted>>;

impl Reconnector {
    /// Tells the plan which of its changes were made under a lock that another session may have
    /// taken. `lost_at` is when the mount learned that its session had ended.
    pub(super) async fn borrow_locks(
        &self,
        session: SessionId,
        lost_at: Duration,
        plan: &mut Plan,
    ) {
        self.locks.when_answered().await;
        let since = plan.oldest().map_or(lost_at, |made| made.min(lost_at));
        let mut taken = self.borrow_ranges(session, since).await;
        taken.iter().map(|(_, until)| *until).max().into_iter().for_each(|at| plan.lock_taken(at));
        taken.retain(|(_, until)| *until >= lost_at);
        self.lose_taken(&taken);
    }

    /// Drops all locks of the processes that held these, if they are known. Otherwise the verdict
    /// drops the locks of all processes.
    fn lose_taken(&self, taken: &[Wanted]) {
        let processes = BTreeSet::from_iter(taken.iter().map(|(lock, _)| lock.pid));
        if processes.is_empty() {
            return;
        }
        let spares_others = self.may_keep_locks() && !processes.contains(&0);
        self.session.losses().record(Loss::Lock);
        if spares_others {
            self.locks.lost(Some(&processes));
            self.contained_losses.store(self.session.losses().count(), SeqCst);
        }
    }

    fn may_keep_locks(&self) -> bool {
        !self.has_lost() || self.contained_losses.load(SeqCst) == self.session.losses().count()
    }

    /// Gives the verdict on the programs' locks, and releases all other borrowed locks. Returns
    /// true if the reconnect has lost a lock or a change.
    pub(super) async fn return_locks(&self, session: SessionId) -> bool {
        while self.may_keep_locks() {
            match &self.reclaim_held(session).await[..] {
                [] => break,
                taken => self.lose_taken(taken),
            }
        }
        if !self.may_keep_locks() {
            self.locks.lost(None);
            self.reclaim_held(session).await;
        }
        if self.session.id() == session {
            self.loans.lock().clear();
        }
        self.has_lost()
    }

    /// Borrows the held locks and those that ended at or after `since`. Returns the taken ones.
    async fn borrow_ranges(&self, session: SessionId, since: Duration) -> Vec<Wanted> {
        let mut wanted = self.held_locks();
        wanted.values_mut().flatten().for_each(|(lock, _)| lock.owner = BORROWER);
        for (ino, _, ended) in self.locks.ended_since(since) {
            let to_request = |((kind, range, mode), until): (PlainLock, Duration)| {
                (LockRequest { ino, kind, owner: BORROWER, pid: 0, range, mode: Some(mode) }, until)
            };
            wanted.entry(ino).or_default().extend(ended.since(since).map(to_request));
        }
        for (ino, locks) in &mut wanted {
            // They have one owner, so a later shared lock would replace an exclusive one.
            locks.sort_by_key(|(lock, _)| lock.mode == Some(LockMode::Exclusive));
            self.loans.lock().insert(*ino, Reclaimed);
        }
        if !wanted.is_empty() {
            sometimes!("a mount borrows its locks");
        }
        self.reclaim(session, &wanted).await
    }

    /// Replaces the borrowed locks with those that programs hold.
    async fn reclaim_held(&self, session: SessionId) -> Vec<Wanted> {
        let mut wanted = self.held_locks();
        if !wanted.is_empty() {
            sometimes!("a mount keeps its locks");
        }
        for ino in self.loans.lock().keys() {
            wanted.entry(*ino).or_default();
        }
        self.reclaim(session, &wanted).await
    }

    fn held_locks(&self) -> WantedLocks {
        let (mut wanted, now) = (WantedLocks::new(), self.session.monotonic());
        for mut lock in self.locks.held_requests() {
            if lock.owner == GUARD_OWNER {
                // All users of the database rely on it.
                lock.pid = 0;
            }
            wanted.entry(lock.ino).or_default().push((lock, now));
        }
        wanted
    }

    /// Returns the locks that are taken. Returns none if the session ends, because the reconnect then begins again.
    async fn reclaim(&self, session: SessionId, wanted: &WantedLocks) -> Vec<Wanted> {
        let ops = wanted.iter().map(|(&ino, locks)| Op::Reclaim {
            ino,
            locks: locks.iter().map(|(lock, _)| *lock).collect(),
        });
        let (ops, mut replies) = (Vec::from_iter(ops), Vec::new());
        for portion in ops.chunks(FILES_PER_REQUEST) {
            replies.extend(self.session.mutate_for_replay(session, portion.to_vec()).await);
        }
        if self.session.id() != session {
            return Vec::new();
        }
        let taken = wanted.iter().zip(replies).flat_map(|((ino, locks), reply)| {
            let reply = unpack!(Reply::Taken, reply).inspect_err(|errno| {
                log::warn!("inode {ino}: this mount cannot get its locks back: {errno}");
            });
            let is_intact = |index: &u32| reply.as_ref().is_ok_and(|it| !it.contains(index));
            let taken = locks.iter().zip(0..).filter(|(_, index)| !is_intact(index));
            let taken = Vec::from_iter(taken.map(|(lock, _)| *lock));
            taken.first().inspect(|_| log_taken(*ino));
            taken
        });
        taken.collect()
    }
}

fn log_taken(ino: Ino) {
    log::warn!("inode {ino}: another machine may have taken a lock that this mount held");
}

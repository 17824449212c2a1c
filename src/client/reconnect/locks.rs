//! Gets this mount's locks back after a lost session, unless another machine has taken one.
//!
//! A program that takes a lock expects that the files it protects no longer change. So a change
//! that was made under a lock cannot be replayed once another machine has had that lock. The replay
//! first *borrows* each such lock, so that no other machine can take it between the check and the
//! change. Afterwards it returns the held locks to their programs, and releases the others.
//!
//! A mount keeps all its locks or none. Otherwise SQLite could keep the lock on its database, and
//! write a checkpoint from a stale index.

use std::collections::BTreeMap;
use std::time::Duration;

use bincode::{Decode, Encode};

use super::Reconnector;
use crate::journal::{JournaledMap, tables};
use crate::locks::history::PlainLock;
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

/// The locks to reclaim on each file, each with the time until which this mount held it.
type WantedLocks = BTreeMap<Ino, Vec<(LockRequest, Duration)>>;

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
        if let Some(held_until) = self.borrow_ranges(session, since).await {
            plan.lock_taken(held_until);
            if held_until >= lost_at {
                self.session.losses().record(Loss::Lock);
            }
        }
    }

    /// Gives the verdict on the programs' locks, and releases all other borrowed locks. Returns
    /// true if the reconnect has lost a lock or a change.
    pub(super) async fn return_locks(&self, session: SessionId) -> bool {
        if !self.has_lost() && self.reclaim_held(session).await.is_some() {
            self.session.losses().record(Loss::Lock);
        }
        let has_lost = self.has_lost();
        if has_lost {
            self.locks.lost();
            self.reclaim_held(session).await;
        }
        if self.session.id() == session {
            self.loans.lock().clear();
        }
        has_lost
    }

    /// Borrows the held locks and those that ended at or after `since`. Returns the latest time at
    /// which this mount held a lock that is now taken.
    async fn borrow_ranges(&self, session: SessionId, since: Duration) -> Option<Duration> {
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
    async fn reclaim_held(&self, session: SessionId) -> Option<Duration> {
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
        for lock in self.locks.held_requests() {
            wanted.entry(lock.ino).or_default().push((lock, now));
        }
        wanted
    }

    /// Returns the latest time among the locks that are taken. Returns `None` if all are intact,
    /// or if the session ends, because the reconnect then begins again.
    async fn reclaim(&self, session: SessionId, wanted: &WantedLocks) -> Option<Duration> {
        let ops = wanted.iter().map(|(&ino, locks)| Op::Reclaim {
            ino,
            locks: locks.iter().map(|(lock, _)| *lock).collect(),
        });
        let (ops, mut replies) = (Vec::from_iter(ops), Vec::new());
        for portion in ops.chunks(FILES_PER_REQUEST) {
            replies.extend(self.session.mutate_for_replay(session, portion.to_vec()).await);
        }
        if self.session.id() != session {
            return None;
        }
        let taken = wanted.iter().zip(replies).filter_map(|((ino, locks), reply)| {
            let reply = unpack!(Reply::Taken, reply).inspect_err(|errno| {
                log::warn!("inode {ino}: this mount cannot get its locks back: {errno}");
            });
            let is_intact = |index: &u32| reply.as_ref().is_ok_and(|it| !it.contains(index));
            let taken = locks.iter().zip(0..).filter(|(_, index)| !is_intact(index));
            taken.map(|((_, until), _)| *until).max().inspect(|_| log_taken(*ino))
        });
        taken.max()
    }
}

fn log_taken(ino: Ino) {
    log::warn!("inode {ino}: another machine may have taken a lock that this mount held");
}

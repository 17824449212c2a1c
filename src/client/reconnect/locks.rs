//! Gets this mount's locks back after a lost session, unless another machine has taken one.
//!
//! A program that takes a lock expects that the files it protects no longer change. So a change
//! that was made under a lock cannot be replayed once another machine has had that lock. The replay
//! first *borrows* each such lock, so that no other machine can take it between the check and the
//! change. Afterwards it returns the held locks to their programs, and releases the others.
//!
//! A mount keeps all its locks or none. Otherwise SQLite could keep the lock on its database, and
//! write a checkpoint from a stale index.
//!
//! Below level 6 the monitors do not remember ended locks, so programs always lose theirs. The
//! replay then locks whole files, and asks the leader which session had a lock there last.

use std::collections::BTreeMap;
use std::time::Duration;

use bincode::{Decode, Encode};

use super::Reconnector;
use crate::client::core::lock_history::PlainLock;
use crate::client::core::locks::BORROWER;
use crate::client::core::replay_plan::Plan;
use crate::client::core::slots::BATCH_MAX;
use crate::client::journal::{Journal, JournaledMap, tables};
use crate::client::session::unpack;
use crate::env::sometimes;
use crate::types::level::COURTESY_LEVEL;
use crate::types::{Ino, LockKind, LockMode, LockRange, LockRequest, SessionId};
use crate::wire::locks::SetLock;
use crate::wire::mutations::{Op, Reply};

/// The two kinds do not exclude each other, so a whole file needs both.
const KINDS: [LockKind; 2] = [LockKind::Flock, LockKind::Posix];

/// This many files fit into one request, even if each has thousands of locks.
const FILES_PER_REQUEST: usize = 16;

/// A file that a replay may have locked as a whole.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub(super) struct Borrowed;

/// A file on which a replay may have reclaimed locks.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub(super) struct Reclaimed;

tables! {
    BorrowedLocks: Ino => Borrowed,
    ReclaimedLocks: Ino => Reclaimed,
}

/// The files whose locks the running reconnect must return.
pub(crate) struct Loans {
    whole: JournaledMap<Borrowed>,
    reclaimed: JournaledMap<Reclaimed>,
}

impl Loans {
    pub(crate) fn new(journal: &Journal) -> Self {
        Self { whole: JournaledMap::new(journal), reclaimed: JournaledMap::new(journal) }
    }

    pub(super) fn inherit(&mut self) {
        self.whole.inherit();
        self.reclaimed.inherit();
    }
}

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
        // If the level has risen during the reconnect, the locks on whole files would look intact.
        let may_reclaim =
            self.session.has_level(COURTESY_LEVEL) && self.loans.lock().whole.is_empty();
        let taken = match may_reclaim {
            true => self.borrow_ranges(session, since).await,
            false => self.borrow_whole_files(session, since).await,
        };
        if let Some(held_until) = taken {
            plan.lock_taken(held_until);
            if held_until >= lost_at {
                self.session.losses().note_lock();
            }
        }
    }

    /// Gives the verdict on the programs' locks, and releases all other borrowed locks. Returns
    /// true if the reconnect has lost a lock or a change.
    pub(super) async fn return_locks(&self, session: SessionId) -> bool {
        let whole = Vec::from_iter(self.loans.lock().whole.keys().copied());
        let replies = self.session.mutate_for_replay(session, lock_ops(&whole, None)).await;
        for errno in replies.into_iter().filter_map(Result::err) {
            log::debug!("a borrowed lock has gone with its file or its session: {errno}");
        }
        if !self.has_lost() && self.reclaim_held(session).await.is_some() {
            self.session.losses().note_lock();
        }
        let has_lost = self.has_lost();
        if has_lost {
            self.locks.lost();
            self.reclaim_held(session).await;
        }
        if self.session.id() == session {
            let mut loans = self.loans.lock();
            loans.whole.clear();
            loans.reclaimed.clear();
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
            self.loans.lock().reclaimed.insert(*ino, Reclaimed);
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
        // Monitors that have gone back to an older state may not know the operation.
        if self.session.has_level(COURTESY_LEVEL) {
            for ino in self.loans.lock().reclaimed.keys() {
                wanted.entry(*ino).or_default();
            }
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

    /// Takes the place of [`Self::borrow_ranges`] below level 6.
    async fn borrow_whole_files(&self, session: SessionId, since: Duration) -> Option<Duration> {
        self.locks.lost();
        let mut taken = None;
        for portion in self.locks.ended_since(since).chunks(BATCH_MAX / KINDS.len()) {
            let inos: Vec<Ino> = portion.iter().map(|(ino, ..)| *ino).collect();
            inos.iter().for_each(|ino| self.loans.lock().whole.insert(*ino, Borrowed));
            let ops = lock_ops(&inos, Some(LockMode::Exclusive));
            let replies = self.session.mutate_for_replay(session, ops).await;
            let lockers = self.session.last_lockers(session, inos).await;
            if self.session.id() != session {
                break;
            }
            let answers = replies.chunks(KINDS.len()).zip(lockers);
            for ((ino, held, _), (replies, locker)) in portion.iter().zip(answers) {
                if replies.iter().any(Result::is_err) || locker != Some(held.session) {
                    log_taken(*ino);
                    taken = taken.max(Some(held.until));
                }
            }
        }
        taken
    }
}

fn log_taken(ino: Ino) {
    log::warn!("inode {ino}: another machine may have taken a lock that this mount held");
}

fn lock_ops(inos: &[Ino], mode: Option<LockMode>) -> Vec<Op> {
    let (owner, pid, range) = (BORROWER, 0, LockRange::WHOLE);
    let request = |ino: Ino, kind: LockKind| LockRequest { ino, kind, owner, pid, range, mode };
    let requests = inos.iter().flat_map(|ino| KINDS.map(|kind| request(*ino, kind)));
    requests.map(|request| Op::Lock(SetLock { request, ticket: None })).collect()
}

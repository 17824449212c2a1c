//! Detects whether another session has taken a lock that this mount held.
//!
//! A program that takes a lock expects that the files it protects no longer change. So a change
//! that was made under a lock cannot be replayed once another machine has had that lock. The replay
//! first borrows each such lock, so that no other machine can take it between the check and the
//! change, and then asks the leader which session had it last.

use std::time::Duration;

use bincode::{Decode, Encode};

use super::Recovery;
use crate::client::core::locks::BORROWER;
use crate::client::core::replay_plan::Plan;
use crate::client::core::slots::BATCH_MAX;
use crate::client::journal::tables;
use crate::types::{Ino, LockKind, LockMode, LockRange, LockRequest, SessionId};
use crate::wire::locks::SetLock;
use crate::wire::mutations::Op;

/// The two kinds do not exclude each other, so the replay takes both.
const KINDS: [LockKind; 2] = [LockKind::Flock, LockKind::Posix];

/// A file whose locks a replay may have borrowed.
#[derive(Debug, Encode, Decode)]
pub(super) struct Borrowed;
tables!(BorrowedLocks: Ino => Borrowed);

impl Recovery {
    /// Tells the plan which of its changes were made under a lock that another session may have
    /// taken. `lost_at` is when the mount learned that its locks were gone. Returns the files for
    /// [`Self::return_locks`].
    pub(super) async fn borrow_locks(
        &self,
        session: SessionId,
        lost_at: Duration,
        plan: &mut Plan,
    ) -> Vec<Ino> {
        let held = self.locks.held_since(plan.oldest().map_or(lost_at, |made| made.min(lost_at)));
        for portion in held.chunks(BATCH_MAX / KINDS.len()) {
            let inos: Vec<Ino> = portion.iter().map(|(ino, _)| *ino).collect();
            inos.iter().for_each(|ino| self.session.journal.put(*ino, &Borrowed));
            let ops = lock_ops(&inos, Some(LockMode::Exclusive));
            let replies = self.session.mutate_for_replay(session, ops).await;
            let lockers = self.session.last_lockers(session, inos).await;
            if self.session.id() != session {
                break;
            }
            let answers = replies.chunks(KINDS.len()).zip(lockers);
            for ((ino, held), (replies, locker)) in portion.iter().zip(answers) {
                if replies.iter().all(Result::is_ok) && locker == Some(held.session) {
                    continue;
                }
                log::warn!(
                    "inode {ino}: another machine may have taken a lock that this mount held"
                );
                plan.lock_taken(held.until);
                if held.until >= lost_at {
                    self.session.losses().note_lock();
                }
            }
        }
        held.into_iter().map(|(ino, _)| ino).collect()
    }

    pub(super) async fn return_locks(&self, session: SessionId, inos: Vec<Ino>) {
        let replies = self.session.mutate_for_replay(session, lock_ops(&inos, None)).await;
        inos.into_iter().for_each(|ino| self.session.journal.remove::<Borrowed>(ino));
        for errno in replies.into_iter().filter_map(Result::err) {
            log::debug!("a borrowed lock has gone with its file or its session: {errno}");
        }
    }
}

fn lock_ops(inos: &[Ino], mode: Option<LockMode>) -> Vec<Op> {
    let (owner, pid, range) = (BORROWER, 0, LockRange::WHOLE);
    let request = |ino: Ino, kind: LockKind| LockRequest { ino, kind, owner, pid, range, mode };
    let requests = inos.iter().flat_map(|ino| KINDS.map(|kind| request(*ino, kind)));
    requests.map(|request| Op::Lock(SetLock { request, ticket: None })).collect()
}

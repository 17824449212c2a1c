//! Keeps track of the locks between the end of their session and the *verdict*, in which the
//! [reconnect](crate::reconnect) keeps or loses the locks of each process.
//!
//! Once the old session's replies have arrived, programs cannot change a lock until the verdict. The
//! reconnect never takes a file's turn, because the turn's holder may be waiting for the verdict.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::{FileLocks, Locks};
use crate::files::OpenFile;
use crate::journal::mutations::LockRow;
use crate::locks::history::{EndedLocks, PlainLock, WasHeld};
use okapifs_protocol::types::{Ino, LockKind, LockOwner, LockRequest, SessionId};
use okapifs_runtime::sometimes;

impl Locks {
    /// Waits for the verdict if one is pending, and returns the session that has the locks.
    pub(crate) async fn when_decided(&self) -> SessionId {
        self.session.when(|contact| contact.reconnecting_since().is_none()).await.session()
    }

    /// Returns true if a verdict is pending that could make this handle fail.
    pub(crate) fn is_undecided(&self, open: &OpenFile) -> bool {
        let has_lock = |file: Arc<FileLocks>| file.own.lock().handles().contains(&open.handle);
        self.session.reconnecting_since().is_some()
            && (self.find(open.file.ino).is_some_and(has_lock) || self.wal.would_fail(open.handle))
    }

    /// Waits until the outcome of every change that was sent is known and recorded.
    pub(crate) async fn when_answered(&self) {
        self.changing.closed().await;
    }

    /// Returns the requests that would take all the locks which programs hold.
    pub(crate) fn held_requests(&self) -> Vec<LockRequest> {
        let requests = self.held(|_| true).into_iter().map(|lock| LockRequest {
            ino: lock.ino,
            kind: lock.kind,
            owner: lock.owner,
            pid: lock.taker.map_or(0, |(pid, _)| pid),
            range: lock.range,
            mode: Some(lock.mode),
        });
        requests.collect()
    }

    /// Returns the files on which a lock of this mount has ended at or after `time`.
    pub(crate) fn ended_since(&self, time: Duration) -> Vec<(Ino, WasHeld, EndedLocks)> {
        let history = self.history.lock();
        history.since(time).map(|(ino, held, locks)| (ino, held, locks.clone())).collect()
    }

    /// Drops the locks of these processes, or all locks, and fails the handles through which they
    /// were taken. A lock whose process is unknown may belong to any of them.
    pub(crate) fn lost(&self, processes: Option<&BTreeSet<u32>>) {
        let files: Vec<_> =
            self.table.lock().iter().map(|(ino, file)| (*ino, Arc::clone(file))).collect();
        let is_meant = |file: &FileLocks, owner: (LockKind, LockOwner)| {
            let taker = file.takers.lock().get(&owner).map(|(pid, _)| *pid).filter(|pid| *pid != 0);
            processes.zip(taker).is_none_or(|(processes, pid)| processes.contains(&pid))
        };
        // A lost flock(2) lock alone does not concern SQLite.
        let concerns_sqlite = |(_, file): &(Ino, Arc<FileLocks>)| {
            file.own.lock().by_owner().any(|(owner, _)| {
                is_meant(file, owner) && (processes.is_none() || owner.0 == LockKind::Posix)
            })
        };
        if files.iter().any(concerns_sqlite) {
            sometimes!("a mount loses its locks");
            self.wal.fail_logs();
        }
        for (ino, file) in files {
            let mut own = file.own.lock();
            let lost = own.split_off(|owner| is_meant(&file, owner));
            let Some(session) = lost.latest_session() else { continue };
            self.note_ended(ino, session, &lost.all(), None);
            self.wal.note_lost(ino, &lost);
            for handle in lost.handles() {
                log::error!(
                    "inode {ino}: a program's lock was lost with the session; the program gets \
                     EIO, so restart it"
                );
                self.files.lose(handle);
            }
            self.session.journal.update(|rows| match own.is_empty() {
                true => rows.remove::<LockRow>(ino),
                false => rows.change(ino, |LockRow(recorded, _)| recorded.clone_from(&own)),
            });
        }
    }

    /// Adds locks to the history. Call this before they end, because the process may die then.
    /// `oldest_op` is when the oldest unsaved deferred operation was made.
    pub(super) fn note_ended(
        &self,
        ino: Ino,
        session: SessionId,
        locks: &[PlainLock],
        oldest_op: Option<Duration>,
    ) {
        if locks.is_empty() {
            return;
        }
        let (mut history, journal) = (self.history.lock(), &self.session.journal);
        let held = WasHeld { session, until: self.session.monotonic() };
        let oldest_unsaved = || match self.session.reconnecting_since() {
            // The replay has taken over the deferred operations.
            Some(_) => Duration::ZERO,
            None => [oldest_op, self.files.oldest_unsaved()]
                .into_iter()
                .flatten()
                .fold(held.until, Ord::min),
        };
        let ended = history.ended(ino, held, locks);
        if ended.is_long() {
            ended.prune(oldest_unsaved());
        }
        journal.update(|rows| {
            rows.put(ino, &held);
            rows.put(ino, &*ended);
        });
        if history.is_long() {
            for ino in history.prune(oldest_unsaved()) {
                journal.update(|rows| {
                    rows.remove::<WasHeld>(ino);
                    rows.remove::<EndedLocks>(ino);
                });
            }
        }
    }
}

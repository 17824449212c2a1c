//! File locking operations: flock(2) and fcntl(2).

use bincode::{Decode, Encode};

use super::{Fs, Handle};
use crate::locks::Granted;
use crate::locks::lmdb;
use crate::session::unpack;
use okapifs_protocol::types::{
    Conflict, Errno, Ino, LockKind, LockMode, LockOwner, LockRange, LockRequest, SessionId,
};
use okapifs_protocol::wire::queries::{Answer, Query};

/// A program's request to lock or unlock a file; see [`LockRequest`].
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub struct Lock {
    /// The kind of lock.
    pub kind: LockKind,
    /// The lock's owner.
    pub owner: LockOwner,
    /// The calling process.
    pub pid: u32,
    /// The byte range.
    pub range: LockRange,
    /// The lock mode; `None` unlocks.
    pub mode: Option<LockMode>,
}

impl Fs {
    /// Returns the first lock that conflicts with `lock`. Its `pid` is 0 if the process is on
    /// another host.
    pub async fn get_lock(&self, handle: Handle, lock: Lock) -> Result<Option<Conflict>, Errno> {
        loop {
            // During a reconnect, this mount's locks would appear to be free or have another owner.
            let session = self.locks.when_decided().await;
            let found = self.get_lock_in(session, handle, lock).await;
            if self.session.id() == session {
                return found;
            }
        }
    }

    async fn get_lock_in(
        &self,
        session: SessionId,
        handle: Handle,
        lock: Lock,
    ) -> Result<Option<Conflict>, Errno> {
        let (_, ino) = self.file_of(handle)?;
        if ino.is_past() {
            return Ok(None);
        }
        let request = lock.request(ino);
        self.locks.make_way(&request).await;
        self.locks.settle(ino).await;
        let is_guarded = self.guards_wal() && self.locks.wal.covers(&request);
        let mode = if is_guarded { Some(LockMode::Exclusive) } else { request.mode };
        let asked = LockRequest { mode, ..request };
        let found = match self.locks.test_delegated(session, &asked).await {
            Some(found) => found,
            None => {
                let query = Query::Lock { session, request: asked };
                unpack!(Answer::Lock, self.session.query(query).await)?
            }
        };
        let found = match found {
            Some(found) if is_guarded => self.locks.wal.report((session, handle), &request, found),
            found => found,
        };
        let shown_pid = |lock: &Conflict| if lock.session == session { lock.pid } else { 0 };
        Ok(found.map(|conflict| Conflict { pid: shown_pid(&conflict), ..conflict }))
    }

    /// Takes or releases a lock. On a conflict, waits if `wait` is set and otherwise fails with
    /// [`Errno::WouldBlock`]. Dropping the future cancels the wait and leaves the locks as they
    /// were, and so does dropping the result.
    pub async fn set_lock(&self, handle: Handle, lock: Lock, wait: bool) -> Result<Granted, Errno> {
        let (_, ino) = self.file_of(handle)?;
        // Only an exclusive lock could conflict, and snapshots refuse those.
        if ino.is_past() && lock.mode != Some(LockMode::Exclusive) {
            return Ok(self.locks.unrecorded(handle));
        }
        let request = lock.request(ino);
        match lmdb::is_join(&request) && self.may_be_lmdb_lock(handle).await {
            true => Box::pin(self.join_lmdb(handle, request, wait)).await,
            false => self.locks.set(handle, request, wait, self.guards_wal()).await,
        }
    }

    /// Releases all fcntl(2) locks that a process has on a file, because it has closed one of its
    /// descriptors.
    pub async fn drop_locks(&self, ino: Ino, owner: LockOwner) {
        self.locks.process_closes(ino, owner).await;
    }

    /// Returns true for the lock with which a process begins to use a SQLite database in WAL mode.
    pub fn joins_sqlite_index(&self, ino: Ino, lock: Lock) -> bool {
        self.locks.wal.covers(&lock.request(ino))
    }

    fn guards_wal(&self) -> bool {
        !self.started().view.no_wal_guard
    }
}

impl Lock {
    fn request(self, ino: Ino) -> LockRequest {
        let Self { kind, owner, pid, range, mode } = self;
        LockRequest { ino, kind, owner, pid, range, mode }
    }
}

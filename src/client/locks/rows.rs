//! The journal's rows for locks, and their restoration in a new process.

use std::sync::Arc;

use bincode::{Decode, Encode};
use futures::future::{join, join_all};

use super::{FileLocks, Granted, Locks};
use crate::fs::args::Handle;
use crate::journal::mutations::LockRow;
use crate::journal::tables;
use crate::locks::history::{EndedLocks, WasHeld};
use crate::locks::mirror::OwnLocks;
use crate::mutex::Mutex;
use okapifs_protocol::types::{Ino, LockOwner, LockRequest, SessionId};

/// A process that has closed a file, and whose fcntl(2) locks on it are not released yet.
#[derive(Debug, Encode, Decode)]
pub(super) struct ClosedOwner(pub(super) Ino, pub(super) LockOwner);

/// The steps that undo an attempt of a waiting program, until that program is told of its success.
/// The session is unused, but is part of the released format.
#[derive(Debug, Encode, Decode)]
pub(super) struct Undo(pub(super) SessionId, pub(super) Handle, pub(super) Vec<LockRequest>);

tables! {
    ClosedOwners: u64 => ClosedOwner,
    EndedLocks: Ino => EndedLocks,
    LockHistory: Ino => WasHeld,
    LockWaits: Ino => Undo,
}

impl Locks {
    /// Records a close under its request's number. The program may get its reply before its locks
    /// are released.
    pub fn record_close(&self, request: u64, ino: Ino, owner: LockOwner) {
        self.session.journal.put(request, &ClosedOwner(ino, owner));
    }

    /// Records a file's locks before a change. The journal applies the reply by itself.
    pub(super) fn record(&self, file: &FileLocks, ino: Ino, handle: Handle) {
        let own = file.own.lock();
        self.session.journal.put(ino, &LockRow(own.clone(), handle));
    }

    /// Restores the locks, and begins to release those of closed files.
    pub(crate) async fn inherit(self: &Arc<Self>) {
        let journal = &self.session.journal;
        for (ino, held) in journal.all() {
            let locks = journal.get(ino).unwrap_or_default();
            self.history.lock().restore(ino, held, locks);
        }
        let mut files = Vec::new();
        for (ino, LockRow(own, _)) in journal.all() {
            let file = Arc::new(FileLocks { own: Mutex::new(own), ..FileLocks::default() });
            self.table.lock().insert(ino, Arc::clone(&file));
            files.push((ino, file));
        }
        self.return_inherited().await;

        // A signal may have ended the wait. Otherwise the kernel sends the request again.
        for (ino, Undo(session, handle, undo)) in journal.all() {
            let (locks, file) = (Arc::clone(self), self.find(ino).unwrap_or_default());
            let turn = Some(Arc::clone(&file.order).lock_owned().await);
            drop(Granted { locks, file, turn, handle, session, undo });
        }
        let handles = files.into_iter().map(|(ino, file)| {
            let files = Arc::clone(&self.files);
            let closed = move |own: &mut OwnLocks| own.keep_open(|handle| files.is_open(handle));
            self.give_up(ino, file, None, closed)
        });
        let owners = journal.all::<ClosedOwner>().into_iter().map(|(row, closed)| {
            self.release_owner(self.find(closed.0).unwrap_or_default(), row, closed)
        });
        join(join_all(handles), join_all(owners)).await;
    }
}

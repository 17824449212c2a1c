//! Handlers for FUSE requests about flock(2) and fcntl(2) locks.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use fuser::{FileHandle, INodeNo, LockType, ReplyEmpty, ReplyLock, Request};

use super::adapter::Adapter;
use super::answer::answer;
use super::metrics::{Kind, Subject};
use super::mount_state::Shared;
use super::reply::{Delivery, Reply};
use super::translate::lock_mode;
use super::workarounds::handshake::LockWait;
use okapifs_client::fs::{Handle, Lock, Requester};
use okapifs_protocol::types::{Errno, Ino, LockKind, LockMode, LockOwner, LockRange};
use okapifs_runtime::system::proc;

/// Builds a lock from the arguments of a request.
pub(super) fn requested(
    kind: LockKind,
    owner: fuser::LockOwner,
    pid: u32,
    range: LockRange,
    mode: LockType,
) -> Lock {
    Lock { kind, owner: LockOwner(owner.0), pid, range, mode: lock_mode(mode) }
}

pub(super) fn get(
    on: &Adapter,
    by: &Request,
    (node, FileHandle(handle)): (INodeNo, FileHandle),
    lock: Lock,
    reply: ReplyLock,
) {
    let (ino, thread) = (on.ino(node), by.pid());
    on.begin(Kind::Lock.on(ino), by, reply, move |my, reply| async move {
        let found = requester(&my, thread, ino, lock).run(my.fs.get_lock(Handle(handle), lock));
        answer!(reply, found.await, |found| {
            reply.send(|reply| match found {
                None => reply.locked(0, 0, LockType::Unlock, 0),
                Some(found) => {
                    let mode = match found.mode {
                        LockMode::Shared => LockType::Read,
                        LockMode::Exclusive => LockType::Write,
                    };
                    reply.locked(found.range.start, found.range.end, mode, found.pid);
                }
            });
        });
    });
}

/// Acquires or releases a lock. Any signal interrupts the wait, as POSIX requires.
pub(super) fn set(
    on: &Adapter,
    by: &Request,
    (node, FileHandle(handle)): (INodeNo, FileHandle),
    lock: Lock,
    wait: bool,
    reply: ReplyEmpty,
) {
    let (unique, thread, handle) = (by.request_id().0, by.pid(), Handle(handle));
    let ino = on.ino(node);
    let set = move |my: Arc<Shared>, reply: Reply<ReplyEmpty>| async move {
        let (attempt, question) = (|| my.fs.set_lock(handle, lock, wait), reply.question());
        question.ends_at_signal.store(false, SeqCst);
        let setting = async {
            let was_delegated = my.fs.locks.is_delegated(ino);
            let granted = match wait && lock.mode.is_some() {
                true => {
                    let wait = LockWait { unique, thread, handle, lock };
                    my.pause.wait_for_lock(wait, question, attempt).await?
                }
                false => attempt().await?,
            };
            if lock.mode.is_some() && !(was_delegated && my.fs.locks.is_delegated(ino)) {
                my.tell_ends(ino, lock.pid).await;
            }
            Ok(granted)
        };
        let set = tokio::select! {
            biased;
            set = setting => set,
            () = reply.interrupted(), if wait => Err(Errno::Interrupted),
        };
        answer!(reply, set, |granted| {
            granted.announce();
            if reply.send(ReplyEmpty::ok) == Delivery::Taken {
                granted.keep();
            }
        });
    };
    on.begin(Subject { lock: lock.mode, ..Kind::Lock.on(ino) }, by, reply, |my, reply| {
        reply.question().ends_at_signal.store(wait && lock.mode.is_some(), SeqCst);
        requester(&my, thread, ino, lock).run(set(my, reply))
    });
}

fn requester(my: &Shared, thread: u32, ino: Ino, lock: Lock) -> Requester {
    // Samba may append its client's address to the name of a process.
    let is_server = |name: &str| matches!(name, "nfsd" | "lockd") || name.starts_with("smbd");
    let serves_sqlite_index = my.fs.joins_sqlite_index(ino, lock)
        && proc::stat(&proc::dir(thread)).is_some_and(|it| is_server(&it.comm));
    Requester { thread, serves_sqlite_index, ..Requester::default() }
}

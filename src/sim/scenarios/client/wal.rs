//! Scenarios of the locks with which SQLite opens a database in WAL mode.

use bytes::Bytes;

use super::harness::{Client, soon, until};
use super::locks::posix;
use crate::client::WalFile;
use crate::client::fs::{Handle, Lock, Place};
use crate::types::LockMode::{self, Exclusive, Shared};
use crate::types::{Errno, Ino, LockOwner, LockRange};
use crate::wire::metadata::Request;

stories! { a_wal_database_stays_on_one_mount:
    only_one_mount_gets_the_users_byte,
    a_user_that_skips_the_reset_cannot_be_the_first,
    the_guard_adds_no_request_to_a_commit,
    a_writer_that_lost_its_locks_can_do_no_harm,
}

const REFUSED: Result<(), Errno> = Err(Errno::WouldBlock);
const WRITER: u64 = 120;
const USERS: u64 = 128;

pub(super) fn byte(at: u64, owner: u64, mode: LockMode) -> Lock {
    Lock { range: LockRange { start: at, end: at }, ..posix(owner, mode) }
}

impl Client<'_> {
    async fn open_index(&self, ino: Ino) -> Handle {
        self.fs.locks.wal.mark(ino, WalFile::of(b"db-shm"));
        self.open(ino).await
    }

    async fn conflict(&self, handle: Handle, lock: Lock) -> Option<LockMode> {
        self.fs.get_lock(handle, lock).await.unwrap().map(|found| found.mode)
    }
}

async fn only_one_mount_gets_the_users_byte(client: &Client<'_>) {
    let ((ino, _), other) = (client.create().await, client.other());
    let (ours, theirs) = (client.open_index(ino).await, other.open_index(ino).await);
    for owner in [1, 2] {
        client.try_lock(ours, byte(USERS, owner, Shared)).await.unwrap();
    }
    assert_eq!(client.conflict(ours, byte(USERS, 3, Exclusive)).await, Some(Shared));
    assert_eq!(client.conflict(ours, byte(USERS, 3, Shared)).await, None);
    for mode in [Shared, Exclusive] {
        assert_eq!(other.conflict(theirs, byte(USERS, 9, mode)).await, Some(Exclusive));
    }
    for waits in [false, true] {
        let set = other.fs.set_lock(theirs, byte(USERS, 9, Shared), waits);
        assert_eq!(soon(set).await.map(drop), REFUSED);
    }
    other.try_lock(theirs, posix(9, Shared)).await.expect("other ranges are ordinary");
    other.fs.drop_locks(ino, LockOwner(9)).await;
    client.fs.release(ours).await;
    other.try_lock(theirs, byte(USERS, 9, Shared)).await.unwrap();
}

async fn a_user_that_skips_the_reset_cannot_be_the_first(client: &Client<'_>) {
    let (ino, holder) = client.create().await;
    let (old, new) = (client.open_index(ino).await, client.open_index(ino).await);
    client.try_lock(holder, byte(USERS, 1, Shared)).await.unwrap();
    // Old versions of SQLite try the write lock, and new ones ask first.
    assert_eq!(client.try_lock(old, byte(USERS, 2, Exclusive)).await, REFUSED);
    assert_eq!(client.conflict(new, byte(USERS, 2, Exclusive)).await, Some(Shared));
    client.fs.release(holder).await;
    for handle in [old, new] {
        assert_eq!(client.try_lock(handle, byte(USERS, 2, Shared)).await, REFUSED);
    }
    for mode in [Exclusive, Shared] {
        client.try_lock(old, byte(USERS, 2, mode)).await.unwrap();
    }
}

async fn the_guard_adds_no_request_to_a_commit(client: &Client<'_>) {
    let ((index, _), (_, plain)) = (client.create().await, client.create().await);
    let sent = || client.tap.count(|call| !matches!(call, Request::Renew(_)));
    let requests = async |handle| {
        let (before, writer) = (sent(), byte(WRITER, 1, Exclusive));
        client.conflict(handle, byte(USERS, 1, Exclusive)).await;
        let opening = [byte(USERS, 1, Exclusive), byte(USERS, 1, Shared), byte(USERS, 2, Shared)];
        for lock in opening.into_iter().chain([writer, Lock { mode: None, ..writer }]) {
            client.try_lock(handle, lock).await.unwrap();
        }
        sent() - before
    };
    assert_eq!(requests(client.open_index(index).await).await, requests(plain).await);
}

async fn a_writer_that_lost_its_locks_can_do_no_harm(old: &Client<'_>) {
    let dir = old.make_directory().await;
    let (_, database) = old.create_in(dir, "db").await;
    let (log_ino, log) = old.create_in(dir, "db-wal").await;
    let (ino, _) = old.create_in(dir, "db-shm").await;
    old.fs.locks.wal.mark(log_ino, WalFile::of(b"db-wal"));
    let (writer, reader) = (old.open_index(ino).await, old.open_index(ino).await);
    old.try_lock(database, posix(1, Shared)).await.unwrap();
    old.try_lock(writer, byte(USERS, 1, Shared)).await.unwrap();
    old.try_lock(writer, byte(WRITER, 1, Exclusive)).await.unwrap();
    old.try_lock(reader, byte(USERS, 2, Shared)).await.unwrap();

    // Each process gets the guard's state from the journal.
    let (evicted, client) = (old.successor().await, old.successor().await);
    old.hand_over(&evicted, async {}).await;
    evicted.evict().await;
    until(|| evicted.fs.check_handle(writer).is_err()).await;
    evicted.hand_over(&client, async {}).await;

    let frame = Bytes::from_static(b"frame");
    assert_eq!(client.fs.write(log, Place::At(0), frame, false).await, Err(Errno::Io));
    let next = client.open(ino).await;
    assert_eq!(client.try_lock(next, byte(USERS, 3, Exclusive)).await, REFUSED);
    client.fs.release(writer).await;
    client.try_lock(next, byte(USERS, 3, Exclusive)).await.unwrap();
    for name in [b"db-shm", b"db-wal"] {
        assert_eq!(client.fs.unlink(dir, name).await, Err(Errno::Io));
    }
    client.fs.release(database).await;
    client.fs.unlink(dir, b"db-wal").await.unwrap();
}

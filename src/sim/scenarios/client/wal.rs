//! Scenarios of the locks with which SQLite opens a database in WAL mode, and of its journals.

use bytes::Bytes;
use tokio::join;

use super::harness::{Client, READ_WRITE, calm_down, soon, until};
use super::locks::posix;
use super::tap::{Stage, ops};
use crate::cluster::Shape;
use crate::mount_setup::MountSetup;
use crate::programs::{ROOT, new_inode};
use crate::run::scenario;
use crate::setup;
use okapifs_client::WalFile;
use okapifs_client::fs::{Handle, Lock, OpenMode, Place};
use okapifs_protocol::types::LockMode::{self, Exclusive, Shared};
use okapifs_protocol::types::{Errno, FileKind, Ino, LockOwner, LockRange};
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::{Op, RenameMode};

stories! { a_wal_database_stays_on_one_mount:
    only_one_mount_gets_the_users_byte,
    a_user_that_skips_the_reset_cannot_be_the_first,
    the_guard_adds_no_request_to_a_commit,
    a_writer_that_lost_its_locks_can_do_no_harm,
}

stories! { a_loser_cannot_change_the_winners_journal:
    a_journal_is_refused_until_the_lost_writer_closes,
    a_lost_reader_does_not_block_the_journal,
    a_lost_readers_second_connection_cannot_become_a_writer,
    a_journal_that_was_created_before_the_outage_is_not_opened_after_it,
}

const JOURNAL: &[u8] = b"db-journal";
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

    /// Ends the session, lets another mount lock the file briefly, and waits for the reconnect.
    async fn lose_lock_on(&self, ino: Ino) {
        let ended = self.fs.session_id();
        self.evict_and(self.take_elsewhere(ino, posix(9, Exclusive))).await;
        until(|| self.fs.session_id() != ended && self.fs.session.is_working()).await;
    }

    /// Locks a new file `db` in a directory that is not delegated. Returns both, and the handle.
    async fn locked_database(&self, mode: LockMode) -> (Ino, Ino, Handle) {
        let dir = self.make_directory().await;
        let (ino, handle) = self.create_in(dir, "db").await;
        self.try_lock(handle, posix(1, mode)).await.unwrap();
        self.other().fs.lookup(dir, b"db").await.unwrap();
        (dir, ino, handle)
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
    let sent = || client.tap.count(|call| !matches!(call, Request::TimedRenew { .. }));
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
    let (database_ino, database) = old.create_in(dir, "db").await;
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
    evicted.lose_lock_on(database_ino).await;
    assert_eq!(evicted.fs.check_handle(writer), Err(Errno::Io));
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

async fn a_journal_is_refused_until_the_lost_writer_closes(old: &Client<'_>) {
    let (dir, database, writer) = old.locked_database(Exclusive).await;
    let (ino, journal) = old.create_in(dir, "db-journal").await;
    old.fs.locks.wal.learn_name(ino, (dir, JOURNAL));
    old.fs.sync_all().await.unwrap();
    old.lose_lock_on(database).await;
    let client = old.successor().await;
    old.hand_over(&client, async {}).await;

    let (fs, (unrelated, _)) = (&client.fs, client.create_in(dir, "other-journal").await);
    let changes = [
        fs.write(journal, Place::At(0), Bytes::from_static(b"page"), false).await.map(drop),
        fs.open(ino, READ_WRITE).await.map(drop),
        client.truncate(ino, 0).await.map(drop),
        fs.create(ROOT, dir, JOURNAL, 0o644, READ_WRITE).await.map(drop),
        fs.make(ROOT, dir, JOURNAL, new_inode(FileKind::Regular)).await.map(drop),
        fs.link(unrelated, dir, JOURNAL).await.map(drop),
        fs.rename(dir, JOURNAL, dir, b"moved", RenameMode::Replace).await,
        fs.rename(dir, b"other-journal", dir, JOURNAL, RenameMode::Replace).await,
        fs.unlink(dir, JOURNAL).await,
        fs.create(ROOT, dir, b"db-wal", 0o644, READ_WRITE).await.map(drop),
    ];
    assert_eq!(changes, [Err(Errno::Io); 10]);
    assert_eq!(fs.handles_of(ino), [journal], "a refused open leaves no handle");
    fs.open(ino, OpenMode { write: false, ..READ_WRITE }).await.expect("reading does no harm");
    fs.release(writer).await;
    client.open(ino).await;
    fs.unlink(dir, JOURNAL).await.unwrap();
}

async fn a_lost_reader_does_not_block_the_journal(client: &Client<'_>) {
    let (dir, database, _) = client.locked_database(Shared).await;
    client.lose_lock_on(database).await;
    client.create_in(dir, "db-journal").await;
    client.fs.unlink(dir, JOURNAL).await.unwrap();
}

async fn a_lost_readers_second_connection_cannot_become_a_writer(old: &Client<'_>) {
    let (_, database, _) = old.locked_database(Shared).await;
    let earlier = old.open(database).await;
    old.lose_lock_on(database).await;
    let client = old.successor().await;
    old.hand_over(&client, async {}).await;
    let later = client.open(database).await;
    for connection in [earlier, later] {
        assert_eq!(client.try_lock(connection, byte(1, 1, Exclusive)).await, Err(Errno::Io));
    }
    client.try_lock(later, byte(2, 2, Exclusive)).await.expect("another process has lost nothing");
    client.fs.drop_locks(database, LockOwner(1)).await;
    client.try_lock(later, byte(1, 1, Exclusive)).await.unwrap();
}

/// The reply arrives after the verdict, which therefore finds no handle to fail.
async fn a_journal_that_was_created_before_the_outage_is_not_opened_after_it(client: &Client<'_>) {
    let (dir, database, _) = client.locked_database(Exclusive).await;
    let reply =
        client.tap.hold(Stage::Reply, |call| ops(call).any(|op| matches!(op, Op::Create(_))));
    let outage = async {
        let _reply = soon(reply).await;
        client.lose_lock_on(database).await;
    };
    let created = join!(outage, client.fs.create(ROOT, dir, JOURNAL, 0o644, READ_WRITE)).1;
    assert_eq!(created.map(drop), Err(Errno::Io));
}

#[test]
fn a_client_learns_no_name_outside_its_subtree() {
    scenario(Shape::SMALL, async |cluster| {
        let restricted = MountSetup { has_subtree: true, ..MountSetup::default() };
        let home = setup::apply(cluster, &[MountSetup::default(), restricted]).await.unwrap();
        calm_down(cluster).await;
        Client::with_policy_of(cluster, "mount-2", "restricted", async |client| {
            let (owner, file) = (&client.other().fs, new_inode(FileKind::Regular));
            let ino = owner.make(ROOT, Ino::ROOT, b"secret", file).await.unwrap().ino;
            owner.link(ino, home, b"db-shm").await.unwrap();
            assert_eq!(owner.first_name(ino).await, Ok(Some((Ino::ROOT, b"secret".to_vec()))));
            assert_eq!(client.fs.first_name(ino).await, Ok(None));
            owner.unlink(Ino::ROOT, b"secret").await.unwrap();
            assert_eq!(client.fs.first_name(ino).await, Ok(Some((home, b"db-shm".to_vec()))));
        })
        .await;
    });
}

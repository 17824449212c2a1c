//! Scenarios in which a mount returns with locks, after the monitors have ended its session.

use std::time::Duration;

use futures::future::{Either, join_all, select, select_all};
use futures::{FutureExt, TryFutureExt};
use tokio::join;
use tokio::time::{sleep, timeout};

use super::harness::{Client, soon, until, waits};
use super::locks::{flock, is_lock, posix};
use super::tap::{Held, Stage, ops};
use super::wal::byte;
use okapifs_client::WalFile;
use okapifs_client::fs::{Handle, Lock};
use okapifs_protocol::types::LockMode::{Exclusive, Shared};
use okapifs_protocol::types::{Errno, Ino, LockOwner};
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::Op;

stories! { a_returning_mount_reclaims_its_locks:
    held_locks_return_to_their_owners,
    only_a_conflict_takes_a_lock,
    the_lost_reply_to_a_lock_call_is_applied,
    a_lock_with_a_lost_reply_can_be_taken,
    a_waiter_keeps_waiting_for_a_kept_lock,
    the_replay_borrows_exactly_the_released_locks,
    a_taken_lock_costs_only_the_changes_before_its_release,
    removing_a_lock_file_breaks_only_the_locks_of_other_mounts,
    the_later_of_two_absent_holders_keeps_the_lock,
    a_long_history_keeps_the_lock_of_a_deferred_operation,
}

stories! { a_mount_keeps_all_its_locks_or_none:
    one_taken_lock_costs_all,
    one_lost_change_costs_all_locks,
    a_lock_can_be_broken_during_the_replay,
    a_lock_can_be_taken_during_a_second_outage,
}

stories! { calls_wait_until_the_mount_knows_whether_it_keeps_its_locks:
    reads_and_getlk_wait_for_the_verdict,
}

stories! { a_reconnect_restores_no_lock_of_a_dead_program:
    a_release_is_repeated_in_the_next_session,
    a_release_waits_for_the_verdict,
    an_undo_takes_no_lost_lock_again,
    taking_a_dead_programs_lock_costs_nothing,
    a_release_waits_for_the_dead_programs_write,
}

stories! { okapifs_sync_reports_each_loss_once:
    directory_syncs_hide_no_loss,
    a_taken_lock_is_a_loss,
}

/// The ways in which the lock of a dying program ends.
#[derive(Clone, Copy, Debug)]
enum Exit {
    ProcessCloses,
    LastClose,
    MissesTheReply,
}

const EXITS: [Exit; 3] = [Exit::ProcessCloses, Exit::LastClose, Exit::MissesTheReply];
/// The reply that lends the locks to the replay, and the request and the reply that restore them.
const MOMENTS: [&[Stage]; 3] =
    [&[Stage::Reply], &[Stage::Request, Stage::Request], &[Stage::Reply, Stage::Reply]];

impl Client<'_> {
    /// Makes the other mount take a lock and release it. It must not have to wait.
    pub(super) async fn take_elsewhere(&self, ino: Ino, lock: Lock) {
        assert_eq!(self.try_elsewhere(ino, lock).await, Ok(()), "{lock:?}");
    }

    async fn try_elsewhere(&self, ino: Ino, lock: Lock) -> Result<(), Errno> {
        let other = self.other();
        let handle = other.open(ino).await;
        let taken = timeout(Duration::from_secs(2), other.try_lock(handle, lock)).await;
        other.fs.release(handle).await;
        taken.expect("an absent mount delays no lock")
    }

    /// Creates a file that contains "old", and locks it.
    async fn locked(&self, lock: Lock) -> (Ino, Handle) {
        let (ino, handle) = self.synced(b"old").await;
        self.try_lock(handle, lock).await.unwrap();
        (ino, handle)
    }

    async fn unlock(&self, handle: Handle, lock: Lock) -> Result<(), Errno> {
        self.try_lock(handle, Lock { mode: None, ..lock }).await
    }

    async fn reconnect(&self) {
        soon(self.fs.session.renew()).await;
        soon(self.fs.session.when_reconnected()).await;
    }

    async fn outage(&self, meanwhile: impl Future) {
        self.evict_and(meanwhile).await;
        self.reconnect().await;
    }

    /// Like [`Self::outage`], but stops the reconnect at the last of these messages of `Reclaim`.
    async fn outage_until(&self, stages: &[Stage], meanwhile: impl Future) -> Held {
        let is_reclaim = |call: &Request| ops(call).any(|op| matches!(op, Op::Reclaim { .. }));
        let mut traps = Vec::from_iter(stages.iter().map(|at| self.tap.hold(*at, is_reclaim)));
        let last = traps.pop().unwrap();
        drop(traps);
        self.evict_and(meanwhile).await;
        soon(last).await
    }

    /// Locks a new file. Returns the file, and a future in which the lock's program dies.
    async fn doomed(&self, exit: Exit) -> (Ino, impl Future<Output = ()>) {
        let (ino, handle) = self.create().await;
        let mut granted = Some(self.fs.set_lock(handle, posix(1, Exclusive), true).await.unwrap());
        if !matches!(exit, Exit::MissesTheReply) {
            granted.take().unwrap().keep();
        }
        (ino, async move {
            match exit {
                Exit::ProcessCloses => self.fs.drop_locks(ino, LockOwner(1)).await,
                Exit::LastClose => self.fs.release(handle).await,
                Exit::MissesTheReply => drop(granted),
            }
        })
    }

    /// Checks that the file's lock is released, and that another reconnect does not bring it back.
    async fn assert_released(&self, ino: Ino) {
        self.reconnect().await;
        until(|| self.holders(ino).is_empty()).await;
        sleep(Duration::from_millis(100)).await;
        self.outage(async {}).await;
        assert_eq!(self.holders(ino), []);
    }
}

async fn held_locks_return_to_their_owners(client: &Client<'_>) {
    let (ino, handle) = client.locked(flock(1, Shared)).await;
    client.write(handle, 0, b"new").await;
    // The second exclusive lock earns the delegation, so the monitors never see the later ones.
    for (at, owner, mode) in [(0, 2, Exclusive), (1, 3, Exclusive), (2, 4, Shared), (2, 5, Shared)]
    {
        client.try_lock(handle, byte(at, owner, mode)).await.unwrap();
    }
    client.unlock(handle, byte(0, 2, Exclusive)).await.unwrap();
    let other = client.other();
    for _ in 0..2 {
        let look = async {
            let found = other.fs.get_lock(other.open(ino).await, posix(9, Exclusive)).await;
            assert!(found.unwrap().is_none());
        };
        client.outage(look).await;
        assert_eq!(client.holders(ino), [(1, Shared), (3, Exclusive), (4, Shared), (5, Shared)]);
    }
    client.fs.fsync(handle).await.unwrap();
    other.check(ino, b"new").await;
    client.fs.release(handle).await;
    assert_eq!(client.holders(ino), []);
}

async fn only_a_conflict_takes_a_lock(client: &Client<'_>) {
    let cases = [
        (flock(1, Shared), flock(9, Shared), true),
        (flock(1, Shared), flock(9, Exclusive), false),
        (flock(1, Exclusive), flock(9, Shared), false),
        (flock(1, Exclusive), posix(9, Exclusive), true),
        (byte(0, 1, Exclusive), byte(1, 9, Exclusive), true),
        (posix(1, Shared), byte(1, 9, Shared), true),
        (posix(1, Shared), byte(1, 9, Exclusive), false),
        (posix(1, Exclusive), byte(1, 9, Shared), false),
    ];
    for (ours, theirs, is_kept) in cases {
        let (ino, handle) = client.locked(ours).await;
        client.write(handle, 0, b"new").await;
        client.outage(client.take_elsewhere(ino, theirs)).await;
        assert_eq!(client.fs.fsync(handle).await.is_ok(), is_kept, "{ours:?} and {theirs:?}");
        assert_eq!(client.holders(ino).len(), usize::from(is_kept));
        client.other().check(ino, if is_kept { b"new" } else { b"old" }).await;
        client.fs.release(handle).await;
    }
}

async fn the_lost_reply_to_a_lock_call_is_applied(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    let evict = client.evict_at(Stage::Reply, is_lock);
    assert_eq!(join!(evict, client.try_lock(handle, posix(1, Exclusive))).1, Ok(()));
    client.fs.locks.return_delegations().await;
    assert_eq!(client.holders(ino), [(1, Exclusive)]);

    // The lock was free when the other mount took it, however late the mount learns that.
    let is_question = |call: &Request| matches!(call, Request::OldReplies { .. });
    let (reply, question) =
        (client.tap.hold(Stage::Reply, is_lock), client.tap.hold(Stage::Request, is_question));
    let evict = async {
        let reply = reply.await;
        client.evict_and(client.take_elsewhere(ino, posix(9, Exclusive))).await;
        reply.lose();
        let _question = question.await;
        sleep(Duration::from_millis(500)).await;
    };
    assert_eq!(join!(evict, client.unlock(handle, posix(1, Exclusive))).1, Ok(()));
    client.fs.fsync(handle).await.unwrap();
    assert_eq!(client.holders(ino), []);
}

async fn a_lock_with_a_lost_reply_can_be_taken(client: &Client<'_>) {
    let ((ino, handle), other) = (client.create().await, client.other());
    let (theirs, reply) = (other.open(ino).await, client.tap.hold(Stage::Reply, is_lock));
    let evict = async {
        let reply = reply.await;
        client.evict_and(other.try_lock(theirs, posix(9, Exclusive))).await;
        reply.lose();
    };
    join!(evict, client.try_lock(handle, posix(1, Exclusive))).1.unwrap_err();
    assert_eq!(client.holders(ino), [(9, Exclusive)]);
}

async fn a_waiter_keeps_waiting_for_a_kept_lock(client: &Client<'_>) {
    let (ino, holder) = client.locked(posix(1, Exclusive)).await;
    let waiting = client.queue_for(client.open(ino).await, posix(2, Exclusive)).await;
    let outage = Box::pin(client.outage(async {}));
    let Either::Left(((), mut waiting)) = select(outage, waiting).await else {
        panic!("the waiter has overtaken the holder")
    };
    waits(&mut waiting).await;
    client.fs.release(holder).await;
    soon(waiting).await.unwrap();
}

async fn the_replay_borrows_exactly_the_released_locks(client: &Client<'_>) {
    let ((ino, handle), (data, writer)) =
        (client.locked(byte(0, 1, Shared)).await, client.create().await);
    client.write(writer, 0, b"new").await;
    client.fs.release(handle).await;
    let borrowed = client.outage_until(&[Stage::Reply], async {}).await;
    for free in [byte(0, 9, Shared), byte(1, 9, Exclusive), flock(9, Exclusive)] {
        client.take_elsewhere(ino, free).await;
    }
    assert_eq!(client.try_elsewhere(ino, byte(0, 9, Exclusive)).await, Err(Errno::WouldBlock));
    drop(borrowed);
    client.fs.fsync(writer).await.unwrap();
    assert_eq!(client.holders(ino), []);
    client.other().check(data, b"new").await;
}

async fn a_taken_lock_costs_only_the_changes_before_its_release(client: &Client<'_>) {
    let (early, late) = (client.synced(b"old").await, client.synced(b"old").await);
    let (ino, handle) = client.locked(byte(0, 1, Exclusive)).await;
    for ((_, writer), lock) in [(early, byte(0, 1, Exclusive)), (late, byte(5, 1, Shared))] {
        client.try_lock(handle, lock).await.unwrap();
        client.write(writer, 0, b"new").await;
        client.unlock(handle, lock).await.unwrap();
    }
    client.outage(client.take_elsewhere(ino, byte(0, 9, Shared))).await;
    assert_eq!(client.parked(early.0), b"new");
    client.other().check(early.0, b"old").await;
    client.other().check(late.0, b"new").await;
}

async fn a_long_history_keeps_the_lock_of_a_deferred_operation(client: &Client<'_>) {
    let lock = flock(1, Exclusive);
    // The history is pruned when it reaches 1,024 files.
    join_all((0..1022).map(|_| async {
        let handle = client.create().await.1;
        client.try_lock(handle, lock).await.unwrap();
        client.unlock(handle, lock).await.unwrap();
    }))
    .await;
    let ((taken, first), (_, second)) = (client.locked(lock).await, client.locked(lock).await);
    let dir = client.make_directory().await;
    client.tap.is_paused.send_replace(true);
    let made = client.make_deferred(dir, "name").await;
    let exits = async {
        for handle in [first, second] {
            client.fs.release(handle).await;
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(1), exits).await.expect("a release does not wait");
    client.outage(client.take_elsewhere(taken, flock(9, Exclusive))).await;
    assert_eq!(client.stored(made), None);
}

async fn removing_a_lock_file_breaks_only_the_locks_of_other_mounts(client: &Client<'_>) {
    let other = client.other();
    let ((data, writer), dir) = (client.create().await, other.make_directory().await);
    let (ino, handle) = client.create_in(dir, "lock").await;
    client.try_lock(handle, flock(1, Exclusive)).await.unwrap();
    client.write(writer, 0, b"new").await;
    client.fs.unlink(dir, b"lock").await.unwrap();
    client.fs.release(handle).await;
    client.outage(until(|| client.stored(ino).is_none())).await;
    client.fs.fsync(writer).await.unwrap();

    let (_, handle) = client.create_in(dir, "lock").await;
    client.try_lock(handle, flock(1, Exclusive)).await.unwrap();
    client.write(writer, 0, b"bad").await;
    client.outage(other.fs.unlink(dir, b"lock")).await;
    assert_eq!(client.fs.check_handle(handle), Err(Errno::Io));
    other.check(data, b"new").await;
}

async fn the_later_of_two_absent_holders_keeps_the_lock(first: &Client<'_>) {
    Client::with(first.cluster, "second", async |second| {
        for mode in [Shared, Exclusive] {
            let (ino, ours) = first.locked(flock(1, mode)).await;
            let theirs = second.open(ino).await;
            let meanwhile = async {
                second.try_lock(theirs, flock(2, mode)).await.unwrap();
                let first_returns = async {
                    first.tap.is_paused.send_replace(false);
                    first.reconnect().await;
                };
                second.outage(first_returns).await;
            };
            first.evict_and(meanwhile).await;
            assert_eq!(first.fs.fsync(ours).await.is_ok(), mode == Shared);
            assert_eq!(second.holders(ino).last(), Some(&(2, mode)));
        }
    })
    .await;
}

async fn one_taken_lock_costs_all(client: &Client<'_>) {
    let (taken, _) = client.locked(posix(1, Shared)).await;
    lose_an_intact_lock(client, client.take_elsewhere(taken, posix(9, Exclusive))).await;
}

async fn one_lost_change_costs_all_locks(client: &Client<'_>) {
    let (changed, writer) = client.synced(b"old").await;
    client.write(writer, 0, b"new").await;
    lose_an_intact_lock(client, client.other().truncate(changed, 0)).await;
}

/// The lock must be gone before a waiting call continues.
async fn lose_an_intact_lock(client: &Client<'_>, conflict: impl Future) {
    let (ino, handle) = client.create().await;
    client.try_lock(handle, posix(1, Shared)).await.unwrap();
    client.evict_and(conflict).await;
    assert_eq!(client.try_lock(handle, posix(1, Exclusive)).await, Err(Errno::Io));
    client.reconnect().await;
    assert_eq!(client.holders(ino), []);
}

/// A borrowed lock does not keep another mount from removing its file.
async fn a_lock_can_be_broken_during_the_replay(client: &Client<'_>) {
    let (_, handle) = client.create_in(Ino::ROOT, "stale").await;
    client.try_lock(handle, flock(1, Exclusive)).await.unwrap();
    let borrowed = client.outage_until(&[Stage::Reply], async {}).await;
    soon(client.other().fs.unlink(Ino::ROOT, b"stale")).await.unwrap();
    drop(borrowed);
    client.reconnect().await;
    assert_eq!(client.fs.check_handle(handle), Err(Errno::Io));
}

async fn a_lock_can_be_taken_during_a_second_outage(client: &Client<'_>) {
    for moment in MOMENTS {
        let (ino, handle) = client.locked(posix(1, Shared)).await;
        let message = client.outage_until(moment, async {}).await;
        client.evict_and(client.take_elsewhere(ino, posix(9, Exclusive))).await;
        message.lose();
        client.reconnect().await;
        assert_eq!((client.fs.check_handle(handle), client.holders(ino)), (Err(Errno::Io), vec![]));
    }
}

async fn reads_and_getlk_wait_for_the_verdict(client: &Client<'_>) {
    let fs = &client.fs;
    let (ino, handle) = client.locked(posix(1, Shared)).await;
    let (log_ino, log) = client.synced(b"old").await;
    fs.locks.wal.mark(log_ino, Some(WalFile::Log));
    for (theirs, verdict) in [(Shared, Ok(())), (Exclusive, Err(Errno::Io))] {
        let meanwhile = client.take_elsewhere(ino, posix(9, theirs));
        let reclaim = client.outage_until(&[Stage::Request], meanwhile).await;
        // A handle without a lock fills the cache.
        soon(client.check(ino, b"old")).await;
        assert!(fs.try_read(handle, 0, 3).is_none());
        let mut calls = [
            fs.read(handle, 0, 3).map_ok(drop).boxed(),
            fs.read(log, 0, 3).map_ok(drop).boxed(),
            fs.get_lock(handle, posix(1, Exclusive)).map_ok(|it| assert!(it.is_none())).boxed(),
        ];
        waits(select_all(&mut calls)).await;
        drop(reclaim);
        assert_eq!(soon(join_all(calls)).await, [verdict; 3]);
    }
}

async fn a_release_is_repeated_in_the_next_session(client: &Client<'_>) {
    for exit in EXITS {
        let (ino, death) = client.doomed(exit).await;
        client.evict_and(death).await;
        client.assert_released(ino).await;
    }
}

async fn taking_a_dead_programs_lock_costs_nothing(client: &Client<'_>) {
    let (_, unrelated) = client.locked(posix(1, Shared)).await;
    for exit in EXITS {
        let (ino, death) = client.doomed(exit).await;
        client.outage(death.then(|()| client.take_elsewhere(ino, posix(9, Exclusive)))).await;
        assert_eq!(client.fs.check_handle(unrelated), Ok(()), "{exit:?}");
    }
}

async fn a_release_waits_for_the_dead_programs_write(client: &Client<'_>) {
    let (ino, handle) = client.locked(posix(1, Exclusive)).await;
    let reclaim = client.outage_until(&[Stage::Request], async {}).await;
    let mut write = Box::pin(client.write(handle, 0, b"new"));
    waits(&mut write).await;
    client.fs.drop_locks(ino, LockOwner(1)).await;
    drop(reclaim);
    client.reconnect().await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(client.holders(ino), [(1, Exclusive)]);
    soon(write).await;
    client.assert_released(ino).await;
}

/// Undoing the exclusive lock would restore the shared one.
async fn an_undo_takes_no_lost_lock_again(client: &Client<'_>) {
    let (ino, handle) = client.locked(posix(1, Shared)).await;
    let undelivered = client.fs.set_lock(handle, posix(1, Exclusive), true).await.unwrap();
    client.outage(client.take_elsewhere(ino, posix(9, Exclusive))).await;
    drop(undelivered);
    until(|| client.fs.locks.are_at_rest()).await;
    assert_eq!(client.holders(ino), []);
}

async fn a_release_waits_for_the_verdict(client: &Client<'_>) {
    for exit in EXITS {
        for moment in MOMENTS {
            let (ino, death) = client.doomed(exit).await;
            let message = client.outage_until(moment, async {}).await;
            join!(soon(death), sleep(Duration::from_millis(100)));
            drop(message);
            client.assert_released(ino).await;
        }
    }
}

async fn a_taken_lock_is_a_loss(client: &Client<'_>) {
    let (ino, _) = client.locked(flock(1, Exclusive)).await;
    client.outage(client.take_elsewhere(ino, flock(9, Shared))).await;
    for expected in [Err(Errno::Io), Ok(())] {
        assert_eq!(client.fs.sync_and_report(|| true).await, expected);
    }
}

/// SQLite syncs its directory, and ignores the result.
async fn directory_syncs_hide_no_loss(client: &Client<'_>) {
    let (fs, other) = (&client.fs, client.other());
    let assert_reported = async |dir| {
        for expected in [Err(Errno::Io), Ok(())] {
            assert_eq!(fs.sync_directory(dir).await, expected);
        }
        for expected in [Err(Errno::Io), Ok(())] {
            assert_eq!(fs.sync_and_report(|| true).await, expected);
        }
    };
    let (ino, handle) = client.synced(b"old").await;
    client.write(handle, 0, b"new").await;
    client.outage(other.truncate(ino, 0)).await;
    assert_reported(Ino::ROOT).await;

    let dir = client.make_directory().await;
    client.tap.is_paused.send_replace(true);
    client.make_deferred(dir, "name").await;
    client.outage(other.create_in(dir, "name")).await;
    assert_reported(dir).await;
}

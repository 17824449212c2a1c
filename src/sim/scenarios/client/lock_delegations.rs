//! Scenarios in which a mount decides a file's locks itself.

use std::time::Duration;

use futures::future::{Either, select};
use tokio::join;
use tokio::time::sleep;

use super::harness::{Client, soon, waits};
use super::tap::{Held, Stage, ops};
use super::wal::byte;
use okapifs_client::fs::{Handle, Lock};
use okapifs_monitor::namespace::locks;
use okapifs_protocol::types::LockMode::{Exclusive, Shared};
use okapifs_protocol::types::limits::DELEGATED_LOCKS_MAX;
use okapifs_protocol::types::{Errno, Ino, LockOwner};
use okapifs_protocol::wire::activity::Scope;
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::Op;
use okapifs_tools::activity::who::Who;

stories! { delegated_locks_behave_like_ordinary_ones:
    a_lock_call_waits_for_the_deferred_operations,
    getlk_finds_the_locks_of_a_delegation,
    a_busy_mount_stops_granting_locks_when_it_is_cut_off,
    locks_that_outgrow_a_delegation_are_kept,
    who_shows_delegated_locks_once_and_recalls_nothing,
    a_recall_may_overtake_the_delegation,
    a_deadlock_across_delegated_files_is_detected,
    an_upgrade_waits_for_a_requested_delegation,
    an_upgrade_returns_a_held_delegation,
    an_upgrade_waits_for_a_return,
    a_lock_fails_if_the_creation_before_it_is_lost,
}

impl Client<'_> {
    /// Creates a file on which owner 1 locks bytes 0 to 2. The monitors do not know of byte 2.
    async fn delegated(&self) -> (Ino, Handle) {
        let (ino, handle) = self.create().await;
        for at in 0..3 {
            self.try_lock(handle, byte(at, 1, Exclusive)).await.unwrap();
        }
        assert!(self.are_locks_delegated(ino));
        (ino, handle)
    }

    fn are_locks_delegated(&self, ino: Ino) -> bool {
        self.cluster.newest(|state| locks::delegate_of(state, ino)).unwrap().is_some()
    }

    /// Returns the last byte of the first lock that the other mount finds.
    async fn locked_up_to(&self, ino: Ino) -> Option<u64> {
        let other = self.other();
        let found = other.fs.get_lock(other.open(ino).await, byte(0, 9, Shared));
        soon(found).await.unwrap().map(|found| found.range.end)
    }
}

async fn who_shows_delegated_locks_once_and_recalls_nothing(client: &Client<'_>) {
    let (ino, _handle) = client.delegated().await;
    let who = async || {
        let who = Who::ask(&client.cluster.admin, Scope::File { ino, dir: ino }).await.unwrap();
        let rows = who.table().into_iter().map(|mut row| row.remove(2));
        Vec::from_iter(rows.filter(|activity| activity.contains("lock")))
    };
    assert_eq!(who().await, ["holds a write lock on bytes 0 to 2"]);
    assert!(client.are_locks_delegated(ino) && client.is_held(ino));

    client.tap.link().set_muted(true);
    assert_eq!(who().await, ["holds a write lock on bytes 0 to 1", "may hold locks"]);
    client.tap.link().set_muted(false);
    client.fs.locks.return_delegations().await;
    assert_eq!(who().await, ["holds a write lock on bytes 0 to 2"]);
}

fn is_request(request: &Request) -> bool {
    ops(request).any(|op| matches!(op, Op::HoldLocks { .. }))
}

async fn a_lock_call_waits_for_the_deferred_operations(client: &Client<'_>) {
    let ((ino, handle), dir) = (client.delegated().await, client.make_directory().await);
    for (name, mode) in [("lock", Some(Exclusive)), ("unlock", None)] {
        let marker = client.make_deferred(dir, name).await;
        client.try_lock(handle, Lock { mode, ..byte(5, 1, Exclusive) }).await.unwrap();
        assert!(client.stored(marker).is_some() && client.are_locks_delegated(ino));
    }
}

async fn a_lock_fails_if_the_creation_before_it_is_lost(client: &Client<'_>) {
    let ((_, handle), dir) = (client.create().await, client.make_directory().await);
    client.tap.is_paused.send_replace(true);
    client.make_deferred(dir, "job").await;
    let other = client.other();
    let steal = client.evict_and(other.create_in(dir, "job"));
    assert_eq!(join!(client.try_lock(handle, byte(0, 1, Exclusive)), steal).0, Err(Errno::Io));
    client.try_lock(handle, byte(0, 1, Exclusive)).await.unwrap();
}

async fn getlk_finds_the_locks_of_a_delegation(client: &Client<'_>) {
    let (ino, handle) = client.delegated().await;
    client.tap.is_paused.send_replace(true);
    for (at, owner, pid) in [(2, 2, Some(5)), (2, 1, None), (3, 2, None)] {
        let found = soon(client.fs.get_lock(handle, byte(at, owner, Shared))).await.unwrap();
        assert_eq!(found.map(|found| found.pid), pid);
    }
    client.tap.is_paused.send_replace(false);
    assert_eq!(client.locked_up_to(ino).await, Some(2));
}

/// The calls keep the delegation from being returned as idle.
async fn a_busy_mount_stops_granting_locks_when_it_is_cut_off(client: &Client<'_>) {
    let ((_, handle), lock) = (client.delegated().await, byte(5, 1, Exclusive));
    client.tap.is_paused.send_replace(true);
    while client.fs.session.shared_term().is_some() {
        soon(client.try_lock(handle, lock)).await.unwrap();
        soon(client.try_lock(handle, Lock { mode: None, ..lock })).await.unwrap();
        sleep(Duration::from_millis(300)).await;
    }
    let mut call = Box::pin(client.try_lock(handle, lock));
    waits(&mut call).await;
    client.tap.is_paused.send_replace(false);
    soon(call).await.unwrap();
}

/// The monitors refuse the return of a delegation that has too many locks.
async fn locks_that_outgrow_a_delegation_are_kept(client: &Client<'_>) {
    let (ino, handle) = client.delegated().await;
    for number in 0..DELEGATED_LOCKS_MAX as u64 {
        client.try_lock(handle, byte(4 + 2 * number, 1, Exclusive)).await.unwrap();
    }
    client.fs.locks.return_delegations().await;
    let stored = client.cluster.newest(|state| locks::of(state, ino)).unwrap();
    assert_eq!(stored.count(), DELEGATED_LOCKS_MAX + 1);
}

async fn a_recall_may_overtake_the_delegation(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.try_lock(handle, byte(0, 1, Exclusive)).await.unwrap();
    let reply = client.tap.hold(Stage::Reply, is_request);
    let recall = async {
        let (reply, mut test) = (reply.await, Box::pin(client.locked_up_to(ino)));
        waits(&mut test).await;
        drop(reply);
        test.await
    };
    assert_eq!(join!(recall, client.try_lock(handle, byte(1, 1, Exclusive))), (Some(1), Ok(())));
}

async fn a_deadlock_across_delegated_files_is_detected(client: &Client<'_>) {
    let other = &client.other();
    let ((ours, _), (theirs, _)) = (client.delegated().await, other.delegated().await);
    let wait = async |mount: &Client<'_>, own, wanted| {
        let set = mount.fs.set_lock(mount.open(wanted).await, byte(2, 1, Exclusive), true).await;
        let set = set.map(|granted| granted.keep());
        mount.fs.drop_locks(own, LockOwner(1)).await;
        set
    };
    let both = soon(async { join!(wait(client, ours, theirs), wait(other, theirs, ours)) }).await;
    assert!(
        matches!(both, (Ok(()), Err(Errno::Deadlock)) | (Err(Errno::Deadlock), Ok(()))),
        "{both:?}"
    );
}

/// Upgrades a mount, which must wait until the message is dropped. Its locks end at byte `last`.
async fn upgrade(old: &Client<'_>, ino: Ino, message: Option<Held>, last: u64) {
    let new = old.successor().await;
    let mut upgrade =
        Box::pin(old.hand_over(&new, async { assert!(!old.are_locks_delegated(ino)) }));
    if let Some(_message) = message {
        waits(&mut upgrade).await;
    }
    upgrade.await;
    assert_eq!(new.locked_up_to(ino).await, Some(last));
    new.fs.drop_locks(ino, LockOwner(1)).await;
    assert_eq!(new.locked_up_to(ino).await, None);
}

/// No call runs during an upgrade, so the requesting call was interrupted and is undone.
async fn an_upgrade_waits_for_a_requested_delegation(old: &Client<'_>) {
    let (ino, handle) = old.create().await;
    old.try_lock(handle, byte(0, 1, Exclusive)).await.unwrap();
    let reply = old.tap.hold(Stage::Reply, is_request);
    let call = Box::pin(old.try_lock(handle, byte(1, 1, Exclusive)));
    let Either::Left((reply, call)) = select(reply, call).await else { panic!("it has no reply") };
    drop(call);
    upgrade(old, ino, Some(reply), 0).await;
}

async fn an_upgrade_returns_a_held_delegation(old: &Client<'_>) {
    upgrade(old, old.delegated().await.0, None, 2).await;
}

async fn an_upgrade_waits_for_a_return(old: &Client<'_>) {
    let (ino, _) = old.delegated().await;
    let is_return = |call: &Request| ops(call).any(|op| matches!(op, Op::ReturnLocks { .. }));
    upgrade(old, ino, Some(soon(old.tap.hold(Stage::Request, is_return)).await), 2).await;
}

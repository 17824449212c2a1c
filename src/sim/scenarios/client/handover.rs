//! Scenarios in which a client passes its session on to a successor.

use std::sync::atomic::Ordering;

use tokio::join;

use super::harness::{Client, content, soon, until, waits};
use super::locks::{flock, posix};
use super::tap::Stage;
use crate::handover::freeze;
use okapifs_client::fs::{Lock, Place};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::LockMode::Exclusive;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::metadata::{Request, Response};

stories! { a_session_is_handed_over:
    locks_and_nameless_files_are_kept,
    an_unreported_write_error_is_still_reported,
    a_repeated_request_leaves_new_grants_alone,
    a_session_that_ends_in_between_keeps_its_locks,
    a_lock_that_is_taken_in_between_fails_its_handle,
    the_old_client_continues_if_the_new_one_fails,
}

impl Client<'_> {
    pub(super) async fn hand_over(&self, new: &Self, meanwhile: impl Future) {
        let (frozen, dump) = soon(freeze(&self.fs)).await;
        new.fs.inherit(&dump, self.fs.share_run_lock().unwrap()).await;
        frozen.give_up();
        self.has_handed_over.store(true, Ordering::Relaxed);
        meanwhile.await;
        new.fs.take_over();
        soon(new.fs.session.when_reconnected()).await;
    }

    fn exists(&self, ino: Ino) -> bool {
        self.cluster.newest(|state| query::map_of(state, ino, 0)).unwrap().is_some()
    }
}

async fn locks_and_nameless_files_are_kept(old: &Client<'_>) {
    let (new, other) = (old.successor().await, old.other());
    let ((locked, handle), (nameless, kept)) =
        (old.create().await, old.create_in(Ino::ROOT, "gone").await);
    old.try_lock(handle, posix(1, Exclusive)).await.unwrap();
    old.write(handle, 0, b"unsaved").await;
    old.write(kept, 0, b"nameless").await;
    old.fs.unlink(Ino::ROOT, b"gone").await.unwrap();
    let theirs = other.open(locked).await;

    old.hand_over(&new, async {}).await;
    assert!(!new.is_held(locked), "the new client would not answer a recall of that grant");
    assert_eq!(other.try_lock(theirs, posix(2, Exclusive)).await, Err(Errno::WouldBlock));
    assert_eq!(other.read(theirs, 0, 100).await, b"unsaved");
    new.write(kept, 8, b" still").await;
    assert_eq!(new.read(kept, 0, 100).await, b"nameless still");

    join!(new.fs.release(handle), new.fs.release(kept));
    other.try_lock(theirs, posix(2, Exclusive)).await.unwrap();
    until(|| !new.exists(nameless)).await;
}

async fn an_unreported_write_error_is_still_reported(old: &Client<'_>) {
    let (new, volume) = (old.successor().await, old.volume_with_quota(1 << 20).await);
    let (_, handle) = old.create_in(volume, "file").await;
    old.write(handle, 0, b"parked").await;
    old.evict_and(old.other().fs.unlink(volume, b"file")).await;
    old.fs.session.renew().await;
    old.fs.save_all().await;

    old.hand_over(&new, async {}).await;
    assert_eq!(new.fs.fsync(handle).await, Err(Errno::Io));
}

async fn a_repeated_request_leaves_new_grants_alone(old: &Client<'_>) {
    let (new, (ino, handle)) = (old.successor().await, old.create().await);
    let is_take_over = |request: &Request| matches!(request, Request::TakeOver(_));
    let (held, ()) = join!(
        async {
            let held = new.tap.hold(Stage::Reply, is_take_over).await;
            waits(new.fs.write(handle, Place::At(0), content(10).into(), false)).await;
            held.request.clone()
        },
        old.hand_over(&new, async {})
    );
    new.write(handle, 0, b"new").await;
    assert_eq!(new.tap.link().call(&held).await, Response::Done);
    assert!(new.is_held(ino));
    new.fs.fsync(handle).await.unwrap();
}

async fn a_session_that_ends_in_between_keeps_its_locks(old: &Client<'_>) {
    assert_eq!(fsync_after_expiry(old, flock(9, Exclusive)).await, Ok(()));
}

async fn a_lock_that_is_taken_in_between_fails_its_handle(old: &Client<'_>) {
    assert_eq!(fsync_after_expiry(old, posix(9, Exclusive)).await, Err(Errno::Io));
}

/// The session of an fcntl(2) lock ends during the handover, and another mount takes `theirs`.
async fn fsync_after_expiry(old: &Client<'_>, theirs: Lock) -> Result<(), Errno> {
    let (new, (ino, locked)) = (old.successor().await, old.create().await);
    let plain = old.open(ino).await;
    old.try_lock(locked, posix(1, Exclusive)).await.unwrap();
    old.write(plain, 0, b"saved").await;

    let session = old.fs.session_id();
    let expires = async {
        while old.cluster.has_session(session) {
            waits(std::future::pending::<()>()).await;
        }
        old.take_elsewhere(ino, theirs).await;
    };
    old.hand_over(&new, expires).await;
    assert_eq!(new.read(plain, 0, 100).await, b"saved");
    new.fs.fsync(locked).await
}

async fn the_old_client_continues_if_the_new_one_fails(old: &Client<'_>) {
    let (new, (ino, handle)) = (old.successor().await, old.create().await);
    old.try_lock(handle, posix(1, Exclusive)).await.unwrap();
    let (frozen, dump) = soon(freeze(&old.fs)).await;
    new.fs.inherit(&dump, old.fs.share_run_lock().unwrap()).await;
    drop(frozen);

    old.write(handle, 0, b"later").await;
    soon(old.fs.fsync(handle)).await.unwrap();
    old.other().check(ino, b"later").await;
}

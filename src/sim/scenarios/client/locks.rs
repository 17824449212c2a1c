//! Scenarios of taking, waiting for and releasing file locks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use tokio::join;

use super::harness::{Client, soon, until, waits};
use super::tap::{Held, Stage, ops};
use okapifs_client::fs::{Fs, Handle, Lock};
use okapifs_client::{Kernel, Stale};
use okapifs_monitor::namespace::locks;
use okapifs_protocol::types::LockMode::{self, Exclusive, Shared};
use okapifs_protocol::types::{Attr, Errno, Ino, LockKind, LockOwner, LockRange};
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::Op;

stories! { locks_are_taken_and_released:
    a_program_waits_until_another_mount_unlocks,
    an_interrupted_wait_is_forgotten,
    a_lock_granted_to_an_interrupted_call_is_undone,
    an_undelivered_lock_leaves_the_previous_one,
    locks_end_when_their_descriptor_is_closed,
    a_late_close_keeps_the_lock_of_a_new_file_with_the_same_owner,
    closing_does_not_wait_for_silent_monitors,
    a_flock_is_released_before_it_is_converted,
    a_lock_that_another_mount_has_taken_is_reported,
    readahead_on_a_closed_file_does_not_keep_its_lock,
}

type Waiting<'a> = BoxFuture<'a, Result<(), Errno>>;

impl Client<'_> {
    pub(super) async fn try_lock(&self, handle: Handle, lock: Lock) -> Result<(), Errno> {
        self.fs.set_lock(handle, lock, false).await.map(|granted| granted.keep())
    }

    fn lock(&self, handle: Handle, lock: Lock) -> Waiting<'_> {
        self.fs.set_lock(handle, lock, true).map(|set| set.map(|granted| granted.keep())).boxed()
    }

    /// Asks for a lock, and returns when the monitors have queued the request.
    pub(super) async fn queue_for(&self, handle: Handle, lock: Lock) -> Waiting<'_> {
        let queued = self.tap.hold(Stage::Reply, |call| matches!(call, Request::AwaitLocks { .. }));
        match select(queued, self.lock(handle, lock)).await {
            Either::Left((_, waiting)) => waiting,
            Either::Right((outcome, _)) => panic!("it does not wait: {outcome:?}"),
        }
    }

    fn hold_lock_reply(&self) -> BoxFuture<'static, Held> {
        self.tap.hold(Stage::Reply, is_lock)
    }

    /// Returns the owners and the modes of the locks that the monitors have for a file.
    pub(super) fn holders(&self, ino: Ino) -> Vec<(u64, LockMode)> {
        let holders = self.cluster.newest(|state| locks::of(state, ino)).unwrap();
        let modes = holders.requests(ino).map(|(_, lock)| (lock.owner.0, lock.mode.unwrap()));
        let mut modes = Vec::from_iter(modes);
        modes.sort_by_key(|(owner, _)| *owner);
        modes
    }

    /// Creates a file, on which the other mount's owner 9 takes an exclusive lock.
    async fn locked_elsewhere(&self) -> (Ino, Handle) {
        let ((ino, handle), other) = (self.create().await, self.other());
        other.try_lock(other.open(ino).await, posix(9, Exclusive)).await.unwrap();
        (ino, handle)
    }
}

pub(super) fn is_lock(request: &Request) -> bool {
    ops(request).any(|op| matches!(op, Op::Lock(_)))
}

pub(super) fn posix(owner: u64, mode: LockMode) -> Lock {
    let (kind, range) = (LockKind::Posix, LockRange::WHOLE);
    Lock { kind, owner: LockOwner(owner), pid: 5, range, mode: Some(mode) }
}

pub(super) fn flock(owner: u64, mode: LockMode) -> Lock {
    Lock { kind: LockKind::Flock, ..posix(owner, mode) }
}

async fn a_program_waits_until_another_mount_unlocks(client: &Client<'_>) {
    let (ino, handle) = client.locked_elsewhere().await;
    assert_eq!(client.try_lock(handle, posix(1, Shared)).await, Err(Errno::WouldBlock));
    let mut waiting = client.queue_for(handle, posix(1, Shared)).await;
    waits(&mut waiting).await;
    client.other().fs.drop_locks(ino, LockOwner(9)).await;
    waiting.await.unwrap();
    assert_eq!(client.holders(ino), [(1, Shared)]);
    let requests = client.tap.count(is_lock);
    client.lock(handle, posix(1, Shared)).await.unwrap();
    assert_eq!(client.tap.count(is_lock), requests, "the program has the lock already");
}

async fn an_interrupted_wait_is_forgotten(client: &Client<'_>) {
    let (ino, handle) = client.locked_elsewhere().await;
    drop(client.queue_for(handle, posix(1, Shared)).await);
    soon(client.tap.hold(Stage::Reply, |call| matches!(call, Request::ForgetLocks { .. }))).await;
    client.other().fs.drop_locks(ino, LockOwner(9)).await;
    client.try_lock(handle, posix(2, Exclusive)).await.unwrap();
}

async fn a_lock_granted_to_an_interrupted_call_is_undone(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.lock(handle, posix(1, Shared)).await.unwrap();
    let interrupted = select(client.hold_lock_reply(), client.lock(handle, posix(1, Exclusive)));
    let Either::Left((reply, upgrade)) = interrupted.await else { panic!("it has no reply") };
    assert_eq!(client.holders(ino), [(1, Exclusive)]);
    drop((upgrade, reply));
    until(|| client.holders(ino) == [(1, Shared)]).await;
    // The client's own table agrees.
    client.try_lock(handle, posix(2, Shared)).await.unwrap();
    assert_eq!(client.try_lock(handle, posix(1, Exclusive)).await, Err(Errno::WouldBlock));
}

/// The program was killed, and its parent shares the open file.
async fn an_undelivered_lock_leaves_the_previous_one(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.try_lock(handle, flock(1, Shared)).await.unwrap();
    for mode in [Shared, Exclusive] {
        drop(client.fs.set_lock(handle, flock(1, mode), true).await.unwrap());
    }
    // This request is queued behind the undo.
    client.try_lock(handle, posix(2, Shared)).await.unwrap();
    assert_eq!(client.holders(ino), [(1, Shared), (2, Shared)]);
}

async fn locks_end_when_their_descriptor_is_closed(client: &Client<'_>) {
    let (ino, one) = client.create().await;
    let two = client.open(ino).await;
    client.try_lock(one, posix(1, Shared)).await.unwrap();
    client.try_lock(two, flock(20, Shared)).await.unwrap();
    // An open file description lock. The kernel never reports the end of its owner.
    client.try_lock(two, posix(21, Shared)).await.unwrap();
    // The process closes a descriptor through which it has locked nothing.
    client.fs.drop_locks(ino, LockOwner(1)).await;
    assert_eq!(client.holders(ino), [(20, Shared), (21, Shared)]);
    client.fs.release(one).await;
    assert_eq!(client.holders(ino), [(20, Shared), (21, Shared)]);
    client.fs.release(two).await;
    assert_eq!(client.holders(ino), []);
}

async fn closing_does_not_wait_for_silent_monitors(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.try_lock(handle, posix(1, Exclusive)).await.unwrap();
    let (reply, ()) =
        join!(client.hold_lock_reply(), soon(client.fs.drop_locks(ino, LockOwner(1))));
    let mut next = Box::pin(client.try_lock(handle, posix(2, Exclusive)));
    waits(&mut next).await;
    drop(reply);
    next.await.expect("the lock is free by then");
}

async fn a_late_close_keeps_the_lock_of_a_new_file_with_the_same_owner(client: &Client<'_>) {
    let (ino, closed) = client.create().await;
    client.try_lock(closed, flock(1, Exclusive)).await.unwrap();
    let new = client.open(ino).await;
    client.try_lock(new, flock(1, Exclusive)).await.unwrap();
    client.fs.release(closed).await;
    assert_eq!(client.holders(ino), [(1, Exclusive)]);
    client.fs.release(new).await;
    assert_eq!(client.holders(ino), []);
}

/// Otherwise two holders of a shared lock would wait for each other.
async fn a_flock_is_released_before_it_is_converted(client: &Client<'_>) {
    let (ino, handle) = client.create().await;
    client.lock(handle, flock(1, Shared)).await.unwrap();
    client.lock(handle, flock(2, Shared)).await.unwrap();
    let first = client.queue_for(handle, flock(1, Exclusive)).await;
    assert_eq!(client.holders(ino), [(2, Shared)]);
    let (winner, (locked, mut loser)) =
        match select(first, client.lock(handle, flock(2, Exclusive))).await {
            Either::Left(outcome) => (1, outcome),
            Either::Right(outcome) => (2, outcome),
        };
    assert_eq!((locked, client.holders(ino)), (Ok(()), vec![(winner, Exclusive)]));
    waits(&mut loser).await;
    client.try_lock(handle, Lock { mode: None, ..flock(winner, Shared) }).await.unwrap();
    loser.await.unwrap();
    assert_eq!(client.holders(ino), [(3 - winner, Exclusive)]);
}

async fn a_lock_that_another_mount_has_taken_is_reported(client: &Client<'_>) {
    let (ino, holder) = client.create().await;
    let waiter = client.open(ino).await;
    client.try_lock(holder, posix(1, Exclusive)).await.unwrap();
    let waiting = client.queue_for(waiter, posix(2, Exclusive)).await;
    client.evict_and(client.take_elsewhere(ino, posix(9, Shared))).await;
    client.fs.session.renew().await;
    waiting.await.expect("the waiter has lost nothing");
    assert_eq!(client.fs.read(holder, 0, 1).await, Err(Errno::Io));
    assert_eq!(client.try_lock(holder, posix(1, Shared)).await, Err(Errno::Io));
    client.fs.read(waiter, 0, 1).await.unwrap();
    client.fs.release(holder).await;
    assert_eq!(client.try_lock(waiter, posix(1, Shared)).await, Err(Errno::WouldBlock));
    assert_eq!(client.holders(ino), [(2, Exclusive)]);
}

/// A kernel that reads some more parts of a closed file before it reports the close.
struct ReadsAhead {
    fs: Weak<Fs>,
    closed: Handle,
    parts: AtomicU64,
}

impl Kernel for ReadsAhead {
    fn hear_out(&self) -> BoxFuture<'static, ()> {
        let (fs, handle) = (self.fs.upgrade().expect("it is mounted"), self.closed);
        let parts_left = self.parts.fetch_sub(1, Ordering::Relaxed);
        async move {
            match parts_left {
                0 => fs.release(handle).await,
                _ => drop(fs.begin_read(handle).expect("the close was not reported yet")),
            }
        }
        .boxed()
    }

    fn forget(&self, _: Vec<Stale>) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn forget_entirely(&self, _: Vec<Ino>) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }

    fn may_lose(&self, _: Vec<Attr>) {}
}

async fn readahead_on_a_closed_file_does_not_keep_its_lock(client: &Client<'_>) {
    let (ino, closed) = client.create().await;
    let handle = client.open(ino).await;
    client.try_lock(closed, flock(1, Exclusive)).await.unwrap();
    let (fs, parts) = (Arc::downgrade(&client.fs), AtomicU64::new(3));
    client.fs.kernel_is(Arc::new(ReadsAhead { fs, closed, parts }));
    client.try_lock(handle, flock(2, Exclusive)).await.unwrap();
}

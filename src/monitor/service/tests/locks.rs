//! Tests that lock waits are served in order, survive a failover, and do not last forever.

use super::*;
use okapifs_protocol::types::{LockKind, LockMode, LockOwner, LockRange, LockRequest};
use okapifs_protocol::wire::locks::{Awaited, LockWait, SetLock};

pub(super) fn exclusive(ino: Ino, owner: u64) -> LockRequest {
    let (kind, range) = (LockKind::Posix, LockRange::WHOLE);
    let mode = Some(LockMode::Exclusive);
    LockRequest { ino, kind, owner: LockOwner(owner), pid: 1, range, mode }
}

impl Client {
    pub(super) async fn lock(&mut self, request: LockRequest) -> Result<(), Errno> {
        self.mutate(Op::Lock(SetLock { request, ticket: None })).await.map(|_| ())
    }

    async fn unlock(&mut self, request: LockRequest) {
        self.lock(LockRequest { mode: None, ..request }).await.unwrap();
    }

    /// Tries to take a lock as the waiter with this ticket.
    async fn lock_as(&mut self, ticket: u64, request: LockRequest) -> Result<(), Errno> {
        self.mutate(Op::Lock(SetLock { request, ticket: Some(ticket) })).await.map(|_| ())
    }

    async fn await_lock(&self, ticket: u64, request: LockRequest) -> Awaited {
        let (session, waits) = (self.session, vec![LockWait { ticket, request }]);
        match self.peer.call(&Request::AwaitLocks { session, waits }).await {
            Response::LocksAwaited(answers) => answers[0],
            other => panic!("{other:?}"),
        }
    }

    async fn forget_lock(&self, ticket: u64, ino: Ino) {
        let (session, tickets) = (self.session, vec![(ino, ticket)]);
        let forget = Request::ForgetLocks { session, tickets };
        assert_eq!(self.peer.call(&forget).await, Response::Done);
    }

    async fn freed(&mut self) -> Vec<u64> {
        let notice = self.peer.noticed().await;
        match decode(&notice).unwrap() {
            Notice::LocksFree(tickets) => tickets,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn waiters_are_notified_in_order_when_a_lock_is_free() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        let mut holder = monitors.client(0).await;
        let (mut first, mut second) = (monitors.client(1).await, monitors.client(0).await);
        let file = holder.create(b"file").await;
        let lock = exclusive(file, 1);
        holder.lock(lock).await.unwrap();
        for waiter in [&mut first, &mut second] {
            assert_eq!(waiter.lock_as(1, lock).await, Err(Errno::WouldBlock));
            assert_eq!(waiter.await_lock(1, lock).await, Awaited::Waiting);
        }
        holder.unlock(lock).await;
        assert_eq!(first.freed().await, [1]);
        // The lock is briefly reserved for the waiter that was notified.
        assert_eq!(second.lock_as(1, lock).await, Err(Errno::WouldBlock));
        assert_eq!(second.await_lock(1, lock).await, Awaited::Waiting);
        first.lock_as(1, lock).await.unwrap();
        first.unlock(lock).await;
        assert_eq!(second.freed().await, [1]);
        second.lock_as(1, lock).await.unwrap();
        assert_eq!(first.await_lock(2, exclusive(Ino(99), 1)).await, Awaited::Free, "it finds out");
    });
}

#[test]
fn a_notified_waiter_that_does_not_take_the_lock_blocks_no_other() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let mut holder = monitors.client(0).await;
        let (mut idle, mut gone, mut next) =
            (monitors.client(0).await, monitors.client(0).await, monitors.client(0).await);
        let file = holder.create(b"file").await;
        let lock = exclusive(file, 1);
        holder.lock(lock).await.unwrap();
        for waiter in [&idle, &gone, &next] {
            assert_eq!(waiter.await_lock(1, lock).await, Awaited::Waiting);
        }
        holder.unlock(lock).await;
        // The first waiter is interrupted and waits again, and the second dies.
        assert_eq!(idle.freed().await, [1]);
        idle.forget_lock(1, file).await;
        assert_eq!(gone.freed().await, [1]);
        assert_eq!(idle.await_lock(2, lock).await, Awaited::Waiting);
        let evict = Request::EvictDead { session: gone.session, node: "node".to_owned() };
        assert_eq!(holder.peer.call(&evict).await, Response::Done);
        assert_eq!(next.freed().await, [1]);
        // The third never responds.
        assert_eq!(idle.freed().await, [2]);
        idle.lock_as(2, lock).await.unwrap();
    });
}

#[test]
fn locks_survive_an_election_and_waiters_register_again() {
    simulate(async || {
        let monitors = Monitors::start(3).await;
        let (mut holder, mut waiter) = (monitors.client(0).await, monitors.client(0).await);
        let file = holder.create(b"file").await;
        let lock = exclusive(file, 1);
        holder.lock(lock).await.unwrap();
        assert_eq!(waiter.await_lock(1, lock).await, Awaited::Waiting);
        monitors.elect(1).await;
        monitors.attach(&mut waiter, 1, Vec::new()).await;
        assert_eq!(waiter.lock_as(1, lock).await, Err(Errno::WouldBlock));
        assert_eq!(waiter.await_lock(1, lock).await, Awaited::Waiting);
        monitors.attach(&mut holder, 0, vec![(file, 1)]).await;
        holder.unlock(lock).await;
        assert_eq!(waiter.freed().await, [1]);
        waiter.lock_as(1, lock).await.unwrap();
    });
}

#[test]
fn closing_a_session_releases_its_locks_and_notifies_waiters() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (mut holder, mut waiter) = (monitors.client(0).await, monitors.client(0).await);
        let file = waiter.create(b"file").await;
        let lock = exclusive(file, 1);
        holder.lock(lock).await.unwrap();
        assert_eq!(waiter.await_lock(1, lock).await, Awaited::Waiting);
        let close = Request::CloseSession(holder.session);
        assert_eq!(holder.peer.call(&close).await, Response::Done);
        assert_eq!(waiter.freed().await, [1]);
        waiter.lock_as(1, lock).await.unwrap();
    });
}

#[test]
fn a_wait_that_would_deadlock_is_refused() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (mut one, mut two) = (monitors.client(0).await, monitors.client(0).await);
        let (x, y) = (one.create(b"x").await, two.create(b"y").await);
        one.lock(exclusive(x, 1)).await.unwrap();
        two.lock(exclusive(y, 1)).await.unwrap();
        assert_eq!(one.await_lock(1, exclusive(y, 1)).await, Awaited::Waiting);
        let deadlock = Awaited::Refused(Errno::Deadlock);
        assert_eq!(two.await_lock(1, exclusive(x, 1)).await, deadlock);
        assert_eq!(two.await_lock(2, exclusive(x, 2)).await, Awaited::Waiting, "another process");
        two.unlock(exclusive(y, 1)).await;
        assert_eq!(one.freed().await, [1]);
        one.lock_as(1, exclusive(y, 1)).await.unwrap();
    });
}

#[test]
fn too_many_waits_in_one_request_are_refused() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let mut client = monitors.client(0).await;
        let file = client.create(b"file").await;
        let waits = vec![LockWait { ticket: 1, request: exclusive(file, 1) }; 513];
        let request = Request::AwaitLocks { session: client.session, waits };
        let answer = client.peer.call(&request).await;
        assert!(matches!(answer, Response::Refused(Refusal::Malformed(_))), "{answer:?}");
    });
}

#[test]
fn reclaiming_wakes_waiters_and_its_record_expires() {
    simulate(async || {
        let monitors = Monitors::start(1).await;
        let (mut holder, mut waiter) = (monitors.client(0).await, monitors.client(0).await);
        let ino = holder.create(b"file").await;
        let lock = exclusive(ino, 1);
        holder.lock(lock).await.unwrap();
        assert_eq!(waiter.await_lock(1, lock).await, Awaited::Waiting);
        let (nothing, intact) = (Op::Reclaim { ino, locks: vec![] }, Ok(Reply::Taken(vec![])));
        assert_eq!(holder.mutate(nothing.clone()).await, intact);
        assert_eq!(waiter.freed().await, [1]);
        for (minutes, expected) in [(0, vec![]), (10, vec![]), (12, vec![0])] {
            for _ in 0..6 * minutes {
                tokio::time::sleep(Duration::from_secs(10)).await;
                holder.peer.call(&holder.renewal()).await;
            }
            let reply = holder.mutate(Op::Reclaim { ino, locks: vec![lock] }).await;
            assert_eq!(reply, Ok(Reply::Taken(expected)), "after {minutes} minutes");
            assert_eq!(holder.mutate(nothing.clone()).await, intact);
        }
    });
}

//! Faults strike while a lock delegation is requested, held or returned, and during a chain.

use std::sync::Arc;
use std::time::Duration;

use tokio::join;
use tokio::time::{sleep, timeout};

use super::wait_until_all_vote;
use crate::checks::wait_until_healthy;
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::mount_setup::MountSetup;
use crate::programs::stored;
use crate::run::scenario;
use crate::setup;
use okapifs_client::Fs;
use okapifs_client::fs::{Handle, Lock, SetAttr};
use okapifs_monitor::namespace::locks;
use okapifs_protocol::types::LockMode::{self, Exclusive};
use okapifs_protocol::types::{Errno, LockKind, LockOwner, LockRange};
use okapifs_runtime::sim::marks::{CHAINED, LEADS, LOCK_DELEGATION};
use okapifs_runtime::sim::world;

/// Waits until a message that is sent at this mark is on its way.
async fn just_after(mark: &str) {
    timeout(Duration::from_secs(10), world::get().marks.next(mark)).await.expect(mark);
    sleep(Duration::from_millis(1)).await;
}

pub(super) fn byte(at: usize, mode: Option<LockMode>) -> Lock {
    let range = LockRange { start: at as u64, end: at as u64 };
    Lock { kind: LockKind::Posix, owner: LockOwner(1), pid: 1, range, mode }
}

pub(super) async fn set(files: &Files, handle: Handle, lock: Lock) -> Result<(), Errno> {
    let set = move |fs: Arc<Fs>| async move {
        fs.set_lock(handle, lock, false).await.map(|granted| granted.keep())
    };
    files.0.thread().request(set).await
}

/// Runs `fault` in each state of a delegation. Afterwards, the other mount must find exactly the
/// locks that were granted. A lock call may fail only with `error`.
async fn strike_each_state(
    cluster: &Cluster,
    is_evicted: bool,
    error: Option<Errno>,
    fault: impl AsyncFn(),
) {
    let (holder, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
    for mark in LOCK_DELEGATION {
        let (theirs, ours) = (other.open(mark).await.unwrap(), holder.open(mark).await.unwrap());
        let (idle, session) = (holder.open(mark).await.unwrap(), holder.0.session());
        let mut held = [false; 3];
        let program = async {
            for (at, is_locked) in [(0, true), (1, true), (2, true), (0, false)] {
                match set(&holder, ours, byte(at, is_locked.then_some(Exclusive))).await {
                    Ok(()) => held[at] = is_locked,
                    Err(errno) => assert_eq!(Some(errno), error, "{mark}"),
                }
            }
        };
        join!(program, async {
            just_after(mark).await;
            fault().await;
        });
        assert_eq!(cluster.has_session(session), !is_evicted, "{mark}");
        let session = holder.0.session();
        for (at, is_held) in held.into_iter().enumerate() {
            let test = move |fs: Arc<Fs>| async move {
                fs.get_lock(theirs, byte(at, Some(Exclusive))).await
            };
            let found = other.call(test).await.unwrap().filter(|it| it.session == session);
            assert_eq!(found.is_some(), is_held, "byte {at} after {mark}");
        }
        set(&holder, ours, byte(1, None)).await.unwrap();
        set(&holder, idle, byte(2, None)).await.expect("this handle has held no lock");
        assert_eq!(cluster.newest(locks::delegations).unwrap(), []);
    }
}

#[test]
fn delegated_locks_survive_a_killed_daemon() {
    scenario(Shape::SMALL, async |cluster| {
        strike_each_state(cluster, false, None, async || cluster.mount(1).daemon().kill()).await;
    });
}

#[test]
fn a_restart_during_an_outage_serves_calls_before_its_delegations_are_returned() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        // After a second, the return of the idle delegation is in flight.
        for (name, idle) in [("held", 0), ("returned", 2)] {
            let (locked, other) =
                (files.open(name).await.unwrap(), files.open(name).await.unwrap());
            sleep(Duration::from_secs(3)).await;
            for at in 0..3 {
                set(&files, locked, byte(at, Some(Exclusive))).await.unwrap();
            }
            let outage = async {
                sleep(Duration::from_secs(idle)).await;
                files.0.daemon().kill();
                let close = move |fs: Arc<Fs>| async move { fs.flush(other, false).await };
                let closed = timeout(Duration::from_secs(4), files.0.thread().request(close)).await;
                assert_eq!(closed, Ok(Ok(())), "{name}");
            };
            Fault::new(Kind::Cut, &["mount-1"]).during(cluster, outage).await;
            set(&files, locked, byte(0, None)).await.unwrap();
        }
    });
}

#[test]
fn delegated_locks_survive_a_failover() {
    scenario(Shape { monitors: 3, ..Shape::SMALL }, async |cluster| {
        wait_until_all_vote(cluster).await;
        let fail_over = async || {
            let marks = &world::get().marks;
            let kill = Fault::new(Kind::Kill, &[&marks.last(LEADS).unwrap()]);
            kill.during(cluster, marks.next(LEADS)).await;
            wait_until_healthy(cluster).await;
        };
        strike_each_state(cluster, false, None, fail_over).await;
    });
}

#[test]
fn delegated_locks_survive_a_change_of_the_policy() {
    scenario(Shape::SMALL, async |cluster| {
        setup::apply(cluster, &[MountSetup::default()]).await.unwrap();
        let make_read_only = async || {
            let check = async { assert_eq!(cluster.newest(locks::delegations).unwrap(), []) };
            Fault::new(Kind::ReadOnly, &["mount-1"]).during(cluster, check).await;
            cluster.mount(1).call(|fs| async move { fs.session.renew().await }).await;
        };
        strike_each_state(cluster, false, Some(Errno::ReadOnly), make_read_only).await;
    });
}

async fn evict(cluster: &Cluster) {
    Fault::new(Kind::Cut, &["mount-1"]).during(cluster, sleep(Duration::from_secs(18))).await;
    cluster.mount(1).call(async |fs| fs.session.when_reconnected().await).await;
}

#[test]
fn delegated_locks_survive_an_eviction() {
    scenario(Shape::SMALL, async |cluster| {
        strike_each_state(cluster, true, None, async || evict(cluster).await).await;
    });
}

#[test]
fn a_killed_daemon_applies_a_chained_truncation_once() {
    scenario(Shape::SMALL, async |cluster| {
        let (files, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        for is_applied in [false, true] {
            // The chain has to wait until the other mount has saved this.
            other.write("file", b"old").await.unwrap();
            let (ino, thread) = (other.stat("file").await.unwrap().ino, files.0.thread());
            let size = 1 + u64::from(is_applied);
            let truncated = || {
                stored(cluster, ino)
                    .filter(|attr| attr.size == size)
                    .map(|attr| (attr.dv, attr.mtime))
            };
            let kill = async {
                just_after(CHAINED).await;
                files.0.daemon().pause();
                while is_applied && truncated().is_none() {
                    sleep(Duration::from_millis(1)).await;
                }
                files.0.daemon().kill();
                truncated()
            };
            let truncation = SetAttr { size: Some(size), ..SetAttr::default() };
            let truncate =
                thread.request(move |fs| async move { fs.setattr(ino, truncation).await });
            let (at_death, answer) = join!(kill, truncate);
            assert_eq!(answer.unwrap().size, size);
            assert_eq!(at_death, truncated().filter(|_| is_applied));
            assert_eq!(other.read("file").await.unwrap(), b"old"[..size as usize]);
        }
    });
}

//! Scenarios in which faults strike while a mount with locks is away, or while it reconnects.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use tokio::time::{sleep, timeout};

use super::in_flight::{byte, set};
use super::wait_until_all_vote;
use crate::checker::Checker;
use crate::checks::eventually;
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::mount_setup::MountSetup;
use crate::run::scenario;
use crate::setup;
use okapifs_client::Fs;
use okapifs_client::fs::{Handle, Lock};
use okapifs_monitor::namespace::courtesy;
use okapifs_protocol::types::LockMode::{Exclusive, Shared};
use okapifs_protocol::types::{Errno, LockKind, LockRange};
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::trust;
use okapifs_runtime::sim::marks::{
    BORROWS_LOCKS, DATA_PARKED, DATA_REPLAYED, KEEPS_LOCKS, LEADS, LOSES_LOCKS, OLD_REPLIES,
    RECONNECTS,
};
use okapifs_runtime::sim::world;

const SHAPE: Shape = Shape { has_janitor: false, ..Shape::SMALL };
/// docs/reference/guarantees.md, "Waits": a session ends after about 15 s.
const EVICTION: Duration = Duration::from_secs(17);

/// A file that is open on the first mount and on the second.
#[derive(Clone, Copy)]
struct Opened {
    ours: Handle,
    theirs: Handle,
}

/// Programs on the first mount, which have written data under three kinds of locks.
struct Job<'a> {
    cluster: &'a Cluster,
    holder: Files,
    other: Files,
    data: Opened,
    flocked: Opened,
    delegated: Opened,
    /// Its program exits during the outage.
    abandoned: Opened,
}

fn flock() -> Lock {
    Lock { kind: LockKind::Flock, range: LockRange::WHOLE, ..byte(0, Some(Exclusive)) }
}

async fn wait_for_lock(files: &Files, handle: Handle, lock: Lock) {
    let set = move |fs: Arc<Fs>| async move {
        fs.set_lock(handle, lock, true).await.map(|granted| granted.keep())
    };
    assert_eq!(timeout(EVICTION, files.call(set)).await, Ok(Ok(())), "{lock:?}");
}

/// Cuts the first mount off, and ends its session without waiting for the timeout.
async fn short_outage(cluster: &Cluster, meanwhile: impl Future) {
    let away = async {
        let evict =
            Request::EvictDead { session: cluster.mount(1).session(), node: "mount-1".into() };
        cluster.mount(2).call(async move |fs| fs.session.tell(&evict).await).await;
        meanwhile.await;
    };
    Fault::new(Kind::Cut, &["mount-1"]).during(cluster, away).await;
}

impl<'a> Job<'a> {
    async fn start(cluster: &'a Cluster, name: &str) -> Self {
        let (holder, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        let open = async |number: u8| {
            let path = format!("{name} {number}");
            let theirs = other.open(&path).await.unwrap();
            Opened { ours: holder.open(&path).await.unwrap(), theirs }
        };
        let (data, flocked, delegated, abandoned) =
            (open(0).await, open(1).await, open(2).await, open(3).await);
        set(&holder, flocked.ours, flock()).await.unwrap();
        set(&holder, abandoned.ours, byte(0, Some(Shared))).await.unwrap();
        for at in 0..3 {
            set(&holder, delegated.ours, byte(at, Some(Exclusive))).await.unwrap();
        }
        holder.write_at(data.ours, 0, b"unsaved").await.unwrap();
        Self { cluster, holder, other, data, flocked, delegated, abandoned }
    }

    /// Runs during the outage. With `conflicts`, the other mount holds one of the locks briefly.
    async fn meanwhile(&self, conflicts: bool) {
        self.holder.0.thread().release(self.abandoned.ours).await;
        if conflicts {
            wait_for_lock(&self.other, self.flocked.theirs, flock()).await;
            set(&self.other, self.flocked.theirs, Lock { mode: None, ..flock() }).await.unwrap();
        }
        assert_eq!(self.other.read_all(self.data.theirs).await.unwrap(), b"");
    }

    async fn reconnect(&self) {
        let reconnect = |fs: Arc<Fs>| async move {
            fs.session.renew().await;
            Ok(fs.session.when_reconnected().await)
        };
        while !self.cluster.has_session(self.holder.0.thread().request(reconnect).await.unwrap()) {}
    }

    /// Checks that the job has kept everything or nothing, and closes its files.
    async fn finish(self, is_kept: bool) {
        self.reconnect().await;
        let (thread, other) = (self.holder.0.thread(), &self.other);
        let files = [self.data, self.flocked, self.delegated];
        for Opened { ours, .. } in files {
            let synced = thread.request(move |fs| async move { fs.fsync(ours).await }).await;
            assert_eq!(synced.err(), (!is_kept).then_some(Errno::Io), "{ours:?}");
        }
        let data = other.read_all(self.data.theirs).await.unwrap();
        assert_eq!(data, if is_kept { &b"unsaved"[..] } else { b"" });
        let held = [(self.flocked.theirs, flock()), (self.delegated.theirs, byte(2, Some(Shared)))];
        for (theirs, lock) in held {
            assert_eq!(set(other, theirs, lock).await.err(), is_kept.then_some(Errno::WouldBlock));
        }
        wait_for_lock(other, self.abandoned.theirs, byte(0, Some(Exclusive))).await;
        for file in files {
            thread.release(file.ours).await;
        }
        for (theirs, lock) in held {
            wait_for_lock(other, theirs, lock).await;
        }
        for file in files.into_iter().chain([self.abandoned]) {
            other.close(file.theirs).await.unwrap();
        }
    }
}

/// Runs `fault` at each step of a reconnect that keeps the locks, and of one that loses them.
async fn interrupt_each_step(cluster: &Cluster, fault: impl AsyncFn()) {
    for (conflicts, last_steps) in
        [(false, [DATA_REPLAYED, KEEPS_LOCKS]), (true, [DATA_PARKED, LOSES_LOCKS])]
    {
        for step in [RECONNECTS, OLD_REPLIES, BORROWS_LOCKS].into_iter().chain(last_steps) {
            log::warn!("STEP {step}, with a conflict: {conflicts}");
            let job = Job::start(cluster, &format!("{step} {conflicts}")).await;
            short_outage(cluster, job.meanwhile(conflicts)).await;
            timeout(EVICTION, world::get().marks.next(step)).await.expect(step);
            fault().await;
            job.finish(!conflicts).await;
        }
    }
}

#[test]
fn an_election_at_any_step_of_a_reconnect_changes_nothing() {
    scenario(Shape { monitors: 3, ..SHAPE }, async |cluster| {
        wait_until_all_vote(cluster).await;
        let elect = async || {
            let kill = Fault::new(Kind::Kill, &[&cluster.leader().machine.name]);
            kill.during(cluster, world::get().marks.next(LEADS)).await;
        };
        interrupt_each_step(cluster, elect).await;
    });
}

#[test]
fn a_second_outage_at_any_step_of_a_reconnect_changes_nothing() {
    scenario(SHAPE, async |cluster| {
        interrupt_each_step(cluster, async || short_outage(cluster, async {}).await).await;
    });
}

/// Repeats the reconnect, and kills the daemon one update of its journal later each time.
async fn kill_at_every_point(cluster: &Cluster, conflicts: bool) {
    for point in 0.. {
        log::warn!("kill point {point}");
        let job = Job::start(cluster, &point.to_string()).await;
        short_outage(cluster, job.meanwhile(conflicts)).await;
        let daemon = cluster.mount(1).daemon();
        daemon.kill_after(Some(point));
        job.reconnect().await;
        daemon.kill_after(None);
        job.finish(!conflicts).await;
        if !daemon.is_dead() {
            return assert!(point > 20, "the reconnect has only {point} kill points");
        }
    }
}

#[test]
fn a_kill_at_any_point_of_a_reconnect_keeps_intact_locks() {
    scenario(SHAPE, async |cluster| kill_at_every_point(cluster, false).await);
}

#[test]
fn a_kill_at_any_point_of_a_reconnect_restores_no_lost_lock() {
    scenario(SHAPE, async |cluster| kill_at_every_point(cluster, true).await);
}

#[test]
fn days_away_and_a_restart_of_the_monitors_cost_only_a_taken_lock() {
    scenario(SHAPE, async |cluster| {
        for conflicts in [false, true] {
            let job = Job::start(cluster, &conflicts.to_string()).await;
            let away = async {
                job.meanwhile(conflicts).await;
                cluster.leader().restart().await;
                Fault::new(Kind::AwayForDays, &["mount-1"]).during(cluster, async {}).await;
            };
            Fault::new(Kind::Cut, &["mount-1"]).during(cluster, away).await;
            job.finish(!conflicts).await;
        }
        tokio::time::advance(Duration::from_secs(11 * 60)).await;
        eventually(Checker::Leaks, async || {
            let sessions = cluster.newest(courtesy::entry_sessions)?;
            ensure!(sessions.is_empty(), "courtesy records still name {sessions:?}");
            Ok(())
        })
        .await;
    });
}

#[test]
fn a_revoked_mount_loses_its_locks() {
    scenario(SHAPE, async |cluster| {
        setup::apply(cluster, &[MountSetup::default()]).await.unwrap();
        let job = Job::start(cluster, "job").await;
        let revoke = trust::Request::RevokeClient { name: "mount-1".into() };
        cluster.admin.ask_trust(revoke).await.unwrap();
        sleep(EVICTION).await;
        wait_for_lock(&job.other, job.flocked.theirs, flock()).await;
        assert_eq!(set(&job.holder, job.flocked.ours, flock()).await, Err(Errno::Io));
    });
}

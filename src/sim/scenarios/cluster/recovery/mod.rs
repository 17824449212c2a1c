//! Most monitors are lost or switched off, and an [`operator`] recovers the cluster among faults.
//!
//! Each seed draws its own story. Programs keep a [`ledger`] before, during and after the recovery.

mod ledger;
mod moves;
mod operator;
mod rollback;
mod sole_voter;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use self::ledger::{Acknowledged, Ledger};
use super::in_flight::{byte, set};
use super::wait_until_all_vote;
use crate::checker::Checker;
use crate::checks::{check_at_rest, check_leaks, eventually, run_check, wait_until_healthy};
use crate::cluster::{Cluster, Host, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::start;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Ino, LockMode, OpSeq};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::run::simulate_seeds;
use okapifs_runtime::sim::world;
use okapifs_tools::admin::payload;

/// How old a change must be to survive. The manual says "about ten seconds".
const USUAL_LOSS: Duration = Duration::from_secs(15);
/// The same if a server's backup is out of date, before `recover` asks for `--accept-older`.
const UNNOTICED_LOSS: Duration = Duration::from_secs(75);
/// How many recoveries one story may need.
const SPARES: u32 = 3;
const FAULTS: [Kind; 8] = [
    Kind::Kill,
    Kind::PowerCut,
    Kind::PowerCutInJob,
    Kind::Pause,
    Kind::Cut,
    Kind::CutOutgoing,
    Kind::Flaky,
    Kind::SlowDisk,
];

fn draw(end: u64) -> u64 {
    world::get().scheduler.below(end)
}

/// Sleeps for up to this many seconds. Short times are more likely.
async fn dawdle(seconds: u64) {
    sleep(Duration::from_millis(draw(1 + draw(seconds * 1000)))).await;
}

#[test]
fn a_recovery_keeps_its_guarantees_in_random_clusters() {
    simulate_seeds(0..4, async || {
        let (monitors, servers) = ([1, 3, 3][draw(3) as usize], 3 + draw(3) as u16);
        let shape = Shape { monitors, servers, is_encrypted: draw(4) == 0, ..Shape::SMALL };
        let (cluster, old, spares) = start_with_spares(shape).await;
        story(&cluster, &old, &spares).await;
    });
}

/// In the recovered state, the version that the write is based on could stand for other content.
#[test]
fn unsaved_data_is_not_replayed_after_a_recovery() {
    simulate_seeds(0..1, async || {
        let (cluster, old, spares) = start_with_spares(Shape { monitors: 1, ..Shape::SMALL }).await;
        let files = Files::on(&cluster, 2);
        files.fill("file", 4096).await;
        sleep(USUAL_LOSS + Duration::from_secs(10)).await;
        files.write_at(files.open("file").await.unwrap(), 0, b"unsaved").await.unwrap();
        let disaster = Fault::new(Kind::PowerCut, &[&old[0].machine.name]);
        disaster.during(&cluster, async { old[0].begin_outage() }).await;
        assert!(operator::recover(&cluster, &spares).await);
        sleep(Duration::from_secs(60)).await;
        files.assert_filled("file", 4096).await;
    });
}

/// Returns the cluster, the machines of its monitors, and spare machines.
async fn start_with_spares(shape: Shape) -> (Cluster, Vec<Arc<Host>>, Vec<Arc<Host>>) {
    let mut cluster = start(shape).await;
    // The second of two monitors stays a learner.
    if shape.monitors != 2 {
        wait_until_all_vote(&cluster).await;
    }
    let old = Vec::from_iter(cluster.of_role("monitor").cloned());
    let spares = Vec::from_iter(
        (91..91 + SPARES).map(|n| Host::new(&format!("monitor-{n}"), n, &cluster.dir)),
    );
    cluster.hosts.extend(spares.iter().cloned());
    (cluster, old, spares)
}

/// Checks through a new mount that no change is lost.
async fn verify(cluster: &Cluster, ledger: &Ledger) {
    wait_until_healthy(cluster).await;
    cluster.host("mount-1").restart().await;
    eventually(Checker::Liveness, async || cluster.are_mounted()).await;
    assert!(ledger.verify(&Files::on(cluster, 1), |_| true).await > 0, "nothing was written");
}

async fn story(cluster: &Cluster, old: &[Arc<Host>], spares: &[Arc<Host>]) {
    let (admin, ledger) = (&cluster.admin, &Ledger::default());
    // Without history, a removal deletes shards that an older state would still need.
    admin.have_done(&Request::SetHistory { directory: Ino::ROOT, days: 0 }).await.unwrap();
    let key = match cluster.shape.is_encrypted {
        true => Some(
            payload!(admin.ask(&Request::MasterKey).await.unwrap(), Response::MasterKey).unwrap(),
        ),
        false => None,
    };
    let database = Files::on(cluster, 2);
    database.fill("database", 4096).await;
    let open = database.open("database").await.unwrap();
    let lock = byte(0, Some(LockMode::Exclusive));
    set(&database, open, lock).await.unwrap();

    let stale = (draw(4) == 0).then(|| cluster.host("server-1"));
    let loss = if stale.is_some() { UNNOTICED_LOSS } else { USUAL_LOSS };
    // The old monitors could delete shards that the new one needs, which the manual warns of.
    let (may_remove, is_over) = (&Cell::new(true), &Cell::new(false));
    let programs = join_all([1, 2].map(async |mount| {
        while !is_over.get() {
            ledger.step(cluster, mount, may_remove.get()).await;
        }
    }));
    let events = async {
        sleep(loss + Duration::from_secs(10)).await;
        stale.inspect(|host| host.begin_outage());
        dawdle(if stale.is_some() { 150 } else { 20 }).await;
        let disaster = Instant::now();
        may_remove.set(false);
        let outages = join_all(
            old.iter()
                .skip(draw(old.len().min(2) as u64) as usize)
                .map(|host| strike(cluster, host)),
        );
        let faults = join_all((0..draw(4)).map(async |_| {
            dawdle(20).await;
            let server = format!("server-{}", 1 + draw(cluster.shape.servers.into()));
            Fault::new(FAULTS[draw(FAULTS.len() as u64) as usize], &[&server])
                .during(cluster, dawdle(30))
                .await;
        }));
        let returning = async {
            dawdle(60).await;
            stale.inspect(|host| host.end_outage());
        };
        let recovery = async {
            dawdle(10).await;
            let is_recovered = operator::recover(cluster, spares).await;
            if let Some(key) = key {
                eventually(Checker::Liveness, async || {
                    admin.have_done(&Request::KeyIsSaved(key.clone())).await
                })
                .await;
            }
            is_recovered
        };
        let (is_recovered, ..) = tokio::join!(recovery, outages, faults, returning);
        may_remove.set(true);
        sleep(Duration::from_secs(20)).await;
        is_over.set(true);
        (disaster, is_recovered)
    };
    let ((disaster, is_recovered), _) = tokio::join!(events, programs);

    if !is_recovered {
        // The old monitors came back in time, so nothing at all may be lost.
        ledger.verify(&Files::on(cluster, 1), |_| true).await;
        return;
    }
    eventually(Checker::Liveness, async || {
        ensure!(!old.iter().any(|host| host.is_running()), "an old monitor still runs");
        Ok(())
    })
    .await;
    let written = database.write_at(open, 0, b"later").await.and(database.fsync(open).await);
    assert!(written.is_err(), "a file that was open goes on after the recovery");
    wait_until_healthy(cluster).await;
    // The servers still spare their older shards, which must not keep any of them from moving.
    if cluster.shape.servers > 3 && draw(2) == 0 {
        let removal = Fault::new([Kind::Remove, Kind::Lose][draw(2) as usize], &["server-4"]);
        let setback = Fault::new(Kind::Pause, &["server-2"]);
        tokio::join!(removal.during(cluster, dawdle(2)), setback.during(cluster, dawdle(20)));
        wait_until_healthy(cluster).await;
    }
    cluster.host("mount-1").restart().await;
    eventually(Checker::Liveness, async || cluster.are_mounted()).await;
    let newest = cluster.newest(query::op_seq).map(OpSeq::incarnation).unwrap();
    let is_safe = |one: Acknowledged| one.at + loss < disaster || one.incarnation == newest;
    let files = Files::on(cluster, 1);
    assert!(ledger.verify(&files, is_safe).await > 0, "the programs have written nothing");
    files.assert_filled("database", 4096).await;
    let next = files.open("database").await.unwrap();
    eventually(Checker::Locks, async || Ok(set(&files, next, lock).await?)).await;
    files.close(next).await.unwrap();
    eventually(Checker::Liveness, async || run_check(cluster, true).await).await;

    for server in cluster.of_role("server").filter(|host| host.is_running()) {
        admin
            .have_done(&Request::AllowDeleting { name: server.machine.name.clone() })
            .await
            .unwrap();
    }
    check_at_rest(cluster).await;
    check_leaks(cluster).await;
}

/// Cuts the power of a monitor's machine. It comes back during the recovery, after it, or never.
async fn strike(cluster: &Cluster, host: &Arc<Host>) {
    let absence = async {
        match draw(3) {
            0 => dawdle(30).await,
            1 => sleep(Duration::from_secs(40 + draw(20))).await,
            _ => host.begin_outage(),
        }
    };
    Fault::new(Kind::PowerCut, &[&host.machine.name]).during(cluster, absence).await;
}

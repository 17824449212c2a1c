//! Scenarios in which monitors lose unsaved state or run out of disk space. The tests in
//! `monitor::service::tests` simulate monitors alone, with scripted clients.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::checks;
use crate::choices::pick;
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, FlushFault, Kind};
use crate::run::{scenario, under_load};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::{marks, world};

const THREE: [&str; 3] = ["monitor-1", "monitor-2", "monitor-3"];

/// Always draws zero, so that a crash loses every batch that was not persisted.
struct Unlucky;

impl Random for Unlucky {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(0);
    }
}

/// Kills new monitors, which have yet to persist their stores periodically, and restarts them.
async fn crash_early(cluster: &Cluster, monitors: &[&str]) {
    let lose_state = async {
        for host in cluster.of_role("monitor") {
            let store = &mut host.state.lock().store;
            *store = Arc::new(store.after_crash(&Unlucky).unwrap());
        }
    };
    Fault::new(Kind::Kill, monitors).during(cluster, lose_state).await;
    checks::check_at_rest(cluster).await;
}

#[test]
fn a_founder_that_crashes_early_restarts() {
    scenario(Shape { mounts: 0, ..Shape::SMALL }, async |cluster| {
        crash_early(cluster, &THREE[..1]).await;
    });
}

#[test]
fn monitors_that_all_crash_just_after_joining_restart() {
    scenario(Shape { monitors: 3, mounts: 0, ..Shape::SMALL }, async |cluster| {
        crash_early(cluster, &THREE).await;
    });
}

#[test]
fn nothing_acknowledged_is_lost_when_the_monitors_disks_fill_up() {
    scenario(Shape { monitors: 3, ..Shape::SMALL }, async |cluster| {
        let fill = |name: &str, is_full| {
            let hardware = cluster.host(name).machine.hardware.lock();
            hardware.disks.values().for_each(|disk| disk.fill(is_full));
        };
        let script = async {
            // First a minority is full, then a majority, then all.
            for name in THREE.into_iter().rev() {
                sleep(Duration::from_secs(2)).await;
                fill(name, true);
            }
            sleep(Duration::from_secs(4)).await;
            THREE.into_iter().for_each(|name| fill(name, false));
            // The entries that had to wait must be durable, too.
            sleep(Duration::from_secs(2)).await;
            Fault::new(Kind::PowerCut, &THREE).during(cluster, async {}).await;
        };
        under_load(cluster, script).await;
        checks::check_at_rest(cluster).await;
    });
}

/// Strikes the monitor that next reaches `mark`, for long enough that another one takes over.
async fn strike_at(cluster: &Cluster, mark: &str, fault: FlushFault) {
    let monitor = world::get().marks.next(mark).await;
    let lasting = async { sleep(Duration::from_secs(5)).await };
    Fault::new(Kind::BeforeFlush(fault), &[&monitor]).during(cluster, lasting).await;
}

#[test]
fn nothing_acknowledged_is_lost_when_a_leader_cannot_flush_entries_that_it_has_sent() {
    scenario(Shape { monitors: 3, ..Shape::SMALL }, async |cluster| {
        cluster.watch_durability();
        let script = async {
            for fault in FlushFault::ALL {
                strike_at(cluster, marks::UNFLUSHED, fault).await;
            }
        };
        under_load(cluster, script).await;
        checks::check_at_rest(cluster).await;
    });
}

/// The schedule chooses the fault, its moment, and whether the leader itself is removed.
#[test]
fn the_voters_change_although_the_leader_cannot_flush_the_change() {
    scenario(Shape { monitors: 5, mounts: 0, ..Shape::SMALL }, async |cluster| {
        cluster.watch_durability();
        let (random, mut names) = (&world::get().scheduler, cluster.shape.machines()[..5].to_vec());
        while names.len() > 2 {
            let leaving = names.remove(random.below(names.len() as u64) as usize);
            let removal = Fault::new(Kind::RemoveMonitor, &[&leaving]);
            let fault = async {
                // Of four monitors, the one that leaves may have no vote.
                if names.len() != 3 {
                    strike_at(
                        cluster,
                        pick(random, &marks::VOTERS_CHANGE),
                        pick(random, &FlushFault::ALL),
                    )
                    .await;
                }
            };
            sleep(Duration::from_secs(5)).await;
            tokio::join!(fault, removal.during(cluster, async {}));
            checks::check_at_rest(cluster).await;
        }
    });
}

//! Programs keep running while the monitors' disks are slow, hung or dead.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::wait_until_all_vote;
use super::workload::longest_wait;
use crate::checks::check_at_rest;
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::{DiskErrors, world};

const SHAPE: Shape = Shape { monitors: 3, ..Shape::SMALL };

fn on_leader(kind: Kind) -> Fault {
    Fault::new(kind, &[&world::get().marks.last(LEADS).unwrap()])
}

#[test]
fn a_leader_with_a_hung_or_dead_disk_is_replaced() {
    scenario(SHAPE, async |cluster| {
        wait_until_all_vote(cluster).await;
        for (kind, seconds) in [(Kind::HungDisk, 7), (Kind::Eio(DiskErrors::Medium), 3)] {
            let (fault, bound) = (on_leader(kind), Duration::from_secs(seconds));
            let script = async { fault.during(cluster, async { sleep(bound * 2).await }).await };
            let waited = longest_wait(cluster, &format!("{kind:?}"), script).await;
            assert!(waited <= bound, "{kind:?}: a call took {waited:?}");
            check_at_rest(cluster).await;
        }
    });
}

#[test]
fn a_write_succeeds_after_the_leaders_death_although_flushes_take_a_second() {
    scenario(SHAPE, async |cluster| {
        wait_until_all_vote(cluster).await;
        let files = Files::on(cluster, 1);
        let slow = Fault::new(Kind::SlowFlush(1000), &["monitor-1", "monitor-2", "monitor-3"]);
        let write = timeout(Duration::from_secs(60), files.write_synced("file", b"content"));
        slow.during(cluster, on_leader(Kind::Kill).during(cluster, write)).await.unwrap().unwrap();
        check_at_rest(cluster).await;
    });
}

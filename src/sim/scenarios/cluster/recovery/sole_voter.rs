//! The disk of the only voter is destroyed or rolled back. No synced change may be lost.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use super::ledger::Ledger;
use super::{dawdle, draw, operator, start_with_spares, verify};
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use okapifs_runtime::sim::run::simulate_seeds;

#[test]
fn synced_changes_survive_the_disk_of_the_only_voter() {
    simulate_seeds(0..6, async || {
        let shape = Shape { monitors: 1 + draw(2) as u16, ..Shape::SMALL };
        let (cluster, old, spares) = start_with_spares(shape).await;
        let (voter, ledger, is_over) = (&old[0], &Ledger::default(), &Cell::new(false));
        // The servers begin their backups.
        sleep(Duration::from_secs(15)).await;
        let (is_rolled_back, is_recent) = (draw(3) > 0, draw(2) == 0);
        let early = voter.copy_disks();
        let programs = join_all([1, 2].map(async |mount| {
            while !is_over.get() {
                ledger.step(&cluster, mount, true).await;
            }
        }));
        let events = async {
            sleep(Duration::from_secs(15)).await;
            // A place that falls silent must hand over to another one.
            let kind = [Kind::Kill, Kind::Pause, Kind::SlowDisk][draw(3) as usize];
            let host = if old.len() == 2 { "monitor-2" } else { "server-1" };
            Fault::new(kind, &[host]).during(&cluster, dawdle(5)).await;
            dawdle(10).await;
            // A moment's changes are fewer than the entries that the monitor adds at its start.
            let snapshot = if is_recent { voter.copy_disks() } else { early };
            ledger.step(&cluster, 1, true).await;
            sleep(Duration::from_secs(2)).await;
            voter.begin_outage();
            if is_rolled_back {
                voter.roll_back(snapshot);
                voter.end_outage();
                sleep(Duration::from_secs(15)).await;
                assert!(!voter.is_running(), "the monitor serves an old state");
            }
            assert!(operator::recover(&cluster, &spares).await);
            is_over.set(true);
        };
        tokio::join!(events, programs);
        verify(&cluster, ledger).await;
    });
}

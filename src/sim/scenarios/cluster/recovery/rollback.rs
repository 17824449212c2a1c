//! Some of three voters are restored from old copies. The cluster keeps all changes, or stops until
//! it is recovered.

use std::time::Duration;

use tokio::time::sleep;

use super::ledger::Ledger;
use super::{USUAL_LOSS, draw, operator, start_with_spares, verify};
use crate::cluster::{Cluster, Shape};
use okapifs_runtime::sim::run::simulate_seeds;

const THREE: Shape = Shape { monitors: 3, ..Shape::SMALL };

/// Makes synced changes, and waits until the metadata backups have them.
async fn work(cluster: &Cluster, ledger: &Ledger) {
    for mount in [1, 2].repeat(5) {
        ledger.step(cluster, mount, true).await;
    }
    sleep(USUAL_LOSS).await;
}

#[test]
fn one_rolled_back_monitor_catches_up() {
    simulate_seeds(0..2, async || {
        let ((cluster, old, _), ledger) = (start_with_spares(THREE).await, &Ledger::default());
        let monitor = &old[draw(3) as usize];
        let copy = monitor.copy_disks();
        work(&cluster, ledger).await;
        monitor.begin_outage();
        monitor.roll_back(copy);
        monitor.end_outage();
        verify(&cluster, ledger).await;
        assert!(old.iter().all(|monitor| monitor.is_running()));
    });
}

#[test]
fn a_majority_that_has_forgotten_changes_stops_until_the_recovery() {
    simulate_seeds(0..6, async || {
        let ((cluster, old, spares), ledger) = (start_with_spares(THREE).await, &Ledger::default());
        work(&cluster, ledger).await;
        // The others are rolled back. A monitor that was off has forgotten nothing, but lags.
        let (lagging, intact) =
            [(None, None), (None, Some(0)), (Some(1), Some(0))][draw(3) as usize];
        lagging.inspect(|it| old[*it].begin_outage());
        let copies = Vec::from_iter(old.iter().map(|monitor| monitor.copy_disks()));
        work(&cluster, ledger).await;

        for (number, (monitor, copy)) in old.iter().zip(copies).enumerate() {
            if lagging != Some(number) {
                monitor.begin_outage();
            }
            if ![lagging, intact].contains(&Some(number)) {
                monitor.roll_back(copy);
            }
        }
        let early = old.iter().enumerate().filter(|(number, _)| intact != Some(*number));
        early.for_each(|(_, monitor)| monitor.end_outage());
        sleep(Duration::from_secs(20)).await;
        intact.inspect(|it| old[*it].end_outage());
        sleep(Duration::from_secs(40)).await;
        let running = old.iter().filter(|monitor| monitor.is_running()).count();
        assert!(running < 2, "the monitors serve an old state");

        assert!(operator::recover(&cluster, &spares).await);
        verify(&cluster, ledger).await;
    });
}

//! A passing or self-made shortage, which must neither drop history nor fail a write.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join3;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::files::Files;
use super::{drops, mirror, truth};
use crate::checker::Checker;
use crate::cluster::Cluster;
use crate::faults::{Fault, Kind};
use okapifs_protocol::types::space::severe_bytes;

/// The time for the servers to return and to report.
const AFTERMATH: Duration = Duration::from_secs(8);
/// A mirror begins this long after the writer.
const MIRROR_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Passing {
    pub(super) fault: Fault,
    pub(super) lasts_s: u64,
    /// The leader restarts when the fault begins.
    pub(super) has_election: bool,
    /// A program writes this long after the fault has begun, and a mirror takes a snapshot.
    pub(super) writes_after_s: Option<u64>,
}

impl Passing {
    pub(super) async fn run(&self, files: &Files<'_>) {
        let (cluster, fault) = (files.cluster, &self.fault);
        files.fill(|| self.is_full_enough(cluster)).await;
        if fault.kind == Kind::FullDisk {
            sleep(drops::growth_time()).await;
        }
        let (before, free_bytes) = (drops::count(cluster), truth::free_bytes(cluster));
        let fail = |what: &str| -> ! {
            Checker::Space
                .fail(format_args!("{free_bytes} bytes were free, but {fault} has {what}"))
        };

        // After a whole drain a shortage can be real, which `drops::watch` judges.
        let has_drained = Cell::new(false);
        let meanwhile = async {
            if self.has_election {
                cluster.leader().restart().await;
            }
            sleep(Duration::from_secs(self.lasts_s)).await;
            has_drained.set(!truth::drained(cluster).is_empty());
        };
        let start = self.writes_after_s.map(Duration::from_secs);
        let write = async {
            let Some(start) = start else { return };
            sleep(start).await;
            if files.store_stripe().await.is_err() {
                fail("caused ENOSPC");
            }
        };
        let back_up = async {
            let Some(start) = start else { return };
            sleep(start + MIRROR_DELAY).await;
            mirror::snapshot(cluster).await;
        };
        join3(Box::pin(fault.during(cluster, meanwhile)), write, back_up).await;
        sleep(AFTERMATH).await;
        if drops::count(cluster) > before && !has_drained.get() {
            fail("dropped history");
        }
    }

    /// Returns true if the fault would make space short. Without it, space must still be ample.
    fn is_full_enough(&self, cluster: &Cluster) -> bool {
        let (Fault { kind, machines, .. }, parity) = (&self.fault, cluster.shape.parity);
        let ample = severe_bytes() * 5 / 2;
        truth::free_bytes(cluster) < ample
            || match *kind {
                Kind::Drain => truth::free_bytes_without(cluster, machines, parity) < ample,
                Kind::Parity(raised) => truth::free_bytes_without(cluster, &[], raised) < ample,
                Kind::Cut | Kind::FullDisk => true,
                _ => truth::free_bytes_without(cluster, machines, parity) == 0,
            }
    }
}

//! A plan with small, unequal disks, which a program fills with [`files`].
//!
//! The cluster first gets some history. It then meets [`passing`] shortages while it has enough
//! space, and finally a real problem, for which there must be [`ways_out`]. The checks take the
//! [`truth`] from the simulated disks. Thresholds and long waits shrink with the disks
//! ([`okapifs_protocol::types::scale`]).

mod draw;
pub(super) mod drops;
mod files;
mod mirror;
mod passing;
mod truth;
mod ways_out;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::files::Files;
use self::passing::Passing;
use super::checker::Checker;
use super::cluster::Cluster;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::space::severe_bytes;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_protocol::wire::admin::Request;

/// A file that has existed for this long is in an automatic snapshot.
const VERSION_TIME: Duration = Duration::from_secs(11);
/// The time in which mounts learn the sizes of the disks.
const REPORT_TIME: Duration = Duration::from_secs(4);
const NAMED_SNAPSHOT: &str = "named";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SmallDisks {
    seed: u64,
    /// The size of each server's disk.
    disks_mib: Vec<u64>,
    /// The choices for the number of files that share a stripe.
    files_per_stripe: Vec<u64>,
    passing: Vec<Passing>,
    ending: Ending,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Ending {
    /// The cluster fills up.
    Full,
    /// It fills up, and a slow mirror runs shortly before that.
    SlowMirror,
    /// It fills up while the disks retain deleted shards, and again afterwards.
    RetainingDisks,
    /// These servers lose their disks at once, which is more than the parity covers.
    Loss(Vec<String>),
}

impl SmallDisks {
    pub(super) async fn run(&self, cluster: &Cluster) {
        for (server, mib) in cluster.shape.main_servers().iter().zip(&self.disks_mib) {
            truth::disk(cluster, server).resize(mib << 20);
        }
        sleep(REPORT_TIME).await;
        let files = &Files::new(cluster, self.seed, &self.files_per_stripe);
        let named = keep_in_named_snapshot(files).await;
        make_history(files, if self.ending == Ending::RetainingDisks { 6 } else { 1 }).await;
        for passing in &self.passing {
            Box::pin(passing.run(files)).await;
        }

        match &self.ending {
            Ending::Full => {}
            Ending::SlowMirror => {
                files.fill(|| truth::free_bytes(cluster) < severe_bytes() * 2 / 3).await;
                mirror::run_slowly(files).await;
            }
            Ending::RetainingDisks => fill_retaining_disks(files).await,
            Ending::Loss(servers) => {
                Box::pin(ways_out::give_up_lost_files(files, servers)).await;
                return files.verify().await;
            }
        }
        ways_out::delete_when_full(files).await;
        files.verify().await;
        if let Err(errno) = files.read(Some(NAMED_SNAPSHOT), named).await {
            Checker::Space.fail(format_args!("a named snapshot has given way: {errno}"));
        }
    }
}

/// Returns the number and the length of a file that only a named snapshot keeps.
async fn keep_in_named_snapshot(files: &Files<'_>) -> (u64, usize) {
    let numbers = files.store_stripe().await.expect("the disks are empty");
    let request = Request::CreateSnapshot { directory: Ino::ROOT, name: NAMED_SNAPSHOT.to_owned() };
    files.cluster.admin.change(request).await.expect("nothing has failed yet");
    let kept = files.lengths().pop_first().expect("a stripe has a file");
    files.remove(numbers).await;
    kept
}

/// Leaves two stripes of deleted files in each of this many automatic snapshots.
async fn make_history(files: &Files<'_>, versions: usize) {
    for _ in 0..versions {
        let mut numbers = files.store_stripe().await.expect("the disks have space");
        numbers.extend(files.store_stripe().await.expect("the disks have space"));
        sleep(VERSION_TIME).await;
        files.remove(numbers).await;
    }
}

/// Checks that dropping history stops if it frees no space.
async fn fill_retaining_disks(files: &Files<'_>) {
    let cluster = files.cluster;
    let retain = |retains| {
        for server in cluster.shape.main_servers() {
            truth::disk(cluster, &server).retain_deleted(retains);
        }
    };
    let history_bytes = || {
        let kept = cluster.newest(|state| query::usage(state, VolumeId::ROOT.past()));
        kept.expect("it is in memory").bytes
    };
    files.fill(|| truth::free_bytes(cluster) < 2 * severe_bytes()).await;
    let before = history_bytes();
    retain(true);
    files.fill(|| false).await;
    let after = history_bytes();
    if after < before / 4 {
        Checker::Space.fail(format_args!(
            "history has shrunk from {before} to {after} bytes, although deleting frees nothing"
        ));
    }
    retain(false);
}

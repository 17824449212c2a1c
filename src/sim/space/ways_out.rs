//! Follows the advice of `status` for full servers and for lost files. The error must then end.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use super::files::Files;
use super::truth;
use crate::checker::Checker;
use crate::checks::eventually;
use crate::cluster::Cluster;
use crate::faults::{Fault, Kind};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Health, ShardPlace, StripeId, StripeRecord};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_runtime::random::Random;
use okapifs_tools::admin::check::lost;
use okapifs_tools::admin::payload;

const FREEING_TIME_MAX: Duration = Duration::from_secs(120);
/// This many stripes do not fit into the space that a full cluster has left.
const STRIPES_AFTERWARDS: usize = 8;
/// The time for servers with new disks to report that they have no shards.
const NOTICE: Duration = Duration::from_secs(10);

/// Fills the cluster, deletes at least half of the data, and writes again.
pub(super) async fn delete_when_full(files: &Files<'_>) {
    files.fill(|| false).await;
    files.remove(choose_half(files)).await;
    let (since, mut stored) = (Instant::now(), 0);
    while stored < STRIPES_AFTERWARDS {
        stored += usize::from(files.store_stripe().await.is_ok());
        if since.elapsed() > FREEING_TIME_MAX {
            Checker::Space.fail(format_args!(
                "half of the data was deleted {FREEING_TIME_MAX:?} ago, but only {stored} stripes have fitted, and {} bytes are free",
                truth::free_bytes(files.cluster)
            ));
        }
    }
    eventually(Checker::Space, async || has_no_error(files.cluster).await).await;
}

/// Chooses files at random, or so that a part of each shared stripe stays alive.
fn choose_half(files: &Files<'_>) -> Vec<u64> {
    let (mut all, is_even) = (Vec::from_iter(files.lengths()), files.random.below(2) == 0);
    all.sort_by_cached_key(|(number, _)| if is_even { number % 4 } else { files.random.u64() });
    let quarters = 2 + files.random.below(2) as usize;
    let mut left = all.iter().map(|(_, length)| length).sum::<usize>() * quarters / 4;
    let mut chosen = Vec::new();
    while left > 0
        && let Some((number, length)) = all.pop()
    {
        left = left.saturating_sub(length);
        chosen.push(number);
    }
    chosen
}

/// Destroys these servers' disks. Then deletes the files and snapshots that `check` lists.
pub(super) async fn give_up_lost_files(files: &Files<'_>, servers: &[String]) {
    let (cluster, admin) = (files.cluster, &files.cluster.admin);
    let loss = Fault { machines: servers.to_vec(), ..Fault::new(Kind::Wipe, &[]) };
    loss.during(cluster, sleep(Duration::from_secs(1))).await;
    sleep(NOTICE).await;
    eventually(Checker::Space, async || {
        let holders = lost::holders(admin, &stripes_needing(cluster, servers)?).await?;
        let request = Request::Paths(holders.files.into_iter().collect());
        let paths = payload!(admin.ask(&request).await?, Response::Paths)?;
        let number = |path: Vec<u8>| String::from_utf8_lossy(&path).trim_start_matches('/').parse();
        files.remove(paths.into_iter().flatten().map(number).collect::<Result<_, _>>()?).await;
        for (volume, name) in holders.snapshots {
            admin
                .have_done(&Request::DeleteSnapshot { directory: volume.directory(), name })
                .await?;
        }
        has_no_error(cluster).await
    })
    .await;
}

/// Returns the stripes that cannot be read without these servers.
fn stripes_needing(cluster: &Cluster, names: &[String]) -> anyhow::Result<Vec<StripeId>> {
    let mut servers = cluster.newest(query::servers)?;
    servers.retain(|(_, server)| names.contains(&server.name));
    let is_hit = |place: &&ShardPlace| servers.iter().any(|(id, _)| *id == place.server);
    let is_lost = |stripe: &StripeRecord| {
        stripe.shards.iter().filter(is_hit).count() > stripe.width.parity.into()
    };
    Ok(cluster.stripes().into_iter().filter(is_lost).map(|stripe| stripe.id).collect())
}

async fn has_no_error(cluster: &Cluster) -> anyhow::Result<()> {
    let status = cluster.admin.status().await?;
    ensure!(status.health != Health::Error, "the advice has not helped: {:?}", status.reasons);
    Ok(())
}

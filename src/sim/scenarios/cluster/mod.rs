//! Scenarios in which machines fail, join and leave.

mod activity;
mod containers;
mod costs;
mod crashes;
mod damage;
mod duties;
mod failing_disks;
mod fast_servers;
mod holds;
mod in_flight;
mod janitor;
mod killed_mounts;
mod lending;
mod monitor_disks;
mod network;
mod outages;
mod parity;
mod quotas;
mod races;
mod reboots;
mod rebuild;
mod recovery;
mod replays;
mod restarts;
mod scans;
mod silent_mounts;
mod stalled_writers;
mod surveys;
mod unreachable;
mod upgrades;
mod workload;

use std::time::Duration;

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use crate::checker::Checker;
use crate::checks::eventually;
use crate::cluster::Cluster;
use okapifs_protocol::types::MonitorRole;
use okapifs_protocol::wire::admin::{ServerStatus, Status};

const MIB: usize = 1 << 20;

/// Waits until `status` meets the condition.
async fn wait_for_status(cluster: &Cluster, what: &str, condition: impl Fn(&Status) -> bool) {
    eventually(Checker::Liveness, async || {
        let status = cluster.admin.status().await?;
        ensure!(condition(&status), "still waiting until {what}: {status:#?}");
        Ok(())
    })
    .await;
}

/// Monitors join as learners, so a cluster that has just started depends on its first monitor.
async fn wait_until_all_vote(cluster: &Cluster) {
    let votes = |role| matches!(role, MonitorRole::Leader | MonitorRole::Follower);
    wait_for_status(cluster, "all monitors vote", |status| {
        status.monitors.iter().filter(|one| votes(one.role)).count()
            == usize::from(cluster.shape.monitors)
    })
    .await;
}

/// Asserts that `status` keeps meeting the condition for this many seconds.
async fn assert_stays(cluster: &Cluster, seconds: u64, condition: impl Fn(&Status) -> bool) {
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        let status = cluster.admin.status().await.unwrap();
        assert!(condition(&status), "{status:#?}");
        sleep(Duration::from_millis(500)).await;
    }
}

fn server<'a>(status: &'a Status, name: &str) -> Option<&'a ServerStatus> {
    status.servers.iter().find(|server| server.name == name)
}

/// The size of the shards on all servers.
fn used_bytes(status: &Status) -> u64 {
    status.servers.iter().map(|server| server.used_bytes).sum()
}

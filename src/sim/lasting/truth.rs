//! Compares the cluster's reports with the state of the simulated disks and links.

use crate::checker::Checker;
use crate::cluster::{Cluster, Host};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{ServerId, ServerState, StripeRecord};
use okapifs_protocol::wire::admin::Status;
use okapifs_runtime::disk::Disk;
use okapifs_runtime::sim::disk::SimDisk;
use okapifs_runtime::sim::{DiskErrors, world};

/// A server with this much free space can take several of the largest shards.
const ROOMY_BYTES: u64 = 64 << 20;

/// Checks that `status` counts on no server and no monitor that is of no use.
pub(super) async fn check_status(cluster: &Cluster) {
    let before = cluster.stripes();
    let (Ok(status), Ok(outlook)) =
        (cluster.admin.status().await, cluster.admin.outlook(&[]).await)
    else {
        // The visitor notices if the monitors stay unavailable.
        return;
    };
    let fail = |truth: String| -> ! {
        Checker::Redundancy.fail(format_args!(
            "{truth}, but status says {:?}, {} domains and {} monitors to spare, and {:?}",
            status.stripes, outlook.domains_to_spare, outlook.monitors_to_spare, status.reasons
        ))
    };

    let useless = servers_where(cluster, |host| is_useless(cluster, host));
    let mut hit = unchanged(cluster, before);
    hit.retain(|stripe| shards_on(stripe, &useless) > 0);
    let to_spare =
        |stripe: &StripeRecord| stripe.width.parity.saturating_sub(shards_on(stripe, &useless));
    if status.stripes.at_risk < hit.len() as u64
        || hit.iter().any(|stripe| to_spare(stripe) < outlook.domains_to_spare)
    {
        fail(format!("{} stripes have a shard that cannot be read from {useless:?}", hit.len()));
    }

    let working = cluster.of_role("monitor").filter(|host| can_write(host)).count();
    let majority = usize::from(cluster.shape.monitors / 2 + 1);
    if working < majority + usize::from(outlook.monitors_to_spare) {
        fail(format!("only {working} monitors can write"));
    }

    if let Some(name) = falsely_roomy(cluster, &status) {
        fail(format!("{name} has no free inode"));
    }
}

/// Checks that these stripes have enough readable shards without the stopped servers.
pub(super) fn check_readable_without(
    cluster: &Cluster,
    stopped: &[String],
    stripes: Vec<StripeRecord>,
) {
    let absent = servers_where(cluster, |host| {
        is_useless(cluster, host) || !host.is_running() || stopped.contains(&host.machine.name)
    });
    for stripe in unchanged(cluster, stripes) {
        if shards_on(&stripe, &absent) > stripe.width.parity {
            Checker::Redundancy.fail(format_args!(
                "safe-to-stop allows {stopped:?}, but stripe {} needs one of {absent:?}",
                stripe.id
            ));
        }
    }
}

/// Returns a server that reports free space although it cannot create a file.
fn falsely_roomy<'a>(cluster: &Cluster, status: &'a Status) -> Option<&'a str> {
    let lacks_inodes = |disk: &SimDisk| matches!(disk.free_inodes(), Ok(Some(0)));
    let found = status.servers.iter().find(|server| {
        server.state == ServerState::Up
            && server.capacity_bytes >= server.used_bytes + ROOMY_BYTES
            && cluster.host(&server.name).machine.hardware.lock().disks.values().any(lacks_inodes)
    });
    found.map(|server| server.name.as_str())
}

/// Returns true if a server's disk answers no read, or if no monitor and no mount can get a shard
/// from it.
fn is_useless(cluster: &Cluster, server: &Host) -> bool {
    let network = world::get().network.lock();
    let mut others = cluster.of_role("monitor").chain(cluster.of_role("mount"));
    !can_write(server)
        || server.has_errors(|errors| errors == DiskErrors::Reads)
        || !others.any(|other| network.can_fetch(other.machine.ip, server.machine.ip))
}

fn can_write(host: &Host) -> bool {
    let is_dead = host.has_errors(|errors| matches!(errors, DiskErrors::All | DiskErrors::Medium));
    let hardware = host.machine.hardware.lock();
    !is_dead && hardware.disk_hangs + hardware.log_stalls == 0
}

fn servers_where(cluster: &Cluster, condition: impl Fn(&Host) -> bool) -> Vec<ServerId> {
    let servers = cluster.newest(query::servers).expect("it is in memory").into_iter();
    servers.filter(|(_, server)| condition(cluster.host(&server.name))).map(|(id, _)| id).collect()
}

/// Keeps the stripes that are still the same, and that an answer must therefore have covered.
fn unchanged(cluster: &Cluster, mut stripes: Vec<StripeRecord>) -> Vec<StripeRecord> {
    let now = cluster.stripes();
    stripes.retain(|stripe| now.contains(stripe));
    stripes
}

fn shards_on(stripe: &StripeRecord, servers: &[ServerId]) -> u8 {
    stripe.shards.iter().filter(|place| servers.contains(&place.server)).count() as u8
}

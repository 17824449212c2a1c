//! Computes the free space from the simulated disks, without asking any server or monitor.

use crate::cluster::Cluster;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::ServerDuty;
use okapifs_protocol::types::space::{raw_room, severe_bytes};
use okapifs_protocol::wire::servers::Usage;
use okapifs_runtime::sim::disk::SimDisk;

pub(super) fn disk(cluster: &Cluster, server: &str) -> SimDisk {
    cluster.host(server).machine.disk(&cluster.dir.of(server))
}

/// Returns how many raw bytes of new data fit on the main servers, whether they run or not,
/// unless they are [`drained`].
pub(super) fn free_bytes(cluster: &Cluster) -> u64 {
    let volumes = cluster.newest(query::volume_entries).expect("it is in memory");
    let parity = volumes.iter().map(|volume| volume.width.parity).max();
    free_bytes_without(cluster, &drained(cluster), parity.expect("the root is a volume"))
}

/// Returns the servers whose drain has finished. The operator has given their space up.
pub(super) fn drained(cluster: &Cluster) -> Vec<String> {
    let servers = cluster.newest(query::servers).expect("it is in memory").into_iter();
    let draining = servers.filter(|(_, it)| it.duty == ServerDuty::Drain).map(|(_, it)| it.name);
    // A server without shards still has a few small files.
    draining.filter(|name| disk(cluster, name).true_usage().0 < severe_bytes() / 16).collect()
}

/// Like [`free_bytes`], without these servers and for this parity.
pub(super) fn free_bytes_without(cluster: &Cluster, absent: &[String], parity: u8) -> u64 {
    let main = cluster.shape.main_servers();
    let of_domain = |servers: &Vec<String>| {
        let counted = servers.iter().filter(|name| main.contains(name) && !absent.contains(name));
        counted.map(|name| open_bytes(&disk(cluster, name))).reduce(|sum, bytes| sum + bytes)
    };
    let domains = cluster.shape.domains().iter().filter_map(of_domain).collect();
    raw_room(domains, usize::from(parity) + 1)
}

/// Deducts the reserves in docs/reference/storage.md, "Full disks and free space".
fn open_bytes(disk: &SimDisk) -> u64 {
    let (used_bytes, space) = disk.true_usage();
    let free_bytes = space.free_bytes.saturating_sub(space.monitors_bytes() * 5 / 4);
    Usage { used_bytes, capacity_bytes: used_bytes + free_bytes }.room_bytes()
}

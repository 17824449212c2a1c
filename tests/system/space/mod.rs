//! Tests of nearly full clusters: nothing permanent is destroyed for a passing shortage, and each
//! way out works in the state that needs it.

pub(crate) mod advice;
pub(crate) mod compaction;
pub(crate) mod drains;
pub(crate) mod history;
pub(crate) mod life_cycle;
pub(crate) mod mirrors;

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use crate::common::cluster::Cluster;

/// Starts a 2+1 cluster with one server for each of these capacities in MiB. Each server is a
/// failure domain, and stays dead until [`Cluster::up`] if it is killed.
fn with_capacities(mib: &[u64]) -> Cluster {
    let cluster = Cluster::new(mib.len() as u32, 2, 1);
    cluster.down();
    for (number, mib) in (1..).zip(mib) {
        let file = format!("server-{number}/server.toml");
        cluster.configure(&file, "capacity_bytes", &(mib << 20).to_string());
    }
    cluster.up();
    cluster.wait_healthy();
    cluster
}

/// Writes a file, and waits until it is durable.
fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Returns the bytes that `df` shows as available.
fn available_bytes(mountpoint: &Path) -> u64 {
    let space = rustix::fs::statvfs(mountpoint).expect("the mount answers");
    space.f_bavail * space.f_frsize
}

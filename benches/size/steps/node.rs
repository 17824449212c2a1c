//! The steps that stop or replace all of a node's processes.

use std::fs;

use crate::bench::Bench;
use crate::disk::Disk;
use crate::report::Growth;

pub(super) fn up_and_down(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.cluster.stop_all()?;
    bench.cluster.disks.iter().try_for_each(Disk::make_cold)?;
    bench.command("stopped", "okapifs up cluster --detach", Growth::Unchecked);
    bench.command("running", "okapifs down cluster", Growth::Unchecked);
    Ok(())
}

/// Destroys all monitors, copies files out with `rescue`, and then recovers the cluster.
pub(super) fn rescue_and_recover(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.cluster.stop_all()?;
    for name in bench.cluster.members("monitor-")? {
        fs::remove_dir_all(bench.cluster.root().join(name))?;
    }
    let servers = "cluster/server-1 cluster/server-2 cluster/server-3";
    bench.copy("no monitors", &format!("okapifs rescue --shards {servers} --out rescued"));
    bench.cluster.run("rm -rf rescued")?;
    bench.command("no monitors", "okapifs recover cluster --yes", Growth::Linear);
    Ok(())
}

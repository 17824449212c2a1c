//! The steps that stop or replace all of a node's processes.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use rustix::process::Signal;

use super::install;
use crate::bench::Bench;
use crate::cluster::Cluster;
use crate::command;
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

/// Installs `program` in a cluster of the last release, and upgrades it while it is in use.
pub(super) fn upgrade(bench: &mut Bench<'_>, program: &Path) -> anyhow::Result<()> {
    let cluster = &mut bench.cluster;
    cluster.stop_all()?;
    cluster.start("agent")?;
    cluster.wait_until_whole()?;
    cluster.run("okapifs up cluster --detach --mount mnt")?;
    install(program, cluster)?;
    // `upgrade` itself restarts the agent only under systemd.
    cluster.stop("agent", Signal::TERM)?;
    cluster.start("agent")?;
    bench.measure("upgrade", Growth::Unchecked, |cluster, figures| {
        let is_over = AtomicBool::new(false);
        let (upgraded, used) = thread::scope(|scope| {
            let user = scope.spawn(|| read_and_write(cluster, &is_over));
            let upgraded = command::measure(cluster, "okapifs upgrade cluster", figures)
                .and_then(|()| cluster.wait_for_status("the level has risen", has_risen));
            is_over.store(true, Ordering::Relaxed);
            (upgraded, user.join())
        });
        let longest =
            used.map_err(|_| anyhow!("the thread that uses the mount has panicked"))??;
        figures.add("s of the longest write", longest.as_secs_f64());
        upgraded.map(drop)
    })?;
    bench.cluster.run("cmp random mnt/random").map(drop)
}

fn has_risen(status: &serde_json::Value) -> anyhow::Result<bool> {
    Ok(status["rise"].is_null())
}

/// Writes, syncs and reads a file until `is_over`. Returns the time of the slowest round.
fn read_and_write(cluster: &Cluster, is_over: &AtomicBool) -> anyhow::Result<Duration> {
    let (path, mut longest) = (cluster.dir.join("mnt/in-use"), Duration::ZERO);
    for round in (0..=u8::MAX).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let (began, written, mut read) = (Instant::now(), [round; 8192], Vec::new());
        let mut file = File::create(&path)?;
        file.write_all(&written)?;
        file.sync_all()?;
        File::open(&path)?.read_to_end(&mut read)?;
        ensure!(read == written, "a file that was written during the upgrade reads differently");
        longest = longest.max(began.elapsed());
        thread::sleep(Duration::from_millis(200));
    }
    Ok(longest)
}

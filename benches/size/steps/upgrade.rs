//! Upgrades a cluster of the last release on slow disks while it is in use, and then cuts its
//! power.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use rustix::process::Signal;

use super::build;
use crate::bench::Bench;
use crate::cluster::Cluster;
use crate::common::processes::{memory, signal};
use crate::common::waits;
use crate::disk::{Disk, HARD_DISK};
use crate::report::{Figures, Growth};
use crate::{command, sandbox};

const UP: &str = "okapifs up cluster --detach --mount mnt";
const COMPARE: &str = "cmp random mnt/random";

pub(super) fn run(bench: &mut Bench<'_>, released: &Path, program: &Path) -> anyhow::Result<()> {
    bench.cluster.program = bench.cluster.dir.join("okapifs");
    install(released, &bench.cluster)?;
    build::run(bench)?;
    let cluster = &mut bench.cluster;
    cluster.stop_all()?;
    cluster.start("agent")?;
    cluster.wait_until_whole()?;
    cluster.run(UP)?;
    for disk in &cluster.disks {
        disk.forget_shards()?;
        disk.throttle(HARD_DISK)?;
    }
    install(program, cluster)?;
    // `upgrade` itself restarts the agent only under systemd.
    cluster.stop("agent", Signal::TERM)?;
    cluster.start("agent")?;
    bench.measure("upgrade", Growth::Linear, |cluster, figures| upgrade(cluster, figures))?;
    bench.cluster.run(COMPARE)?;

    cut_power(&mut bench.cluster)?;
    bench.measure("after a power cut", Growth::Unchecked, |cluster, figures| {
        let began = Instant::now();
        cluster.run(UP)?;
        figures.add("s until it is mounted", began.elapsed().as_secs_f64());
        cluster.run("cmp mnt/in-use in-use")?;
        figures.add("s until it serves reads", began.elapsed().as_secs_f64());
        cluster.run("dd if=random of=mnt/in-use bs=1M count=1 conv=fsync")?;
        figures.add("s until it accepts writes", began.elapsed().as_secs_f64());
        cluster.wait_until_whole().map(drop)
    })?;
    bench.cluster.disks.iter().try_for_each(|disk| disk.throttle(0))?;
    [COMPARE, "okapifs check"].iter().try_for_each(|line| bench.cluster.run(line).map(drop))
}

/// Replaces a cluster's program as a package manager does.
fn install(program: &Path, cluster: &Cluster) -> anyhow::Result<()> {
    let new = cluster.program.with_extension("new");
    fs::copy(program, &new)?;
    Ok(fs::rename(new, &cluster.program)?)
}

fn upgrade(cluster: &Cluster, figures: &mut Figures) -> anyhow::Result<()> {
    let is_over = AtomicBool::new(false);
    let (upgraded, used) = thread::scope(|scope| {
        let user = scope.spawn(|| read_and_write(cluster, &is_over));
        let upgraded = command::measure(cluster, "okapifs upgrade cluster", figures)
            .and_then(|()| cluster.wait_until_whole())
            .and_then(|_| cluster.wait_for_status("the level has risen", has_risen));
        is_over.store(true, Ordering::Relaxed);
        (upgraded, user.join())
    });
    let longest = used.map_err(|_| anyhow!("the thread that uses the mount has panicked"))??;
    figures.add("s of the longest write", longest.as_secs_f64());
    upgraded.map(drop)
}

/// Ends all processes at one moment. The servers' disks lose whatever they had not synced.
fn cut_power(cluster: &mut Cluster) -> anyhow::Result<()> {
    let pids = sandbox::descendants()?;
    pids.iter().try_for_each(|pid| signal(*pid, Signal::STOP))?;
    cluster.disks.iter().try_for_each(Disk::cut_power)?;
    pids.iter().try_for_each(|pid| signal(*pid, Signal::KILL))?;
    cluster.stop("agent", Signal::KILL)?;
    cluster.run("umount --lazy mnt")?;
    waits::until("all processes have ended", || Ok(pids.iter().all(|pid| memory(*pid).is_err())))?;
    for disk in &cluster.disks {
        disk.throttle(0)?;
        disk.make_cold()?;
        disk.throttle(HARD_DISK)?;
    }
    Ok(())
}

fn has_risen(status: &serde_json::Value) -> anyhow::Result<bool> {
    Ok(status["rise"].is_null())
}

/// Writes, syncs and reads a file until `is_over`, and keeps a copy outside the mount. Returns
/// the time of the slowest round.
fn read_and_write(cluster: &Cluster, is_over: &AtomicBool) -> anyhow::Result<Duration> {
    let (path, mut longest) = (cluster.dir.join("mnt/in-use"), Duration::ZERO);
    for round in (0..=u8::MAX).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let (began, written, mut read) = (Instant::now(), [round; 8192], Vec::new());
        let mut file = File::create(&path)?;
        file.write_all(&written)?;
        file.sync_all()?;
        File::open(&path)?.read_to_end(&mut read)?;
        ensure!(read == written, "a file that was written during the upgrade reads differently");
        fs::write(cluster.dir.join("in-use"), written)?;
        longest = longest.max(began.elapsed());
        thread::sleep(Duration::from_millis(200));
    }
    Ok(longest)
}

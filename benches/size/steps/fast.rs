//! Starts a fast server through which ten times its limit on packs has passed, without a janitor.
//!
//! Each stripe has one block, which gives the most shards for a limit. The writer waits for shards
//! to move down, because its data would otherwise bypass the full server.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use anyhow::{Context, ensure};
use rustix::process::Signal;

use crate::bench::Bench;
use crate::cluster::{Cluster, MOUNT};
use crate::command::MIB;
use crate::common::driver::server;
use crate::common::processes::memory;
use crate::common::waits;
use crate::costs;
use crate::disk::Disk;
use crate::report::Growth;

pub(super) const SERVERS: usize = 4;
/// With a lower limit, the server's other files would be much of what it reads.
pub(super) const SHARDS_MIN: u64 = 256;
/// A head and one block.
const SHARD_BYTES: u64 = 8 << 10;
/// The measured server. `server-4` is fast too, and keeps the second copies.
const FAST: &str = "server-3";
const READ: &str = "MiB read";

/// The limit has space for `bench.stripes` shards.
pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let limit = bench.stripes * SHARD_BYTES;
    build(&mut bench.cluster, limit)?;
    write(&bench.cluster, limit)?;
    // The other servers stay down, so that none of them reads shards from this one.
    for name in bench.cluster.members("server-")? {
        bench.cluster.stop(&name, Signal::KILL)?;
    }
    bench.cluster.disks[0].make_cold()?;
    let name = "start of a fast server";
    let figures = bench.measure(name, Growth::LinearInPacks, |cluster, figures| {
        let began = Instant::now();
        cluster.start(FAST)?;
        let pid = *cluster.pids(FAST)?.first().context("the server has ended")?;
        waits::closely("the scan has ended", || {
            let status = cluster.status()?;
            let it = server(&status, FAST)?;
            Ok(it["pid"] == pid && it["state"] == "up" && it["scan"].is_null())
        })?;
        figures.add("s until its scan has ended", began.elapsed().as_secs_f64());
        figures.add(READ, costs::io(pid, "rchar")? as f64 / MIB);
        figures.add("server's peak MiB", memory(pid)?.peak_mib as f64);
        Ok(())
    })?;
    let percent = 100.0 * figures.get(READ) * MIB / limit as f64;
    ensure!(percent > 50.0, "the start has read only {percent:.0} % of the limit");
    bench.require(format!("{name}: percentage of the limit that it reads"), percent, 125.0);
    bench.cluster.start_all("server-")?;
    bench.cluster.wait_until_whole()?;
    bench.cluster.run("okapifs check").map(drop)
}

fn build(cluster: &mut Cluster, limit: u64) -> anyhow::Result<()> {
    cluster.run("okapifs up cluster --detach --servers 2 --data 1")?;
    for _ in 0..2 {
        cluster.run("okapifs server add --fast")?;
    }
    cluster.run("okapifs down cluster")?;
    let file = cluster.root().join(FAST).join("server.toml");
    let settings = fs::read_to_string(&file)?;
    fs::write(file, format!("packs_bytes = {limit}\nscrub_days = 0\n{settings}"))?;
    for name in [FAST, "server-4"] {
        let image = cluster.dir.join(format!("{name}.img"));
        cluster.disks.push(Disk::create(image, cluster.root().join(name), 0)?);
    }
    cluster.start_all("monitor-")?;
    cluster.start_all("server-")?;
    cluster.wait_until_whole()?;
    cluster.start(MOUNT)
}

/// Fills the packs to their limit repeatedly, until the server has stored ten times as much.
fn write(cluster: &Cluster, limit: u64) -> anyhow::Result<()> {
    let mut written = 0;
    while costs::puts(cluster, FAST)? * SHARD_BYTES < 10 * limit {
        ensure!(written < 20 * limit, "most writes bypass the fast server");
        let free = || anyhow::Ok(limit.saturating_sub(allocated_bytes(&cluster.disks[0])?));
        waits::closely("shards have moved down", || Ok(free()? > limit / 10))?;
        let count = free()? / SHARD_BYTES;
        cluster
            .run(&format!("dd if=/dev/urandom of=mnt/{written} bs=4k count={count} oflag=dsync"))?;
        written += count * SHARD_BYTES;
    }
    Ok(())
}

/// Returns the space that the packs occupy. The status would be a heartbeat behind.
fn allocated_bytes(disk: &Disk) -> anyhow::Result<u64> {
    let mut sectors = 0;
    for segment in fs::read_dir(disk.home.join("packs"))? {
        match segment?.metadata() {
            // The server has just deleted it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => sectors += found?.blocks(),
        }
    }
    Ok(sectors * 512)
}

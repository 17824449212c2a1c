//! Starts `server-1` on a cold disk, and checks how many heads it reads.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::bench::Bench;
use crate::cluster::{Cluster, remove_if_exists};
use crate::common::driver::server;
use crate::common::processes::memory;
use crate::opens::Watch;
use crate::report::{Figures, Growth, RECORDS, shards_per_server};

pub(super) const SERVER: &str = "server-1";
/// The server's cache of heads.
pub(super) const CACHE: &str = "heads";
/// A start checks this many of its cached heads against their files.
const SAMPLE: f64 = 1000.0;
/// This many shards are added, and as many removed, while the killed server is down.
const CHANGED: usize = 10;
/// The scrub may check this many heads a second.
pub(super) const HEADS_PER_SECOND: f64 = 2.0;
/// A listing reads each shard's own record and its stripe. The rest allows for the shards of the
/// image and the packs.
const RECORDS_PER_LISTED_SHARD: f64 = 2.5;

const OPENED: &str = "shards opened";
const OPENED_EARLY: &str = "opened before registering";

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.cluster.stop(SERVER, Signal::TERM)?;
    remove_if_exists(&bench.cluster.disks[0].home.join(CACHE))?;
    bench.cluster.disks[0].make_cold()?;
    start(bench, "start without a cache", None)?;

    bench.cluster.stop(SERVER, Signal::TERM)?;
    bench.cluster.disks[0].make_cold()?;
    start(bench, "start after a clean stop", Some(0))?;

    listing(bench)?;

    bench.cluster.stop(SERVER, Signal::KILL)?;
    add_and_remove_shards(&bench.cluster)?;
    bench.cluster.disks[0].make_cold()?;
    start(bench, "start after SIGKILL", Some(CHANGED))
}

/// Measures a start until the server accepts writes. If it has a cache, `unsaved` is the number of
/// shards that the cache lacks.
pub(super) fn start(
    bench: &mut Bench<'_>,
    name: &str,
    unsaved: Option<usize>,
) -> anyhow::Result<()> {
    let watch = Watch::begin(&bench.cluster)?;
    let figures = bench.measure(name, Growth::LinearOnDisk, |cluster, figures| {
        time_start(cluster, figures)?;
        let opens = watch.end()?;
        figures.add(OPENED, opens.total as f64);
        figures.add(OPENED_EARLY, opens.before_registration as f64);
        cluster.wait_until_whole().map(drop)
    })?;
    bench.require(format!("{name}: shards {OPENED_EARLY}"), figures.get(OPENED_EARLY), 0.0);
    if let Some(unsaved) = unsaved {
        let scrubbed = HEADS_PER_SECOND * figures.get("wall s");
        let most = SAMPLE + unsaved as f64 + scrubbed;
        bench.require(format!("{name}: {OPENED}"), figures.get(OPENED), most);
    }
    Ok(())
}

fn time_start(cluster: &mut Cluster, figures: &mut Figures) -> anyhow::Result<()> {
    let began = Instant::now();
    cluster.start(SERVER)?;
    figures.add("s until it serves reads", began.elapsed().as_secs_f64());
    // The first heartbeat after the registration tells the leader about the scan.
    let registered = Instant::now();
    cluster.wait_for_status("the scan has ended", |status| {
        let is_listed = status["outlook"]["unsure"].as_array().is_some_and(Vec::is_empty);
        let is_known = is_listed || registered.elapsed() > Duration::from_secs(2);
        Ok(is_known && server(status, SERVER)?["scan"].is_null())
    })?;
    figures.add("s until it accepts writes", began.elapsed().as_secs_f64());
    for pid in cluster.pids(SERVER)? {
        figures.add("server's peak MiB", memory(pid)?.peak_mib as f64);
    }
    Ok(())
}

/// Measures the leader's work for one server's listing, without the cost of polling the status.
fn listing(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let shards = shards_per_server(bench.stripes);
    bench.cluster.stop(SERVER, Signal::TERM)?;
    let figures = bench.measure("listing", Growth::LinearOnDisk, |cluster, _| {
        cluster.start(SERVER)?;
        cluster.wait_until_whole().map(drop)
    })?;
    let idle = bench.cluster.idle_records(Duration::from_secs_f64(figures.get("wall s")));
    let most = RECORDS_PER_LISTED_SHARD * shards + idle;
    bench.require(format!("listing {shards} shards: {RECORDS}"), figures.get(RECORDS), most);
    Ok(())
}

/// Removes some of the server's shards, and gives it stray copies of another server's.
fn add_and_remove_shards(cluster: &Cluster) -> anyhow::Result<()> {
    let (own, other) = (&cluster.disks[0], &cluster.disks[1]);
    for shard in own.shards(CHANGED)? {
        fs::remove_file(own.home.join(shard))?;
    }
    for shard in other.shards(CHANGED)? {
        fs::copy(other.home.join(&shard), own.home.join(&shard))?;
    }
    Ok(())
}

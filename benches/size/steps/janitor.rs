//! Lets the janitor defragment the disk image, and then deletes the snapshots.

use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::Signal;

use super::workloads::read_image;
use crate::bench::Bench;
use crate::cluster::Cluster;
use crate::command::MIB;
use crate::common::waits;
use crate::costs;
use crate::fill::{SNAPSHOTS, image_bytes};
use crate::report::Growth;

/// A run consists of extents that are adjacent in both the file and a stripe.
const RUNS_PER_MIB_MAX: f64 = 16.0;
/// The janitor may rewrite the image this many times: to merge its stripes, to gather its extents,
/// and to compact the stripes that only snapshots still use. More means that it never finishes.
const REWRITES_MAX: u64 = 4;
/// An allowance for the packed stripes, the log, and the filesystems' own journals.
const OTHER_BYTES: u64 = 256 << 20;
/// The janitor is stopped when it has moved this much.
const MOVED_BYTES_MAX: u64 = 1 << 30;
/// The janitor waits for files to become idle, and rests between portions.
const PAUSE_MAX: Duration = Duration::from_secs(15);
const STRIPES_SEARCHED_PER_SECOND: u64 = 5000;

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    defragment(bench)?;
    read_image(bench, "after the janitor")?;
    bench.measure("delete the snapshots", Growth::Linear, |cluster, _| {
        cluster.run("okapifs volume set mnt --history off")?;
        for number in 0..SNAPSHOTS {
            cluster.run(&format!("okapifs snapshot delete old-{number} mnt"))?;
        }
        cluster.wait_until_idle()
    })?;
    Ok(())
}

/// Runs the janitor until the image is defragmented and a whole pass has moved nothing, or until it
/// has moved 1 GiB.
fn defragment(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let pass = PAUSE_MAX + Duration::from_secs(bench.stripes / STRIPES_SEARCHED_PER_SECOND);
    let allowed = REWRITES_MAX * image_bytes(bench.stripes) + OTHER_BYTES;
    let runs_max = RUNS_PER_MIB_MAX * image_bytes(bench.stripes) as f64 / MIB;
    let measured = bench.measure("janitor", Growth::Unchecked, |cluster, figures| {
        let (before, mut puts) = (bytes_stored(cluster)?, costs::puts(cluster, "server")?);
        let (mut last_put, mut moved) = (Instant::now(), 0);
        cluster.start("janitor")?;
        waits::until(&format!("the image has at most {RUNS_PER_MIB_MAX} runs a MiB"), || {
            if std::mem::replace(&mut puts, costs::puts(cluster, "server")?) != puts {
                last_put = Instant::now();
            }
            moved = bytes_stored(cluster)? - before;
            figures.is_cut_short = moved > allowed.min(MOVED_BYTES_MAX);
            // On a slow machine, the janitor can rest for longer than a pass although work is left.
            let is_idle = last_put.elapsed() > pass;
            Ok(figures.is_cut_short || (is_idle && runs(cluster)? as f64 <= runs_max))
        })?;
        figures.add("MiB moved", moved as f64 / MIB);
        Ok(())
    });
    bench.cluster.stop("janitor", Signal::TERM)?;
    let figures = measured?;
    bench.require("janitor: MiB moved", figures.get("MiB moved"), allowed as f64 / MIB);
    Ok(())
}

/// Returns the bytes that were written to the servers' disks, without the parity of 2+1.
fn bytes_stored(cluster: &Cluster) -> anyhow::Result<u64> {
    cluster.disks.iter().map(|disk| Ok(disk.traffic()?.written_bytes * 2 / 3)).sum()
}

/// Counts the runs of the image.
fn runs(cluster: &Cluster) -> anyhow::Result<u64> {
    let map = cluster.run("okapifs where mnt/vm/image")?;
    let (mut runs, mut continuation) = (0, None);
    for line in map.lines().filter_map(|line| line.strip_prefix("  bytes ")) {
        let words = Vec::from_iter(line.split(' '));
        let [range, "at", offset, "of", "stripe", stripe] = words[..] else { continue };
        let (from, to) = range.split_once("..").context("`where` printed no range")?;
        let (from, to, offset): (u64, u64, u64) = (from.parse()?, to.parse()?, offset.parse()?);
        runs += u64::from(continuation != Some((from, stripe, offset)));
        continuation = Some((to, stripe, offset + to - from));
    }
    (runs > 0).then_some(runs).context("the output of `where` has changed: adapt janitor.rs")
}

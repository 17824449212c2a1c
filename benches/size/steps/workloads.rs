//! Measures an idle cluster and ordinary programs.

use std::fs::{self, File};
use std::io::Write;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::starts::HEADS_PER_SECOND;
use crate::bench::Bench;
use crate::cluster::{Cluster, MOUNT};
use crate::command;
use crate::common::processes::memory;
use crate::opens::Watch;
use crate::report::{Growth, shards_per_server};

const IDLE_TIME: Duration = Duration::from_secs(60);
/// The leader searches for expired courtesy records once a minute.
const COURTESY_TIME: Duration = Duration::from_secs(65);
const LOG_TIME: Duration = Duration::from_secs(30);
/// On an idle disk, the scrub also reads every shard in full once in this many seconds.
const SCRUB_PERIOD_S: f64 = 20.0 * 86_400.0;
/// A server probes its disk by reading one shard in this many seconds.
const PROBE_INTERVAL_S: f64 = 10.0;

pub(super) fn idle(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let figures = bench.measure("idle for a minute", Growth::Constant, |cluster, figures| {
        let watch = Watch::begin(cluster)?;
        sleep(IDLE_TIME);
        figures.add("shards opened", watch.end()?.total as f64);
        Ok(())
    })?;
    let scrubbed = HEADS_PER_SECOND + shards_per_server(bench.stripes) / SCRUB_PERIOD_S;
    let most = (scrubbed + 1.0 / PROBE_INTERVAL_S) * (figures.get("wall s") + 2.0);
    bench.require("idle: shards that scrub and probes opened", figures.get("shards opened"), most);
    Ok(())
}

pub(super) fn courtesy(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let path = bench.cluster.dir.join("mnt/lock");
    let files = bench.stripes / 100;
    bench.measure("lock files, and forget the locks", Growth::Linear, |cluster, _| {
        for _ in 0..files {
            File::create(&path)?.lock()?;
            fs::remove_file(&path)?;
        }
        cluster.remount()?;
        sleep(COURTESY_TIME);
        Ok(())
    })?;
    Ok(())
}

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.measure("append a line a second for 30 s", Growth::Constant, |cluster, _| {
        let (mut log, began) = (Log::open(cluster)?, Instant::now());
        while began.elapsed() < LOG_TIME {
            log.keep_up()?;
            sleep(Duration::from_millis(50));
        }
        Ok(())
    })?;
    bench.measure("find", Growth::Linear, |cluster, figures| {
        command::measure(cluster, "find mnt -size +1000G", figures)?;
        for pid in cluster.pids(MOUNT)? {
            figures.add("mount's peak MiB", memory(pid)?.peak_mib as f64);
        }
        Ok(())
    })?;
    read_image(bench, "fragmented")
}

/// Reads the disk image on a new mount.
pub(super) fn read_image(bench: &mut Bench<'_>, situation: &str) -> anyhow::Result<()> {
    bench.cluster.remount()?;
    bench.copy(situation, "dd if=mnt/vm/image of=/dev/null bs=1M");
    Ok(())
}

/// A log file that gets one line a second, without fsync.
pub(super) struct Log {
    file: File,
    next_line: Instant,
}

impl Log {
    pub(super) fn open(cluster: &Cluster) -> anyhow::Result<Self> {
        let file = File::options().append(true).create(true).open(cluster.dir.join("mnt/log"))?;
        Ok(Self { file, next_line: Instant::now() })
    }

    /// Appends a line if one is due.
    pub(super) fn keep_up(&mut self) -> anyhow::Result<()> {
        if Instant::now() >= self.next_line {
            self.next_line += Duration::from_secs(1);
            self.file.write_all(&[b'\n'; 100])?;
        }
        Ok(())
    }
}

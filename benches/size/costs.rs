//! Reads the counters of a cluster's processes and disks.
//!
//! | cost | source |
//! |---|---|
//! | device reads, device flushes | the servers' loop devices |
//! | records read | the stores of all monitors |
//! | messages | the mount's calls to monitors, and the shard requests that servers answered |
//! | log syncs | the monitor with the most; a sync covers one log entry or a few |
//! | CPU s, peak MiB | the sum over all processes that are still running when the step ends |

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::cluster::{Cluster, MOUNT};
use crate::common::processes::{Cpu, memory};
use crate::report::{Figures, RECORDS};

/// The most records that the monitors of an idle cluster read in a second: some in any case, and
/// some for each server's heartbeat.
const IDLE_RECORDS: f64 = 300.0;
const IDLE_RECORDS_PER_SERVER: f64 = 25.0;

const RECORDS_METRIC: &str = "store_records_read_total";
const REQUESTS_METRIC: &str = "shard_request_duration_seconds_count";

/// The counters at one moment.
pub(crate) struct Sample {
    time: Instant,
    device_reads: u64,
    device_flushes: u64,
    processes: BTreeMap<u32, Process>,
}

#[derive(Clone, Copy, Default)]
struct Process {
    records: u64,
    messages: u64,
    log_syncs: u64,
    cpu_ms: u64,
    peak_mib: u64,
}

impl Sample {
    /// Takes the sample with which a measurement begins, and resets the peaks of memory use.
    pub(crate) fn begin(cluster: &Cluster) -> anyhow::Result<Self> {
        let sample = Self::take(cluster)?;
        for pid in sample.processes.keys() {
            match fs::write(format!("/proc/{pid}/clear_refs"), "5") {
                // The process has just ended.
                Err(_) if memory(*pid).is_err() => {}
                written => written?,
            }
        }
        Ok(sample)
    }

    fn take(cluster: &Cluster) -> anyhow::Result<Self> {
        let (time, mut device_reads, mut device_flushes) = (Instant::now(), 0, 0);
        for disk in &cluster.disks {
            let traffic = disk.traffic()?;
            device_reads += traffic.reads;
            device_flushes += traffic.flushes;
        }
        let (mounts, mut processes) = (cluster.pids(MOUNT)?, BTreeMap::new());
        for pid in cluster.pids("")? {
            // A killed process leaves its run file behind.
            let (Ok(Cpu(cpu)), Ok(memory)) = (Cpu::of(&[pid]), memory(pid)) else { continue };
            let page = metrics(cluster, pid);
            let calls = if mounts.contains(&pid) { monitor_calls(cluster)? } else { 0 };
            let process = Process {
                records: total(&page, RECORDS_METRIC),
                messages: calls + total(&page, REQUESTS_METRIC),
                log_syncs: total(&page, "log_sync_duration_seconds_count"),
                cpu_ms: u64::try_from(cpu.as_millis())?,
                peak_mib: memory.peak_mib,
            };
            processes.insert(pid, process);
        }
        Ok(Self { time, device_reads, device_flushes, processes })
    }

    /// Adds the costs since this sample to `figures`. Returns the elapsed time.
    pub(crate) fn end(self, cluster: &Cluster, figures: &mut Figures) -> anyhow::Result<Duration> {
        let now = Self::take(cluster)?;
        let growth = |counter: fn(&Process) -> u64| {
            let earlier = |pid| self.processes.get(pid).map_or(0, counter);
            let each = |(pid, process)| counter(process).saturating_sub(earlier(pid)) as f64;
            Vec::from_iter(now.processes.iter().map(each))
        };
        let wall = now.time - self.time;
        figures.add("device reads", (now.device_reads - self.device_reads) as f64);
        figures.add("device flushes", (now.device_flushes - self.device_flushes) as f64);
        figures.add(RECORDS, growth(|one| one.records).iter().sum());
        figures.add("messages", growth(|one| one.messages).iter().sum());
        figures.add("log syncs", growth(|one| one.log_syncs).into_iter().fold(0.0, f64::max));
        figures.add("CPU s", growth(|one| one.cpu_ms).iter().sum::<f64>() / 1e3);
        figures.add("wall s", wall.as_secs_f64());
        figures.add("peak MiB", now.processes.values().map(|one| one.peak_mib as f64).sum());
        Ok(wall)
    }
}

impl Cluster {
    /// Returns the most records that heartbeats and other periodic work read in this time.
    pub(crate) fn idle_records(&self, time: Duration) -> f64 {
        let per_second = IDLE_RECORDS + IDLE_RECORDS_PER_SERVER * self.servers as f64;
        per_second * time.as_secs_f64().ceil()
    }
}

/// Returns the number of records that the running monitors have read.
pub(crate) fn records_read(cluster: &Cluster) -> anyhow::Result<u64> {
    let of = |pid| total(&metrics(cluster, pid), RECORDS_METRIC);
    Ok(cluster.pids("monitor")?.into_iter().map(of).sum())
}

/// Returns the number of puts answered by the running servers whose names begin with `prefix`.
pub(crate) fn puts(cluster: &Cluster, prefix: &str) -> anyhow::Result<u64> {
    let of = |pid| {
        let page = metrics(cluster, pid);
        let puts = Vec::from_iter(page.lines().filter(|line| line.contains(r#"op="put""#)));
        total(&puts.join("\n"), REQUESTS_METRIC)
    };
    Ok(cluster.pids(prefix)?.into_iter().map(of).sum())
}

/// Returns the bytes that the running servers have read from files. Devices would not show them,
/// because the shards are sparse.
pub(crate) fn bytes_served(cluster: &Cluster) -> anyhow::Result<u64> {
    cluster.pids("server")?.into_iter().map(|pid| io(pid, "rchar")).sum()
}

/// Returns a counter from `/proc/PID/io`.
pub(crate) fn io(pid: u32, name: &str) -> anyhow::Result<u64> {
    let all = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let value = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    Ok(value.context("the kernel does not count I/O by process")?.parse()?)
}

/// Returns a process's metrics, or nothing if it serves none. `okapifs metrics` would also ask the
/// leader for the status, which is one of the costs being measured.
fn metrics(cluster: &Cluster, pid: u32) -> String {
    let mut page = String::new();
    let socket = UnixStream::connect(cluster.root().join(format!("run/{pid}.metrics")));
    socket.and_then(|mut socket| socket.read_to_string(&mut page)).map_or(String::new(), |_| page)
}

/// Returns the sum of a metric's samples on a page.
fn total(page: &str, metric: &str) -> u64 {
    let prefix = format!("okapifs_{metric}{{");
    let samples = page.lines().filter(|line| line.starts_with(&prefix));
    samples.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

fn monitor_calls(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut stats = [0; 1024];
    let mountpoint = cluster.dir.join("mnt");
    let length = match rustix::fs::getxattr(mountpoint, "user.okapifs.stats", &mut stats) {
        // It was just unmounted, and its process is ending.
        Err(rustix::io::Errno::NODATA) => return Ok(0),
        length => length?,
    };
    let mut lines = str::from_utf8(&stats[..length])?.lines();
    let calls = lines.find_map(|line| line.strip_prefix("monitor_calls "));
    Ok(calls.context("the mount does not count its calls")?.parse()?)
}

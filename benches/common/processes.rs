//! Finds a cluster's processes, signals them, and reads their statistics from the kernel.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// The unit of `/proc/PID/stat`, the same on all of Linux's architectures.
const TICKS_PER_SECOND: u64 = 100;
/// A monitor that lags by no more entries has caught up.
const LAG: u64 = 100;

/// All processes of the cluster, by name.
pub(crate) fn processes(dir: &Path) -> anyhow::Result<Vec<(String, u32)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir.join("run"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "json") {
            let name = path.file_stem().context("a name")?.to_string_lossy().into_owned();
            match pid(&path) {
                // The process has just ended.
                Err(_) if !path.exists() => {}
                pid => found.push((name, pid?)),
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the process ID in a run file.
pub(crate) fn pid(path: &Path) -> anyhow::Result<u32> {
    let process: Value = serde_json::from_slice(&fs::read(path)?)?;
    let pid = process["pid"].as_u64().context("a process has a pid")?;
    Ok(u32::try_from(pid)?)
}

pub(crate) fn signal(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let process = Pid::from_raw(i32::try_from(pid)?).context("0 is not a process ID")?;
    kill_process(process, signal).with_context(|| format!("process {pid} cannot be signalled"))
}

/// Returns the leader's name if all monitors in `status` are up, vote and have caught up.
pub(crate) fn leader_of_whole_group(status: &Value) -> Option<&str> {
    let monitors = status["monitors"].as_array().filter(|all| all.iter().all(is_whole))?;
    monitors.iter().find(|one| one["role"] == "leader")?["name"].as_str()
}

fn is_whole(monitor: &Value) -> bool {
    monitor["state"] == "up"
        && monitor["role"] != "learner"
        && monitor["lag"].as_u64().is_some_and(|lag| lag <= LAG)
}

/// CPU that processes have used.
pub(crate) struct Cpu(pub(crate) Duration);

impl Cpu {
    /// User and system, of all of them.
    pub(crate) fn of(pids: &[u32]) -> anyhow::Result<Self> {
        let mut ticks = 0;
        for pid in pids {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
            // The name, in parentheses, may contain anything.
            let (_, fields) = stat.rsplit_once(')').context("a stat file")?;
            for field in fields.split_whitespace().skip(11).take(2) {
                ticks += field.parse::<u64>()?;
            }
        }
        Ok(Self(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND)))
    }

    /// What they have used since.
    pub(crate) fn since(&self, pids: &[u32]) -> anyhow::Result<Duration> {
        Ok(Self::of(pids)?.0.saturating_sub(self.0))
    }
}

/// Memory of a process.
pub(crate) struct Memory {
    pub(crate) now_mib: u64,
    pub(crate) peak_mib: u64,
}

/// Returns a process's current and peak resident memory.
pub(crate) fn memory(pid: u32) -> anyhow::Result<Memory> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let mib = |name: &str| -> anyhow::Result<u64> {
        let line =
            status.lines().find_map(|line| line.strip_prefix(name)).context("a status file")?;
        let kib: u64 = line.trim().trim_end_matches(" kB").parse()?;
        Ok(kib / 1024)
    };
    Ok(Memory { now_mib: mib("VmRSS:")?, peak_mib: mib("VmHWM:")? })
}

//! Runs commands, and measures their own CPU time and memory, and the data that they move.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::cluster::Cluster;
use crate::common::processes::{Cpu, memory};
use crate::common::waits;
use crate::costs;
use crate::report::Figures;

pub(crate) const MIB: f64 = (1 << 20) as f64;
/// Work that reads or copies all data stops after this time, or after this many bytes. An
/// unoptimized build copies less, because only its counts are of interest.
const COPY_TIME: Duration = Duration::from_secs(30);
const COPY_BYTES: u64 = if cfg!(debug_assertions) { 128 << 20 } else { 1 << 30 };
/// Fewer bytes than this are background traffic, not the beginning of a copy.
const FIRST_BYTES: u64 = 256 << 10;
/// A check that is expected to find problems. Its path sets it apart from those that must pass.
pub(crate) const LIST_LOST: &str = "okapifs check mnt";

/// The progress of work that reads or copies all data.
pub(crate) struct Transfer {
    began: Instant,
    first_byte: Option<Duration>,
    bytes: u64,
}

impl Transfer {
    pub(crate) fn begin() -> Self {
        Self { began: Instant::now(), first_byte: None, bytes: 0 }
    }

    /// Records the total so far. Returns true if the work should be stopped now.
    pub(crate) fn advance(&mut self, bytes: u64) -> bool {
        self.bytes = self.bytes.max(bytes);
        if bytes >= FIRST_BYTES {
            self.first_byte.get_or_insert(self.began.elapsed());
        }
        self.bytes >= COPY_BYTES || self.began.elapsed() >= COPY_TIME
    }

    pub(crate) fn report(self, figures: &mut Figures) {
        let wall = self.began.elapsed();
        figures.add("s to the first byte", self.first_byte.unwrap_or(wall).as_secs_f64());
        figures.add("MiB/s", self.bytes as f64 / MIB / wall.as_secs_f64());
    }
}

/// Runs a command to its end.
pub(crate) fn measure(cluster: &Cluster, line: &str, figures: &mut Figures) -> anyhow::Result<()> {
    watch(cluster, line, figures, |_| Ok(false))
}

/// Runs a command that reads or copies all data, and stops it early. Its progress is the data that
/// it has written, or for a command that only checks, the data that the servers have read.
pub(crate) fn measure_copy(
    cluster: &Cluster,
    line: &str,
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let (before, mut transfer, mut written) = (costs::bytes_served(cluster)?, Transfer::begin(), 0);
    let served = || anyhow::Ok(costs::bytes_served(cluster)? - before);
    watch(cluster, line, figures, |pid| {
        written = costs::io(pid, "wchar")?;
        Ok(transfer.advance(if written < FIRST_BYTES { served()? } else { written }))
    })?;
    transfer.report(figures);
    if written >= FIRST_BYTES {
        figures.add("bytes fetched/copied", served()? as f64 / written as f64);
    }
    Ok(())
}

/// Runs a command until it ends, or until `should_stop` returns true for its process ID.
fn watch(
    cluster: &Cluster,
    line: &str,
    figures: &mut Figures,
    mut should_stop: impl FnMut(u32) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let log = cluster.dir.join("command.log");
    let file = fs::File::create(&log)?;
    let mut child = cluster.command(line).stdout(file.try_clone()?).stderr(file).spawn()?;
    let (pid, mut cpu, mut peak_mib) = (child.id(), Duration::ZERO, 0);
    let watched = waits::closely("the command has ended", || {
        // A process that has ended keeps its counters until it is waited for, but not its memory.
        let running = memory(pid).ok();
        peak_mib = running.as_ref().map_or(peak_mib, |memory| memory.peak_mib);
        cpu = Cpu::of(&[pid])?.0;
        figures.is_cut_short = should_stop(pid)? && running.is_some();
        Ok(figures.is_cut_short || child.try_wait()?.is_some())
    });
    child.kill()?;
    let status = child.wait()?;
    watched?;
    figures.add("command's CPU s", cpu.as_secs_f64());
    figures.add("command's peak MiB", peak_mib as f64);
    if status.success() || figures.is_cut_short {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&fs::read(log)?).into_owned();
    let last = text.lines().last().unwrap_or_default();
    ensure!(is_verdict(line) && !last.starts_with("okapifs: "), "{status}: {last}");
    Ok(())
}

/// Returns true if the command's exit status is an answer, such as "unsafe" or "degraded".
fn is_verdict(line: &str) -> bool {
    ["okapifs safe-to-stop", "okapifs status --check", LIST_LOST]
        .iter()
        .any(|known| line.starts_with(known))
}

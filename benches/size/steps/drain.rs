//! Measures the rate of a drain, and repeats it and the clean start on slow disks.

use std::thread::sleep;
use std::time::Duration;

use rustix::process::Signal;

use super::starts;
use super::workloads::Log;
use crate::bench::Bench;
use crate::command::Transfer;
use crate::common::driver::server;
use crate::costs;
use crate::disk::HARD_DISK;
use crate::report::Growth;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    drain(bench, "drain", "server-2", None)?;
    let log = Log::open(&bench.cluster)?;
    drain(bench, "drain beside a log", "server-3", Some(log))
}

pub(super) fn throttled(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.cluster.stop(starts::SERVER, Signal::TERM)?;
    bench.cluster.disks[0].make_cold()?;
    // Newer kernels let the reads of directories pass the throttle, and delay the next read of a
    // file instead. That would hold up the registration, which waits for no listing on a real disk.
    bench.cluster.disks[0].shards(usize::MAX)?;
    bench.cluster.disks.iter().try_for_each(|disk| disk.throttle(HARD_DISK))?;
    let outcome = starts::start(bench, "throttled: start with cached directories", Some(0))
        .and_then(|()| drain(bench, "throttled: drain", "server-4", None));
    bench.cluster.disks.iter().try_for_each(|disk| disk.throttle(0))?;
    outcome
}

fn drain(
    bench: &mut Bench<'_>,
    name: &str,
    from: &str,
    mut log: Option<Log>,
) -> anyhow::Result<()> {
    let status = bench.cluster.status()?;
    let used_bytes = server(&status, from)?["used_bytes"].as_u64().unwrap_or_default();
    bench.measure(name, Growth::Unchecked, |cluster, figures| {
        let (before, mut transfer) = (costs::bytes_served(cluster)?, Transfer::begin());
        cluster.run(&format!("okapifs server drain {from}"))?;
        figures.is_cut_short = true;
        loop {
            // A small server is left half full, so that the later steps still have four servers.
            let moved = costs::bytes_served(cluster)? - before;
            if transfer.advance(moved) || moved >= used_bytes / 2 {
                break;
            }
            log.as_mut().map_or(Ok(()), Log::keep_up)?;
            sleep(POLL_INTERVAL);
        }
        transfer.report(figures);
        Ok(())
    })?;
    bench.cluster.run(&format!("okapifs server drain {from} --undo"))?;
    let is_over = |status: &serde_json::Value| Ok(status["rebuild"].is_null());
    bench.cluster.wait_for_status("the drain has stopped", is_over).map(drop)
}

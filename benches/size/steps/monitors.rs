//! Restarts a monitor, forces an election, and adds and removes a monitor.

use std::fs;
use std::time::Instant;

use anyhow::Context;
use rustix::process::Signal;

use crate::bench::Bench;
use crate::common::waits;
use crate::report::Growth;

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let leader = bench.cluster.wait_until_whole()?;
    let follower = bench.cluster.members("monitor-")?.into_iter().find(|name| *name != leader);
    let follower = follower.context("the cluster has no follower")?;
    bench.cluster.stop(&follower, Signal::TERM)?;
    bench.measure("restart a follower", Growth::Linear, |cluster, _| {
        cluster.start(&follower)?;
        cluster.wait_until_whole().map(drop)
    })?;

    election(bench, "election")?;

    bench.measure("add a monitor", Growth::Linear, |cluster, _| {
        cluster.run("okapifs monitor add cluster --force")?;
        cluster.start("monitor-4")?;
        let caught_up = cluster.wait_for_status("monitor-4 has caught up", |status| {
            let mut monitors = status["monitors"].as_array().into_iter().flatten();
            Ok(monitors.any(|one| one["name"] == "monitor-4" && one["lag"] == 0))
        });
        caught_up.map(drop)
    })?;
    bench.command("four monitors", "okapifs monitor remove monitor-4 --yes", Growth::Constant);
    bench.cluster.stop("monitor-4", Signal::TERM)?;
    Ok(fs::remove_dir_all(bench.cluster.root().join("monitor-4"))?)
}

/// Kills the leader, and measures until all servers have listed their shards to the next one.
pub(super) fn election(bench: &mut Bench<'_>, name: &str) -> anyhow::Result<()> {
    let leader = bench.cluster.wait_until_whole()?;
    bench.measure(name, Growth::Linear, |cluster, figures| {
        let began = Instant::now();
        cluster.stop(&leader, Signal::KILL)?;
        // Only a leader can answer this, and it reads no stripes for it.
        waits::until("a monitor leads", || Ok(cluster.run("okapifs token list").is_ok()))?;
        figures.add("s until a monitor leads", began.elapsed().as_secs_f64());
        cluster.start(&leader)?;
        cluster.wait_until_whole().map(drop)
    })?;
    Ok(())
}

//! Assesses the health with one server down, two down, and one wiped.

use std::fs;

use rustix::process::Signal;

use super::starts::CACHE;
use crate::bench::Bench;
use crate::cluster::remove_if_exists;
use crate::command::LIST_LOST;
use crate::common::driver::server;
use crate::report::Growth;

/// The directories of a server that contain shards.
const DATA: [&str; 2] = ["shards", "packs"];

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    begin_maintenance(bench)?;
    assess(bench, "one down", "server-4", Growth::Constant);
    bench.command("one down", "okapifs safe-to-stop server-3", Growth::Linear);

    stop(bench, "server-3")?;
    assess(bench, "two down", "server-4", Growth::Unchecked);
    bench.cluster.start("server-3")?;

    wiped(bench)?;
    end_maintenance(bench)
}

/// Lists the lost files and their snapshots while about half of the stripes are unreadable.
pub(super) fn lost(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    begin_maintenance(bench)?;
    stop(bench, "server-3")?;
    bench.command("two down", LIST_LOST, Growth::Linear);
    bench.cluster.start("server-3")?;
    end_maintenance(bench)
}

fn begin_maintenance(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    // With 2+1, the leader would otherwise rebuild the server's shards at once.
    bench.cluster.run("okapifs server maintenance server-4")?;
    stop(bench, "server-4")?;
    bench.cluster.wait_for_backups()
}

fn end_maintenance(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.cluster.start("server-4")?;
    bench.cluster.run("okapifs server maintenance server-4 --end")?;
    // The leader stays busy for a time that grows with the shards that were missing, and the next
    // steps would count those records as their own.
    bench.cluster.wait_until_whole()?;
    bench.cluster.wait_until_idle()
}

/// Runs the commands that assess the health. `servers` are the ones that they ask about.
pub(super) fn assess(bench: &mut Bench<'_>, situation: &str, servers: &str, growth: Growth) {
    for line in ["status", "status --check", "metrics", "machine list"] {
        bench.command(situation, &format!("okapifs {line}"), growth);
    }
    for line in ["safe-to-stop", "simulate-loss"] {
        bench.command(situation, &format!("okapifs {line} {servers}"), growth);
    }
}

fn stop(bench: &mut Bench<'_>, name: &str) -> anyhow::Result<()> {
    bench.cluster.stop(name, Signal::TERM)?;
    wait_until_down(bench, name)
}

pub(super) fn wait_until_down(bench: &Bench<'_>, name: &str) -> anyhow::Result<()> {
    let is_down = |status: &_| Ok(server(status, name)?["state"] == "down");
    bench.cluster.wait_for_status(&format!("{name} is down"), is_down).map(drop)
}

/// Runs `server-4` without its shards. They are put back afterwards, because rebuilding all of them
/// would fill the machine's disk.
fn wiped(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let home = bench.cluster.disks[3].home.clone();
    let aside = |name| home.join(name).with_extension("aside");
    remove_if_exists(&home.join(CACHE))?;
    DATA.iter().try_for_each(|name| fs::rename(home.join(name), aside(name)))?;
    bench.cluster.start("server-4")?;
    bench.cluster.wait_for_status("the wiped server has listed its shards", |status| {
        Ok(status["outlook"]["unsure"].as_array().is_some_and(Vec::is_empty))
    })?;
    assess(bench, "one wiped", "server-4", Growth::Unchecked);
    bench.cluster.stop("server-4", Signal::TERM)?;
    for name in &DATA {
        fs::remove_dir_all(home.join(name))?;
        fs::rename(aside(name), home.join(name))?;
    }
    Ok(())
}

//! Restarts this machine's processes one at a time after a new binary was installed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use super::systemd;
use crate::admin::agent_link::AgentLink;
use crate::admin::{Admin, block_on};
use crate::agent::processes::Running;
use crate::agent::stages::Role;
use crate::config::node_dir::{AGENT, NodeDir};
use crate::env::task;
use crate::text::print;
use crate::types::ServerState;

/// How long a process may take to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait until the cluster can tolerate the next restart.
const WELL_TIMEOUT: Duration = Duration::from_secs(300);
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Restarts the outdated processes of the node in `dir`, and replaces all outdated mounts.
pub(crate) fn run(dir: &NodeDir) -> anyhow::Result<()> {
    if let Some(agent) = dir.process(AGENT) {
        restart_agent(dir, &agent)?;
        block_on(restart_units(dir))?;
    }
    let processes = fs::read_dir("/proc").context("/proc is not mounted")?.flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for pid in pids.filter(|pid| is_outdated(*pid) && is_mount(*pid)) {
        print::line(format_args!("the mount of process {pid} is being upgraded"));
        Running::unready(pid).signal(libc::SIGUSR2)?;
    }
    if systemd::restart_plugin(is_outdated)? {
        print::line("restarted the volume plugin");
    }
    Ok(())
}

fn restart_agent(dir: &NodeDir, agent: &Running) -> anyhow::Result<()> {
    if !is_outdated(agent.pid) {
        return Ok(());
    }
    if systemd::stop(agent.pid)? {
        print::line("restarting the agent");
        return systemd::resume();
    }
    print::note(format_args!(
        "systemd does not run the agent: stop process {}, and run `okapifs agent {}` again",
        agent.pid,
        dir.root().display()
    ));
    Ok(())
}

async fn restart_units(dir: &NodeDir) -> anyhow::Result<()> {
    let mut units = dir.running();
    units.retain(|(unit, process)| unit.role != Role::Mount && is_outdated(process.pid));
    units.sort_by_key(|(unit, _)| unit.role);
    for (unit, process) in units {
        if matches!(unit.role, Role::Monitor | Role::Server) {
            until(&format!("the cluster can spare {}", unit.name), async || is_well(dir).await)
                .await?;
        }
        print::line(format_args!("restarting {}", unit.name));
        let old = process.pid;
        task::blocking(move || process.stop(STOP_TIMEOUT)).await??;
        if let Some(agent) = AgentLink::connect(dir).await? {
            agent.refresh().await?;
        }
        let is_new = |new: Running| new.pid != old && !new.address.is_empty();
        until(&format!("{} is back", unit.name), async || {
            Ok(dir.process(&unit.name).is_some_and(is_new))
        })
        .await?;
    }
    Ok(())
}

/// Returns true if the cluster is healthy enough to lose one more member. Another machine may be
/// upgrading at the same time.
async fn is_well(dir: &NodeDir) -> anyhow::Result<bool> {
    let admin = Admin::of_node(dir).await?;
    let (status, losses) = (admin.status().await?, admin.losses(&[]).await?);
    let are_all_up = status.monitors.iter().all(|monitor| monitor.state == ServerState::Up);
    Ok(are_all_up && losses.at_risk + losses.unreadable == 0 && losses.unsure.is_empty())
}

async fn until(what: &str, is_so: impl AsyncFn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    let (since, mut is_said) = (Instant::now(), false);
    loop {
        let why = match is_so().await {
            Ok(true) => return Ok(()),
            Ok(false) => String::new(),
            Err(error) => format!(" ({error:#})"),
        };
        if since.elapsed() > WELL_TIMEOUT {
            bail!(
                "gave up waiting until {what}{why}: see `okapifs status`, then run `okapifs upgrade` again"
            );
        }
        if since.elapsed() > STOP_TIMEOUT / 3 && !std::mem::replace(&mut is_said, true) {
            print::line(format_args!("waiting until {what}{why}"));
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Returns true if this binary has replaced the one that the process runs.
fn is_outdated(pid: u32) -> bool {
    let file = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let runs = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let place = runs.to_str().and_then(|runs| runs.strip_suffix(" (deleted)"));
    let lies_there = place.and_then(|place| file(Path::new(place)));
    lies_there.is_some() && lies_there == file(Path::new("/proc/self/exe"))
}

/// Returns true if the process catches SIGUSR2. Only mounts do, and only once they are ready.
fn is_mount(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    let caught = caught.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    caught.is_some_and(|mask| mask >> (libc::SIGUSR2 - 1) & 1 == 1)
}

//! Stops a node's processes in order.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::systemd;
use okapifs_agent::processes::{Running, Stopped, find, is_restarting};
use okapifs_agent::stages::{self, Role, Unit};
use okapifs_config::node_dir::{AGENT, NodeDir, mount_unit};
use okapifs_fuse as fuse;
use okapifs_mount::flush_status::{FlushWaiter, Occasion, is_loss};
use okapifs_protocol::types::ServerState;
use okapifs_protocol::wire::admin::ServerStatus;
use okapifs_runtime::system::files::remove_if_exists;
use okapifs_server::backup;
use okapifs_text::print;
use okapifs_tools::admin::Admin;

/// How long a process may take to exit cleanly. A mount first flushes all its buffered data.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// A monitor handles no signal while it opens its store, and can safely be killed.
const STARTING_MONITOR_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits for the first metadata backup ...
const BACKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// ... and for the monitors to show whether this node gets one.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// In a cluster with at most this many failure domains, each of them keeps a backup.
const BACKUP_DOMAINS: usize = 3;

/// The mountpoints that have lost data as they ended. Each loss has been printed.
#[derive(Default)]
pub struct Losses(Vec<String>);

impl Losses {
    /// Fails if there are any.
    pub fn check(self) -> anyhow::Result<()> {
        ensure!(
            self.0.is_empty(),
            "everything is stopped, but data of {} may be lost: check the files that were written last",
            self.0.join(" and ")
        );
        Ok(())
    }
}

/// Stops all processes of a node in order. Returns true if systemd was running the agent.
pub(crate) fn node(dir: &NodeDir) -> anyhow::Result<bool> {
    let is_by_systemd = supervision(dir)?;
    units(dir, dir.started())?;
    Ok(is_by_systemd)
}

/// Stops the agent, and keeps systemd from restarting it. Returns true if systemd was running it.
pub fn supervision(dir: &NodeDir) -> anyhow::Result<bool> {
    let is_by_systemd = match dir.process(AGENT) {
        Some(agent) => systemd::stop(agent.pid)?,
        None => false,
    };
    agent(dir)?;
    Ok(is_by_systemd)
}

/// Stops all processes of a node whose agent has stopped. A new cluster first makes its metadata
/// backup, because it could not be recovered without one.
pub async fn units_after_backup(dir: &NodeDir) -> anyhow::Result<Losses> {
    let is_member = |(unit, _): &(Unit, Running)| matches!(unit.role, Role::Monitor | Role::Server);
    let (members, clients) = dir.started().into_iter().partition(is_member);
    let losses = units(dir, clients)?;
    if let Err(error) = wait_for_backup(dir).await {
        print::note(format_args!(
            "no running server on this machine has a metadata backup: {error:#}"
        ));
    }
    units(dir, members)?;
    Ok(losses)
}

async fn wait_for_backup(dir: &NodeDir) -> anyhow::Result<()> {
    let running = |role| {
        let units = dir.running().into_iter().map(|(unit, _)| unit);
        Vec::from_iter(units.filter(|unit| unit.role == role).map(|unit| unit.name))
    };
    let servers = running(Role::Server);
    let has_backup = || servers.iter().any(|name| dir.of(name).join(backup::file::PATH).exists());
    if servers.is_empty() || running(Role::Monitor).is_empty() || has_backup() {
        return Ok(());
    }
    let asking = async { Admin::of_node(dir).await?.status().await };
    let status = tokio::time::timeout(STATUS_TIMEOUT, asking).await.ok();
    if !gets_backup(&servers, &status.context("the monitors do not answer")??.servers) {
        return Ok(());
    }
    print::note("waiting for the first metadata backup …");
    let since = Instant::now();
    while !has_backup() {
        ensure!(
            since.elapsed() < BACKUP_TIMEOUT,
            "none was complete after {} s; see {}",
            BACKUP_TIMEOUT.as_secs(),
            dir.logs().display()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns true if the leader has to choose one of the `local` servers to keep a backup.
fn gets_backup(local: &[String], all: &[ServerStatus]) -> bool {
    let domains = |is_local: bool| {
        let present = all
            .iter()
            .filter(|one| one.state != ServerState::Down && one.storage_class().is_main());
        let chosen = present.filter(|one| local.contains(&one.name) == is_local);
        BTreeSet::from_iter(chosen.map(|one| &one.domain))
    };
    let (here, elsewhere) = (domains(true), domains(false));
    elsewhere.len() < BACKUP_DOMAINS && !here.is_subset(&elsewhere)
}

/// Stops the agent, so that nothing is restarted. An agent inside a foreground `okapifs up` stops
/// all other processes before it exits.
pub fn agent(dir: &NodeDir) -> anyhow::Result<()> {
    let Some(agent) = dir.process(AGENT) else { return Ok(()) };
    agent
        .stop(STOP_TIMEOUT * 3)
        .with_context(|| format!("the agent (process {}) cannot be stopped", agent.pid))?;
    Ok(remove_if_exists(&dir.run_file(AGENT))?)
}

/// Stops processes in stages: mounts, then servers, then monitors. The processes of one stage stop
/// in parallel.
pub fn units(dir: &NodeDir, started: Vec<(Unit, Running)>) -> anyhow::Result<Losses> {
    let mut losses = Losses::default();
    let units: Vec<Unit> = started.iter().map(|(unit, _)| unit.clone()).collect();
    for stage in stages::to_stop(&units) {
        let in_stage = started.iter().filter(|(unit, _)| stage.contains(unit));
        let stopped = std::thread::scope(|scope| {
            let stopping: Vec<_> = in_stage
                .map(|(unit, process)| scope.spawn(|| stop_one(dir, unit, process)))
                .collect();
            stopping
                .into_iter()
                .map(|thread| thread.join().expect("stopping does not panic"))
                .collect::<anyhow::Result<Vec<Losses>>>()
        })?;
        losses.0.extend(stopped.into_iter().flat_map(|one| one.0));
    }
    Ok(losses)
}

fn stop_one(dir: &NodeDir, unit: &Unit, process: &Running) -> anyhow::Result<Losses> {
    let at = mountpoint(dir, unit, process);
    // A mount reports the result of its final flush only to callers that connected before it exits.
    let daemon = at.as_ref().and_then(|_| FlushWaiter::of_process(process.pid));
    let last_words = daemon.map(|daemon| std::thread::spawn(|| daemon.until_safe(Occasion::Stop)));
    let is_starting_monitor = unit.role == Role::Monitor && process.address.is_empty();
    let timeout = if is_starting_monitor { STARTING_MONITOR_TIMEOUT } else { STOP_TIMEOUT };
    let stopped = process
        .stop(timeout)
        .with_context(|| format!("{} (process {}) cannot be stopped", unit.name, process.pid))?;
    if stopped == Stopped::Killed {
        print::note(format_args!(
            "{} did not exit within {} s and was killed; see {}",
            unit.name,
            timeout.as_secs(),
            dir.log_file(&unit.name).display()
        ));
    }
    let mut losses = Losses::default();
    if let Some(Ok(Err(trouble))) = last_words.map(std::thread::JoinHandle::join)
        && let Some(at) = at.as_ref().map(|at| at.display())
    {
        print::note(format_args!("{at} is unmounted, but {trouble:#}"));
        losses.0.extend(is_loss(&trouble).then(|| at.to_string()));
    }
    if unit.role == Role::Mount
        && let Some(next) = restarted(dir, unit)
    {
        return stop_one(dir, unit, &next);
    }
    if let Some(at) = at {
        fuse::clear_dead(&at)?;
    }
    remove_if_exists(&dir.run_file(&unit.name))?;
    Ok(losses)
}

/// Returns the process that a mount's keeper has started, because the last one did not end cleanly.
fn restarted(dir: &NodeDir, unit: &Unit) -> Option<Running> {
    let since = Instant::now();
    while dir.run_file(&unit.name).exists()
        && is_restarting(&dir.run(), &unit.name)
        && since.elapsed() < RESTART_TIMEOUT
    {
        std::thread::sleep(RESTART_TIMEOUT / 250);
    }
    find(&dir.run(), &unit.name)
        .filter(|(next, is_ready)| *is_ready && next.goes_on())
        .map(|(next, _)| next)
}

/// Returns the mountpoint of a mount's process. A process that is not ready has not reported one,
/// but a killed predecessor may have left a dead mount at the configured path.
fn mountpoint(dir: &NodeDir, unit: &Unit, process: &Running) -> Option<PathBuf> {
    if unit.role != Role::Mount {
        return None;
    }
    if !process.address.is_empty() {
        return Some(PathBuf::from(&process.address));
    }
    let mount =
        dir.mounts().unwrap_or_default().into_iter().find(|mount| mount_unit(&mount.at) == *unit);
    mount.map(|mount| mount.at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::wire::machines::samples::server;

    #[test]
    fn a_node_does_not_wait_for_a_backup_that_other_servers_may_keep() {
        let waits_beside = |machines: &[u8]| {
            let others = machines.iter().map(|machine| server("other", *machine));
            gets_backup(&["own".to_owned()], &Vec::from_iter(others.chain([server("own", 1)])))
        };
        assert!(waits_beside(&[]) && waits_beside(&[2, 3, 3]));
        assert!(!waits_beside(&[2, 3, 4]) && !waits_beside(&[1]));
    }
}

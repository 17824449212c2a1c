//! Waits until a node's processes work, and explains why they do not.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use super::deadline::{Deadline, READY_TIMEOUT, Stage};
use super::units;
use okapifs_agent::logs::last_line;
use okapifs_agent::stages::Role;
use okapifs_config::address::leads_to;
use okapifs_config::find;
use okapifs_config::node_dir::{self, NodeDir, mount_unit};
use okapifs_fuse as fuse;
use okapifs_protocol::types::{MonitorRole, ServerState};
use okapifs_protocol::wire::admin::{MonitorStatus, Outlook, Status};
use okapifs_protocol::wire::agent::{UnitState, UnitStatus};
use okapifs_text::print;
use okapifs_tools::admin::Admin;
use okapifs_tools::admin::agent_link::AgentLink;

/// How long running servers may take to report their shards before the output says that they have
/// not.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval of these waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The usual numbers of monitors.
pub const MONITOR_COUNTS: [&str; 3] = ["1", "3", "5"];

/// Waits until the agent reports that all units work, and the monitors report that all servers are
/// up. A cluster survives the loss of some processes, so failed units do not prolong the wait.
/// Returns a sentence for each failed unit, and for each monitor or server that is still starting.
pub async fn wait_until_all_works(
    dir: &NodeDir,
    deadline: &Deadline,
) -> anyhow::Result<Vec<String>> {
    let (agent, progress) = (agent(dir, deadline).await?, print::Status::default());
    loop {
        // The monitors can take seconds to answer, so they are asked before the agent.
        let overdue = if deadline.has_passed() { Some(ask_status(dir).await) } else { None };
        let mut units = agent.status().await?;
        // The cluster is usable without the janitor and the web UI.
        units.retain(|unit| {
            unit.state != UnitState::Retired
                && !matches!(role(unit), Some(Role::Janitor | Role::Gui))
        });
        // If the cluster has a leader, a late monitor or server is waiting for its own disk.
        let is_slow = |unit: &UnitStatus| {
            matches!(overdue, Some(Ok(_)))
                && matches!(role(unit), Some(Role::Monitor | Role::Server))
                && unit.state != UnitState::Up
        };
        let (failed, others): (Vec<_>, Vec<_>) =
            units.iter().partition(|unit| has_failed(unit) || is_slow(unit));
        let broken: Vec<String> = failed
            .iter()
            .map(|unit @ UnitStatus { name, trouble, .. }| match has_failed(unit) {
                true => format!("{name} does not work, and is being retried: {trouble}"),
                false => format!(
                    "{name} is still starting: {}{}",
                    see_log(dir, name),
                    how_to_restart(unit)
                ),
            })
            .collect();
        check_monitors(&units, has_failed)?;
        let Some(late) = others.iter().find(|unit| unit.state != UnitState::Up) else {
            let servers = others.iter().filter(|unit| role(unit) == Some(Role::Server));
            let servers = servers.map(|unit| unit.name.clone()).collect();
            let waited = tokio::select! {
                waited = wait_for_members(dir, servers) => waited,
                Err(error) = watch_monitors(&agent) => return Err(error),
            };
            return match (waited, broken.is_empty()) {
                (Err(_), false) => bail!("{}", broken.join("; ")),
                (waited, _) => waited.map(|learner| broken.into_iter().chain(learner).collect()),
            };
        };
        if let Some(first) = broken.first() {
            progress.show(first);
        }
        // A monitor may have made progress meanwhile.
        if let Some(answer) = overdue.filter(|_| deadline.has_passed()) {
            let late = format!(
                "{} is not ready after {} s without progress; {}",
                late.name,
                READY_TIMEOUT.as_secs(),
                see_log(dir, &late.name)
            );
            // Servers and mounts are late when the monitors have no leader.
            let cause = answer.err().map(|error| format!("{error:#}"));
            bail!("{}", Vec::from_iter(broken.into_iter().chain([late]).chain(cause)).join("; "));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails with the cause if all monitors of this node are lost.
fn check_monitors(units: &[UnitStatus], is_lost: fn(&UnitStatus) -> bool) -> anyhow::Result<()> {
    let current = || units.iter().filter(|unit| unit.state != UnitState::Retired);
    let monitors = || current().filter(|unit| role(unit) == Some(Role::Monitor));
    match monitors().next().filter(|_| monitors().all(is_lost)) {
        Some(lost) => bail!("{} does not work: {}", lost.name, lost.trouble),
        None => Ok(()),
    }
}

/// Fails with the cause if the monitors keep failing. One that the agent calls up may be stopping
/// or hanging, and its first restart usually works.
async fn watch_monitors(agent: &AgentLink) -> anyhow::Result<!> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        check_monitors(&agent.status().await?, |unit| has_failed(unit) && unit.failures > 1)?;
    }
}

/// Points to a unit's log, and quotes its last line, which often says what the unit waits for.
fn see_log(dir: &NodeDir, name: &str) -> String {
    let log = dir.log_file(name);
    let last = last_line(&log).map(|line| format!(", which ends with \"{line}\""));
    format!("see {}{}", log.display(), last.unwrap_or_default())
}

/// A process reads its settings only once, so it may be waiting for a cause that has been removed.
fn how_to_restart(unit: &UnitStatus) -> String {
    let advice = |pid| format!(" (if you have changed its settings, restart it with `kill {pid}`)");
    unit.pid.map(advice).unwrap_or_default()
}

/// Resolves, with the reason, if the remaining monitors start but elect no leader. They may still
/// be a majority, because the missing ones may have been removed properly.
pub async fn no_majority(dir: &NodeDir, deadline: &Deadline) -> anyhow::Error {
    let asked = async {
        let agent = agent(dir, deadline).await?;
        let is_starting = |unit: &UnitStatus| {
            role(unit) == Some(Role::Monitor)
                && matches!(unit.state, UnitState::Due | UnitState::Starting)
        };
        while agent.status().await?.iter().any(is_starting) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        ask_status(dir).await
    };
    match asked.await {
        Ok(_) => std::future::pending().await,
        Err(error) => error,
    }
}

async fn ask_status(dir: &NodeDir) -> anyhow::Result<Status> {
    Admin::of_node(dir).await?.status().await
}

/// Returns a sentence for each running mount that is not visible to this process.
pub fn unseen(dir: &NodeDir) -> anyhow::Result<Vec<String>> {
    let mut mounts = dir.mounts().unwrap_or_default();
    mounts.retain(|mount| dir.process(&mount_unit(&mount.at).name).is_some());
    let mut unseen = Vec::new();
    for mount in mounts {
        if !fuse::is_seen(&mount.at)? {
            unseen.push(format!(
                "{} is mounted, but not for this command: something else is mounted over it, or the agent runs in another mount namespace (`okapifs down {}`, then up again here)",
                mount.at.display(),
                dir.root().display()
            ));
        }
    }
    Ok(unseen)
}

/// Connects to the agent as soon as it answers. If a cluster was off for months, all its
/// certificates stay expired until its monitor runs.
pub async fn agent(dir: &NodeDir, deadline: &Deadline) -> anyhow::Result<AgentLink> {
    loop {
        match AgentLink::connect(dir).await {
            Ok(Some(link)) => return Ok(link),
            Ok(None) if deadline.has_passed() => bail!("the agent does not answer"),
            Err(error) if deadline.has_passed() => return Err(error),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

pub fn role(unit: &UnitStatus) -> Option<Role> {
    node_dir::unit(&unit.name).map(|unit| unit.role)
}

/// Returns true if the unit has failed and is not up, so it may never work.
fn has_failed(unit: &UnitStatus) -> bool {
    unit.failures > 0 && unit.state != UnitState::Up
}

/// Waits until the monitors report that these servers are up, and that every monitor that should
/// vote does. The cluster works without a learner, so one that stops catching up only yields a
/// sentence.
async fn wait_for_members(dir: &NodeDir, servers: Vec<String>) -> anyhow::Result<Option<String>> {
    let cluster = find::configured(&dir.client())?;
    let (deadline, progress, logs) = (Deadline::default(), print::Status::default(), dir.logs());
    loop {
        let outcome = match check_members(dir, &cluster, &servers).await {
            Ok(None) => return Ok(None),
            Ok(Some(MonitorStatus { name, lag, .. })) => {
                deadline.observe(&name, Stage::CatchingUp { lag: Reverse(lag) });
                let behind = format!("{name} does not vote yet (log entries to apply: {lag})");
                progress.show(&behind);
                Ok(Some(format!("{behind}: see {}", logs.display())))
            }
            Err(why) => Err(anyhow!("the cluster does not work: {why:#}; see {}", logs.display())),
        };
        if deadline.has_passed() {
            return outcome;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Fails if a member is not ready yet, according to the monitors. Otherwise it returns the slowest
/// learner that should vote.
async fn check_members(
    dir: &NodeDir,
    cluster: &find::Cluster,
    servers: &[String],
) -> anyhow::Result<Option<MonitorStatus>> {
    let status = Admin::connect(cluster).await?.status().await?;
    // Joining machines receive the addresses that the monitors report, so those must be current.
    let here = units::own_monitors(dir)?;
    let has_moved = |monitor: &&MonitorStatus| {
        let mut here = here.iter().filter(|(name, _)| *name == monitor.name);
        monitor.state == ServerState::Up
            && here.any(|(_, listen)| !leads_to(listen, &monitor.address))
    };
    if let Some(monitor) = status.monitors.iter().find(has_moved) {
        bail!("{} is still known by its old address", monitor.name);
    }
    let is_up = |name: &&String| {
        let mut servers = status.servers.iter();
        servers.any(|server| server.name == **name && server.state == ServerState::Up)
    };
    if let Some(name) = servers.iter().find(|name| !is_up(name)) {
        bail!("{name} did not register");
    }
    // With an even number of monitors, one remains a learner until another joins.
    let learns = |monitor: &&MonitorStatus| {
        monitor.role == MonitorRole::Learner && monitor.state == ServerState::Up
    };
    let learner = status.monitors.iter().filter(learns).max_by_key(|monitor| monitor.lag);
    let learner =
        learner.filter(|_| MONITOR_COUNTS.contains(&status.monitors.len().to_string().as_str()));
    Ok(learner.cloned())
}

/// Returns the fault tolerance as soon as all servers have reported their shards, which they do at
/// startup.
pub async fn known_outlook(admin: &Admin) -> anyhow::Result<Outlook> {
    let since = Instant::now();
    loop {
        let outlook = admin.outlook(&[]).await?;
        if outlook.unsure.is_empty() || since.elapsed() > INVENTORY_TIMEOUT {
            return Ok(outlook);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

//! Waits until a node's processes work, and explains why they do not.

use std::time::{Duration, Instant};

use anyhow::bail;

use super::deadline::{Deadline, READY_TIMEOUT};
use super::units;
use crate::fuse;
use crate::host::agent::stages::Role;
use crate::host::config::address::leads_to;
use crate::host::config::find;
use crate::host::config::node_dir::{self, NodeDir, mount_unit};
use crate::tools::admin::Admin;
use crate::tools::admin::agent_link::AgentLink;
use crate::types::{MonitorRole, ServerState};
use crate::wire::admin::{MonitorStatus, Outlook, Status};
use crate::wire::agent::{UnitState, UnitStatus};

/// How long running servers may take to report their shards before the output says that they have
/// not.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval of these waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The usual numbers of monitors.
pub(crate) const MONITOR_COUNTS: [&str; 3] = ["1", "3", "5"];

/// Waits until the agent reports that all units work, and the monitors report that all servers are
/// up. A cluster survives the loss of some processes, so failed units do not prolong the wait.
/// Returns a sentence for each failed unit, and for each monitor or server that is still starting.
pub(crate) async fn wait_until_all_works(
    dir: &NodeDir,
    deadline: &Deadline,
) -> anyhow::Result<Vec<String>> {
    let agent = agent(dir, deadline).await?;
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
                false => format!("{name} is still starting: see {}", dir.log_file(name).display()),
            })
            .collect();
        let monitors = || units.iter().filter(|unit| role(unit) == Some(Role::Monitor));
        if let Some(lost) = monitors().next().filter(|_| monitors().all(has_failed)) {
            bail!("{} does not work: {}", lost.name, lost.trouble);
        }
        let Some(late) = others.iter().find(|unit| unit.state != UnitState::Up) else {
            let servers = others.iter().filter(|unit| role(unit) == Some(Role::Server));
            let servers = servers.map(|unit| unit.name.clone()).collect();
            return match (wait_for_members(dir, servers).await, broken.is_empty()) {
                (Err(_), false) => bail!("{}", broken.join("; ")),
                (waited, _) => waited.map(|()| broken),
            };
        };
        // A monitor may have made progress meanwhile.
        if let Some(answer) = overdue.filter(|_| deadline.has_passed()) {
            let (name, log) = (&late.name, dir.log_file(&late.name));
            let late = format!(
                "{name} is not ready after {} s without progress; see {}",
                READY_TIMEOUT.as_secs(),
                log.display()
            );
            // Servers and mounts are late when the monitors have no leader.
            let cause = answer.err().map(|error| format!("{error:#}"));
            bail!("{}", Vec::from_iter(broken.into_iter().chain([late]).chain(cause)).join("; "));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Resolves, with the reason, if the remaining monitors start but elect no leader. They may still
/// be a majority, because the missing ones may have been removed properly.
pub(crate) async fn no_majority(dir: &NodeDir, deadline: &Deadline) -> anyhow::Error {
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
pub(crate) fn unseen(dir: &NodeDir) -> anyhow::Result<Vec<String>> {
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
pub(crate) async fn agent(dir: &NodeDir, deadline: &Deadline) -> anyhow::Result<AgentLink> {
    loop {
        match AgentLink::connect(dir).await {
            Ok(Some(link)) => return Ok(link),
            Ok(None) if deadline.has_passed() => bail!("the agent does not answer"),
            Err(error) if deadline.has_passed() => return Err(error),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

pub(crate) fn role(unit: &UnitStatus) -> Option<Role> {
    node_dir::unit(&unit.name).map(|unit| unit.role)
}

/// Returns true if the unit has failed and is not up, so it may never work.
fn has_failed(unit: &UnitStatus) -> bool {
    unit.failures > 0 && unit.state != UnitState::Up
}

/// Waits until the monitors report that these servers are up, and that every monitor that should
/// vote does.
async fn wait_for_members(dir: &NodeDir, servers: Vec<String>) -> anyhow::Result<()> {
    let cluster = find::configured(&dir.client())?;
    let since = Instant::now();
    loop {
        let missing = match missing(dir, &cluster, &servers).await {
            Ok(None) => return Ok(()),
            Ok(Some(missing)) => missing,
            Err(error) => format!("{error:#}"),
        };
        if since.elapsed() > READY_TIMEOUT {
            bail!("the cluster does not work: {missing}; see {}", dir.logs().display());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Describes the first member that is not ready yet, according to the monitors.
async fn missing(
    dir: &NodeDir,
    cluster: &find::Cluster,
    servers: &[String],
) -> anyhow::Result<Option<String>> {
    let status = Admin::connect(cluster).await?.status().await?;
    // Joining machines receive the addresses that the monitors report, so those must be current.
    let here = units::own_monitors(dir)?;
    let has_moved = |monitor: &&MonitorStatus| {
        let mut here = here.iter().filter(|(name, _)| *name == monitor.name);
        monitor.state == ServerState::Up
            && here.any(|(_, listen)| !leads_to(listen, &monitor.address))
    };
    if let Some(monitor) = status.monitors.iter().find(has_moved) {
        return Ok(Some(format!("{} is still known by its old address", monitor.name)));
    }
    let is_up = |name: &&String| {
        let mut servers = status.servers.iter();
        servers.any(|server| server.name == **name && server.state == ServerState::Up)
    };
    if let Some(name) = servers.iter().find(|name| !is_up(name)) {
        return Ok(Some(format!("{name} did not register")));
    }
    // With an even number of monitors, one remains a learner until another joins.
    let learns = |monitor: &&MonitorStatus| {
        monitor.role == MonitorRole::Learner && monitor.state == ServerState::Up
    };
    let learner = status.monitors.iter().find(learns);
    let learner =
        learner.filter(|_| MONITOR_COUNTS.contains(&status.monitors.len().to_string().as_str()));
    Ok(learner.map(|monitor| format!("{} does not vote yet", monitor.name)))
}

/// Returns the fault tolerance as soon as all servers have reported their shards, which they do at
/// startup.
pub(crate) async fn known_outlook(admin: &Admin) -> anyhow::Result<Option<Outlook>> {
    let since = Instant::now();
    loop {
        let outlook = admin.outlook(&[]).await?;
        let is_known = outlook.as_ref().is_none_or(|outlook| outlook.unsure.is_empty());
        if is_known || since.elapsed() > INVENTORY_TIMEOUT {
            return Ok(outlook);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

//! What is to be said of the monitors, and of the machines on which they and the servers run.

use std::collections::{BTreeMap, BTreeSet};

use super::{Monitor, Reason, Snapshot};
use crate::types::{Health, MonitorRole, ServerState};
use crate::wire::admin::{MonitorStatus, listed};

pub(crate) fn reasons(snapshot: &Snapshot) -> Vec<Reason> {
    let mut reasons: Vec<String> = votes(snapshot).into_iter().collect();
    let monitors = || snapshot.monitors.iter().map(|monitor| &monitor.status);
    for MonitorStatus { name, address, room, .. } in monitors() {
        reasons.extend(room.advice(&format!("monitor {name}"), address));
    }
    for MonitorStatus { name, address, .. } in
        monitors().filter(|monitor| monitor.state == ServerState::Down)
    {
        reasons.push(match address.as_str() {
            "" => format!(
                "monitor {name} was never started: start the agent of its node, or give it up (okapifs monitor remove {name})"
            ),
            _ => format!(
                "monitor {name} does not answer: start it again, or replace it (okapifs monitor replace {name})"
            ),
        });
    }
    reasons.extend(snapshot.without_agent.iter().filter_map(|node| agent(snapshot, node)));
    reasons.into_iter().map(|why| (Health::Warn, why)).collect()
}

fn votes_of(monitors: &[Monitor]) -> impl Iterator<Item = &Monitor> {
    monitors.iter().filter(|monitor| monitor.status.role != MonitorRole::Learner)
}

/// How many monitors can fail, whichever they are, and a majority is left.
pub(crate) fn to_spare(monitors: &[Monitor]) -> usize {
    let all = votes_of(monitors).count();
    let answers = |monitor: &&Monitor| monitor.status.state != ServerState::Down;
    votes_of(monitors).filter(answers).count().saturating_sub(all / 2 + 1)
}

/// Names of the monitors that run on the machines of these servers, if no majority would be left without them. (A
/// cluster on one machine goes down with it: nobody needs to be told.)
pub(crate) fn needed_beside(snapshot: &Snapshot, servers: &[String]) -> Vec<String> {
    if nodes(snapshot).len() < 2 {
        return Vec::new();
    }
    let named = snapshot.servers.iter().filter(|server| servers.contains(&server.status.name));
    let stopped: BTreeSet<&str> = named.map(|server| server.node.as_str()).collect();
    let all = votes_of(&snapshot.monitors).count();
    let answering =
        votes_of(&snapshot.monitors).filter(|monitor| monitor.status.state != ServerState::Down);
    let (here, elsewhere): (Vec<&Monitor>, Vec<&Monitor>) =
        answering.partition(|monitor| stopped.contains(monitor.node.as_str()));
    let needed = here.into_iter().filter(|_| elsewhere.len() <= all / 2);
    needed.map(|monitor| monitor.status.name.clone()).collect()
}

fn nodes(snapshot: &Snapshot) -> BTreeSet<&str> {
    let staying = snapshot.servers.iter().filter(|server| !server.status.is_lent());
    let servers = staying.map(|server| server.node.as_str());
    servers.chain(snapshot.monitors.iter().map(|monitor| monitor.node.as_str())).collect()
}

/// That the loss of one machine, or of one monitor more, would stop everything. On a single machine that cannot be
/// helped.
fn votes(snapshot: &Snapshot) -> Option<String> {
    let (monitors, nodes) = (&snapshot.monitors, nodes(snapshot));
    if nodes.len() < 2 {
        return None;
    }
    let all = votes_of(monitors).count();
    let help = match nodes.len() {
        2 => "have a third machine (okapifs join), and any one may fail",
        _ => "have three on different machines (okapifs monitor add)",
    };
    if all == 1 {
        return Some(format!(
            "only one monitor has a vote: nothing works while it is away, and if its disk is lost, so is the cluster; {help}"
        ));
    }
    if to_spare(monitors) == 0 {
        return Some(format!(
            "no other monitor may fail: of {all} that vote, {} must answer, and no more do",
            all / 2 + 1
        ));
    }
    let mut by_node: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for monitor in votes_of(monitors) {
        by_node.entry(&monitor.node).or_default().push(monitor.status.name.clone());
    }
    let most = by_node.into_values().find(|names| all - names.len() < all / 2 + 1)?;
    Some(format!(
        "{} are on one machine: nothing works while it is away, for no majority is left; {help}",
        listed(&most)
    ))
}

/// That a machine has nobody who would start again what dies there. Of one that is away as a whole others are enough to
/// say.
fn agent(snapshot: &Snapshot, node: &str) -> Option<String> {
    let is_up = |state| state == ServerState::Up;
    let servers = snapshot.servers.iter().filter(|server| server.node == node);
    let servers = servers.map(|server| (&server.status.name, server.status.state));
    let monitors = snapshot.monitors.iter().filter(|monitor| monitor.node == node);
    let monitors = monitors.map(|monitor| (&monitor.status.name, monitor.status.state));
    let there = servers.chain(monitors).filter(|(_, state)| is_up(*state));
    let there: Vec<String> = there.map(|(name, _)| name.clone()).collect();
    (!there.is_empty()).then(|| {
        format!(
            "the agent of {} does not answer: what dies on that machine is not started again; start the agent there (systemctl start okapifs-agent, or okapifs up DIR)",
            listed(&there)
        )
    })
}

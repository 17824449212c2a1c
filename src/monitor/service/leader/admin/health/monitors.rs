//! Reports monitors that are missing or badly placed, and where a new one should run.

use std::collections::BTreeSet;

use super::{Monitor, Reason, Snapshot};
use crate::types::{Health, MonitorRole, ServerState};
use crate::wire::admin::{MonitorStatus, any_of, listed};
use crate::wire::machines::{Machine, host};

/// A learner that is no more log entries behind than this can vote within a moment.
const LAG_MAX: u64 = 1000;

pub(super) fn reasons(
    snapshot: &Snapshot,
    machines: &[Machine<'_>],
    down: &[&Machine<'_>],
) -> Vec<Reason> {
    let mut reasons: Vec<String> = votes(snapshot, machines).into_iter().collect();
    let monitors = || snapshot.monitors.iter().map(|monitor| &monitor.status);
    for MonitorStatus { name, address, room, .. } in monitors() {
        reasons.extend(room.advice(&format!("monitor {name}"), address));
    }
    let is_told = |one: &MonitorStatus| down.iter().any(|machine| machine.monitors.contains(&one));
    for monitor in monitors().filter(|one| one.state == ServerState::Down && !is_told(one)) {
        let name = &monitor.name;
        reasons.push(match monitor.address.as_str() {
            "" => format!(
                "monitor {name} was never started: start the agent of its node, or remove it (okapifs monitor remove {name})"
            ),
            address => format!(
                "monitor {name} does not answer at {address}: start it again. If it is gone for good, {}",
                succession(monitor, machines)
            ),
        });
    }
    reasons.extend(snapshot.without_agent.iter().filter_map(|node| agent(snapshot, node)));
    reasons.into_iter().map(|why| (Health::Warn, why)).collect()
}

/// Says how to retire a monitor without losing a vote or putting two votes on one machine.
pub(super) fn succession(old: &MonitorStatus, machines: &[Machine<'_>]) -> String {
    let name = &old.name;
    if old.role == MonitorRole::Learner {
        return format!("run `okapifs monitor remove {name}`");
    }
    let is_alone = machines.len() < 2;
    let without_voter = |machine: &&Machine<'_>| is_alone || machine.voters().all(|one| one == old);
    let is_ready = |one: &&&MonitorStatus| {
        one.role == MonitorRole::Learner && one.state == ServerState::Up && one.lag <= LAG_MAX
    };
    let mut monitors = machines.iter().filter(without_voter).flat_map(|one| &one.monitors);
    if let Some(learner) = monitors.find(is_ready) {
        return format!("run `okapifs monitor remove {name}`, and {} takes its vote", learner.name);
    }
    let replace = format!("`okapifs monitor replace {name}`");
    let is_fit =
        |one: &&Machine<'_>| one.is_free_for_monitor() || (one.is_up() && one.monitors == [old]);
    let fit: Vec<&str> = machines.iter().filter(is_fit).map(|one| one.name).take(3).collect();
    match fit.as_slice() {
        _ if is_alone => format!("run {replace}"),
        [] => format!("add a machine (okapifs join) and run {replace} there"),
        names => format!("run {replace} on {}", any_of(names)),
    }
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
    if snapshot.machines().len() < 2 {
        return Vec::new();
    }
    let named = snapshot.servers.iter().filter(|server| servers.contains(&server.status.name));
    let stopped: BTreeSet<&str> = named.map(|server| snapshot.host_of(server)).collect();
    let all = votes_of(&snapshot.monitors).count();
    let answering =
        votes_of(&snapshot.monitors).filter(|monitor| monitor.status.state != ServerState::Down);
    let (here, elsewhere): (Vec<&Monitor>, Vec<&Monitor>) =
        answering.partition(|monitor| stopped.contains(host(&monitor.status.address)));
    let needed = here.into_iter().filter(|_| elsewhere.len() <= all / 2);
    needed.map(|monitor| monitor.status.name.clone()).collect()
}

/// That the loss of one machine, or of one monitor more, would stop everything. On a single machine that cannot be
/// helped.
fn votes(snapshot: &Snapshot, machines: &[Machine<'_>]) -> Option<String> {
    if machines.len() < 2 {
        return None;
    }
    let all = votes_of(&snapshot.monitors).count();
    if all == 1 {
        let missing = 3_usize.saturating_sub(snapshot.monitors.len());
        let free = machines.iter().filter(|one| one.is_free_for_monitor()).take(missing);
        let free: Vec<&str> = free.map(|one| one.name).collect();
        let help = match free.as_slice() {
            _ if missing == 0 => "the others vote once all three run and have caught up".to_owned(),
            [] => "add a machine (okapifs join): monitors are needed on three machines".to_owned(),
            names => format!("three are needed: run `okapifs monitor add` on {}", listed(names)),
        };
        return Some(format!(
            "only one monitor has a vote: nothing works while it is down, and if its disk is lost, so are the last changes; {help}"
        ));
    }
    if to_spare(&snapshot.monitors) == 0 {
        return Some(format!(
            "no other monitor may fail: of the {all} that vote, {} must answer, and only that many do",
            all / 2 + 1
        ));
    }
    let crowded = machines.iter().find(|machine| 2 * machine.voters().count() >= all)?;
    let names: Vec<&str> = crowded.voters().map(|one| one.name.as_str()).collect();
    Some(format!(
        "{} are on one machine, {}: without it the monitors have no majority, and nothing works; {}",
        listed(&names),
        crowded.name,
        succession(crowded.voters().last()?, machines)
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
            "the agent of {} does not answer, so processes that die on that machine are not restarted; start the agent there (systemctl start okapifs-agent, or okapifs up DIR)",
            listed(&there)
        )
    })
}

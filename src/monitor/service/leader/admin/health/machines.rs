//! Reports the problems of whole machines. A machine that is down gets one sentence, instead of one
//! for each of its processes.

use super::{Reason, Snapshot};
use okapifs_protocol::types::ServerState;
use okapifs_protocol::wire::admin::{ServerStatus, listed};
use okapifs_protocol::wire::machines::Machine;

/// Returns the machines on which nothing answers, not even the agent. A revoked server, a dead disk
/// and a wrong clock have their own sentences.
pub(super) fn down<'a>(snapshot: &Snapshot, all: &'a [Machine<'a>]) -> Vec<&'a Machine<'a>> {
    let is_explained = |status: &&ServerStatus| {
        snapshot.servers.iter().any(|one| {
            one.status.name == status.name
                && (one.absence.is_some()
                    || one.is_revoked
                    || one.runs_without_disk
                    || one.other_time.is_some())
        })
    };
    let is_down = |machine: &&Machine<'_>| {
        !machine.is_up()
            && !machine.entry.is_some_and(|it| it.agent_answers)
            && machine.states().any(|state| state == ServerState::Down)
            && !machine.servers.iter().any(is_explained)
            && !machine.monitors.iter().any(|one| snapshot.monitors_without_disk.contains(&one.id))
    };
    all.iter().filter(is_down).collect()
}

pub(super) fn is_down(snapshot: &Snapshot, machine: &Machine<'_>, all: &[Machine<'_>]) -> Reason {
    let Machine { id, name, host, servers, monitors, .. } = machine;
    let address = if name == host { String::new() } else { format!(" ({host})") };
    let members = servers.iter().map(|one| one.name.as_str());
    let members: Vec<&str> = members.chain(monitors.iter().map(|one| one.name.as_str())).collect();
    let silent = format!("no answer from {}", listed(&members));
    if snapshot.is_in_maintenance(machine) {
        let text = format!("machine {name}{address} is down for maintenance: {silent}");
        return Reason::warn("machine-maintenance", text).about([id]);
    }
    let text = format!(
        "machine {name}{address} is down or cut off: {silent}. Start it, or check its network and its agent. If it is gone for good, run `okapifs machine remove {}`",
        machine.selector(all)
    );
    Reason::warn("machine-down", text).about([id])
}

/// Reports silent agents, the troubles that agents have, and clones.
pub(super) fn reasons(snapshot: &Snapshot, all: &[Machine<'_>]) -> Vec<Reason> {
    let mut reasons = Vec::new();
    for machine @ Machine { id, name, .. } in all {
        if snapshot.without_agent.contains(*id) {
            reasons.extend(silent_agent(machine));
        }
        for (subject, trouble) in snapshot.troubles.get(*id).into_iter().flatten() {
            let text = format!("on machine {name}, {trouble}");
            reasons.push(Reason::warn("setting", text).about([format!("{id} {subject}")]));
        }
        let mut servers = machine.disks().map(|server| &*server.name);
        let clone = |name: &str| snapshot.clones.get(name);
        if let Some(addresses) = servers.find_map(clone).or(clone(id)) {
            let text = format!(
                "machine {name} or one of its disks was cloned, and runs at {} with the same keys: `okapifs server list` shows which one serves. Stop the other, and remove its OkapiFS directories; it can then join as a new machine",
                listed(addresses)
            );
            reasons.push(Reason::warn("cloned", text).about([id]));
        }
    }
    reasons
}

/// Warns of a silent agent, unless the whole machine is down, which is reported separately.
fn silent_agent(machine: &Machine<'_>) -> Option<Reason> {
    let servers = machine.servers.iter().map(|server| (&*server.name, server.state));
    let monitors = machine.monitors.iter().map(|monitor| (&*monitor.name, monitor.state));
    let up = servers.chain(monitors).filter(|(_, state)| *state == ServerState::Up);
    let up = Vec::from_iter(up.map(|(name, _)| name));
    let text = format!(
        "the agent of {} does not answer, so processes that die on {} are not restarted; start the agent there (systemctl start okapifs-agent, or okapifs up DIR). If it still runs the previous release, end it first",
        listed(&up),
        machine.name
    );
    (!up.is_empty()).then(|| Reason::warn("agent", text).about([machine.id]))
}

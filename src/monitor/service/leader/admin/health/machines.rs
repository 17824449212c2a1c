//! Reports a machine that is down in one sentence, instead of one for each of its processes.

use super::Snapshot;
use crate::types::{ServerDuty, ServerState};
use crate::wire::admin::{ServerStatus, listed};
use crate::wire::machines::Machine;

/// Returns the machines on which nothing answers. A machine whose agent reports why a server does
/// not run is not down.
pub(super) fn down<'a>(snapshot: &Snapshot, all: &'a [Machine<'a>]) -> Vec<&'a Machine<'a>> {
    let is_explained = |status: &&ServerStatus| {
        snapshot.servers.iter().any(|one| one.status.name == status.name && one.absence.is_some())
    };
    let is_down = |machine: &&Machine<'_>| {
        !machine.is_up()
            && machine.states().any(|state| state == ServerState::Down)
            && !machine.servers.iter().any(is_explained)
    };
    all.iter().filter(is_down).collect()
}

pub(super) fn reason(machine: &Machine<'_>) -> String {
    let Machine { name, host, servers, monitors } = machine;
    let address = if name == host { String::new() } else { format!(" ({host})") };
    let members = servers.iter().map(|one| one.name.as_str());
    let members: Vec<&str> = members.chain(monitors.iter().map(|one| one.name.as_str())).collect();
    let silent = format!("no answer from {}", listed(&members));
    if !servers.is_empty() && servers.iter().all(|one| one.duty == ServerDuty::Maintenance) {
        return format!("machine {name}{address} is down for maintenance: {silent}");
    }
    format!(
        "machine {name}{address} is down or cut off: {silent}. Start it, or check its network and its agent. If it is gone for good, run `okapifs machine remove {name}`"
    )
}

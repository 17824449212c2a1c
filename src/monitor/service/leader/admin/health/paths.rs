//! Reports the network paths on which monitors cannot reach servers or other monitors that are up.

use super::{Reason, Server, Snapshot, on_machine};
use crate::service::leader::state::servers::Doubt;
use okapifs_protocol::types::ServerState;
use okapifs_protocol::wire::admin::{MonitorStatus, SERVER_UNREACHABLE, ServerStatus, listed};
use okapifs_protocol::wire::machines::Machine;

pub(super) fn reasons(snapshot: &Snapshot, machines: &[Machine<'_>]) -> Vec<Reason> {
    let isolated = snapshot.monitors.iter().filter_map(|one| isolated(one, snapshot, machines));
    let unreached = snapshot.servers.iter().filter_map(|one| unreached(one, snapshot, machines));
    isolated.chain(unreached).chain(between_monitors(snapshot, machines)).collect()
}

fn between_monitors(snapshot: &Snapshot, machines: &[Machine<'_>]) -> Vec<Reason> {
    let up = |id| snapshot.monitors.iter().find(|it| it.id == id && it.state == ServerState::Up);
    let reasons = snapshot.broken_monitor_paths.iter().filter_map(|(&(from, to), why)| {
        let (from, MonitorStatus { name, address, .. }) = (&up(from)?.name, up(to)?);
        let text = format!(
            "{from}{} cannot reach {name} at {address}{}, so an election may fail: {why}",
            on_machine(from, machines),
            on_machine(name, machines)
        );
        Some(Reason::warn("monitor-path-fails", text).about([format!("{from} {name}")]))
    });
    reasons.collect()
}

fn unreached(server: &Server, snapshot: &Snapshot, machines: &[Machine<'_>]) -> Option<Reason> {
    let ServerStatus { name, address, .. } = &server.status;
    let why = server.failing_paths.values().next()?;
    let monitors = snapshot.monitors.iter().filter(|it| server.failing_paths.contains_key(&it.id));
    let monitors =
        Vec::from_iter(monitors.map(|it| it.name.clone() + &on_machine(&it.name, machines)));
    let (kind, effect) = match server.doubt {
        Some(Doubt::Unreachable) => (SERVER_UNREACHABLE, "so its shards do not count"),
        _ => ("path-fails", "although another machine can"),
    };
    let text = format!(
        "{} cannot reach server {name} at {address}{}, {effect}: {why}",
        listed(&monitors),
        on_machine(name, machines)
    );
    Some(Reason::warn(kind, text).about([name]))
}

/// Suspects a monitor that reaches no server on other machines, if there are several such machines.
fn isolated(
    monitor: &MonitorStatus,
    snapshot: &Snapshot,
    machines: &[Machine<'_>],
) -> Option<Reason> {
    let MonitorStatus { id, name, .. } = monitor;
    let unreached = snapshot.servers.iter().filter(|it| it.failing_paths.contains_key(id));
    let unreached = Vec::from_iter(unreached.map(|server| server.status.id));
    let is_up = |server: &&ServerStatus| server.state == ServerState::Up;
    let others = machines.iter().filter(|it| !it.has_member(name));
    let others = Vec::from_iter(others.filter(|machine| machine.disks().any(|it| is_up(&it))));
    let mut servers = others.iter().flat_map(|machine| machine.disks()).filter(is_up);
    (others.len() > 1 && servers.all(|server| unreached.contains(&server.id))).then(|| {
        let text = format!(
            "monitor {name}{} reaches no server on another machine: check the firewall and the MTU of its own machine first",
            on_machine(name, machines)
        );
        Reason::warn("monitor-isolated", text).about([name])
    })
}

//! Decides which monitors the cluster can do without.
//!
//! The monitors that remain must be able to elect a leader and to store changes. So one of them must
//! be connected to a majority of all voters, and those must keep up and have free space.

use super::{Server, Snapshot};
use okapifs_protocol::types::{DiskRoom, MonitorRole, ServerState};
use okapifs_protocol::wire::admin::{MonitorStatus, without_majority};
use okapifs_protocol::wire::machines::Machine;

pub(super) fn votes_of(monitors: &[MonitorStatus]) -> impl Iterator<Item = &MonitorStatus> {
    monitors.iter().filter(|monitor| monitor.role != MonitorRole::Learner)
}

/// Returns the voters that answer and keep up with the log.
pub(super) fn working_voters(snapshot: &Snapshot) -> impl Iterator<Item = &MonitorStatus> {
    votes_of(&snapshot.monitors)
        .filter(|one| one.state != ServerState::Down && !snapshot.monitors_behind.contains(&one.id))
}

/// Returns true if the cluster would work with only these monitors.
fn suffice(snapshot: &Snapshot, remaining: &[&MonitorStatus]) -> bool {
    // If the monitors lack space already, only a monitor that stores nothing makes it worse.
    let has_room = |monitor: &&&MonitorStatus| match monitor.room {
        DiskRoom::Enough => true,
        DiskRoom::Reserve => snapshot.monitors_lack_room,
        DiskRoom::Full => false,
    };
    let is_broken = |path| snapshot.broken_monitor_paths.contains_key(&path);
    let usable = || remaining.iter().filter(has_room);
    usable().any(|leader| {
        let followers =
            usable().filter(|it| !is_broken((leader.id, it.id)) && !is_broken((it.id, leader.id)));
        2 * followers.count() > votes_of(&snapshot.monitors).count()
    })
}

/// Returns how many more monitors can fail, whichever they are.
pub(crate) fn to_spare(snapshot: &Snapshot) -> usize {
    spare_among(snapshot, &Vec::from_iter(working_voters(snapshot)))
}

fn spare_among(snapshot: &Snapshot, voters: &[&MonitorStatus]) -> usize {
    let without = |lost: usize| {
        let rest = [&voters[..lost], &voters[lost + 1..]].concat();
        if suffice(snapshot, &rest) { 1 + spare_among(snapshot, &rest) } else { 0 }
    };
    (0..voters.len()).map(without).min().unwrap_or(0)
}

/// Returns the monitors that stop with these members, if the cluster depends on them.
pub(crate) fn needed_beside(snapshot: &Snapshot, members: &[String]) -> Vec<String> {
    match stopped_and_remaining(snapshot, members) {
        (_, remaining) if suffice(snapshot, &remaining) => Vec::new(),
        (stopped, _) => stopped.into_iter().map(|monitor| monitor.name.clone()).collect(),
    }
}

/// Returns the working voters that stop with these members, and those that stay on. A server takes
/// its machine's monitors along, unless that is the only machine, with which the cluster obviously
/// stops. The machines that are in maintenance count as stopped already.
pub(crate) fn stopped_and_remaining<'a>(
    snapshot: &'a Snapshot,
    members: &[String],
) -> (Vec<&'a MonitorStatus>, Vec<&'a MonitorStatus>) {
    let mut machines = snapshot.serving_machines();
    if machines.len() < 2 {
        machines.clear();
    }
    let machine_of = |one: &MonitorStatus| machines.iter().find(|it| it.has_member(&one.name));
    let is_named = |machine: &Machine<'_>| machine.disks().any(|it| members.contains(&it.name));
    let (stopped, mut remaining): (Vec<_>, Vec<_>) = working_voters(snapshot)
        .partition(|one| members.contains(&one.name) || machine_of(one).is_some_and(is_named));
    remaining.retain(|one| !machine_of(one).is_some_and(|it| may_stop(snapshot, it, None)));
    (stopped, remaining)
}

/// Returns true if all servers of a machine are in maintenance, once the server `next` is too.
fn may_stop(snapshot: &Snapshot, machine: &Machine<'_>, next: Option<&str>) -> bool {
    let is_announced = |server: &Server| server.may_stop() || next == Some(&server.status.name);
    let is_own = |server: &&Server| machine.servers.iter().any(|it| it.id == server.status.id);
    !machine.servers.is_empty() && snapshot.servers.iter().filter(is_own).all(is_announced)
}

/// Returns why a voter must not be removed: the last votes could pass to a machine that may stop.
pub(crate) fn objection_to_removal(snapshot: &Snapshot, monitor: &str) -> Option<String> {
    votes_of(&snapshot.monitors).find(|it| it.name == monitor)?;
    let machines = snapshot.serving_machines();
    let mut others = machines.iter().filter(|it| !it.has_member(monitor));
    let other = others.find(|it| it.voters().next().is_some() && may_stop(snapshot, it, None))?;
    Some(format!(
        "{monitor} must keep its vote while {0} is in maintenance: end that first (okapifs server maintenance {0} --end)",
        other.name
    ))
}

/// Returns why a server must not be in maintenance, if that lets its machine stop while the quorum
/// depends on it. A machine with half of the votes is always needed, so waiting cannot help.
pub(crate) fn objection_to_maintenance(snapshot: &Snapshot, server: &str) -> Option<String> {
    let machines = snapshot.serving_machines();
    let machine = machines.iter().find(|it| it.has_member(server))?;
    let needed = needed_beside(snapshot, &[server.to_owned()]);
    let is_passing = 2 * machine.voters().count() < votes_of(&snapshot.monitors).count();
    (is_passing && !needed.is_empty() && may_stop(snapshot, machine, Some(server)))
        .then(|| format!("{} must not be stopped: {}", machine.name, without_majority(&needed)))
}

//! Reports monitors that are missing or badly placed, and where a new one should run.

use super::{Reason, SILENCE_ADVICE, Server, Snapshot, on_machine};
use okapifs_protocol::types::{DiskRoom, MonitorRole, ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{MonitorStatus, any_of, listed, without_majority};
use okapifs_protocol::wire::machines::Machine;

/// A learner that lags by at most this many log entries can vote within a moment.
const LAG_MAX: u64 = 1000;

pub(super) fn reasons(
    snapshot: &Snapshot,
    machines: &[Machine<'_>],
    down: &[&Machine<'_>],
) -> Vec<Reason> {
    let mut reasons = Vec::from_iter(votes(snapshot, machines));
    let monitors = || snapshot.monitors.iter();
    for MonitorStatus { name, address, room, .. } in monitors() {
        let advice = room.advice(&format!("monitor {name}"), address);
        let subject = format!("{name} {room:?}");
        reasons.extend(advice.map(|text| Reason::warn("monitor-disk", text).about([subject])));
    }
    let is_told = |one: &MonitorStatus| down.iter().any(|machine| machine.monitors.contains(&one));
    for monitor in monitors().filter(|one| one.state == ServerState::Down && !is_told(one)) {
        let name = &monitor.name;
        if snapshot.monitors_without_disk.contains(&monitor.id) {
            reasons.push(dead_disk(monitor, machines));
            continue;
        }
        let text = match monitor.address.as_str() {
            "" => format!(
                "monitor {name} was never started: start the agent of its node, or remove it (okapifs monitor remove {name})"
            ),
            address => format!(
                "monitor {name} does not answer at {address}: {SILENCE_ADVICE}. If it is gone for good, {}",
                succession(monitor, machines)
            ),
        };
        reasons.push(Reason::warn("monitor-down", text).about([name]));
    }
    // A full disk also holds a monitor back, and is reported above.
    let is_behind = |one: &&MonitorStatus| {
        let is_explained = one.state == ServerState::Down || one.room == DiskRoom::Full;
        snapshot.monitors_behind.contains(&one.id) && !is_explained
    };
    for MonitorStatus { name, .. } in votes_of(&snapshot.monitors).filter(is_behind) {
        let text = format!(
            "monitor {name}{} answers, but is far behind the leader, so the cluster cannot count on its vote: unless it has just started, check its disk and its network link",
            on_machine(name, machines)
        );
        reasons.push(Reason::warn("monitor-behind", text).about([name]));
    }
    reasons
}

fn dead_disk(monitor: &MonitorStatus, machines: &[Machine<'_>]) -> Reason {
    let name = &monitor.name;
    let (machine, advice) = (on_machine(name, machines), succession(monitor, machines));
    let text = format!("the disk of monitor {name}{machine} has failed: {advice}");
    Reason::warn("monitor-disk-dead", text).about([name])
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

fn votes_of(monitors: &[MonitorStatus]) -> impl Iterator<Item = &MonitorStatus> {
    monitors.iter().filter(|monitor| monitor.role != MonitorRole::Learner)
}

/// Returns the voters that answer and keep up with the log.
fn working_voters(snapshot: &Snapshot) -> impl Iterator<Item = &MonitorStatus> {
    votes_of(&snapshot.monitors)
        .filter(|one| one.state != ServerState::Down && !snapshot.monitors_behind.contains(&one.id))
}

/// Returns how many more monitors can fail, whichever they are, without loss of the quorum.
pub(crate) fn to_spare(snapshot: &Snapshot) -> usize {
    let all = votes_of(&snapshot.monitors).count();
    working_voters(snapshot).count().saturating_sub(all / 2 + 1)
}

/// Returns the names of the monitors on these servers' machines, if the quorum depends on them.
/// Returns none for a single-machine cluster, which obviously stops with its machine.
pub(crate) fn needed_beside(snapshot: &Snapshot, servers: &[String]) -> Vec<String> {
    let machines = snapshot.serving_machines();
    if machines.len() < 2 {
        return Vec::new();
    }
    let (stopped, remaining): (Vec<_>, Vec<_>) =
        machines.iter().partition(|machine| servers.iter().any(|name| machine.has_member(name)));
    let all = votes_of(&snapshot.monitors).count();
    let (here, elsewhere): (Vec<&MonitorStatus>, Vec<&MonitorStatus>) = working_voters(snapshot)
        .partition(|monitor| stopped.iter().any(|one| one.has_member(&monitor.name)));
    // A voter that cannot reach a server may not reach the voter on that server's machine either.
    let has_vote =
        |name: &str| remaining.iter().any(|it| it.has_member(name) && it.voters().next().is_some());
    let is_connected = |monitor: &&&MonitorStatus| {
        let mut unreached =
            snapshot.servers.iter().filter(|it| it.failing_paths.contains_key(&monitor.id));
        !unreached.any(|server| has_vote(&server.status.name))
    };
    // If the monitors lack space already, only a monitor that stores nothing makes it worse.
    let has_room = |monitor: &&&MonitorStatus| match monitor.room {
        DiskRoom::Enough => true,
        DiskRoom::Reserve => snapshot.monitors_lack_room,
        DiskRoom::Full => false,
    };
    let stays = |monitor: &&&MonitorStatus| {
        !remaining.iter().any(|it| it.has_member(&monitor.name) && may_stop(snapshot, it, None))
    };
    let votes_left = elsewhere.iter().filter(is_connected).filter(has_room).filter(stays).count();
    let needed = here.into_iter().filter(|_| votes_left <= all / 2);
    needed.map(|monitor| monitor.name.clone()).collect()
}

/// Returns true if all servers of a machine are in maintenance, once the server `next` is too.
fn may_stop(snapshot: &Snapshot, machine: &Machine<'_>, next: Option<&str>) -> bool {
    let is_announced = |server: &Server| {
        server.status.duty == ServerDuty::Maintenance
            || server.is_stop_announced
            || next == Some(&server.status.name)
    };
    let is_own = |server: &&Server| machine.servers.iter().any(|it| it.id == server.status.id);
    !machine.servers.is_empty() && snapshot.servers.iter().filter(is_own).all(is_announced)
}

/// Returns why a server must not go into maintenance, if that would let its machine stop while the
/// quorum depends on it. A machine with half of the votes is always needed, so waiting cannot help.
pub(crate) fn objection_to_maintenance(snapshot: &Snapshot, server: &str) -> Option<String> {
    let machines = snapshot.serving_machines();
    let machine = machines.iter().find(|it| it.has_member(server))?;
    let needed = needed_beside(snapshot, &[server.to_owned()]);
    let is_passing = 2 * machine.voters().count() < votes_of(&snapshot.monitors).count();
    (is_passing && !needed.is_empty() && may_stop(snapshot, machine, Some(server)))
        .then(|| format!("{} must not be stopped: {}", machine.name, without_majority(&needed)))
}

/// Warns if losing one machine, or one more monitor, would stop the cluster. A single-machine
/// cluster cannot avoid that, and gets no warning.
fn votes(snapshot: &Snapshot, machines: &[Machine<'_>]) -> Option<Reason> {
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
        let text = format!(
            "only one monitor has a vote: nothing works while it is down, and the loss of its disk needs `okapifs recover`; {help}"
        );
        return Some(Reason::warn("one-vote", text));
    }
    if to_spare(snapshot) == 0 {
        let text = format!(
            "no other monitor may fail: of the {all} that vote, {} must answer, and only that many do",
            all / 2 + 1
        );
        return Some(Reason::warn("no-spare-vote", text));
    }
    let crowded = machines.iter().find(|machine| 2 * machine.voters().count() >= all)?;
    let names: Vec<&str> = crowded.voters().map(|one| one.name.as_str()).collect();
    let text = format!(
        "{} are on one machine, {}: without it the monitors have no majority, and nothing works; {}",
        listed(&names),
        crowded.name,
        succession(crowded.voters().last()?, machines)
    );
    Some(Reason::warn("crowded-votes", text))
}

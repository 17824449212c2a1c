//! Reports monitors that are missing or badly placed, and where a new one should run.

use super::votes::{votes_of, working_voters};
use super::{Reason, SILENCE_ADVICE, Snapshot, on_machine};
use okapifs_protocol::types::{DiskRoom, MonitorRole, ServerState};
use okapifs_protocol::wire::admin::{MonitorStatus, any_of, listed};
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
    // A server on the same machine names the wrong clock.
    let has_other_time = |one: &MonitorStatus| {
        let mut late = snapshot.servers.iter().filter(|server| server.other_time.is_some());
        let own = machines.iter().find(|machine| machine.has_member(&one.name));
        own.is_some_and(|machine| late.any(|server| machine.has_member(&server.status.name)))
    };
    let is_unexplained = |one: &&MonitorStatus| !is_told(one) && !has_other_time(one);
    for monitor in monitors().filter(|one| one.state == ServerState::Down).filter(is_unexplained) {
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
    if working_voters(snapshot).count() <= all / 2 + 1 {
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

//! Summarizes the cluster's state in sentences, which `okapifs status` and the web UI share.

use std::collections::{BTreeMap, BTreeSet};

use okapifs_protocol::types::{MonitorRole, Program, ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{
    BalanceStatus, Outlook, RebuildStatus, ServerStatus, Status, any_of, counted, listed,
};
use okapifs_protocol::wire::lending::Away;
use okapifs_protocol::wire::machines::Machine;
use okapifs_protocol::wire::scan::ScanProgress;
use okapifs_protocol::wire::servers::Usage;
use okapifs_text::{print, when};

/// Says how many more failures the cluster survives, counting data and monitors. Without an outlook
/// it falls back on the stripe counts. `unprotected` lists the volumes without parity.
pub(crate) fn spare(
    status: &Status,
    machines: &[Machine<'_>],
    outlook: Option<&Outlook>,
    unprotected: &[String],
) -> String {
    if let Some(outlook) = outlook.filter(|outlook| !outlook.unsure.is_empty()) {
        return format!(
            "the fault tolerance is not known yet: {} to report",
            have(&outlook.unsure)
        );
    }
    let servers: Vec<&ServerStatus> =
        status.servers.iter().filter(|one| is_relied_on(one)).collect();
    let domains = BTreeSet::from_iter(servers.iter().map(|one| &one.domain)).len();
    let hosts = machines.iter().filter(|it| it.servers.iter().any(|one| is_relied_on(one))).count();
    let what = match shared_host(machines) {
        None if hosts == domains && machines.len() > 1 => "machine",
        _ if servers.len() == domains => "server",
        _ => "failure domain",
    };
    let known = if status.stripes.at_risk == 0 { status.width.parity } else { 0 };
    let data = outlook.map_or(known, |outlook| outlook.domains_to_spare);
    let data = usize::from(data).min(domains.saturating_sub(1));
    if data == 0 {
        let has_maintenance = status.servers.iter().any(|it| it.duty == ServerDuty::Maintenance);
        let why = if has_maintenance { " (servers in maintenance count as absent)" } else { "" };
        return format!("no {what} can fail now without data loss{why}");
    }
    // A server can fail without the monitor beside it.
    let (votes, vital) = match what == "server" || machines.len() < 2 {
        true => (data, Vec::new()),
        false => votes_to_spare(status, machines, outlook),
    };
    let survived = format!("the data would survive the loss of {}", counted(data as u64, what));
    let sentence = match votes {
        0 => format!(
            "the cluster stops if {} fails, because the monitors would have no majority; {survived}",
            any_of(&vital)
        ),
        _ if votes < data => format!("any {votes} of {domains} {what}s can fail; {survived}"),
        _ => format!("any {data} of {domains} {what}s can fail without data loss"),
    };
    match unprotected {
        [] => sentence,
        paths => format!("{sentence}, except for the files in {} (no parity)", listed(paths)),
    }
}

fn is_relied_on(server: &ServerStatus) -> bool {
    server.state == ServerState::Up && server.duty != ServerDuty::Maintenance && !server.is_lent()
}

/// Returns how many failure domains can fail with a majority of the monitors left, and the names of
/// the domains that cannot fail even alone.
fn votes_to_spare<'a>(
    status: &Status,
    machines: &[Machine<'a>],
    outlook: Option<&Outlook>,
) -> (usize, Vec<&'a str>) {
    let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
    for machine in machines {
        let server = machine.servers.iter().find(|one| is_relied_on(one));
        let domain = server.map_or(machine.name, |one| one.domain.as_str());
        let answering = machine.voters().filter(|one| one.state != ServerState::Down);
        *votes.entry(domain).or_default() += answering.count();
    }
    let voters = status.monitors.iter().filter(|one| one.role != MonitorRole::Learner).count();
    let margin = votes.values().sum::<usize>().saturating_sub(voters / 2 + 1);
    // Only the leader knows of voters that answer, but are far behind.
    let margin = outlook.map_or(margin, |outlook| margin.min(outlook.monitors_to_spare.into()));
    let vital = votes.iter().filter(|(_, count)| **count > margin).map(|(name, _)| *name).collect();
    let mut counts: Vec<usize> = votes.into_values().collect();
    counts.sort_unstable_by(|left, right| right.cmp(left));
    let is_survived = |lost: &usize| counts[..*lost].iter().sum::<usize>() <= margin;
    ((1..=counts.len()).take_while(is_survived).count(), vital)
}

fn have(names: &[String]) -> String {
    format!("{} {} yet", listed(names), if names.len() == 1 { "has" } else { "have" })
}

/// Says how far back the history reaches, and how much space it uses.
pub fn history(outlook: &Outlook) -> Option<String> {
    let since = outlook.volumes.iter().filter_map(|volume| volume.history_since).min()?;
    let kept = outlook.volumes.iter().map(|volume| volume.kept_bytes).sum();
    let since = when::printed(since);
    Some(format!(
        "history back to {since} (the oldest snapshot), {} of old files",
        print::bytes(kept)
    ))
}

/// Names the members whose upgrade the next compatibility level waits for.
pub fn rise(status: &Status) -> Option<String> {
    let rise = status.rise.as_ref()?;
    let (ours, members) = (Program::this(), rise.waits_for.join(", "));
    let is_held = |it: &Program| it.release == ours.release && it.level < ours.level;
    Some(match status.monitors.iter().any(|monitor| is_held(&monitor.program)) {
        true => format!(
            "level {} waits for: {members}; an upgraded monitor is held back so that you can downgrade. To give that up, remove hold_level from its monitor.toml and restart it",
            rise.to
        ),
        false => format!("level {} waits for an upgrade of: {members}", rise.to),
    })
}

/// Describes absent servers, fast servers and background work, one line each.
pub fn work(status: &Status, outlook: Option<&Outlook>) -> Vec<String> {
    let mut lines: Vec<String> =
        outlook.iter().flat_map(|outlook| &outlook.away).map(away).collect();
    if !lines.is_empty() && status.stripes.unreadable > 0 {
        let stripes = counted(status.stripes.unreadable, "stripe");
        lines.push(format!("{stripes} cannot be read until more servers are back"));
    }
    if !lines.is_empty()
        && outlook.is_some_and(|all| all.volumes.iter().any(|one| !one.takes_writes))
    {
        lines.push("writes to some volumes wait until more servers are back".to_owned());
    }
    lines.extend(fast_servers(status));
    lines.extend(scans(status));
    lines.extend(status.rebuild.iter().map(|rebuild| rebuilding(status, rebuild)));
    lines.extend(status.balance.iter().map(balancing));
    lines
}

/// Says how full the fast servers are, and why they take no writes of the root volume, if so.
fn fast_servers(status: &Status) -> Option<String> {
    status.servers.iter().find(|server| server.is_fast())?;
    let fast = || status.servers.iter().filter(|it| it.is_fast() && it.state != ServerState::Down);
    let used = print::bytes(fast().map(|server| server.used_bytes).sum());
    let capacity = print::bytes(fast().map(|server| server.capacity_bytes).sum());
    let needed = usize::from(status.width.parity) + 1;
    let lacks = |counts: &dyn Fn(&ServerStatus) -> bool| {
        let servers = status.servers.iter().filter(|server| counts(server));
        BTreeSet::from_iter(servers.map(|server| &server.domain)).len() < needed
    };
    let serves = |it: &ServerStatus| it.is_in_service() && it.weight.0 > 0 && it.trouble.is_none();
    let has_room = |it: &ServerStatus| {
        serves(it)
            && Usage { used_bytes: it.used_bytes, capacity_bytes: it.capacity_bytes }.room_bytes()
                > 0
    };
    let lacking = if lacks(&ServerStatus::is_fast) {
        "one: run `okapifs server add --fast` on more"
    } else if lacks(&|it| it.is_fast() && serves(it)) {
        "one in service"
    } else if lacks(&|it| it.storage_class().is_main() && has_room(it)) {
        "a main server with free space"
    } else if lacks(&|it| it.is_fast() && has_room(it)) {
        "one with free space; a fifth of each filesystem stays free"
    } else if status.servers.iter().any(|it| it.class.is_some() && it.storage_class().is_main()) {
        return Some(format!(
            "fast servers: {used} of {capacity} used, only by volumes without a class"
        ));
    } else {
        return Some(format!("fast servers: {used} of {capacity} used"));
    };
    Some(format!(
        "fast servers: {used} of {capacity} used; they get no new data, because fewer than {needed} machines have {lacking}"
    ))
}

/// Describes the progress of each server that is scanning its disk, one line each.
pub fn scans(status: &Status) -> impl Iterator<Item = String> {
    status.servers.iter().filter_map(|server| {
        let ScanProgress { stage, done, total, seconds_left } = server.scan()?;
        let left = seconds_left.map(|left| format!(", {} left for these", print::seconds(left)));
        let (name, unit, left) = (&server.name, stage.unit(), left.unwrap_or_default());
        Some(format!("{name} is scanning its disk: {done} of {total} {unit}{left}"))
    })
}

/// Says how long a lent server has been away, and when its shards will be rebuilt elsewhere.
pub fn away(Away { name, since, until }: &Away) -> String {
    let so_long = when::after_epoch(*since).elapsed().unwrap_or_default().as_secs();
    let until = until.map(|until| format!("; rebuilt elsewhere from {}", when::printed(until)));
    format!("{name} has been away for {}{}", print::seconds(so_long), until.unwrap_or_default())
}

/// Describes the progress of the rebuild in one line.
fn rebuilding(status: &Status, rebuild: &RebuildStatus) -> String {
    let RebuildStatus { shards_left, shards_done, bytes_per_second, seconds_left, .. } = rebuild;
    let pace = pace(*bytes_per_second, *seconds_left);
    let is_drain = status.stripes.missing_shards == 0
        && status.servers.iter().any(|server| server.duty == ServerDuty::Drain);
    let work = if is_drain { "draining" } else { "rebuilding" };
    format!("{work}: {} to go, {shards_done} done, {pace}", counted(*shards_left, "shard"))
}

/// Describes the progress of rebalancing in one line.
fn balancing(balance: &BalanceStatus) -> String {
    let (left, done) = (print::bytes(balance.bytes_left), print::bytes(balance.bytes_done));
    let pace = pace(balance.bytes_per_second, balance.seconds_left);
    format!("moving data to emptier servers: {left} to go, {done} done, {pace}")
}

fn pace(bytes_per_second: u64, seconds_left: Option<u64>) -> String {
    let rest = seconds_left.map(|left| format!(", {} left", print::seconds(left)));
    format!("{}/s{}", print::bytes(bytes_per_second), rest.unwrap_or_default())
}

/// Returns a warning if one machine has servers of several failure domains, because one power cut
/// stops them all.
pub fn shared_host(machines: &[Machine<'_>]) -> Option<String> {
    let is_shared = |machine: &&Machine<'_>| {
        let up = machine.servers.iter().filter(|one| one.state == ServerState::Up);
        BTreeSet::from_iter(up.map(|one| &one.domain)).len() > 1
    };
    let name = machines.iter().find(is_shared)?.name;
    Some(format!("several failure domains are on one machine, {name}, and fail with it"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::wire::machines::samples::{cluster, server};
    use okapifs_protocol::wire::registry::Registry;

    fn machines(status: &Status) -> Vec<Machine<'_>> {
        static NONE: Registry = Registry { machines: BTreeMap::new(), described: BTreeMap::new() };
        Machine::all(status, &NONE).into_iter().filter(Machine::serves).collect()
    }

    fn said(status: &Status, domains_to_spare: u8) -> String {
        spare(
            status,
            &machines(status),
            Some(&Outlook { domains_to_spare, monitors_to_spare: 1, ..Outlook::default() }),
            &[],
        )
    }

    #[test]
    fn the_line_about_fast_servers_omits_dead_ones_and_mentions_classes() {
        let mut status = cluster(6);
        for (server, class) in status.servers.iter_mut().zip(["+fast", "hdd"].repeat(3)) {
            (server.class, server.used_bytes, server.capacity_bytes) =
                (Some(class.into()), 0, 1 << 30);
        }
        status.servers[0].state = ServerState::Down;
        let line = fast_servers(&status).unwrap();
        assert!(line.ends_with("of 2.0 GiB used, only by volumes without a class"), "{line}");
    }

    #[test]
    fn only_running_machines_count() {
        let mut status = cluster(5);
        status.servers[4].state = ServerState::Down;
        status.servers.push(ServerStatus { class: Some("lent".into()), ..server("lent-pc", 9) });
        assert_eq!(said(&status, 1), "any 1 of 4 machines can fail without data loss");
        assert!(said(&cluster(1), 1).starts_with("no server can fail"));
        let bare = spare(&status, &machines(&status), None, &["/tmp".to_owned()]);
        assert!(bare.ends_with("except for the files in /tmp (no parity)"), "{bare}");
    }

    #[test]
    fn the_monitor_quorum_limits_how_many_machines_may_be_lost() {
        let mut status = cluster(4);
        assert!(said(&status, 2).starts_with("any 1 of 4 machines can fail; the data would"));
        (status.servers[0].state, status.monitors[0].state) =
            (ServerState::Down, ServerState::Down);
        assert!(said(&status, 1).starts_with("the cluster stops if host2 or host3 fails"));

        let (all_up, one_is_behind) =
            (cluster(4), Outlook { domains_to_spare: 1, ..Outlook::default() });
        let sentence = spare(&all_up, &machines(&all_up), Some(&one_is_behind), &[]);
        assert!(sentence.starts_with("the cluster stops if"), "{sentence}");

        let mut racked = cluster(4);
        racked.servers[..2].iter_mut().for_each(|one| one.domain = "rack".to_owned());
        assert!(said(&racked, 1).starts_with("the cluster stops if rack fails"));
    }

    #[test]
    fn servers_of_one_machine_are_not_called_machines() {
        let mut status = cluster(3);
        status.servers.iter_mut().for_each(|one| one.pid = Some(1));
        assert_eq!(shared_host(&machines(&status)), None, "they share only a machine id");
        status.monitors.truncate(1);
        status.servers.iter_mut().for_each(|one| one.address = "192.0.2.1:7002".to_owned());
        assert_eq!(said(&status, 1), "any 1 of 3 servers can fail without data loss");
        assert!(shared_host(&machines(&status)).is_some());
    }
}

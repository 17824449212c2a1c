//! Formats monitors, servers and mounts as tables for `okapifs status` and the list commands.

use okapifs_protocol::types::{MonitorRole, Program, ServerDuty, ServerState, Weight};
use okapifs_protocol::wire::admin::{ServerStatus, Status, counted};
use okapifs_protocol::wire::servers::Scrubbed;
use okapifs_text::{print, when};

pub fn monitors(status: &Status) -> Vec<Vec<String>> {
    let mut rows =
        vec![row(["MONITOR", "NAME", "ADDRESS", "ROLE", "STATE", "APPLIED", "LAG", "PID", "RUNS"])];
    rows.extend(status.monitors.iter().map(|monitor| {
        let role = match monitor.role {
            MonitorRole::Leader => "leader",
            MonitorRole::Follower => "follower",
            MonitorRole::Learner => "learner",
        };
        vec![
            monitor.id.to_string(),
            monitor.name.clone(),
            monitor.address.clone(),
            role.to_owned(),
            state(monitor.state).to_owned(),
            monitor.applied.to_string(),
            monitor.lag.to_string(),
            live_pid(monitor.state, monitor.pid),
            runs(&monitor.program),
        ]
    }));
    rows
}

pub fn servers(status: &Status) -> Vec<Vec<String>> {
    let mut rows = vec![row([
        "SERVER", "NAME", "ADDRESS", "DOMAIN", "STATE", "DUTY", "USED", "CAPACITY", "DAMAGED",
        "SCRUBBED", "PID", "RUNS",
    ])];
    rows.extend(by_name(&status.servers).into_iter().map(|server| {
        vec![
            server.id.to_string(),
            server.name.clone(),
            server.address.clone(),
            server.domain.clone(),
            match server.state {
                // A lent server is often down, so this is not highlighted.
                ServerState::Down if server.is_lent() => "down".to_owned(),
                other => state(other).to_owned(),
            },
            duty(server),
            match (server.state, server.used_bytes) {
                // A new leader does not know how much a silent server holds.
                (ServerState::Down | ServerState::Suspect, 0) => "-".to_owned(),
                (_, used) => print::bytes(used),
            },
            print::bytes(server.capacity_bytes),
            damaged(&server.scrub),
            scrubbed(&server.scrub),
            live_pid(server.state, server.pid),
            runs(&server.program),
        ]
    }));
    rows
}

/// Sorts servers by name, with `server-2` before `server-10`.
fn by_name(servers: &[ServerStatus]) -> Vec<&ServerStatus> {
    let mut sorted = Vec::from_iter(servers);
    sorted.sort_by_cached_key(|&server| {
        let runs = server.name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
        // Of two numbers, the longer one is the greater.
        Vec::from_iter(
            runs.map(|run| (if run[0].is_ascii_digit() { b'0' } else { run[0] }, run.len(), run)),
        )
    });
    sorted
}

/// Formats the number of shards that were found damaged or missing.
fn damaged(scrub: &Scrubbed) -> String {
    match scrub.damaged {
        0 => "-".to_owned(),
        all => format!("{all} ({} in 30 days)", scrub.damaged_lately),
    }
}

/// Formats the time at which the last complete scrub ended.
fn scrubbed(scrub: &Scrubbed) -> String {
    scrub.ended.map_or_else(|| "not yet".to_owned(), when::printed)
}

pub fn clients(status: &Status) -> Vec<Vec<String>> {
    let mut rows = vec![row(["MOUNT", "CLIENT", "HOST", "AT", "PID", "RUNS"])];
    rows.extend(status.clients.iter().map(|client| {
        vec![
            client.id.to_string(),
            client.name.clone(),
            client.host.clone(),
            client.mountpoint.clone(),
            pid(client.pid),
            runs(&client.program),
        ]
    }));
    rows
}

pub fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(str::to_owned).to_vec()
}

fn state(state: ServerState) -> &'static str {
    match state {
        ServerState::Up => "up",
        ServerState::Suspect => "suspect",
        ServerState::Down => "DOWN",
    }
}

pub(super) fn duty(server: &ServerStatus) -> String {
    match (server.duty, server.shards_left) {
        (ServerDuty::Serve, None) => {
            let serves = if server.state == ServerState::Up { "serves" } else { "not serving" };
            let class =
                server.class.as_ref().map_or_else(String::new, |class| format!(", {class}"));
            match server.weight == Weight::default() {
                true => format!("{serves}{class}"),
                false => format!("{serves}{class}, weight {}", server.weight.0),
            }
        }
        (ServerDuty::Serve, Some(left)) => format!("given up, {} left", counted(left, "shard")),
        (ServerDuty::Drain, Some(0)) => "empty".to_owned(),
        (ServerDuty::Drain, None) => "draining".to_owned(),
        (ServerDuty::Drain, Some(left)) => format!("draining, {} left", counted(left, "shard")),
        (ServerDuty::Maintenance, _) => "in maintenance".to_owned(),
    }
}

/// Formats a member's release and level. A monitor that was never started has neither.
fn runs(program: &Program) -> String {
    match program.release.as_str() {
        "" => "-".to_owned(),
        release => format!("{release} (level {})", program.level),
    }
}

/// Hides the process ID of a member that is down, because another process may have it by now.
fn live_pid(state: ServerState, last_known: Option<u32>) -> String {
    pid(last_known.filter(|_| state != ServerState::Down))
}

pub fn pid(pid: Option<u32>) -> String {
    pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::wire::machines::samples::server;

    #[test]
    fn servers_are_sorted_by_name_and_number() {
        let servers =
            ["s-host2-2", "s-10", "s-host10", "s-2", "s-host2"].map(|name| server(name, 1));
        let names = Vec::from_iter(by_name(&servers).into_iter().map(|one| one.name.as_str()));
        assert_eq!(names, ["s-2", "s-10", "s-host2", "s-host2-2", "s-host10"]);
    }

    #[test]
    fn a_server_that_is_down_does_not_serve() {
        let down = ServerStatus { state: ServerState::Down, ..server("a", 1) };
        assert_eq!(duty(&down), "not serving");
        assert_eq!(duty(&ServerStatus { shards_left: Some(1), ..down }), "given up, 1 shard left");
    }
}

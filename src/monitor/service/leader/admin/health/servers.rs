//! Reports problems of individual servers, taking the state of all other servers into account.

use std::collections::BTreeSet;

use super::{
    FAILING_DAYS, Reason, SILENCE_ADVICE, Server, Snapshot, full_bytes, is_nearly_full,
    objection_to_maintenance, on_machine,
};
use okapifs_protocol::types::{ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{
    SERVER_FULL, SERVER_MAINTENANCE, SERVER_NEARLY_FULL, ServerStatus, counted, listed,
};
use okapifs_protocol::wire::machines::Machine;
use okapifs_protocol::wire::metadata::Absence;
use okapifs_protocol::wire::scan::ScanProgress;
use okapifs_protocol::wire::servers::{Scrubbed, Usage};

pub(super) fn reasons(
    snapshot: &Snapshot,
    all: &[Machine<'_>],
    down: &[&Machine<'_>],
) -> Vec<Reason> {
    let mut reasons = needed_in_maintenance(snapshot);
    // Any other advice would distract from a dead disk, which `disks` reports.
    for server in snapshot.servers.iter().filter(|server| !server.has_dead_disk()) {
        let ServerStatus { name, dir, state, deletes, trouble, .. } = &server.status;
        let is_up = *state == ServerState::Up;
        let is_told = down.iter().flat_map(|machine| &machine.servers).any(|one| one.name == *name);
        let mut warn = |kind, text: String| reasons.push(Reason::warn(kind, text).about([name]));
        if let Some(text) =
            absence(server, &on_machine(name, all)).filter(|_| !server.is_away && !is_told)
        {
            warn(kind_of_absence(server), text);
        }
        if !deletes && !server.spares {
            warn(
                "not-deleting",
                format!(
                    "server {name} deletes nothing, because the monitors' metadata has gone back in time, or marks too many of its shards as unused, or because it could not read its identity file: it may hold the only copy of files that the monitors forgot. Only if no file is missing, run `okapifs server allow-deleting {name}`"
                ),
            );
        }
        if server.status.scan().is_some() {
            warn(
                "scanning",
                format!(
                    "server {name} is still scanning its disk: it serves reads, and accepts writes when the scan has ended"
                ),
            );
        } else if is_up && let Some(trouble) = trouble {
            warn(
                "cannot-write",
                format!(
                    "server {name} cannot write to its disk ({dir}): {trouble}; check the kernel's log and the disk ({})",
                    server.disk
                ),
            );
        }
        let Scrubbed { damaged_lately, damaged_days, .. } = server.status.scrub;
        if damaged_days >= FAILING_DAYS {
            warn(
                "disk-failing",
                format!(
                    "the disk of server {name} ({dir}) keeps failing: it lost {} on {damaged_days} of the last 30 days; drain the server (okapifs server drain {name}) and replace the disk ({})",
                    counted(damaged_lately, "shard"),
                    server.disk
                ),
            );
        }
        if let Some((kind, text)) =
            fullness(&server.status).filter(|_| is_up && !server.status.is_fast())
        {
            warn(kind, text);
        }
        if is_up && lacks_main_server(snapshot, &server.status) {
            warn(
                "no-main-server",
                format!(
                    "the fast server {name} cannot give space back, because too few machines have a main server: run `okapifs server add --disk DIR` on its machine"
                ),
            );
        }
    }
    reasons
}

/// Returns true if a fast server must shrink, while its shards may have no domain to move down to.
fn lacks_main_server(snapshot: &Snapshot, server: &ServerStatus) -> bool {
    if !server.is_fast() || server.used_bytes <= server.capacity_bytes {
        return false;
    }
    let all = snapshot.servers.iter().map(|it| &it.status);
    let main = all.filter(|it| it.storage_class().is_main() && it.duty != ServerDuty::Drain);
    let domains = BTreeSet::from_iter(main.map(|it| &it.domain));
    !domains.contains(&server.domain)
        && snapshot.volumes.iter().any(|it| it.entry.width.total() > domains.len())
}

impl Server {
    /// Returns true if an administrator may stop the server without asking again.
    pub(crate) fn may_stop(&self) -> bool {
        self.status.duty == ServerDuty::Maintenance || self.is_stop_announced
    }
}

/// Warns that servers in maintenance must not be stopped after all, because more shards or votes
/// have gone missing since their maintenance began.
fn needed_in_maintenance(snapshot: &Snapshot) -> Vec<Reason> {
    let unreadable = snapshot.unreadable_in_maintenance;
    let names =
        snapshot.servers.iter().filter(|it| it.may_stop() && it.status.state == ServerState::Up);
    let names: Vec<String> = names.map(|server| server.status.name.clone()).collect();
    let for_shards = (unreadable > 0 && !names.is_empty()).then(|| {
        format!(
            "{} must not be stopped, though in maintenance: more shards are missing than before, and {} would become unreadable",
            listed(&names),
            counted(unreadable, "stripe")
        )
    });
    let for_votes = names.iter().filter_map(|name| objection_to_maintenance(snapshot, name));
    let texts = for_shards.into_iter().chain(BTreeSet::from_iter(for_votes));
    texts.map(|text| Reason::warn("must-not-stop", text).about(&names)).collect()
}

fn kind_of_absence(server: &Server) -> &'static str {
    match server.status.state {
        _ if server.absence == Some(Absence::Lost) => "server-lost",
        _ if server.may_stop() => SERVER_MAINTENANCE,
        ServerState::Up => "server-empty",
        _ => "server-down",
    }
}

/// Explains why a server is absent or about to leave, and what to do. `on` names its machine.
fn absence(server: &Server, on: &str) -> Option<String> {
    let ServerStatus { name, dir, state, duty, shards_left, .. } = &server.status;
    let state = match state {
        ServerState::Up => None,
        ServerState::Suspect => Some("not answering"),
        ServerState::Down => Some("down"),
    };
    let is_lost = server.absence == Some(Absence::Lost);
    Some(match (state, duty, shards_left) {
        _ if server.is_revoked => format!(
            "server {name} was revoked: its data is rebuilt on other servers where possible; then finish the removal (okapifs machine remove {name})"
        ),
        (Some(_), _, Some(0)) if is_lost => format!(
            "server {name} is lost, because its directory {dir}{on} is gone; all its data has been rebuilt: remove it (okapifs server remove {name})"
        ),
        (_, ServerDuty::Drain, Some(0)) => format!(
            "server {name} is empty: remove it (okapifs server remove {name}), or put it back into service (okapifs server drain {name} --undo)"
        ),
        (None, ServerDuty::Maintenance, _) => format!(
            "server {name} is in maintenance and gets no new data: when you are done, run okapifs server maintenance {name} --end"
        ),
        (None, ..) if server.is_stop_announced => format!(
            "server {name} is being drained, and may be stopped for maintenance: when you are done, run okapifs server maintenance {name} --end"
        ),
        (None, ..) => return None,
        (Some(_), ServerDuty::Maintenance, _) if is_lost => format!(
            "server {name} is lost, because its directory {dir}{on} is gone: end its maintenance, so that its data is rebuilt (okapifs server maintenance {name} --end)"
        ),
        (Some(state), ServerDuty::Maintenance, _) => {
            format!("server {name} is {state}, for maintenance")
        }
        (Some(_), ..) if is_lost => format!(
            "server {name} is lost, because its directory {dir}{on} is gone: its data is rebuilt on other servers where possible; then remove it (okapifs server remove {name})"
        ),
        (Some(state), ..) if server.is_stop_announced => {
            format!("server {name} is {state}, for maintenance")
        }
        (Some(state), _, left) => {
            let (is, or) = match left {
                Some(0) => (
                    format!("{state}, and all its data is on other servers"),
                    format!(", or remove it (okapifs server remove {name})"),
                ),
                _ => ((*state).to_owned(), String::new()),
            };
            let start = match &server.absence {
                Some(Absence::DiskAway(disk)) => format!(
                    "its disk is missing; mount it{on} ({disk}). If it is now at another path or in another machine, or was replaced, run `okapifs server add{} --disk DIR` there. If it has failed, replace it (it was {})",
                    if server.status.is_fast() { " --fast" } else { "" },
                    server.disk
                ),
                Some(Absence::Failing(why)) => {
                    format!("its agent keeps restarting it, but {why}; fix that{on}")
                }
                _ if let Some(why) = &server.other_time => format!("it runs{on}, but {why}"),
                _ if server.status.is_lent() => {
                    format!("it did not shut down cleanly; mount again{on}")
                }
                _ if server
                    .status
                    .trouble
                    .as_deref()
                    .and_then(ScanProgress::from_trouble)
                    .is_some() =>
                {
                    format!(
                        "its scan has stopped; check its disk and its log, and start it if it is not running (its directory is {dir}{on})"
                    )
                }
                _ => format!("{SILENCE_ADVICE} (its directory is {dir}{on})"),
            };
            format!("server {name} is {is}: {start}{or}")
        }
    })
}

/// Returns the kind and text of the warning for a server that is full or nearly full.
fn fullness(server: &ServerStatus) -> Option<(&'static str, String)> {
    let ServerStatus { name, used_bytes, capacity_bytes, .. } = server;
    let usage = Usage { used_bytes: *used_bytes, capacity_bytes: *capacity_bytes };
    if usage.room_bytes() < full_bytes() {
        let text = format!(
            "server {name} is full: the rest of its disk is kept in reserve (see \"Full disks and free space\" in docs/reference/storage.md), or it has no free inodes (df -i); delete files, or add a server"
        );
        return Some((SERVER_FULL, text));
    }
    let text = format!("server {name} is nearly full: delete files, or add a server");
    is_nearly_full(usage).then_some((SERVER_NEARLY_FULL, text))
}

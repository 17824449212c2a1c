//! Explains why rebuilds are stuck although a server could take the shards.

use std::collections::BTreeSet;

use super::{Reason, Snapshot, takes_data};
use crate::service::leader::state::rebuild::{Shortfall, Stall};
use okapifs_protocol::types::{ServerDuty, ServerId, ServerState};
use okapifs_protocol::wire::admin::{LACKS_SPACE, any_of, counted, listed, sized};
use okapifs_protocol::wire::machines::Machine;

pub(super) fn reasons(snapshot: &Snapshot) -> Vec<Reason> {
    if snapshot.stripes.at_risk == 0 && snapshot.rebuild.is_none() {
        return Vec::new();
    }
    let reason = |(id, stall): &(ServerId, Stall)| {
        let mut servers = snapshot.servers.iter().map(|server| &server.status);
        let server = servers.find(|server| server.id == *id && takes_data(server))?;
        let name = &server.name;
        let why = match stall {
            Stall::StaleCopy if !server.deletes => format!(
                "it must first delete its earlier copies of them; add a server, or, if no file is missing, run `okapifs server allow-deleting {name}`"
            ),
            Stall::StaleCopy => "it has not yet deleted its earlier copies of them; start any server that is down, or add one".to_owned(),
            Stall::Failure => "its attempts keep failing; check its log, and that it can reach the other servers".to_owned(),
        };
        let text = format!("shards cannot be rebuilt on server {name}: {why}");
        Some(Reason::warn("rebuild-stuck", text).about([name]))
    };
    snapshot.stalls.iter().filter_map(reason).collect()
}

/// Reports the work that has paused for lack of space, with the ways to make space.
pub(super) fn lack_of_space(snapshot: &Snapshot, machines: &[Machine<'_>]) -> Option<Reason> {
    let Shortfall { shards, bytes, servers } = &snapshot.shortfall;
    let advice = how_to_make_space(snapshot, machines, servers)?;
    let text = format!("{} ({}) {LACKS_SPACE} {advice}", counted(*shards, "shard"), sized(*bytes));
    Some(Reason::warn("no-space", text))
}

/// Returns `on MACHINES: REMEDIES` for the `full` servers, or `None` if there are none.
pub(super) fn how_to_make_space(
    snapshot: &Snapshot,
    machines: &[Machine<'_>],
    full: &BTreeSet<ServerId>,
) -> Option<String> {
    let servers = || snapshot.servers.iter().filter(|it| !it.is_away).map(|it| &it.status);
    let first = servers().find(|server| full.contains(&server.id))?;
    let machines = machines.iter().filter(|it| it.disks().any(|disk| full.contains(&disk.id)));
    let machines = Vec::from_iter(machines.map(|machine| machine.name));
    let mut remedies = Vec::new();
    if servers().any(|server| server.state == ServerState::Down) {
        remedies.push("bring back the servers that are down".to_owned());
    }
    remedies.push(match &first.class {
        _ if first.is_lent() => "lend more space there (okapifs lend SIZE)".to_owned(),
        Some(class) => format!(
            "add a disk there (okapifs server add --disk DIR, then okapifs server class SERVER {class})"
        ),
        None => "add a disk there (okapifs server add --disk DIR)".to_owned(),
    });
    remedies.extend(end_of_drain(snapshot));
    remedies.push(
        "delete files and shorten their history (okapifs volume set DIR --history DAYS)".to_owned(),
    );
    Some(format!("on {}: {}", listed(&machines), any_of(&remedies)))
}

/// Returns the advice to end a drain, if one keeps a working server's space from writers.
pub(super) fn end_of_drain(snapshot: &Snapshot) -> Option<String> {
    let mut servers = snapshot.servers.iter().map(|server| &server.status);
    let drained = servers.find(|it| {
        it.duty == ServerDuty::Drain && it.state == ServerState::Up && it.shards_left != Some(0)
    })?;
    Some(format!("end the drain (okapifs server drain {} --undo)", drained.name))
}

//! Reports the volumes that the janitor cannot re-encode for lack of space.

use std::collections::BTreeSet;

use super::stalls::how_to_make_space;
use super::{Reason, Snapshot, Volume, takes_data};
use okapifs_protocol::types::{ServerId, StorageClass};
use okapifs_protocol::wire::admin::{ServerStatus, sized};
use okapifs_protocol::wire::machines::Machine;
use okapifs_protocol::wire::servers::Usage;

pub(super) fn reasons(snapshot: &Snapshot, machines: &[Machine<'_>]) -> Vec<Reason> {
    let reason = |Volume { path, entry, .. }: &Volume| {
        let bytes = *snapshot.paused_rewrites.get(&entry.id)?;
        let advice = how_to_make_space(snapshot, machines, &fullest(snapshot, entry.class, bytes))?;
        let text = format!(
            "re-encoding the volume {path} is paused, and needs {} more space {advice}",
            sized(bytes)
        );
        Some(Reason::warn("re-encoding-paused", text).about([path]))
    };
    snapshot.volumes.iter().filter_map(reason).collect()
}

/// Returns the fullest server of a class, and those that have at most `bytes` more free space.
fn fullest(snapshot: &Snapshot, class: StorageClass, bytes: u64) -> BTreeSet<ServerId> {
    let servers = snapshot.servers.iter().map(|server| &server.status);
    let servers = servers.filter(|it| takes_data(it) && class.takes(it.storage_class()));
    let room = |&ServerStatus { used_bytes, capacity_bytes, .. }: &ServerStatus| {
        Usage { used_bytes, capacity_bytes }.room_bytes()
    };
    let least = servers.clone().map(room).min().unwrap_or(0);
    servers.filter(|it| room(it) <= least + bytes).map(|it| it.id).collect()
}

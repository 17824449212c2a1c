//! Explains why rebuilds are stuck although a server could take the shards.

use super::{Reason, Snapshot, takes_data};
use crate::monitor::service::leader::state::rebuild::Stall;
use crate::types::ServerId;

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

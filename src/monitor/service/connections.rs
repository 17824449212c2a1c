//! The connections to this monitor, whether or not it leads.
//!
//! Every connected process is told the current leader and the addresses of all monitors. A process
//! that has reached one monitor can therefore fail over to the others, including monitors that were
//! added after it started.
//!
//! All connections use the cluster's compatibility level. When the level rises they are closed, and
//! the callers reconnect at once and learn the new level.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::group::peers::Peers;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::metadata::Notice;
use okapifs_runtime::net::rpc::Caller;

/// How often the cluster's level is checked.
const LEVEL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Connections {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    callers: HashMap<u64, Arc<Caller>>,
    leader: Option<Leader>,
    /// `host:port` of all monitors; empty while that is not known.
    monitors: Vec<String>,
}

/// The leader, as announced to callers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Leader {
    /// The Raft term in which it leads.
    pub(crate) term: u64,
    /// `host:port`.
    pub(crate) address: String,
}

impl Connections {
    /// Registers a new caller, and tells it the monitors' addresses and the leader.
    pub(crate) fn joined(&self, caller: &Arc<Caller>) {
        let mut state = self.state.lock();
        if !state.monitors.is_empty() {
            tell(caller, &Notice::Monitors(state.monitors.clone()));
        }
        if let Some(leader) = &state.leader {
            tell(caller, &leader.notice());
        }
        state.callers.insert(caller.id, Arc::clone(caller));
    }

    /// Forgets a caller that has disconnected.
    pub(crate) fn left(&self, caller: &Caller) {
        self.state.lock().callers.remove(&caller.id);
    }

    /// Returns the caller with this ID, if it is still connected.
    pub(crate) fn caller(&self, id: u64) -> Option<Arc<Caller>> {
        self.state.lock().callers.get(&id).map(Arc::clone)
    }

    /// Returns the names of the connected storage servers.
    pub(crate) fn servers(&self) -> Vec<String> {
        let state = self.state.lock();
        let servers = state.callers.values().filter(|it| it.identity.role == Role::Server);
        let mut names = Vec::from_iter(servers.map(|it| it.identity.name.clone()));
        names.sort_unstable();
        names
    }

    /// Announces the leader to all callers, if the term is newer or the address has changed.
    pub(crate) fn announce(&self, leader: Leader) {
        let mut state = self.state.lock();
        let is_news = state.leader.as_ref().is_none_or(|known| {
            known.term < leader.term || (known.term == leader.term && *known != leader)
        });
        if is_news {
            state.tell_all(&leader.notice());
            state.leader = Some(leader);
        }
    }

    /// Disconnects all callers, except monitors, whose level differs from the cluster's. A caller's
    /// level is lower if it connected before the level rose. It may be higher if the caller
    /// connected before this monitor knew the cluster's level.
    fn show_out_all_but(&self, level: u32) {
        let state = self.state.lock();
        let is_other =
            |caller: &&Arc<Caller>| caller.identity.role != Role::Monitor && caller.level != level;
        state.callers.values().filter(is_other).for_each(|caller| caller.close());
    }

    /// Sends the monitors' addresses to all callers, if the addresses have changed.
    pub(crate) fn introduce(&self, monitors: Vec<String>) {
        let mut state = self.state.lock();
        if state.monitors != monitors {
            state.tell_all(&Notice::Monitors(monitors.clone()));
            state.monitors = monitors;
        }
    }
}

/// Sends the monitors' addresses to all callers, now and after every change. Also makes callers
/// reconnect when the cluster's level rises.
pub(crate) async fn keep_introduced(peers: Arc<Peers>, connections: Arc<Connections>) {
    let mut changes = peers.links.changes();
    loop {
        connections.introduce(peers.links.addresses());
        match peers.level() {
            Ok(level) => connections.show_out_all_but(level),
            Err(error) => log::error!("{error}: the cluster's level cannot be read"),
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(LEVEL_INTERVAL) => {}
        }
    }
}

impl State {
    fn tell_all(&self, notice: &Notice) {
        self.callers.values().for_each(|caller| tell(caller, notice));
    }
}

impl Leader {
    fn notice(&self) -> Notice {
        Notice::Leader { term: self.term, address: self.address.clone() }
    }
}

/// Sends a notice, unless the caller is a monitor: monitors already have this information.
fn tell(caller: &Caller, notice: &Notice) {
    if caller.identity.role != Role::Monitor {
        caller.notify(encode(notice));
    }
}

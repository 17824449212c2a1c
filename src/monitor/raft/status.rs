//! This member's view of the Raft status, including the current leader.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use super::Core;
use super::transport::Transport;
use super::types::TypeConfig;
use okapifs_protocol::types::{MonitorId, MonitorRole};
use okapifs_runtime::task;

/// How often the leader's address is looked up again, because it can change without an election.
const ADDRESS_INTERVAL: Duration = Duration::from_millis(250);

type ServerMetrics = RaftServerMetrics<TypeConfig>;

/// This monitor's view of the leadership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RaftStatus {
    /// This monitor's role in the group.
    pub role: MonitorRole,
    /// The leader and its address. The leader may be this monitor.
    pub leader: Option<(MonitorId, String)>,
    /// The current term. Only one process of one monitor leads in a term. If the same monitor leads
    /// in a later term, another may have led in between.
    pub term: u64,
    /// Why Raft has stopped, if it has: the process cannot go on.
    pub stopped: Option<String>,
}

impl RaftStatus {
    fn of(metrics: &ServerMetrics, stopped: Option<String>, transport: &dyn Transport) -> Self {
        let role = match metrics.state {
            ServerState::Leader => MonitorRole::Leader,
            ServerState::Follower | ServerState::Candidate => MonitorRole::Follower,
            ServerState::Learner | ServerState::Shutdown => MonitorRole::Learner,
        };
        // The vote lags until it is saved, and a new leader must not appear with the old term.
        let voted_for = metrics.vote.leader_id.voted_for;
        let leader = metrics.current_leader.filter(|id| *id == voted_for).map(MonitorId);
        Self {
            role,
            leader: leader.map(|id| (id, address(metrics, transport, id))),
            term: metrics.vote.leader_id.term,
            stopped,
        }
    }

    /// Whether this monitor leads. Another one may already have been elected: see
    /// [`Raft::confirm_leadership`](super::Raft::confirm_leadership).
    pub(crate) fn is_leader(&self) -> bool {
        self.role == MonitorRole::Leader && self.stopped.is_none()
    }
}

/// Returns a member's address according to the transport, or else the address with which it joined.
fn address(metrics: &ServerMetrics, transport: &dyn Transport, id: MonitorId) -> String {
    let known = || {
        let mut nodes = metrics.membership_config.nodes();
        nodes.find(|(node, _)| **node == id.0).map(|(_, peer)| peer.address.clone())
    };
    transport.address(id).or_else(known).unwrap_or_default()
}

/// Returns a receiver that is notified only when the status changes.
pub(super) fn follow(
    core: &Core,
    mut fault: watch::Receiver<Option<String>>,
    transport: Arc<dyn Transport>,
) -> watch::Receiver<RaftStatus> {
    // The full metrics change with every turn of the core, so they are read only after it stops.
    let (mut metrics, mut full_metrics) = (core.server_metrics(), core.metrics());
    let first = RaftStatus::of(&metrics.borrow_and_update(), None, &*transport);
    let (tell, told) = watch::channel(first);
    let following = async move {
        let mut ticks = tokio::time::interval(ADDRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_open = tokio::select! {
                biased;
                changed = metrics.changed() => changed.is_ok(),
                changed = fault.changed() => changed.is_ok(),
                _ = ticks.tick() => true,
            };
            if !is_open {
                return;
            }
            let latest = metrics.borrow_and_update().clone();
            let mut stopped = fault.borrow_and_update().clone();
            if stopped.is_none() && latest.state == ServerState::Shutdown {
                let last = full_metrics.wait_until(|now| now.running_state.is_err()).await;
                stopped = last.ok().and_then(|last| Some(last.running_state.err()?.to_string()));
            }
            let now = RaftStatus::of(&latest, stopped, &*transport);
            tell.send_if_modified(|known| {
                let changed = *known != now;
                *known = now;
                changed
            });
        }
    };
    drop(task::spawn(following));
    told
}

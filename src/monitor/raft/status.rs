//! This member's view of the Raft status, including the current leader.

use std::sync::Arc;

use openraft::ServerState;
use openraft::error::Fatal;
use tokio::sync::watch;

use super::transport::Transport;
use super::{Core, Metrics};
use crate::env::task;
use crate::types::{MonitorId, MonitorRole};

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
    fn of(metrics: &Metrics, fault: Option<&String>, transport: &dyn Transport) -> Self {
        let role = match metrics.state {
            ServerState::Leader => MonitorRole::Leader,
            ServerState::Follower | ServerState::Candidate => MonitorRole::Follower,
            ServerState::Learner | ServerState::Shutdown => MonitorRole::Learner,
        };
        let leader = metrics.current_leader.map(MonitorId);
        let why = metrics.running_state.as_ref().err().map(Fatal::to_string);
        Self {
            role,
            leader: leader.map(|id| (id, address(metrics, transport, id))),
            term: metrics.current_term,
            stopped: fault.cloned().or(why),
        }
    }

    /// Whether this monitor leads. Another one may already have been elected: see
    /// [`Raft::confirm_leadership`](super::Raft::confirm_leadership).
    pub(crate) fn is_leader(&self) -> bool {
        self.role == MonitorRole::Leader && self.stopped.is_none()
    }
}

/// Returns a member's address according to the transport, or else the address with which it joined.
fn address(metrics: &Metrics, transport: &dyn Transport, id: MonitorId) -> String {
    let known = || {
        let mut nodes = metrics.membership_config.nodes();
        nodes.find(|(node, _)| **node == id.0).map(|(_, peer)| peer.address.clone())
    };
    transport.address(id).or_else(known).unwrap_or_default()
}

/// Returns a receiver that is notified only when the status changes, unlike openraft's metrics,
/// which change with every entry.
pub(super) fn follow(
    core: &Core,
    mut fault: watch::Receiver<Option<String>>,
    transport: Arc<dyn Transport>,
) -> watch::Receiver<RaftStatus> {
    let mut metrics = core.metrics();
    let first = RaftStatus::of(&metrics.borrow_and_update(), None, &*transport);
    let (tell, told) = watch::channel(first);
    let following = async move {
        loop {
            let changed = tokio::select! {
                changed = metrics.changed() => changed,
                changed = fault.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
            let now = RaftStatus::of(
                &metrics.borrow_and_update(),
                fault.borrow_and_update().as_ref(),
                &*transport,
            );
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

//! Raft membership: the current members according to the log, and the leader's operations to change
//! them.
//!
//! A new member starts as a learner, which receives every entry but does not count towards a
//! majority. Voters change through a joint configuration that needs both the old and the new
//! majority, so there are never two independent majorities.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError as CoreError};

use super::Raft;
use super::heartbeats::Heard;
use super::types::Peer;
use okapifs_protocol::types::{DiskRoom, MonitorId};
use okapifs_runtime::sometimes;

/// How long to wait for a membership change before the caller reassesses it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// A member has caught up if it lacks at most this many entries, which is one message's worth and
/// so not much data. (The membership plan checks separately that the member is reachable.)
const CAUGHT_UP: u64 = super::MESSAGE_ENTRIES;

/// The members, as a leader sees them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Group {
    /// The sets of voters: two during a membership change.
    pub voters: Vec<BTreeSet<MonitorId>>,
    /// The non-voting members.
    pub learners: BTreeSet<MonitorId>,
    /// The members whose log has nearly caught up with the leader's.
    pub caught_up: BTreeSet<MonitorId>,
    /// The latest information about the other members, from their heartbeat replies.
    pub heard: BTreeMap<MonitorId, Heard>,
    /// The last entry that this member has applied.
    pub applied: u64,
    /// The free space on this member's disk.
    pub room: DiskRoom,
}

/// A membership change failed or is unfinished: another is in progress, or no majority agrees.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the group of monitors was not changed: {0}")]
pub(crate) struct ChangeError(String);

impl Raft {
    /// Returns the members. The other members' progress is known only if this member leads.
    pub(crate) fn group(&self) -> Group {
        let metrics = self.inner.metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let replicated = metrics.replication.iter().flatten();
        let caught_up =
            replicated.filter(|(_, at)| at.is_some_and(|at| at.index + CAUGHT_UP >= last));
        let set = |ids: &BTreeSet<u64>| ids.iter().copied().map(MonitorId).collect();
        Group {
            voters: membership.get_joint_config().iter().map(set).collect(),
            learners: membership.non_write_voter_ids().map(MonitorId).collect(),
            caught_up: caught_up.map(|(id, _)| MonitorId(*id)).collect(),
            heard: self.inner.heartbeats.heard(),
            applied: metrics.last_applied.map_or(0, |id| id.index),
            room: self.inner.heartbeats.room(),
        }
    }

    /// Waits until one of these members has the entry on its disk. Never returns if Raft stops.
    pub(crate) async fn replicated_to_any(&self, members: &BTreeSet<MonitorId>, index: u64) {
        let mut metrics = self.inner.metrics.clone();
        let has_it = |now: &super::Metrics| {
            now.replication.iter().flatten().any(|(id, at)| {
                members.contains(&MonitorId(*id)) && at.is_some_and(|at| at.index >= index)
            })
        };
        if metrics.wait_until(has_it).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Adds a monitor as a non-voting member.
    pub(crate) async fn add_learner(
        &self,
        id: MonitorId,
        address: &str,
    ) -> Result<(), ChangeError> {
        let peer = Peer { address: address.to_owned() };
        self.change(ChangeMembers::AddNodes(BTreeMap::from([(id.0, peer)]))).await
    }

    /// Makes `voters` the set of voters. All other current voters become learners.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; try again later. The group may be left in a joint configuration, and
    /// repeating the call completes the change.
    pub(crate) async fn set_voters(&self, voters: &BTreeSet<MonitorId>) -> Result<(), ChangeError> {
        sometimes!("the voters begin to change");
        self.change(ChangeMembers::ReplaceAllVoters(voters.iter().map(|id| id.0).collect())).await
    }

    /// Removes a non-voting member.
    pub(crate) async fn remove_learner(&self, id: MonitorId) -> Result<(), ChangeError> {
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id.0]))).await
    }

    async fn change(&self, change: ChangeMembers<u64, Peer>) -> Result<(), ChangeError> {
        let changed = self.inner.core.change_membership(change, true);
        match tokio::time::timeout(CHANGE_TIMEOUT, changed).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(CoreError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(ChangeError("no majority follows this monitor".into()))
            }
            Ok(Err(error)) => Err(ChangeError(error.to_string())),
            Err(_) => Err(ChangeError(format!("no majority agreed within {CHANGE_TIMEOUT:?}"))),
        }
    }
}

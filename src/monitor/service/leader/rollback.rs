//! Stops a leader that has forgotten changes, because monitors were restored from old copies.
//!
//! Raft assumes that a member keeps what it has acknowledged. A rolled-back member catches up from
//! an intact leader, but it can also help to elect one that lacks committed changes. The servers
//! reveal that. The leader then stops for good, because it would serve without changes that
//! `okapifs recover` can still bring back. So does each next leader, until no quorum is left. A
//! monitor that is elected, but cannot begin to lead because a member is ahead of it, stops too.
//!
//! A server may also have seen the state of a newer leader. So a leader stops only once a majority
//! has confirmed that it still leads.

use std::time::Duration;

use super::Leadership;
use crate::namespace::{incarnations, query};
use crate::service::group::links::Expulsion;
use okapifs_protocol::types::{OpSeq, ServerId};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::servers::Witnessed;

/// How often a held request checks whether the other servers have reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Leadership {
    /// Stops this monitor if a registering server has seen a state that it has forgotten. A state of
    /// a later incarnation proves nothing, because it may come from a rival recovery.
    pub(super) async fn check_witness(
        &self,
        server: &str,
        witnessed: &Witnessed,
    ) -> Result<(), Refusal> {
        self.confirm_leadership().await?;
        let state = self.store.snapshot();
        let is_comparable = witnessed.state.incarnation() <= query::op_seq(&*state)?.incarnation();
        if is_comparable && incarnations::has_forgotten(&*state, server, witnessed)? {
            log::error!("server {server} has seen a later state than this monitor has");
            self.member.links.expel(Expulsion::Outdated);
            return Err(Refusal::NoLeader);
        }
        Ok(())
    }

    /// Stops this monitor if a server's first request shows a backup that is ahead of the state with
    /// which this leader began. Until the other servers have shown theirs, no backup may advance: a
    /// recovery could then mistake it for the newest.
    pub(super) async fn check_backup(
        &self,
        server: ServerId,
        first: Option<OpSeq>,
    ) -> Result<(), Refusal> {
        let incarnation = query::op_seq(&*self.store)?.incarnation();
        if first.is_some_and(|it| it.incarnation() == incarnation && it > self.first_state) {
            self.confirm_leadership().await?;
            log::error!("the metadata backup of server {server} is ahead of this monitor");
            self.member.links.expel(Expulsion::Outdated);
            return Err(Refusal::NoLeader);
        }
        while self.state.lock().places.awaits_requests(self.clock.monotonic()) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Stops a sole voter if a learner has applied an entry that its log lacks. A learner's log may be
    /// longer after any power cut, but it applies only entries that this monitor had on its disk.
    pub(super) fn check_learners(&self) {
        let applied = self.group().heard.values().map(|heard| heard.applied).max();
        let last = self.consensus.raft.last_entry();
        let is_longer = applied.zip(last).is_some_and(|(it, last)| it > last.index);
        if self.is_sole_voter() && (is_longer || self.consensus.raft.is_behind_a_member()) {
            log::error!("another monitor has a later state than this one");
            self.member.links.expel(Expulsion::Outdated);
        }
    }
}

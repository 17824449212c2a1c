//! Keeps the disk of a group's only voter from being a single point of loss.
//!
//! A sole voter commits a change as soon as its own disk has it. So it marks its replies as
//! [uncopied](okapifs_protocol::wire::metadata::Response::Uncopied), and an fsync then waits until a
//! **second place** has the change: a learner on another machine, or else a server's metadata
//! backup on another disk. A place that is silent for a second is down. With no place left, fsync
//! goes on, and `status` says that the metadata has one copy.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Leadership;
use super::state::places::{Distance, SILENCE_MAX};
use crate::namespace::query;
use crate::raft::offline;
use crate::service::member::Member;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::level::SECOND_PLACE_LEVEL;
use okapifs_protocol::types::{MonitorId, ServerId};
use okapifs_protocol::wire::metadata::Refusal;

/// How often a waiting fsync checks whether its place has fallen silent.
const SILENCE_INTERVAL: Duration = Duration::from_millis(100);

/// Returns how far a server's directory is from this monitor's.
pub(super) fn distance(
    read: &dyn Read,
    member: &Member,
    server: ServerId,
) -> Result<Distance, StoreError> {
    if query::server(read, server)?.is_some_and(|server| server.info.node != member.node) {
        return Ok(Distance::OtherMachine);
    }
    let device = query::description(read, server)?.map(|description| description.device);
    let is_apart = device.is_some_and(|device| device != member.device);
    Ok(if is_apart { Distance::OtherDisk } else { Distance::SameDisk })
}

impl Leadership {
    /// Returns true if this is the only voter, and all members know how to wait for a copy.
    pub(crate) fn needs_second_place(&self) -> Result<bool, StoreError> {
        Ok(self.is_sole_voter() && query::level(&*self.store)? >= SECOND_PLACE_LEVEL)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.consensus.raft.leads_alone().is_some()
    }

    /// Returns true if an fsync has a second place to wait for.
    pub(crate) fn has_second_place(&self) -> Result<bool, StoreError> {
        let has_backup = || self.state.lock().places.state(self.clock.monotonic()).is_some();
        Ok(self.needs_second_place()? && (has_backup() || !self.distant_learners().is_empty()))
    }

    /// Returns the learners on other machines that answer and keep up.
    fn distant_learners(&self) -> BTreeSet<MonitorId> {
        let is_distant = |id: &MonitorId| {
            self.member.links.record(*id).is_some_and(|it| it.profile.node != self.member.node)
        };
        let heard = self.group().heard.into_iter();
        let live = heard.filter(|(_, heard)| heard.silent.max(heard.behind) < SILENCE_MAX);
        live.map(|(id, _)| id).filter(is_distant).collect()
    }

    /// Waits until a second place has all changes so far, or until all places are down.
    pub(super) async fn await_copy(&self) -> Result<(), Refusal> {
        let (state, entry) = (query::op_seq(&*self.store)?, offline::applied(&*self.store)?);
        let mut backups_changed = self.backups_changed.subscribe();
        while self.is_sole_voter() {
            let learners = self.distant_learners();
            if !learners.is_empty() {
                let copied = self.consensus.raft.replicated_to_any(&learners, entry.index);
                match tokio::time::timeout(SILENCE_INTERVAL, copied).await {
                    Ok(()) => break,
                    Err(_) => continue,
                }
            }
            if self.state.lock().places.state(self.clock.monotonic()).is_none_or(|it| it >= state) {
                break;
            }

            if self.state.lock().backups.want(state) {
                self.backups_changed.send_replace(());
            }
            // After the timeout, the next round sees whether the place has fallen silent.
            drop(tokio::time::timeout(SILENCE_INTERVAL, backups_changed.changed()).await);
        }
        Ok(())
    }
}

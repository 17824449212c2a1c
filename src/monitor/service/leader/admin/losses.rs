//! Computes which data would be lost without a set of servers, and refuses commands that would
//! remove more redundancy than the cluster can spare.
//!
//! Everything that is unavailable, or may become so at any moment, is counted together:
//! unresponsive servers, servers in maintenance (the administrator may stop them without asking
//! again), servers that have not yet listed their shards, and shards that are known to be damaged.
//! If two commands would each be safe alone, the check for the second takes the first into account.
//! Lent servers share no stripe with other servers, so their absence counts only if the request
//! concerns a lent server.

use std::collections::BTreeSet;
use std::time::Duration;

use super::health;
use crate::monitor::namespace::command::Action;
use crate::monitor::namespace::query::{self, Lost};
use crate::monitor::service::leader::Leadership;
use crate::types::{ServerChanges, ServerDuty, ServerId, StorageClass, VolumeId};
use crate::wire::admin::{Losses, Outlook, VolumeOutlook};
use crate::wire::lending;
use crate::wire::metadata::Refusal;

/// How long servers are waited for that have yet to say what they have.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

impl Leadership {
    /// What would be lost if these servers were away, too.
    pub(crate) async fn losses(&self, names: &[String]) -> Result<Losses, Refusal> {
        let named = self.servers_named(names)?;
        self.wait_for_reports().await?;
        self.losses_without(&named).await
    }

    fn servers_named(&self, names: &[String]) -> Result<Vec<ServerId>, Refusal> {
        names.iter().map(|name| self.server_named(name)).collect()
    }

    /// When another monitor leads, or a server has started, what servers have is known a moment later.
    async fn wait_for_reports(&self) -> Result<(), Refusal> {
        let all = || self.state.lock().servers.unlisted().next().is_none();
        let reported = self.wait_until(|| Ok(all().then_some(())));
        tokio::time::timeout(REPORT_TIMEOUT, reported).await.unwrap_or(Ok(()))
    }

    /// Names of servers that answer and have yet to say what they have.
    fn unsure(&self) -> Result<Vec<String>, Refusal> {
        let unsure: Vec<ServerId> = self.state.lock().servers.unlisted().collect();
        let servers = query::servers(&*self.store)?;
        let unsure = servers.into_iter().filter(|(id, _)| unsure.contains(id));
        Ok(unsure.map(|(_, record)| record.name).collect())
    }

    async fn losses_without(&self, named: &[ServerId]) -> Result<Losses, Refusal> {
        let (mut away, lost) = self.not_counted_on(named);
        let (waiting, full) = {
            let state = self.state.lock();
            away.extend(state.servers.unlisted());
            let mut waiting: Vec<VolumeId> = state.servers.volumes_waiting(named).collect();
            if !named.is_empty() && !state.servers.any_is_lent(named) {
                let volumes = state.servers.volumes().iter();
                let lent = volumes.filter(|volume| volume.class == StorageClass::LENT);
                lent.for_each(|lent| waiting.retain(|volume| *volume != lent.id));
            }
            let full: Vec<VolumeId> = state.servers.volumes_full(named).collect();
            (waiting, full)
        };
        away.extend(named);
        let losses = self.on_snapshot(move |read| query::losses(read, &away, &lost)).await?;
        let paths = |volumes: Vec<VolumeId>| -> Result<Vec<String>, Refusal> {
            volumes.into_iter().filter_map(|id| self.volume_path(id).transpose()).collect()
        };
        let (volumes_waiting, volumes_full) = (paths(waiting)?, paths(full)?);
        Ok(Losses { unsure: self.unsure()?, volumes_waiting, volumes_full, ..losses })
    }

    /// What can be spared besides these servers.
    pub(crate) async fn outlook(&self, names: &[String]) -> Result<Outlook, Refusal> {
        let named = self.servers_named(names)?;
        let (mut away, lost) = self.not_counted_on(&named);
        away.extend(named);
        let snapshot = self.snapshot("").await?;
        let spare = self.on_snapshot(move |read| query::to_spare(read, &away, &lost));
        let is_crowded = self.state.lock().rebuild.has_crowds();
        let volume = |volume: &health::Volume| {
            let space = self.space(volume.entry.id.directory())?;
            let id = volume.entry.id;
            let history_days = query::days(&*self.store, id)?;
            let history_since = query::history_since(&*self.store, id)?;
            let kept_bytes = query::usage(&*self.store, id.past())?.bytes;
            let encryption = query::encryption(&*self.store, id)?;
            Ok(space.ok().map(|space| VolumeOutlook {
                id,
                free_bytes: space.free_bytes,
                takes_writes: !health::is_waiting(&snapshot, volume),
                history_days,
                kept_bytes,
                history_since,
                encrypted: encryption.as_ref().map(|is| is.sealing),
                old_key_stripes: encryption.map_or(0, |is| is.old_stripes),
            }))
        };
        let volumes: Result<Vec<Option<VolumeOutlook>>, Refusal> =
            snapshot.volumes.iter().map(volume).collect();
        Ok(Outlook {
            // Where two shards of a stripe are in one domain, they are lost together.
            domains_to_spare: spare.await?.saturating_sub(is_crowded.into()),
            monitors_to_spare: u8::try_from(health::to_spare(&snapshot.monitors))
                .unwrap_or(u8::MAX),
            monitors_beside: health::needed_beside(&snapshot, names),
            volumes: volumes?.into_iter().flatten().collect(),
            unsure: self.unsure()?,
            away: self.away()?,
        })
    }

    /// Servers and shards that are missing, or may be at any moment, as far as that is of interest beside these.
    pub(super) fn not_counted_on(&self, named: &[ServerId]) -> (BTreeSet<ServerId>, Lost) {
        let servers = &self.state.lock().servers;
        let mut missing = servers.not_counted_on();
        if !servers.any_is_lent(named) {
            missing = &missing - &servers.away();
        }
        (missing, servers.lost())
    }

    /// Says what a server is there for, unless too much would be missed then.
    pub(crate) async fn set_server(
        &self,
        id: Option<u128>,
        name: String,
        changes: ServerChanges,
    ) -> Result<(), Refusal> {
        let _turn = self.duties.lock().await;
        let action = Action::SetServer { name: name.clone(), changes }.once(id);
        // The checks below do not apply to a change that was already made.
        if query::has_receipt(&*self.store, id)? {
            return self.submit_about(action).await;
        }
        let server = self.server_named(&name)?;
        if changes
            .class
            .is_some_and(|new| (new == StorageClass::LENT) != name.starts_with(lending::PREFIX))
        {
            return Err(Refusal::Malformed(format!(
                "{name} keeps its class: only `okapifs lend` adds and removes servers of the class lent"
            )));
        }
        if let Some(why) = self.objection_to(server, &name, changes).await? {
            return Err(Refusal::Malformed(why));
        }
        self.submit_about(action).await?;
        self.state.lock().servers.set(server, changes);
        Ok(())
    }

    /// Lets a server go for good, unless writes need it.
    pub(crate) async fn remove_server(
        &self,
        id: Option<u128>,
        name: String,
    ) -> Result<(), Refusal> {
        let _turn = self.duties.lock().await;
        let action = Action::RemoveServer { name: name.clone() }.once(id);
        if query::has_receipt(&*self.store, id)? {
            return self.submit_about(action).await;
        }
        let server = self.server_named(&name)?;
        let gone = ServerChanges { duty: Some(ServerDuty::Drain), ..ServerChanges::default() };
        if let Some(why) = self.objection_to(server, &name, gone).await? {
            return Err(Refusal::Malformed(why));
        }
        self.submit_about(action).await?;
        let mut state = self.state.lock();
        state.servers.removed(server);
        state.backups.heard(server, false, None);
        Ok(())
    }

    async fn objection_to(
        &self,
        server: ServerId,
        name: &str,
        changes: ServerChanges,
    ) -> Result<Option<String>, Refusal> {
        if !changes.takes_less() {
            return Ok(None);
        }
        self.wait_for_reports().await?;
        let now = self.losses_without(&[]).await?;
        let without = self.losses_without(&[server]).await?;
        Ok(without.objection_to(name, changes, &now))
    }
}

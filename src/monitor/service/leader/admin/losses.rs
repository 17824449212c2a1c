//! Computes which data would be lost without a set of servers, and refuses commands that would
//! remove more redundancy than the cluster can spare.
//!
//! Everything that is unavailable, or may become so at any moment, is counted together:
//! unresponsive servers, servers in maintenance (the administrator may stop them without asking
//! again), servers that have not yet listed their shards, doubted servers, and damaged shards.
//! If two commands would each be safe alone, the check for the second takes the first into account.
//! Lent servers share no stripe with other servers, so their absence counts only if the request
//! concerns a lent server.

use std::collections::BTreeSet;
use std::time::Duration;

use super::exposure::{Affected, REQUEST_PATIENCE};
use super::health;
use crate::namespace::command::Action;
use crate::namespace::query::{self, Outage};
use crate::service::leader::Leadership;
use crate::service::leader::state::BrokenPaths;
use crate::service::leader::state::servers::Servers;
use crate::service::leader::state::walks::STATUS_PATIENCE;
use crate::service::origin::OriginId;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::level::STOPPAGE_LEVEL;
use okapifs_protocol::types::{ServerChanges, ServerDuty, ServerId, StorageClass, VolumeId};
use okapifs_protocol::wire::admin::{Losses, Outlook, Stoppage, VolumeOutlook};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::lending;
use okapifs_protocol::wire::metadata::Refusal;

/// How long to wait for servers that have not yet listed their shards.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a calculation counts the doubted servers as absent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Doubts {
    Heeded,
    Ignored,
}

impl Leadership {
    /// Returns the losses that would result if the named servers were absent too.
    pub(crate) async fn losses(
        &self,
        origin: OriginId,
        names: &[String],
    ) -> Result<Losses, Refusal> {
        let named = self.servers_named(names)?;
        self.with_writes(&named, Doubts::Heeded, self.affected_by(origin, &named).await?.losses)
    }

    /// Returns what would stop working without the named servers and monitors.
    pub(crate) async fn stoppage(
        &self,
        origin: OriginId,
        members: &[String],
    ) -> Result<Stoppage, Refusal> {
        let monitors = self.monitor_status("")?;
        let mut servers = members.to_vec();
        servers.retain(|name| monitors.iter().all(|it| it.name != *name));
        let mut named = self.servers_named(&servers)?;
        let votes = self.votes_snapshot(members).await?;
        let mut cut_off = self.cut_off_without(&votes, members).await;
        cut_off.retain(|id| !named.contains(id));
        named.extend(&cut_off);
        let affected = self.affected_by(origin, &named).await?;
        let stoppage = self.unaccepted(&named, Doubts::Heeded, affected)?;
        Ok(Stoppage {
            needed_monitors: health::needed_beside(&votes, members),
            cut_off_servers: self.names_of(&cut_off)?,
            ..stoppage
        })
    }

    async fn affected_by(&self, origin: OriginId, named: &[ServerId]) -> Result<Affected, Refusal> {
        let deadline = self.clock.monotonic() + REQUEST_PATIENCE;
        let mut waiter = self.state.lock().walks.waiter(origin, named);
        self.wait_for_reports().await?;
        self.exact_losses(named, Doubts::Heeded, &mut waiter, deadline).await
    }

    /// Sets the losses that forbid a stop apart from those of volumes without parity.
    fn unaccepted(
        &self,
        named: &[ServerId],
        doubts: Doubts,
        Affected { losses, without_parity }: Affected,
    ) -> Result<Stoppage, Refusal> {
        let mut losses = self.with_writes(named, doubts, losses)?;
        losses.unreadable -= without_parity.values().sum::<u64>();
        let mut volumes_without_parity = Vec::new();
        let volumes = self.state.lock().servers.volumes().to_vec();
        for volume in volumes.iter().filter(|volume| volume.width.parity == 0) {
            let Some(path) = self.volume_path(volume.id)? else { continue };
            let waits = losses.volumes_waiting.extract_if(.., |it| *it == path).count() > 0;
            if waits || without_parity.contains_key(&volume.id) {
                volumes_without_parity.push(path);
            }
        }
        Ok(Stoppage { losses, volumes_without_parity, ..Stoppage::default() })
    }

    /// Returns a snapshot for deciding which monitors are needed. If members are about to be
    /// `stopped`, the paths between the monitors are tested first.
    async fn votes_snapshot(&self, stopped: &[String]) -> Result<health::Snapshot, Refusal> {
        let broken =
            if stopped.is_empty() { BrokenPaths::new() } else { self.ping_monitors().await? };
        let mut snapshot = self.snapshot("").await?;
        if !stopped.is_empty() {
            snapshot.broken_monitor_paths = broken;
        }
        // A new leader does not know for how long a monitor has been behind.
        let unproven = snapshot.monitors.iter().filter(|one| one.applied < self.first_applied);
        snapshot.monitors_behind.extend(unproven.map(|one| one.id));
        Ok(snapshot)
    }

    fn servers_named(&self, names: &[String]) -> Result<Vec<ServerId>, Refusal> {
        names.iter().map(|name| self.server_named(name)).collect()
    }

    /// Waits briefly for the servers' shard listings and pings, which are incomplete just after an
    /// election or a server's start.
    async fn wait_for_reports(&self) -> Result<(), Refusal> {
        let all = || self.state.lock().servers.unconfirmed().is_empty();
        let reported = self.wait_until(|| Ok(all().then_some(())));
        tokio::time::timeout(REPORT_TIMEOUT, reported).await.unwrap_or(Ok(()))
    }

    fn names_of(&self, ids: &[ServerId]) -> Result<Vec<String>, Refusal> {
        let servers = query::servers(&*self.store)?.into_iter();
        Ok(servers.filter(|(id, _)| ids.contains(id)).map(|(_, record)| record.name).collect())
    }

    /// Returns the outage that a command must expect if it stops the named servers. Also returns
    /// the names of the servers in it that have yet to list their shards or to answer a ping.
    pub(super) fn assumed_outage(
        &self,
        named: &[ServerId],
        doubts: Doubts,
    ) -> Result<(Outage, Vec<String>), Refusal> {
        let (outage, unlisted) = {
            let servers = &self.state.lock().servers;
            let (mut away, unlisted) =
                (not_counted_on(servers, named, doubts), Vec::from_iter(servers.unconfirmed()));
            away.extend(&unlisted);
            (servers.outage(away), unlisted)
        };
        Ok((outage, self.names_of(&unlisted)?))
    }

    /// Adds the volumes that would accept no writes without the named servers.
    fn with_writes(
        &self,
        named: &[ServerId],
        doubts: Doubts,
        losses: Losses,
    ) -> Result<Losses, Refusal> {
        let (waiting, full) = {
            let state = self.state.lock();
            let unwritable = [named, &doubted(&state.servers, named, doubts)].concat();
            // Commands raise no objection for a volume whose writes already wait. So a volume that
            // waits only for a scan must not count as waiting already.
            let mut waiting: Vec<VolumeId> = match named {
                [] => state.servers.volumes_waiting_after_scans(&unwritable).collect(),
                _ => state.servers.volumes_waiting(&unwritable).collect(),
            };
            if !named.is_empty() && !state.servers.any_is_lent(named) {
                let volumes = state.servers.volumes().iter();
                let lent = volumes.filter(|volume| volume.class == StorageClass::LENT);
                lent.for_each(|lent| waiting.retain(|volume| *volume != lent.id));
            }
            let full: Vec<VolumeId> = state.servers.volumes_full(&unwritable).collect();
            (waiting, full)
        };
        let paths = |volumes: Vec<VolumeId>| -> Result<Vec<String>, Refusal> {
            volumes.into_iter().filter_map(|id| self.volume_path(id).transpose()).collect()
        };
        let (volumes_waiting, volumes_full) = (paths(waiting)?, paths(full)?);
        Ok(Losses { volumes_waiting, volumes_full, ..losses })
    }

    /// Returns how many more failures the cluster could survive without the named servers.
    pub(crate) async fn outlook(&self, names: &[String]) -> Result<Outlook, Refusal> {
        let named = self.servers_named(names)?;
        let away = not_counted_on(&self.state.lock().servers, &named, Doubts::Heeded);
        let estimate = self.estimate(away, self.clock.monotonic() + STATUS_PATIENCE).await?;
        let snapshot = self.votes_snapshot(names).await?;
        let unconfirmed = Vec::from_iter(self.state.lock().servers.unconfirmed());
        let mut unsure = self.names_of(&unconfirmed)?;
        if estimate.is_counting {
            unsure.push(self.member.credentials.identity().name.clone());
        }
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
            domains_to_spare: estimate.figures.to_spare.saturating_sub(is_crowded.into()),
            monitors_to_spare: u8::try_from(health::to_spare(&snapshot)).unwrap_or(u8::MAX),
            monitors_beside: health::needed_beside(&snapshot, names),
            volumes: volumes?.into_iter().flatten().collect(),
            unsure,
            away: self.away()?,
        })
    }

    /// Changes a server's duty, weight or class, unless the cluster cannot spare it. `origin` is
    /// the administrator's connection, which a request for maintenance needs.
    pub(crate) async fn set_server(
        &self,
        origin: Option<OriginId>,
        id: Option<u128>,
        name: String,
        changes: ServerChanges,
    ) -> Result<(), Refusal> {
        let _turn = self.duties.lock().await;
        let action = |changes| Action::SetServer { name: name.clone(), changes }.once(id);
        // The checks below do not apply to a change that was already made.
        if query::has_receipt(&*self.store, id)? {
            return self.submit_about(action(changes)).await;
        }
        let server = self.server_named(&name)?;
        if changes.duty != Some(ServerDuty::Drain)
            && query::member(&*self.store, Role::Server, &name)?.is_some_and(|it| it.revoked)
        {
            return Err(Refusal::Malformed(format!(
                "{name} was revoked, and cannot return: finish its removal (okapifs machine remove {name})"
            )));
        }
        if changes
            .class
            .is_some_and(|new| (new == StorageClass::LENT) != name.starts_with(lending::PREFIX))
        {
            return Err(Refusal::Malformed(format!(
                "{name} keeps its class: only `okapifs lend` adds and removes servers of the class lent"
            )));
        }
        let is_fast = self.state.lock().servers.placement().is_fast(server);
        if changes.class.is_some_and(|new| is_fast || new == StorageClass::FAST) {
            return Err(Refusal::Malformed(format!(
                "{name} keeps its class: to convert a fast server, add another server beside it, and drain this one"
            )));
        }
        if let Some(why) = self.objection_to(origin, server, &name, changes).await? {
            return Err(Refusal::Malformed(why));
        }
        let before = self.duty_text(server)?;
        self.submit_about(action(changes)).await?;
        self.note_changes(server, changes)?;
        match self.duty_text(server)? {
            now if now == before => Ok(()),
            now => self.log_change(EventKind::ServerDuty, &name, now).await,
        }
    }

    fn duty_text(&self, server: ServerId) -> Result<&'static str, Refusal> {
        Ok(match query::server(&*self.store, server)?.map(|record| record.duty) {
            Some(ServerDuty::Maintenance) => "it is in maintenance",
            Some(ServerDuty::Drain) if query::is_stop_announced(&*self.store, server)? => {
                "it is being drained, and is in maintenance"
            }
            Some(ServerDuty::Drain) => "it is being drained",
            Some(ServerDuty::Serve) | None => "it is in service again",
        })
    }

    async fn log_change(&self, kind: EventKind, server: &str, text: &str) -> Result<(), Refusal> {
        if query::level(&*self.store)? >= STOPPAGE_LEVEL {
            self.record(kind, server, text).await?;
        }
        Ok(())
    }

    /// Updates the leader's view of a server after `changes` were applied to the replicated state.
    fn note_changes(&self, server: ServerId, mut changes: ServerChanges) -> Result<(), Refusal> {
        let servers = &mut self.state.lock().servers;
        let is_stop_announced = query::is_stop_announced(&*self.store, server)?;
        if is_stop_announced && changes.duty == Some(ServerDuty::Maintenance) {
            // The server keeps draining.
            changes.duty = None;
        }
        servers.set(server, changes);
        servers.set_stop_announced(server, is_stop_announced);
        Ok(())
    }

    /// Starts rebuilding the shards of a revoked server, whether or not the cluster can spare it.
    pub(crate) async fn give_up_revoked(&self, name: &str) -> Result<(), Refusal> {
        let mut servers = query::servers(&*self.store)?.into_iter();
        let Some((server, record)) = servers.find(|(_, record)| record.name == name) else {
            return Ok(());
        };
        let changes = ServerChanges { duty: Some(ServerDuty::Drain), ..ServerChanges::default() };
        self.submit_about(Action::SetServer { name: record.name, changes }).await?;
        self.submit(Action::GiveUpServer { server, epoch: record.epoch }).await?;
        self.note_changes(server, changes)?;
        self.state.lock().servers.revoked(server);
        Ok(())
    }

    /// Removes a server permanently, unless writes need it.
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
        if let Some(why) = self.objection_to(None, server, &name, gone).await? {
            return Err(Refusal::Malformed(why));
        }
        self.submit_about(action).await?;
        {
            let mut state = self.state.lock();
            state.servers.removed(server);
            state.backups.heard(server, false, None);
        }
        self.log_change(EventKind::ServerRemoved, &name, "it was removed from the cluster").await
    }

    /// Removes a monitor, unless the cluster could then depend on a machine in maintenance.
    pub(crate) async fn remove_monitor(
        &self,
        id: Option<u128>,
        name: String,
        once_replaced: bool,
    ) -> Result<(), Refusal> {
        let _turn = self.duties.lock().await;
        let action = Action::RemoveMonitor { name: name.clone(), once_replaced }.once(id);
        if query::has_receipt(&*self.store, id)? {
            return self.submit_about(action).await;
        }
        if let Some(why) =
            health::objection_to_removal(&self.members("")?, &name).filter(|_| !once_replaced)
        {
            return Err(Refusal::Malformed(why));
        }
        self.submit_about(action).await?;
        if query::level(&*self.store)? >= STOPPAGE_LEVEL {
            // This monitor may be the one that leaves, so it does not wait for the event.
            let text = "an administrator has removed it".to_owned();
            self.state.lock().event_log.note(EventKind::MonitorRemoved, &name, text);
        }
        Ok(())
    }

    async fn objection_to(
        &self,
        origin: Option<OriginId>,
        server: ServerId,
        name: &str,
        changes: ServerChanges,
    ) -> Result<Option<String>, Refusal> {
        if !changes.takes_less() {
            return Ok(None);
        }
        let deadline = self.clock.monotonic() + REQUEST_PATIENCE;
        self.wait_for_reports().await?;
        // With any other change, the server's shards stay readable.
        let mut waiter = None;
        if changes.duty == Some(ServerDuty::Maintenance) {
            let origin = origin.ok_or(Refusal::Forbidden)?;
            waiter = Some(self.state.lock().walks.waiter(origin, &[server]));
        }
        // Losses that exist already are excused, so a doubt could also hide an objection.
        for doubts in [Doubts::Heeded, Doubts::Ignored] {
            let (mut now, mut without) = (Affected::default(), Affected::default());
            if let Some(waiter) = &mut waiter {
                now = self.exact_losses(&[], doubts, waiter, deadline).await?;
                without = self.exact_losses(&[server], doubts, waiter, deadline).await?;
            }
            // Unlike maintenance, other changes last, so no volume has accepted them.
            let losses = |named: &[ServerId], affected: Affected| match waiter {
                Some(_) => self.unaccepted(named, doubts, affected).map(|it| it.losses),
                None => self.with_writes(named, doubts, affected.losses),
            };
            let (now, without) = (losses(&[], now)?, losses(&[server], without)?);
            if let Some(why) = without.objection_to(name, changes, &now) {
                return Ok(Some(why));
            }
        }
        if changes.duty != Some(ServerDuty::Maintenance) {
            return Ok(None);
        }
        Ok(health::objection_to_maintenance(&self.votes_snapshot(&[name.to_owned()]).await?, name))
    }
}

/// Returns the named servers, and the others that are absent, doubted or may stop at any moment.
pub(super) fn not_counted_on(
    servers: &Servers,
    named: &[ServerId],
    doubts: Doubts,
) -> BTreeSet<ServerId> {
    let mut missing = servers.not_counted_on();
    if !servers.any_is_lent(named) {
        missing = &missing - &servers.away();
    }
    missing.extend(named);
    missing.extend(doubted(servers, named, doubts));
    missing
}

/// Returns the doubted servers that matter to a request about the named ones.
fn doubted(servers: &Servers, named: &[ServerId], doubts: Doubts) -> Vec<ServerId> {
    let matters = |id: &ServerId| servers.any_is_lent(named) || !servers.any_is_lent(&[*id]);
    servers.doubted().into_iter().filter(|id| doubts == Doubts::Heeded && matters(id)).collect()
}

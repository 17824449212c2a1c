//! Builds the cluster status report, in a form that an administrator can act on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::health::{self, Snapshot};
use super::losses::{Doubts, not_counted_on};
use crate::counted::View;
use crate::namespace::query::{self, Figures};
use crate::namespace::records::{self, MonitorState};
use crate::namespace::subtrees;
use crate::raft;
use crate::service::leader::Leadership;
use crate::service::leader::state::walks::STATUS_PATIENCE;
use okapifs_protocol::crypto::{Identity, Role};
use okapifs_protocol::types::{
    DiskRoom, MonitorId, MonitorRole, Program, ServerId, ServerState, VolumeEntry,
};
use okapifs_protocol::wire::admin::{
    ClientStatus, MonitorStatus, Overview, RiseStatus, ServerStatus, Status, StatusWidth,
};
use okapifs_protocol::wire::metadata::{MountTroubles, Refusal};
use okapifs_protocol::wire::servers::Usage;

/// A monitor that has not answered the leader for this long is suspect.
const MONITOR_SUSPECT: Duration = Duration::from_secs(1);
/// A monitor that has not answered the leader for this long is down.
pub(crate) const MONITOR_DOWN: Duration = Duration::from_secs(5);

impl Leadership {
    pub(crate) async fn overview(&self, by: &Identity, node: &str) -> Result<Overview, Refusal> {
        let deadline = self.clock.monotonic() + STATUS_PATIENCE;
        let mut snapshot = self.with_stripes(self.snapshot(node).await?, deadline).await?;
        let policy = self.policy_of(&by.name)?;
        if !policy.admin && !policy.subtree.is_empty() {
            snapshot.missing_subtrees.retain(|client, _| *client == by.name);
        }
        let (health, reasons, reason_keys) = health::judge(&snapshot);
        let Snapshot { servers, monitors, mut stripes, rebuild, mut registry, .. } = snapshot;
        if servers.iter().any(|server| server.is_away) {
            let absent = self.state.lock().servers.absent();
            stripes = self.estimate_with_doubts(absent, deadline).await?.figures.stripes;
        }
        let root = self.state.lock().servers.volumes().first().map(|root| root.width);
        let status = Status {
            cluster: self.member.cluster,
            health,
            reasons,
            width: StatusWidth::from(root.ok_or(Refusal::NoLeader)?),
            level: query::level(&*self.store)?,
            rise: rise(query::level(&*self.store)?, query::programs(&*self.store)?),
            monitors,
            servers: servers.into_iter().map(|server| server.status).collect(),
            clients: self.client_status(node)?,
            stripes,
            rebuild,
            balance: self.state.lock().rebuild.balance_status(self.clock.monotonic()),
        };
        if !policy.admin {
            // Only administrators may list clients and tokens.
            registry.machines.retain(|_, entry| {
                (entry.facts.tokens, entry.facts.joined_with, entry.mirrors) = Default::default();
                entry.is_node || !entry.facts.members.is_empty()
            });
        }
        Ok(Overview { status, reason_keys, registry })
    }

    /// Returns a snapshot of only the servers, the monitors and their machines.
    pub(crate) fn members(&self, node: &str) -> Result<Snapshot, Refusal> {
        Ok(Snapshot {
            servers: self.server_status(node)?,
            monitors: self.monitor_status(node)?,
            registry: self.registry()?,
            ..Snapshot::default()
        })
    }

    /// Returns a snapshot of the cluster's health, without the stripe counts.
    pub(crate) async fn snapshot(&self, node: &str) -> Result<Snapshot, Refusal> {
        let mut leaving = self.state.lock().servers.absent_servers().leaving;
        let dead = self.server_status(node)?.into_iter().filter(health::Server::has_dead_disk);
        leaving.extend(dead.map(|server| server.status.id));
        let held = self.shards_on(leaving).await?;
        let mut members = self.members(node)?;
        let descriptions = BTreeMap::from_iter(query::descriptions(&*self.store)?);
        let drives = BTreeMap::from_iter(query::drives(&*self.store)?);
        for health::Server { status, disk, .. } in &mut members.servers {
            status.shards_left = held.get(&status.id).copied();
            *disk = health::disk_label(
                &status.dir,
                descriptions.get(&status.id),
                drives.get(&status.id),
            );
        }
        let behind = self.group().heard.into_iter().filter(|(_, it)| it.is_behind());
        let monitors_without_disk = self.state.lock().agents.monitors_without_disk();
        let (troubles, clones) = {
            let (now, agents) = (self.clock.monotonic(), &self.state.lock().agents);
            let nodes = members.registry.machines.iter().filter(|(_, entry)| entry.is_node);
            let troubles = nodes.map(|(id, _)| (id.clone(), agents.troubles(id, now)));
            (troubles.collect(), agents.clones(now))
        };
        let backups = match members.servers.is_empty() {
            true => None,
            false => self.state.lock().backups.complaint(self.clock.monotonic()),
        };
        let broken_monitor_paths = self.state.lock().broken_monitor_paths.clone();
        let shortfall = self.state.lock().rebuild.shortfall();
        let stalls = self.state.lock().rebuild.stalls(self.clock.monotonic());
        let paused_rewrites = self.state.lock().paused_rewrites();
        let freeing_nothing = self.state.lock().servers.freeing_nothing();
        let released_claims = self.state.lock().released_claims.volumes(self.clock.monotonic());
        let (mut overdue_mirrors, mut abandoned_mirrors) = (Vec::new(), Vec::new());
        for record in query::mirrors(&*self.store)? {
            if record.mirror.every_s > 0 && query::is_abandoned(&*self.store, &record)? {
                abandoned_mirrors.push(record.mirror);
            } else if record.mirror.is_overdue(self.clock.now().seconds) {
                overdue_mirrors.push(record.mirror);
            }
        }
        Ok(Snapshot {
            without_agent: self.without_agent(&members.machines())?,
            monitors_behind: behind.map(|(id, _)| id).collect(),
            monitors_without_disk,
            broken_monitor_paths,
            troubles,
            clones,
            volumes: self.volumes_status(!members.servers.is_empty())?,
            monitors_lack_key: self.lacks_master_key(),
            monitors_lack_room: self.member.short_of_room.load(Ordering::Relaxed),
            has_one_copy: self.needs_second_place()? && !self.has_second_place()?,
            backups,
            stalls,
            paused_rewrites,
            shortfall,
            dropped: self.recently_dropped()?,
            freeing_nothing,
            protections: query::protections(&*self.store)?,
            released_claims,
            overdue_mirrors,
            abandoned_mirrors,
            recovery: query::recovery(&*self.store)?,
            missing_subtrees: subtrees::missing(&*self.store)?,
            skews: self.skews()?,
            mount_troubles: self.mount_troubles()?,
            ..members
        })
    }

    fn mount_troubles(&self) -> Result<Vec<(String, MountTroubles)>, Refusal> {
        let (troubled, mut by_host) = (self.state.lock().sessions.troubled(), Vec::new());
        for (id, troubles) in troubled {
            by_host.extend(query::session(&*self.store, id)?.map(|it| (it.client.host, troubles)));
        }
        Ok(by_host)
    }

    fn skews(&self) -> Result<BTreeMap<String, i64>, Refusal> {
        let (skewed, mut by_host) = (self.state.lock().sessions.skewed(), BTreeMap::new());
        for (id, skew_s) in skewed {
            by_host.extend(query::session(&*self.store, id)?.map(|it| (it.client.host, skew_s)));
        }
        Ok(by_host)
    }

    /// Adds the figures about the stripes. They are estimates if counting lasts until `deadline`.
    async fn with_stripes(
        &self,
        snapshot: Snapshot,
        deadline: Duration,
    ) -> Result<Snapshot, Refusal> {
        let (missed, in_maintenance) = {
            let now = &self.state.lock().servers;
            // A server that has come back since the snapshot was taken still counts as absent.
            let listed = snapshot.servers.iter().filter(|one| one.status.state != ServerState::Up);
            let absent = BTreeSet::from_iter(listed.map(|one| one.status.id).chain(now.absent()));
            (&absent - &now.away(), not_counted_on(now, &[], Doubts::Heeded))
        };
        let scanning = snapshot.servers.iter().filter(|one| one.status.scan().is_some());
        let not_scanning = &missed - &scanning.map(|one| one.status.id).collect();
        let is_any_scanning = not_scanning != missed;
        let estimate = self.estimate_with_doubts(missed, deadline).await?;
        let unreadable = estimate.figures.stripes.unreadable;
        let confirmed = match is_any_scanning && unreadable > 0 {
            true => self.estimate(not_scanning, deadline).await?.figures.stripes.unreadable,
            false => unreadable,
        };
        let with_parity = |it: Figures| it.stripes.unreadable.saturating_sub(it.without_parity);
        let in_maintenance = match snapshot.servers.iter().any(health::Server::may_stop) {
            true => with_parity(self.estimate(in_maintenance, deadline).await?.figures),
            false => 0,
        };
        Ok(Snapshot {
            stripes: estimate.figures.stripes,
            unconfirmed: unreadable.saturating_sub(confirmed),
            is_estimate: !estimate.is_exact,
            is_counting: estimate.is_counting,
            unreadable_in_maintenance: in_maintenance.saturating_sub(with_parity(estimate.figures)),
            rebuild: self.rebuild_status().await?,
            ..snapshot
        })
    }

    fn recently_dropped(&self) -> Result<Vec<health::Dropped>, Refusal> {
        let (ages, mut dropped) = (self.ages(), Vec::new());
        for one in query::shortened(&*self.store)? {
            let days = query::days(&*self.store, one.volume)?;
            if health::is_recent_drop(one.time, ages)
                && days > 0
                && let Some(path) = self.volume_path(one.volume)?
            {
                dropped.push(health::Dropped { path, days, complete_since: one.complete_since });
            }
        }
        Ok(dropped)
    }

    /// Returns the volumes that have a path. In a cluster without servers, no volume counts as
    /// full.
    fn volumes_status(&self, has_servers: bool) -> Result<Vec<health::Volume>, Refusal> {
        let (volumes, full) = {
            let servers = &self.state.lock().servers;
            let mut kinds = servers.room_kinds();
            kinds.retain(|kind| has_servers && servers.is_full(*kind, &[]));
            let full = kinds.into_iter().map(|kind| (kind, servers.awaited_for_space(kind)));
            (servers.volumes().to_vec(), BTreeMap::from_iter(full))
        };
        let with_path = |entry: VolumeEntry| {
            let path = self.volume_path(entry.id).transpose()?;
            let awaited = full.get(&entry.room_kind());
            let (is_full, awaited) = (awaited.is_some(), awaited.cloned().unwrap_or_default());
            Some(path.map(|path| health::Volume { path, entry, is_full, awaited }))
        };
        volumes.into_iter().filter_map(with_path).collect()
    }

    pub(crate) fn monitor_status(&self, node: &str) -> Result<Vec<MonitorStatus>, Refusal> {
        let monitors = query::monitors(&*self.store)?;
        let group = self.group();
        let voters = raft::certain_voters(&*self.store)?;
        let here = monitors.into_iter().filter(|(_, record)| record.state != MonitorState::Gone);
        let status = |(id, record): (MonitorId, records::Monitor)| {
            let is_self = id == self.member.id;
            let votes = voters.contains(&id);
            let heard = group.heard.get(&id);
            let applied = if is_self { group.applied } else { heard.map_or(0, |at| at.applied) };
            MonitorStatus {
                id,
                name: record.name,
                pid: (record.profile.node == node).then_some(record.profile.pid),
                program: record.profile.program,
                address: record.profile.address,
                role: match (is_self, votes) {
                    (true, _) => MonitorRole::Leader,
                    (false, true) => MonitorRole::Follower,
                    (false, false) => MonitorRole::Learner,
                },
                state: match heard {
                    _ if is_self => ServerState::Up,
                    Some(heard) if heard.silent < MONITOR_SUSPECT => ServerState::Up,
                    Some(heard) if heard.silent < MONITOR_DOWN => ServerState::Suspect,
                    _ => ServerState::Down,
                },
                applied,
                lag: group.applied.saturating_sub(applied),
                room: if is_self {
                    group.room
                } else {
                    heard.map_or(DiskRoom::Enough, |at| at.room)
                },
            }
        };
        Ok(here.map(status).collect())
    }

    fn server_status(&self, node: &str) -> Result<Vec<health::Server>, Refusal> {
        let servers = query::servers(&*self.store)?;
        let descriptions = BTreeMap::from_iter(query::descriptions(&*self.store)?);
        let awaited = query::recovery(&*self.store)?.map(|one| one.awaited).unwrap_or_default();
        let state = self.state.lock();
        let presumed = state.servers.presumed();
        let status = |(id, record): (ServerId, records::Server)| {
            let Usage { used_bytes, capacity_bytes } = state.servers.usage(id);
            let records::Server { name, info, duty, weight, class, .. } = record;
            let status = ServerStatus {
                id,
                name,
                address: info.address,
                domain: info.domain,
                // A new leader presumes that servers are up, but one that missed a recovery is not.
                state: match presumed.contains(&id) && awaited.contains(&id) {
                    true => ServerState::Down,
                    false => state.servers.state(id),
                },
                duty,
                weight,
                class: class.name(),
                shards_left: None,
                pid: (info.node == node).then_some(info.pid),
                program: info.program,
                dir: info.dir,
                used_bytes,
                capacity_bytes,
                trouble: state.servers.trouble(id),
                deletes: state.servers.deletes(id),
                scrub: state.servers.scrub(id),
            };
            let is_away = state.servers.away_since(id).is_some();
            let following = descriptions.get(&id).and_then(|description| description.following);
            let may_spare = awaited.contains(&id) || following.is_some_and(|one| one.spares);
            let spares = !status.deletes && may_spare;
            let member = query::member(&*self.store, Role::Server, &status.name)?;
            let is_revoked = member.is_some_and(|member| member.revoked);
            Ok(health::Server {
                status,
                absence: state.servers.absence(id),
                doubt: state.servers.doubt(id),
                runs_without_disk: state.servers.runs_without_disk(id),
                failing_paths: state.servers.failing_paths(id),
                other_time: state.servers.other_time(id),
                disk: String::new(),
                is_presumed: presumed.contains(&id) || state.servers.awaits_first_verdict(id),
                is_away,
                is_stop_announced: query::is_stop_announced(&*self.store, id)?,
                spares,
                is_revoked,
            })
        };
        servers.into_iter().map(status).collect()
    }

    fn client_status(&self, node: &str) -> Result<Vec<ClientStatus>, Refusal> {
        let sessions = query::sessions(&*self.store)?;
        Ok(sessions
            .into_iter()
            .filter(|(_, record)| record.client.is_mount())
            .map(|(id, record)| ClientStatus {
                id,
                name: record.owner,
                pid: (record.client.node == node).then_some(record.client.pid),
                program: record.client.program,
                host: record.client.host,
                mountpoint: record.client.mountpoint,
            })
            .collect())
    }

    /// Returns the number of shards on each of these servers.
    pub(crate) async fn shards_on(
        &self,
        servers: BTreeSet<ServerId>,
    ) -> Result<BTreeMap<ServerId, u64>, Refusal> {
        self.on_view(move |View { state, counts }| {
            let held = |id| Ok((id, query::shards_on(&*state, counts.as_deref(), id)?));
            servers.into_iter().map(held).collect()
        })
        .await
    }
}

/// Returns the members that keep the compatibility level from rising, if others support a higher
/// one.
fn rise(level: u32, programs: Vec<(String, Program)>) -> Option<RiseStatus> {
    // After a migration, the records of absent members are below the cluster's level.
    let to = programs.iter().map(|(_, program)| program.level).max().filter(|to| *to > level)?;
    let behind = programs.into_iter().filter(|(_, program)| program.level < to);
    let words = |(name, Program { release, level }): (String, Program)| {
        format!("{name} ({release}, goes up to level {level})")
    };
    let waits_for: Vec<String> = behind.map(words).collect();
    (!waits_for.is_empty()).then_some(RiseStatus { to, waits_for })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_rise_waits_for_the_members_with_an_older_release() {
        let runs =
            |name: &str, level| (name.to_owned(), Program { release: "0.4.0".to_owned(), level });
        assert_eq!(rise(6, vec![runs("a", 7), runs("b", 7)]), None);
        assert_eq!(rise(7, vec![runs("a", 7), runs("b", 6)]), None);
        let waits_for = vec!["b (0.4.0, goes up to level 6)".to_owned()];
        assert_eq!(
            rise(6, vec![runs("a", 7), runs("b", 6)]),
            Some(RiseStatus { to: 7, waits_for })
        );
    }
}

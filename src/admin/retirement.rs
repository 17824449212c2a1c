//! Retires a whole machine: its monitor, its servers and its certificates.
//!
//! Each step can be repeated, so an interrupted retirement goes on when it is started again. The
//! servers are removed last, because they are what identifies the machine.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::fleet::Host;
use super::volumes::Volume;
use super::{Admin, duties, machines, summary};
use crate::agent::ADMINISTRATOR;
use crate::config::node_dir::AGENT;
use crate::text::print;
use crate::types::{MonitorRole, ServerChanges, ServerDuty, ServerState};
use crate::wire::admin::{MonitorStatus, Request, Response, Status, counted, listed};
use crate::wire::trust::{self, ClientEntry, MemberKind};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the command waits for a step that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// How long it waits once the monitors say that the remaining shards have no other place.
const PLACELESS_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Retirement<'a> {
    admin: &'a Admin,
    host: Host<'a>,
    /// The machine's clients, including those that are revoked already.
    clients: Vec<ClientEntry>,
}

impl<'a> Retirement<'a> {
    /// Fails if the machine cannot be retired by the client called `asker`.
    pub(crate) async fn new(
        admin: &'a Admin,
        status: &Status,
        host: Host<'a>,
        asker: &str,
    ) -> anyhow::Result<Self> {
        let mut clients = admin.clients().await?;
        let known = Vec::from_iter(clients.iter().map(|client| client.name.clone()));
        let members = host
            .servers
            .iter()
            .map(|one| &one.name)
            .chain(host.monitors.iter().map(|one| &one.name));
        // Below level 4, and for a server that has been down since, only the members' names tell.
        let owners = members
            .filter(|_| host.clients.is_empty())
            .filter_map(|name| machines::owner(&known, name));
        let names = BTreeSet::from_iter(owners.chain(host.clients.iter().copied()));
        ensure!(
            !names.contains(asker),
            "{} is this machine: run the command on one that stays",
            host.name
        );
        ensure!(
            host.monitors.is_empty() || host.monitors.len() < status.monitors.len(),
            "{} has the cluster's only monitor: run `okapifs monitor add` on another machine first",
            host.name
        );
        clients.retain(|client| names.contains(client.name.as_str()));
        Ok(Self { admin, host, clients })
    }

    /// Lists what goes with the machine.
    pub(crate) fn members(&self) -> String {
        let monitors = self.host.monitors.iter().map(|one| one.name.clone());
        let clients = self.clients.iter().map(|one| format!("the client {}", one.name));
        listed(&Vec::from_iter(monitors.chain(self.servers()).chain(clients)))
    }

    fn servers(&self) -> Vec<String> {
        self.host.servers.iter().map(|one| one.name.clone()).collect()
    }

    /// Moves the machine's data and its monitor away while it still works, if it does.
    pub(crate) async fn remove(&self) -> anyhow::Result<()> {
        if self.host.is_down() {
            self.revoke_node().await?;
            self.move_monitors(false).await?;
            self.drain().await?;
        } else {
            self.drain().await?;
            self.move_monitors(false).await?;
        }
        self.wait_until_drained().await?;
        self.revoke_node().await?;
        self.remove_servers().await
    }

    /// Locks the machine out first, and rebuilds its data from the other machines.
    pub(crate) async fn remove_stolen(&self) -> anyhow::Result<()> {
        self.revoke_node().await?;
        for name in self.servers() {
            self.admin.ask_trust(trust::Request::Revoke { kind: MemberKind::Server, name }).await?;
        }
        self.move_monitors(true).await?;
        let volumes = Volume::all(self.admin).await?;
        for volume in
            volumes.iter().filter(|volume| volume.sealing().is_some() && self.could_read(volume))
        {
            self.admin
                .have_done(&Request::NewKey { directory: volume.status.id.directory() })
                .await?;
            print::line(format_args!(
                "{} has a new key, and is being re-encrypted",
                volume.status.path
            ));
        }
        print::line("the machine is locked out. What remains exposed:");
        self.exposure(&volumes).iter().for_each(|line| print::line(format_args!("  {line}")));
        self.drain().await?;
        self.wait_until_drained().await?;
        self.remove_servers().await
    }

    fn could_read(&self, volume: &Volume) -> bool {
        let path = Path::new(&volume.status.path);
        self.clients.iter().any(|client| {
            let seen = Path::new("/").join(OsStr::from_bytes(&client.policy.subtree));
            path.starts_with(&seen) || seen.starts_with(path)
        })
    }

    fn exposure(&self, volumes: &[Volume]) -> Vec<String> {
        let (encrypted, plain): (Vec<_>, Vec<_>) =
            volumes.iter().partition(|volume| volume.sealing().is_some());
        let mut lines =
            vec!["Whatever was in its memory, and the data that its mounts had parked.".to_owned()];
        if !self.host.servers.is_empty() && !plain.is_empty() {
            let paths = Vec::from_iter(plain.iter().map(|volume| volume.status.path.as_str()));
            lines.push(format!(
                "Its disks hold parts of the files in {}, which are not encrypted.",
                listed(&paths)
            ));
        }
        if !self.host.servers.is_empty() || !self.host.monitors.is_empty() {
            lines.push("Its disks may hold the sizes, owners and times of all files, and all names that are not encrypted.".to_owned());
        }
        if !encrypted.is_empty() && !self.clients.is_empty() {
            lines.push("Keys in its memory still open the shards on its disks. The keys for names cannot be rotated.".to_owned());
        }
        if !encrypted.is_empty() && self.clients.iter().any(|client| client.policy.admin) {
            lines.push("It was allowed to fetch the master key. If `okapifs events` shows that it did, new keys do not help.".to_owned());
        }
        if !self.host.monitors.is_empty()
            || self.clients.iter().any(|client| client.name == ADMINISTRATOR)
        {
            lines.push("It may hold the key of the certificate authority. With access to your network, the thief can then read everything: keep the machine out of the network, or copy the files to a new cluster.".to_owned());
        }
        lines
    }

    async fn revoke_node(&self) -> anyhow::Result<()> {
        for ClientEntry { name, revoked, .. } in &self.clients {
            let agent = if name == ADMINISTRATOR { AGENT } else { name };
            for (kind, name) in [(MemberKind::Agent, agent), (MemberKind::Client, name)] {
                self.admin
                    .ask_trust(trust::Request::Revoke { kind, name: name.to_owned() })
                    .await?;
            }
            if !revoked {
                print::line(format_args!("revoked the certificates of {name}"));
            }
        }
        Ok(())
    }

    async fn move_monitors(&self, at_once: bool) -> anyhow::Result<()> {
        for MonitorStatus { name, role, .. } in &self.host.monitors {
            let status = self.admin.status().await?;
            let is_spare = |one: &MonitorStatus| {
                one.role == MonitorRole::Learner
                    && one.state == ServerState::Up
                    && self.host.monitors.iter().all(|own| own.id != one.id)
            };
            let is_covered = *role == MonitorRole::Learner || status.monitors.iter().any(is_spare);
            let replace = Request::ReplaceMonitor { name: name.clone() };
            let is_replaced = !is_covered && self.admin.change(replace).await? == Response::Done;
            let once_replaced = is_replaced && !at_once;
            self.admin
                .have_done(&Request::RemoveMonitor { name: name.clone(), once_replaced })
                .await?;
            let since = Instant::now();
            while self.admin.status().await?.monitors.iter().any(|one| one.name == *name) {
                ensure!(
                    since.elapsed() < STALL_TIMEOUT,
                    "{name} has not left yet: see `okapifs status`, then run this command again"
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            print::line(match (is_covered, is_replaced) {
                (true, _) => format!("removed {name}"),
                (_, true) => format!("moved {name} to another machine"),
                _ => format!(
                    "removed {name}, but no machine was free to take over: add one with `okapifs join`"
                ),
            });
        }
        Ok(())
    }

    async fn drain(&self) -> anyhow::Result<()> {
        let changes = ServerChanges { duty: Some(ServerDuty::Drain), ..ServerChanges::default() };
        duties::change(self.admin, self.host.name, &self.servers(), changes).await
    }

    async fn wait_until_drained(&self) -> anyhow::Result<()> {
        let (servers, progress) = (self.servers(), print::Status::new());
        let (mut fewest, mut since) = (u64::MAX, Instant::now());
        loop {
            let status = self.admin.status().await?;
            let own = status.servers.iter().filter(|one| servers.contains(&one.name));
            let left = own
                .map(|one| one.shards_left)
                .sum::<Option<u64>>()
                .context("the drain was cancelled: run this command again")?;
            if left == 0 {
                return Ok(());
            }
            // A scanning server takes no shards yet. If its scan stalls, it counts as down.
            let scan = summary::scans(&status).next();
            if left < fewest || scan.is_some() {
                (fewest, since) = (left, Instant::now());
            }
            let shards = counted(left, "shard");
            let is_placeless =
                status.rebuild.is_some_and(|rebuild| rebuild.shards_without_place >= left);
            if is_placeless && since.elapsed() > PLACELESS_TIMEOUT {
                bail!(
                    "no other machine can take {shards} of {}: add a machine (okapifs join), then run this command again",
                    self.host.name
                );
            }
            ensure!(
                since.elapsed() < STALL_TIMEOUT,
                "{shards} cannot be moved at the moment: see `okapifs status`, then run this command again"
            );
            let scan = scan.map(|scan| format!("; {scan}")).unwrap_or_default();
            progress.show(format_args!("moving data to the other machines: {shards} left{scan}"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn remove_servers(&self) -> anyhow::Result<()> {
        for name in self.servers() {
            self.admin.have_done(&Request::RemoveServer { name: name.clone() }).await?;
            print::line(format_args!("removed {name}"));
        }
        Ok(())
    }
}

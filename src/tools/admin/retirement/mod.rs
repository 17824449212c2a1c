//! Retires a whole machine, with everything in its [`Inventory`].
//!
//! Each step can be repeated, so an interrupted retirement goes on when it is started again. The
//! inventory is read again after each long wait, because a disk may have moved meanwhile.

mod exposure;
mod inventory;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use self::inventory::Inventory;
use super::fleet::Fleet;
use super::forecast::{Forecast, Work};
use super::machines::Target;
use super::volumes::{Volume, too_wide_without};
use super::{Admin, duties, summary, tokens};
use okapifs_protocol::types::timing::SESSION_TIMEOUT;
use okapifs_protocol::types::{MonitorRole, ServerChanges, ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{
    LACKS_SPACE, MonitorStatus, Request, Response, counted, listed,
};
use okapifs_protocol::wire::machines::Liveness;
use okapifs_protocol::wire::mirrors::{self, Mirror};
use okapifs_protocol::wire::registry::agent_of_machine;
use okapifs_protocol::wire::trust::{self, ClientEntry, MemberKind};
use okapifs_text::print;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the command waits for a step that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// How long it waits once the monitors say that the remaining shards have no other place, or no
/// source.
const PLACELESS_TIMEOUT: Duration = Duration::from_secs(10);

const DRAIN: ServerChanges =
    ServerChanges { duty: Some(ServerDuty::Drain), weight: None, class: None };

pub struct Retirement<'a> {
    admin: &'a Admin,
    id: String,
    name: String,
}

impl<'a> Retirement<'a> {
    /// Fails if the cluster or this command needs the machine.
    pub fn new(admin: &'a Admin, fleet: &Fleet, target: &Target<'_>) -> anyhow::Result<Self> {
        let machine = target.machine();
        let name = machine.selector(&fleet.machines());
        ensure!(
            machine.id != fleet.own_id,
            "{name} is this machine: run the command on one that stays"
        );
        ensure!(
            machine.monitors.len() < fleet.status.monitors.len(),
            "{name} has the cluster's only monitor: run `okapifs monitor add` on another machine first"
        );
        Ok(Self { admin, id: machine.id.to_owned(), name })
    }

    async fn inventory(&self) -> anyhow::Result<Inventory> {
        Inventory::of(self.admin, &self.id).await
    }

    /// Says what the removal would do.
    pub async fn question(&self, is_stolen: bool) -> anyhow::Result<String> {
        let (held, name) = (self.inventory().await?, &self.name);
        let items = held.items(is_stolen);
        if items.is_empty() {
            return Ok(format!("{name} has nothing left that this command can remove"));
        }
        let unsaved = match held.liveness {
            Liveness::Running => "",
            _ => {
                ". It does not answer; if it is only cut off, its unsaved writes will not reach the cluster"
            }
        };
        Ok(format!("this would permanently remove {name} with {}{unsaved}", listed(&items)))
    }

    /// Says how much space the other machines would have left.
    pub async fn forecast(&self) -> anyhow::Result<Forecast> {
        Ok(Forecast::of(self.admin, Work::Servers(&self.inventory().await?.servers, DRAIN)).await)
    }

    /// Moves the machine's data and its monitor away while it still works, if it does.
    pub async fn remove(&self) -> anyhow::Result<()> {
        let held = self.inventory().await?;
        if held.liveness == Liveness::Dead {
            self.retire_node().await?;
            self.move_monitors(&held.monitors, false).await?;
        } else {
            self.refuse_if_too_wide(&held.servers).await?;
        }
        self.drain(&held.servers).await?;
        // A working monitor stays until it is certain that the removal can finish.
        self.wait_until_drained().await?;
        self.retire_node().await?;
        self.finish().await
    }

    /// Locks the machine out first, and rebuilds its data from the other machines.
    pub async fn remove_stolen(&self) -> anyhow::Result<()> {
        // Without its client, the machine can neither add to its inventory nor fetch the new keys.
        if self.inventory().await?.client.is_some() {
            self.revoke(MemberKind::Client, &self.id).await?;
            self.revoke(MemberKind::Agent, agent_of_machine(&self.id)).await?;
            print::line(format_args!("revoked the certificates of {}", self.id));
        }
        let held = self.inventory().await?;
        let Inventory {
            liveness: _,
            client,
            has_agent: _,
            mounts: _,
            monitors,
            servers,
            unstarted,
            doubtful: _,
            tokens,
            mirrors: _,
        } = &held;
        for name in servers.iter().chain(unstarted) {
            self.revoke(MemberKind::Server, name).await?;
        }
        for hash in tokens {
            self.admin.ask_trust(trust::Request::RevokeToken(*hash)).await?;
            print::line(format_args!("revoked token {}", tokens::id_of(*hash)));
        }
        // If one of these steps fails, the other and the report are still urgent.
        let moved = self.move_monitors(monitors, true).await;
        let done = moved.and(self.rotate_keys(client.as_ref()).await);
        print::line(match done {
            Ok(()) => "the machine is locked out. What remains exposed:",
            Err(_) => {
                "the machine is only partly locked out. Apart from that, this remains exposed:"
            }
        });
        for line in exposure::list(self.admin, &self.id, &held).await? {
            print::line(format_args!("  {line}"));
        }
        done?;
        self.drain(servers).await?;
        self.wait_until_drained().await?;
        self.finish().await
    }

    async fn revoke(&self, kind: MemberKind, name: &str) -> anyhow::Result<()> {
        self.admin.ask_trust(trust::Request::Revoke { kind, name: name.to_owned() }).await.map(drop)
    }

    /// Rotates the keys of the encrypted volumes that the client could read.
    async fn rotate_keys(&self, client: Option<&ClientEntry>) -> anyhow::Result<()> {
        let Some(client) = client else { return Ok(()) };
        let seen = Path::new("/").join(OsStr::from_bytes(&client.policy.subtree));
        for volume in Volume::all(self.admin).await? {
            let (path, directory) = (&volume.status.path, volume.status.id.directory());
            if volume.sealing().is_some()
                && (Path::new(path).starts_with(&seen) || seen.starts_with(path))
            {
                self.admin.have_done(&Request::NewKey { directory }).await?;
                print::line(format_args!("{path} has a new key, and is being re-encrypted"));
            }
        }
        Ok(())
    }

    /// Revokes the client and the agent, once the machine's mounts have saved their changes.
    async fn retire_node(&self) -> anyhow::Result<()> {
        self.wait_for_dead_mounts().await?;
        let Inventory { client: Some(ClientEntry { name, revoked, .. }), .. } =
            self.inventory().await?
        else {
            return Ok(());
        };
        if !revoked {
            self.admin.ask_trust(trust::Request::RetireClient { name }).await?;
            print::line(format_args!("revoked the certificates of {}", self.id));
        }
        self.revoke(MemberKind::Agent, agent_of_machine(&self.id)).await
    }

    /// Waits for the sessions of a node that has only just died, because they can save nothing.
    async fn wait_for_dead_mounts(&self) -> anyhow::Result<()> {
        let since = Instant::now();
        while since.elapsed() < SESSION_TIMEOUT {
            let fleet = Fleet::of(self.admin).await?;
            let machine = fleet.machine(&self.id).unwrap_or_default();
            if !machine.serves() || machine.is_up() || machine.mounts.is_empty() {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn move_monitors(&self, monitors: &[MonitorStatus], at_once: bool) -> anyhow::Result<()> {
        for MonitorStatus { name, role, .. } in monitors {
            let status = self.admin.status().await?;
            let is_spare = |one: &MonitorStatus| {
                one.role == MonitorRole::Learner
                    && one.state == ServerState::Up
                    && monitors.iter().all(|own| own.id != one.id)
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
        if !monitors.is_empty() && self.admin.status().await?.monitors.len() < 3 {
            print::line(
                "until there are three monitors again, only one has a vote, and its disk holds the whole master key of any encrypted volumes",
            );
        }
        Ok(())
    }

    /// Fails if the other machines are too few for the stripes that the volumes store now.
    async fn refuse_if_too_wide(&self, servers: &[String]) -> anyhow::Result<()> {
        match too_wide_without(self.admin, servers).await? {
            Some(remedy) => bail!(
                "nothing was changed, because the other machines are too few for the stripes of {}: {remedy}; then run this command again",
                self.name
            ),
            None => Ok(()),
        }
    }

    async fn drain(&self, servers: &[String]) -> anyhow::Result<()> {
        duties::change(self.admin, &self.name, servers, DRAIN).await
    }

    async fn wait_until_drained(&self) -> anyhow::Result<()> {
        let progress = print::Status::default();
        let (mut fewest, mut since) = (u64::MAX, Instant::now());
        loop {
            let fleet = Fleet::of(self.admin).await?;
            let (status, machine) = (&fleet.status, fleet.machine(&self.id).unwrap_or_default());
            let own = machine.disks().filter(|one| !machine.doubtful.contains(&*one.name));
            let left = own
                .map(|one| one.shards_left)
                .sum::<Option<u64>>()
                .context("the drain was cancelled: run this command again")?;
            if left == 0 {
                return Ok(());
            }
            // A scanning server takes no shards yet. If its scan stalls, it counts as down.
            let scan = summary::scans(status).next();
            if left < fewest || scan.is_some() {
                (fewest, since) = (left, Instant::now());
            }
            let shards = counted(left, "shard");
            let is_placeless =
                status.rebuild.is_some_and(|rebuild| rebuild.shards_without_place >= left);
            let (name, is_stalled) = (&self.name, since.elapsed() > PLACELESS_TIMEOUT);
            ensure!(
                !is_stalled || status.stripes.unreadable < left,
                "{shards} of {name} cannot be rebuilt while stripes are unreadable: start the servers that are down, or remove the files that `okapifs check` lists; then run this command again"
            );
            let pause = status.reasons.iter().find(|reason| reason.contains(LACKS_SPACE));
            if let Some(pause) = pause.filter(|_| is_stalled && is_placeless) {
                bail!(
                    "the drain of {name} has paused, because {pause}; then run this command again"
                );
            }
            let remedy = match machine.servers.iter().any(|one| one.shards_left != Some(0)) {
                true => "add a machine (okapifs join)",
                false => "lend space on another computer (okapifs lend SIZE)",
            };
            ensure!(
                !is_stalled || !is_placeless,
                "no other machine can take {shards} of {name}: {remedy}, then run this command again"
            );
            ensure!(
                since.elapsed() < STALL_TIMEOUT,
                "{shards} cannot be moved at the moment: see `okapifs status`, then run this command again"
            );
            let scan = scan.map(|scan| format!("; {scan}")).unwrap_or_default();
            progress.show(format_args!("moving data to the other machines: {shards} left{scan}"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Forgets the machine's mirrors, which would keep their snapshots. One with a schedule stays
    /// overdue, so that the backups do not end unnoticed.
    async fn forget(&self, mirrors: &[Mirror]) -> anyhow::Result<()> {
        for mirror @ Mirror { id, destination, every_s, .. } in mirrors {
            if *every_s > 0 {
                let advice = mirror.how_to_continue();
                print::line(format_args!("the mirror at {destination} no longer runs: {advice}"));
                continue;
            }
            self.admin.have_done(&Request::Mirror(mirrors::Request::Forget { id: *id })).await?;
            print::line(format_args!("forgot the mirror at {destination}; its files stay there"));
        }
        Ok(())
    }

    /// Removes what is left once the servers are empty. Tokens stay valid, as other machines may
    /// need them.
    async fn finish(&self) -> anyhow::Result<()> {
        let Inventory {
            liveness: _,
            client: _,
            has_agent: _,
            mounts: _,
            monitors,
            servers,
            unstarted,
            doubtful,
            tokens: _,
            mirrors,
        } = self.inventory().await?;
        self.move_monitors(&monitors, false).await?;
        self.forget(&mirrors).await?;
        for name in &unstarted {
            self.revoke(MemberKind::Server, name).await?;
        }
        for name in servers {
            self.admin.have_done(&Request::RemoveServer { name: name.clone() }).await?;
            print::line(format_args!("removed {name}"));
        }
        if let Some(kept) = inventory::kept(&doubtful) {
            bail!("{} may still have members. {kept}", self.name);
        }
        print::line(format_args!("{} is no longer part of the cluster", self.name));
        Ok(())
    }
}

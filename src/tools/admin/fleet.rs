//! The cluster as its owners see it: machines with their roles and disks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Admin, payload, summary, tables};
use okapifs_protocol::types::timing::SUSPECT_TIMEOUT;
use okapifs_protocol::types::{DiskRoom, Health, MonitorRole, ServerId, ServerState};
use okapifs_protocol::wire::admin::{
    DISK_ERRORS, NEW_LEADER, NO_SENTINEL, ONE_COPY, Outlook, Overview, Request, Response,
    SERVER_UNREACHABLE, ServerStatus, Status, listed, reason_key, reason_kind,
};
use okapifs_protocol::wire::machines::{ID_PREFIX, Liveness, Machine};
use okapifs_protocol::wire::registry::Registry;
use okapifs_protocol::wire::servers::{Description, Drive};
use okapifs_runtime::system::node;
use okapifs_text::print;

/// A new leader has noticed every silent server after this time.
const SETTLING_TIME: Duration = SUSPECT_TIMEOUT.saturating_add(Duration::from_secs(2));
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The servers' own descriptions of their disks.
#[derive(Default)]
pub struct Disks {
    descriptions: BTreeMap<ServerId, Description>,
    drives: BTreeMap<ServerId, Drive>,
}

impl Disks {
    pub async fn of(admin: &Admin, status: &Status) -> anyhow::Result<Self> {
        if !answers_queries(status) {
            return Ok(Self::default());
        }
        let descriptions = admin.descriptions().await?.into_iter().collect();
        Ok(Self { descriptions, drives: admin.drives().await?.into_iter().collect() })
    }
}

/// Returns the sentence for a key that has no reason.
fn note(key: &str) -> Option<String> {
    match reason_kind(key)? {
        ONE_COPY => Some(
            "the metadata has one copy of its last ten seconds, until a server runs on another disk"
                .to_owned(),
        ),
        NO_SENTINEL => Some(format!(
            "sync(2) does not reach a mount on {}: its log (usually in /run/okapifs) says why; use `okapifs sync` there",
            key.splitn(3, ' ').last()?.trim_matches('"')
        )),
        _ => None,
    }
}

pub struct Fleet {
    pub status: Status,
    /// See [`Overview::reason_keys`].
    pub reason_keys: BTreeSet<String>,
    /// Sentences about limits that do not make the cluster unhealthy.
    pub notes: Vec<String>,
    pub(super) registry: Registry,
    /// The ID of the machine that runs this command.
    pub own_id: String,
}

impl Fleet {
    /// Returns the servers whose disks are failing, or that the monitors cannot reach.
    pub fn doubted(&self) -> BTreeSet<ServerId> {
        let warns = |kind, name| self.reason_keys.contains(&reason_key(Health::Warn, kind, name));
        let servers = self.status.servers.iter();
        let doubted = servers
            .filter(|it| warns(DISK_ERRORS, &it.name) || warns(SERVER_UNREACHABLE, &it.name));
        doubted.map(|server| server.id).collect()
    }

    pub async fn of(admin: &Admin) -> anyhow::Result<Self> {
        let request = Request::Overview { node: node().context("this machine has no id")?.id };
        let Overview { status, mut reason_keys, registry } =
            *payload!(admin.ask(&request).await?, Response::Overview)?;
        let own_id = admin.client_name().to_owned();
        let of_notes = reason_keys.extract_if(.., |key| note(key).is_some());
        let notes = of_notes.filter_map(|key| note(&key)).collect();
        Ok(Self { status, reason_keys, notes, registry, own_id })
    }

    /// Like [`Self::of`], for commands that choose between live and dead members. A new leader shows
    /// all servers as up at first, so this waits until they have reported or are missed.
    pub async fn settled(admin: &Admin) -> anyhow::Result<Self> {
        let (mut leader, mut since) = (None, Instant::now());
        loop {
            let (asked, fleet) = (Instant::now(), Self::of(admin).await?);
            let Status { monitors, reasons, .. } = &fleet.status;
            let current = monitors.iter().find(|it| it.role == MonitorRole::Leader).map(|it| it.id);
            if current != leader {
                (leader, since) = (current, Instant::now());
            }
            if asked >= since + SETTLING_TIME
                || !reasons.iter().any(|it| it.starts_with(NEW_LEADER))
            {
                return Ok(fleet);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns all machines, including removed ones and clients that are switched off.
    pub fn machines(&self) -> Vec<Machine<'_>> {
        Machine::all(&self.status, &self.registry)
    }

    pub fn machine(&self, id: &str) -> Option<Machine<'_>> {
        self.machines().into_iter().find(|machine| machine.id == id)
    }

    /// Returns a typed name for use in a message: a machine's ID is replaced with its name.
    pub(super) fn label<'a>(&'a self, typed: &'a str) -> &'a str {
        let machine = typed.strip_prefix(ID_PREFIX).and_then(|id| self.machine(id));
        machine.map_or(typed, |machine| machine.name)
    }

    pub fn serving(&self) -> Vec<Machine<'_>> {
        self.machines().into_iter().filter(Machine::serves).collect()
    }

    /// Returns the machines that have a role, and the nodes that were never removed.
    fn listed(&self) -> impl Iterator<Item = Machine<'_>> {
        self.machines().into_iter().filter(|machine| {
            !roles(machine).is_empty() || machine.entry.is_some_and(|entry| entry.is_node)
        })
    }

    /// Returns the sentence that says how many more failures the cluster survives.
    pub async fn spare(&self, admin: &Admin, outlook: Option<&Outlook>) -> String {
        let mut volumes = Vec::new();
        if answers_queries(&self.status) && outlook.is_some_and(|it| it.volumes.len() > 1) {
            match admin.volumes().await {
                Ok(all) => volumes = all,
                Err(error) => return format!("cannot determine the fault tolerance: {error:#}"),
            }
        }
        let with_parity = |parity| {
            let found = volumes.iter().filter(move |volume| volume.parity == parity);
            Vec::from_iter(found.map(|volume| volume.path.clone()))
        };
        let sentence = summary::spare(&self.status, &self.serving(), outlook, &with_parity(0));
        let least = volumes.iter().map(|volume| volume.parity).filter(|it| *it > 0).min();
        match least.filter(|least| *least < self.status.width.parity) {
            Some(least) => {
                format!("{sentence}; the parity of {} is only {least}", listed(&with_parity(least)))
            }
            None => sentence,
        }
    }

    /// Returns one row for each machine, and one more for each of its further disks.
    pub fn rows(&self, Disks { descriptions, drives }: &Disks) -> Vec<Vec<String>> {
        let mut rows = vec![tables::row([
            "MACHINE", "ADDRESS", "STATE", "ROLES", "DISK", "DEVICE", "USED", "CAPACITY", "SERVER",
            "DUTY", "ID", "SERIAL", "MODEL",
        ])];
        let or_dash = |text: &str| {
            if text.is_empty() { "-".to_owned() } else { text.escape_debug().to_string() }
        };
        let disk = |server: &ServerStatus, id: &str| {
            let Description { mountpoint, device, .. } =
                descriptions.get(&server.id).cloned().unwrap_or_default();
            let sizes = [server.used_bytes, server.capacity_bytes].map(print::bytes);
            let place = [or_dash(&mountpoint), or_dash(&device)];
            let Drive { model, serial } = drives.get(&server.id).cloned().unwrap_or_default();
            let label = [serial, model].map(|text| or_dash(&text.unwrap_or_default()));
            let role = [server.name.clone(), tables::duty(server), id.to_owned()];
            [&place[..], &sizes, &role, &label].concat()
        };
        for machine in self.listed() {
            let mut disks = machine.disks();
            let own = [machine.name, machine.host, state(&machine), &roles(&machine).join(",")];
            let id = or_dash(&format!("{ID_PREFIX}{}", machine.id));
            let none = || tables::row(["-", "-", "-", "-", "-", "-", &id, "-", "-"]);
            let first = disks.next().map_or_else(none, |server| disk(server, &id));
            rows.push([own.map(or_dash).to_vec(), first].concat());
            rows.extend(disks.map(|server| [tables::row([""; 4]), disk(server, "")].concat()));
        }
        rows
    }

    /// Returns the JSON form that docs/reference/json.md describes.
    pub fn json(&self, Disks { descriptions, drives }: &Disks) -> Value {
        let disk = |server: &ServerStatus| {
            let (description, drive) = (descriptions.get(&server.id), drives.get(&server.id));
            json!({
                "server": server.name,
                "state": server.state,
                "duty": server.duty,
                "mountpoint": description.map(|one| &one.mountpoint),
                "device": description.map(|one| &one.device),
                "model": drive.map(|one| &one.model),
                "serial": drive.map(|one| &one.serial),
                "used_bytes": server.used_bytes,
                "capacity_bytes": server.capacity_bytes,
            })
        };
        let machine = |machine: Machine<'_>| {
            json!({
                "id": machine.id,
                "name": machine.name,
                "address": Some(machine.host).filter(|address| !address.is_empty()),
                "state": state(&machine).to_lowercase(),
                "roles": roles(&machine),
                "monitors": Vec::from_iter(machine.monitors.iter().map(|one| &one.name)),
                "mounts": Vec::from_iter(machine.mounts.iter().map(|one| &one.mountpoint)),
                "disks": Vec::from_iter(machine.disks().map(disk)),
            })
        };
        self.listed().map(machine).collect()
    }
}

/// Monitors with full disks answer only the status query.
fn answers_queries(status: &Status) -> bool {
    status.monitors.iter().all(|monitor| monitor.room != DiskRoom::Full)
}

fn state(machine: &Machine<'_>) -> &'static str {
    let runs = machine.is_up() || !machine.serves() && machine.liveness() == Liveness::Running;
    match machine.states().all(|state| state == ServerState::Up) {
        _ if !runs => "DOWN",
        true => "up",
        false => "degraded",
    }
}

fn roles(machine: &Machine<'_>) -> Vec<&'static str> {
    let roles = [
        ("monitor", machine.monitors.len()),
        ("storage", machine.disks().count()),
        ("mount", machine.mounts.len()),
    ];
    roles.into_iter().filter(|(_, count)| *count > 0).map(|(role, _)| role).collect()
}

//! The cluster as its owners see it: machines with their roles and disks.

use std::collections::BTreeSet;

use anyhow::bail;
use serde_json::{Value, json};

use super::{Admin, machines, tables};
use crate::text::print;
use crate::types::{ServerId, ServerState};
use crate::wire::admin::{ClientStatus, MonitorStatus, ServerStatus, Status};
use crate::wire::machines::Machine;
use crate::wire::servers::Description;

pub(crate) struct Fleet {
    pub(crate) status: Status,
    descriptions: Vec<(ServerId, Description)>,
}

/// A machine with everything that runs on it.
#[derive(Default)]
pub(crate) struct Host<'a> {
    pub(crate) name: &'a str,
    /// Empty for a machine that only mounts.
    pub(crate) address: &'a str,
    pub(crate) monitors: Vec<&'a MonitorStatus>,
    pub(crate) servers: Vec<&'a ServerStatus>,
    pub(crate) mounts: Vec<&'a ClientStatus>,
    /// The clients that its servers name as their node's, or that mount on it.
    pub(crate) clients: BTreeSet<&'a str>,
}

impl Fleet {
    pub(crate) async fn of(admin: &Admin) -> anyhow::Result<Self> {
        Ok(Self { status: admin.status().await?, descriptions: admin.descriptions().await? })
    }

    fn description(&self, server: &ServerStatus) -> Option<&Description> {
        self.descriptions
            .iter()
            .find(|(id, _)| *id == server.id)
            .map(|(_, description)| description)
    }

    pub(crate) fn hosts(&self) -> Vec<Host<'_>> {
        let mut hosts = Vec::new();
        for Machine { host, name, servers, monitors } in Machine::all(&self.status) {
            let clients =
                servers.iter().filter_map(|one| self.description(one)?.client.as_deref()).collect();
            hosts.push(Host {
                name,
                address: host,
                monitors,
                servers,
                mounts: Vec::new(),
                clients,
            });
        }
        for mount in &self.status.clients {
            // Host names are not unique, so only the client says on which machine a mount is.
            let known = hosts.iter().position(|host| host.clients.contains(mount.name.as_str()));
            let at = known.unwrap_or_else(|| {
                hosts.push(Host {
                    name: &mount.name,
                    clients: [mount.name.as_str()].into(),
                    ..Host::default()
                });
                hosts.len() - 1
            });
            hosts[at].mounts.push(mount);
        }
        hosts
    }

    /// Returns the machine with this name or address. Its servers' and monitors' names work too.
    pub(crate) fn host(&self, name: &str) -> anyhow::Result<Option<Host<'_>>> {
        let mut hosts = self.hosts();
        let is_called = |host: &Host<'_>| host.name == name || host.address == name;
        if hosts.iter().any(is_called) {
            hosts.retain(is_called);
        } else {
            let servers = machines::servers(&self.status, &[name.to_owned()]).unwrap_or_default();
            hosts.retain(|host| {
                host.servers.iter().any(|one| servers.contains(&one.name))
                    || host.monitors.iter().any(|one| one.name == name)
            });
        }
        if hosts.len() > 1 {
            let each = hosts
                .iter()
                .map(|host| if host.address.is_empty() { host.name } else { host.address });
            bail!(
                "{name} matches several machines: name one of {}",
                Vec::from_iter(each).join(", ")
            );
        }
        Ok(hosts.pop())
    }

    /// Returns one row for each machine, and one more for each of its further disks.
    pub(crate) fn rows(&self) -> Vec<Vec<String>> {
        let mut rows = vec![tables::row([
            "MACHINE", "ADDRESS", "STATE", "ROLES", "DISK", "DEVICE", "USED", "CAPACITY", "SERVER",
            "DUTY",
        ])];
        let or_dash = |text: &str| {
            if text.is_empty() { "-".to_owned() } else { text.escape_debug().to_string() }
        };
        for host in self.hosts() {
            let mut machine = [host.name, host.address, host.state(), &host.roles().join(",")]
                .map(or_dash)
                .to_vec();
            for server in &host.servers {
                let Description { mountpoint, device, .. } =
                    self.description(server).cloned().unwrap_or_default();
                let mut row = std::mem::replace(&mut machine, vec![String::new(); 4]);
                row.extend([
                    or_dash(&mountpoint),
                    or_dash(&device),
                    print::bytes(server.used_bytes),
                    print::bytes(server.capacity_bytes),
                ]);
                row.extend([server.name.clone(), tables::duty(server)]);
                rows.push(row);
            }
            if host.servers.is_empty() {
                rows.push([machine, tables::row(["-"; 6])].concat());
            }
        }
        rows
    }

    /// Returns the JSON form that docs/reference.md describes.
    pub(crate) fn json(&self) -> Value {
        let disk = |server: &&ServerStatus| {
            let description = self.description(server);
            json!({
                "server": server.name,
                "state": server.state,
                "duty": server.duty,
                "mountpoint": description.map(|one| &one.mountpoint),
                "device": description.map(|one| &one.device),
                "used_bytes": server.used_bytes,
                "capacity_bytes": server.capacity_bytes,
            })
        };
        let machine = |host: &Host<'_>| {
            json!({
                "name": host.name,
                "address": Some(host.address).filter(|address| !address.is_empty()),
                "state": host.state().to_lowercase(),
                "roles": host.roles(),
                "monitors": Vec::from_iter(host.monitors.iter().map(|one| &one.name)),
                "mounts": Vec::from_iter(host.mounts.iter().map(|one| &one.mountpoint)),
                "disks": Vec::from_iter(host.servers.iter().map(disk)),
            })
        };
        self.hosts().iter().map(machine).collect()
    }
}

impl Host<'_> {
    fn states(&self) -> impl Iterator<Item = ServerState> {
        self.servers.iter().map(|one| one.state).chain(self.monitors.iter().map(|one| one.state))
    }

    /// Returns true if it has servers or monitors, and none of them answers.
    pub(crate) fn is_down(&self) -> bool {
        self.states().count() > 0 && self.states().all(|state| state != ServerState::Up)
    }

    fn state(&self) -> &'static str {
        match self.states().all(|state| state == ServerState::Up) {
            true => "up",
            false if self.is_down() => "DOWN",
            false => "degraded",
        }
    }

    fn roles(&self) -> Vec<&'static str> {
        let roles = [
            ("monitor", self.monitors.len()),
            ("storage", self.servers.len()),
            ("mount", self.mounts.len()),
        ];
        roles.into_iter().filter(|(_, count)| *count > 0).map(|(role, _)| role).collect()
    }
}

//! Groups the servers and monitors of a status by machine.
//!
//! A machine is the host part of an address. Machine ids alone cannot tell machines apart, because
//! cloned virtual machines and containers share one. Lent servers are left out: their computers are
//! expected to be off.

use std::collections::BTreeMap;

use super::admin::{MonitorStatus, ServerStatus, Status};
use crate::types::{MonitorRole, ServerState};

#[derive(Debug, Default)]
pub(crate) struct Machine<'a> {
    pub(crate) host: &'a str,
    /// Its failure domain, which is usually its host name, if no other machine has it; else `host`.
    pub(crate) name: &'a str,
    pub(crate) servers: Vec<&'a ServerStatus>,
    pub(crate) monitors: Vec<&'a MonitorStatus>,
}

/// Returns the host of `host:port`.
pub(crate) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns the names of the hosts that have a failure domain to themselves, which is usually their
/// host name. Each server comes as its host, its name and its failure domain.
pub(crate) fn machine_names<'a>(
    servers: impl Iterator<Item = (&'a str, &'a str, &'a str)>,
) -> BTreeMap<&'a str, &'a str> {
    let (mut domains, mut hosts) = (BTreeMap::new(), BTreeMap::new());
    let note =
        |only: &mut BTreeMap<&'a str, Option<&'a str>>, key: &'a str, value: Option<&'a str>| {
            only.entry(key)
                .and_modify(|known| *known = known.filter(|_| *known == value))
                .or_insert(value);
        };
    for (host, name, domain) in servers {
        note(&mut domains, host, Some(domain).filter(|domain| *domain != name));
        note(&mut hosts, domain, Some(host));
    }
    let own = |(host, domain): (&'a str, Option<&'a str>)| {
        domain.filter(|domain| hosts[domain] == Some(host)).map(|domain| (host, domain))
    };
    domains.into_iter().filter_map(own).collect()
}

impl<'a> Machine<'a> {
    pub(crate) fn all(status: &'a Status) -> Vec<Self> {
        Self::group(status.servers.iter().map(|one| (host(&one.address), one)), &status.monitors)
    }

    /// Each server comes with its host. A monitor that was never started is on no machine.
    pub(crate) fn group(
        servers: impl IntoIterator<Item = (&'a str, &'a ServerStatus)>,
        monitors: impl IntoIterator<Item = &'a MonitorStatus>,
    ) -> Vec<Self> {
        let servers: Vec<_> = servers.into_iter().filter(|(_, one)| !one.is_lent()).collect();
        let mut machines: BTreeMap<&str, Self> = BTreeMap::new();
        for (host, server) in &servers {
            machines.entry(host).or_default().servers.push(server);
        }
        for monitor in monitors.into_iter().filter(|one| !one.address.is_empty()) {
            machines.entry(host(&monitor.address)).or_default().monitors.push(monitor);
        }
        let names =
            machine_names(servers.iter().map(|(host, one)| (*host, &*one.name, &*one.domain)));
        let named = |(host, machine): (&'a str, Self)| Self {
            host,
            name: names.get(host).unwrap_or(&host),
            ..machine
        };
        machines.into_iter().map(named).collect()
    }

    /// Returns the states of its servers and monitors.
    pub(crate) fn states(&self) -> impl Iterator<Item = ServerState> {
        let servers = self.servers.iter().map(|one| one.state);
        servers.chain(self.monitors.iter().map(|one| one.state))
    }

    pub(crate) fn is_up(&self) -> bool {
        self.states().any(|state| state == ServerState::Up)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &'a MonitorStatus> {
        self.monitors.iter().copied().filter(|one| one.role != MonitorRole::Learner)
    }

    /// Returns true if it runs, has no monitor, and is not being retired or repaired.
    pub(crate) fn is_free_for_monitor(&self) -> bool {
        self.monitors.is_empty() && self.servers.iter().any(|one| one.is_in_service())
    }
}

#[cfg(test)]
pub(crate) mod samples {
    //! Members for tests. Machine `N` is called `hostN` and has the address `192.0.2.N`.

    use super::*;
    use crate::types::{
        ClusterId, DiskRoom, Health, MonitorId, Program, ServerDuty, ServerId, Weight,
    };
    use crate::wire::admin::{StatusWidth, StripesStatus};
    use crate::wire::servers::Scrubbed;

    pub(crate) fn server(name: &str, machine: u8) -> ServerStatus {
        ServerStatus {
            id: ServerId(1),
            name: name.to_owned(),
            address: format!("192.0.2.{machine}:7002"),
            domain: format!("host{machine}"),
            state: ServerState::Up,
            duty: ServerDuty::Serve,
            weight: Weight::default(),
            class: None,
            shards_left: None,
            pid: None,
            program: Program::this(),
            dir: format!("/{name}"),
            used_bytes: 10 << 30,
            capacity_bytes: 100 << 30,
            trouble: None,
            deletes: true,
            scrub: Scrubbed::default(),
        }
    }

    pub(crate) fn monitor(name: &str, machine: u8) -> MonitorStatus {
        MonitorStatus {
            id: MonitorId(1),
            name: name.to_owned(),
            pid: None,
            program: Program::this(),
            address: format!("192.0.2.{machine}:7001"),
            role: MonitorRole::Follower,
            state: ServerState::Up,
            applied: 1,
            lag: 0,
            room: DiskRoom::Enough,
        }
    }

    /// A healthy cluster as `init` and `join` make it: the first three machines have monitors.
    pub(crate) fn cluster(machines: u8) -> Status {
        let name = |role: &str, machine| match machine {
            1 => format!("{role}-1"),
            _ => format!("{role}-host{machine}"),
        };
        Status {
            cluster: ClusterId(1),
            health: Health::Ok,
            reasons: Vec::new(),
            width: StatusWidth { data: 2, parity: 1 },
            level: 3,
            rise: None,
            monitors: (1..=machines.min(3)).map(|at| monitor(&name("monitor", at), at)).collect(),
            servers: (1..=machines).map(|at| server(&name("server", at), at)).collect(),
            clients: Vec::new(),
            stripes: StripesStatus::default(),
            rebuild: None,
            balance: None,
        }
    }
}

//! Groups the members of a status by machine. Health, events, commands and the web UI all use this
//! grouping.
//!
//! Addresses, host names and failure domains are only labels: operators change, swap and reuse
//! them. A member belongs to the machine that the [`Registry`] records for it, or else to the one
//! in its description. Without either, its name allows a guess. Only a member that runs outside any
//! node is grouped by its address.

use std::collections::{BTreeMap, BTreeSet};

use super::admin::{ClientStatus, MonitorStatus, ServerStatus, Status};
use super::registry::{Entry, FIRST_MACHINE, Facts, Registry};
use crate::types::{MonitorRole, ServerState};

/// The prefix that marks a machine's ID on the command line.
pub const ID_PREFIX: &str = "id:";

#[derive(Clone, Debug, Default)]
pub struct Machine<'a> {
    /// The name of its client, or the address of members that run outside any node.
    pub id: &'a str,
    /// The name in messages and tables.
    pub name: &'a str,
    /// `pc` for the ID `pc-2`, if `pc` was taken and no agent has reported the host name.
    requested_name: Option<&'a str>,
    /// Its address without a port; empty if it has no server or monitor.
    pub host: &'a str,
    pub entry: Option<&'a Entry>,
    /// Its servers, except lent ones, which are expected to be off at times.
    pub servers: Vec<&'a ServerStatus>,
    pub(crate) lent: Vec<&'a ServerStatus>,
    pub monitors: Vec<&'a MonitorStatus>,
    pub mounts: Vec<&'a ClientStatus>,
    /// The members that may belong to another machine. A command removes them only if it names them
    /// explicitly.
    pub doubtful: BTreeSet<&'a str>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Liveness {
    Running,
    /// No process responds, but the machine has only just fallen silent, or is allowed to be off.
    Unknown,
    /// The machine is a node that is down, or it was removed.
    Dead,
}

/// Returns the host of `host:port`.
pub fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns the failure domain, usually the host name, of each machine that has a domain to itself.
/// Each item of `servers` is a server's machine, name and failure domain.
pub fn machine_names<'a>(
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

fn is_number(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}

/// Removes the number that the monitors append to a name that is taken.
fn without_number(name: &str) -> Option<&str> {
    name.rsplit_once('-').filter(|(_, end)| is_number(end)).map(|(stem, _)| stem)
}

/// Assigns members to machines, servers first.
struct Grouping<'a> {
    registry: &'a Registry,
    /// The recorded machine of each member.
    recorded: BTreeMap<&'a str, &'a str>,
    machines: BTreeMap<&'a str, Machine<'a>>,
}

impl<'a> Grouping<'a> {
    fn new(registry: &'a Registry) -> Self {
        let mut grouping = Self { registry, recorded: BTreeMap::new(), machines: BTreeMap::new() };
        for (id, entry) in &registry.machines {
            grouping.machine(id).entry = Some(entry);
            grouping.recorded.extend(entry.facts.members.iter().map(|name| (&**name, &**id)));
        }
        grouping
    }

    fn machine(&mut self, id: &'a str) -> &mut Machine<'a> {
        self.machines.entry(id).or_insert_with(|| Machine { id, ..Machine::default() })
    }

    /// Returns the machines that can have chosen a member's name: `pc-2` and `pc` for
    /// `server-pc-2`, and the first machine for `server-1`.
    fn candidates(&self, member: &'a str) -> Vec<&'a str> {
        let Some((_, rest)) = member.split_once('-') else { return Vec::new() };
        let first = rest.split('-').all(is_number).then_some(FIRST_MACHINE);
        let all = [Some(rest), without_number(rest), first].into_iter().flatten();
        all.filter(|id| self.machines.contains_key(id)).collect()
    }

    /// Returns a server's machine, and whether that is doubtful.
    fn owner_of_server(&self, server: &'a ServerStatus) -> (&'a str, bool) {
        let is_up = server.state == ServerState::Up;
        let described = self.registry.described.get(&server.id).map(Option::as_deref);
        match (self.recorded.get(&*server.name), described, &self.candidates(&server.name)[..]) {
            // If the registry and the description disagree, the directory was moved by hand.
            (Some(id), Some(own), _) if !server.is_lent() => (id, is_up && Some(*id) != own),
            (Some(&id), ..) | (None, Some(Some(id)), _) => (id, false),
            // The monitors name a lent server after the client that enrolls it.
            (None, _, [id, more @ ..]) if server.is_lent() => (id, !more.is_empty()),
            (None, None, [id, more @ ..]) => (id, is_up || !more.is_empty()),
            (None, ..) => (host(&server.address), is_up),
        }
    }

    /// Returns a monitor's machine, and whether that is doubtful.
    fn owner_of_monitor(&self, monitor: &'a MonitorStatus) -> (&'a str, bool) {
        let (at, is_up) = (host(&monitor.address), monitor.state == ServerState::Up);
        // One machine may have enrolled a monitor that another runs without an agent.
        let is_outside = self.machines.get(at).is_some_and(|other| other.is_up());
        if let Some(id) = self.recorded.get(&*monitor.name) {
            return (id, is_up && is_outside);
        }
        let candidates = self.candidates(&monitor.name);
        // Two processes that run at one address at the same time are on one machine.
        let is_beside = |id: &&&str| {
            let mut servers = self.machines[**id].servers.iter();
            servers.any(|one| host(&one.address) == at && (one.state == ServerState::Up) == is_up)
        };
        match (candidates.iter().find(is_beside), &candidates[..]) {
            (Some(id), _) => (id, false),
            (None, _) if self.machines.contains_key(at) => (at, is_up),
            (None, [FIRST_MACHINE]) if self.machines[FIRST_MACHINE].servers.is_empty() => {
                (at, is_up)
            }
            (None, [id, more @ ..]) => (id, is_up || !more.is_empty()),
            (None, []) => (at, is_up),
        }
    }

    /// Names each machine after its own failure domain, unless that came from another machine.
    fn finish(self) -> Vec<Machine<'a>> {
        let all = || self.machines.values();
        let domains = machine_names(all().flat_map(|machine| {
            machine.servers.iter().map(|one| (machine.id, &*one.name, &*one.domain))
        }));
        let former = BTreeSet::from_iter(all().flat_map(Machine::former_labels));
        let named = |machine: &Machine<'a>| {
            let host = machine.addresses().next().unwrap_or_default();
            let domain = domains.get(machine.id).copied();
            let is_own = |name: &&str| !self.machines.contains_key(name) && !former.contains(name);
            let name = match machine.id {
                FIRST_MACHINE => domain.or(machine.host_name()).or(machine.addresses().next()),
                _ => domain.filter(is_own),
            };
            let requested_name = without_number(machine.id)
                .filter(|stem| machine.host_name().is_none() && self.machines.contains_key(stem));
            Machine { host, name: name.unwrap_or(machine.id), requested_name, ..machine.clone() }
        };
        let mut machines = Vec::from_iter(all().filter(|one| !one.id.is_empty()).map(named));
        machines.sort_by_key(|machine| (machine.host.is_empty(), machine.host));
        machines
    }
}

impl<'a> Machine<'a> {
    /// Returns all machines, including removed ones and clients that are switched off.
    pub fn all(status: &'a Status, registry: &'a Registry) -> Vec<Self> {
        Self::group(registry, &status.servers, &status.monitors, &status.clients)
    }

    pub fn group(
        registry: &'a Registry,
        servers: impl IntoIterator<Item = &'a ServerStatus>,
        monitors: impl IntoIterator<Item = &'a MonitorStatus>,
        mounts: &'a [ClientStatus],
    ) -> Vec<Self> {
        let mut grouping = Grouping::new(registry);
        for mount in mounts {
            grouping.machine(&mount.name).mounts.push(mount);
        }
        for server in servers {
            let (id, is_doubtful) = grouping.owner_of_server(server);
            let machine = grouping.machine(id);
            machine.doubtful.extend(is_doubtful.then_some(&*server.name));
            if server.is_lent() { &mut machine.lent } else { &mut machine.servers }.push(server);
        }
        for monitor in monitors {
            let (id, is_doubtful) = grouping.owner_of_monitor(monitor);
            let machine = grouping.machine(id);
            machine.doubtful.extend(is_doubtful.then_some(&*monitor.name));
            machine.monitors.push(monitor);
        }
        grouping.finish()
    }

    /// Returns true if the cluster relies on it: it has a server that is not lent, or a monitor
    /// that has run.
    pub fn serves(&self) -> bool {
        !self.servers.is_empty() || self.monitors.iter().any(|one| !one.address.is_empty())
    }

    /// Returns its servers, including lent ones.
    pub fn disks(&self) -> impl Iterator<Item = &'a ServerStatus> {
        self.servers.iter().chain(&self.lent).copied()
    }

    pub fn has_member(&self, name: &str) -> bool {
        self.disks().any(|one| one.name == name) || self.monitors.iter().any(|one| one.name == name)
    }

    pub fn facts(&self) -> Option<&'a Facts> {
        self.entry.map(|entry| &entry.facts)
    }

    fn host_name(&self) -> Option<&'a str> {
        self.facts()?.host_name.as_deref()
    }

    fn addresses(&self) -> impl Iterator<Item = &'a str> {
        let monitors = self.monitors.iter().map(|one| &one.address);
        let all = monitors.chain(self.disks().map(|one| &one.address));
        all.filter(|address| !address.is_empty()).map(|address| host(address))
    }

    /// Returns the labels of the machine's former servers, if it has no servers left. A repeated
    /// command then finds this machine again, and not its successor.
    fn former_labels(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let facts = self.facts().filter(|_| self.servers.is_empty());
        facts.into_iter().flat_map(|facts| &facts.former_labels).map(String::as_str)
    }

    /// Returns its ID, its name and its host names.
    pub fn names(&self) -> impl Iterator<Item = &'a str> {
        // A node's client configuration may have been copied to other hosts.
        let mounts = self.mounts.iter().filter(|_| !self.serves()).map(|mount| &*mount.host);
        [self.id, self.name]
            .into_iter()
            .chain(self.host_name())
            .chain(self.requested_name)
            .chain(mounts)
    }

    /// Returns every label by which a user may refer to this machine.
    pub fn labels(&self) -> impl Iterator<Item = &'a str> {
        let domains = self.disks().map(|one| &*one.domain);
        self.names().chain(self.addresses()).chain(domains).chain(self.former_labels())
    }

    /// Returns the argument for a command that selects this machine and no other.
    pub fn selector(&self, all: &[Machine<'_>]) -> String {
        let mut others = all.iter().filter(|other| other.id != self.id);
        match others.any(|other| other.labels().any(|label| label == self.name)) {
            true => format!("{ID_PREFIX}{}", self.id),
            false => self.name.to_owned(),
        }
    }

    pub fn liveness(&self) -> Liveness {
        let is = |flag: fn(&Entry) -> bool| self.entry.is_some_and(flag);
        let lends = self.lent.iter().any(|one| one.state == ServerState::Up);
        let is_dead = match self.serves() {
            true => self.states().any(|state| state == ServerState::Down),
            false => is(|entry| entry.is_node || entry.is_revoked),
        };
        if self.is_up() || lends || !self.mounts.is_empty() || is(|entry| entry.agent_answers) {
            Liveness::Running
        } else if is_dead {
            Liveness::Dead
        } else {
            Liveness::Unknown
        }
    }

    /// Returns the states of its servers and monitors.
    pub fn states(&self) -> impl Iterator<Item = ServerState> {
        let servers = self.servers.iter().map(|one| one.state);
        servers.chain(self.monitors.iter().map(|one| one.state))
    }

    pub fn is_up(&self) -> bool {
        self.states().any(|state| state == ServerState::Up)
    }

    pub fn voters(&self) -> impl Iterator<Item = &'a MonitorStatus> {
        self.monitors.iter().copied().filter(|one| one.role != MonitorRole::Learner)
    }

    /// Returns true if it runs, has no monitor, and is not being retired or repaired.
    pub fn is_free_for_monitor(&self) -> bool {
        self.monitors.is_empty() && self.servers.iter().any(|one| one.is_in_service())
    }
}

#[cfg(any(test, feature = "testing"))]
pub mod samples {
    //! Members for tests. Machine `N` is called `hostN` and has the address `192.0.2.N`.

    use super::*;
    use crate::types::{
        ClusterId, DiskRoom, Health, MonitorId, Program, ServerDuty, ServerId, Weight,
    };
    use crate::wire::admin::{StatusWidth, StripesStatus};
    use crate::wire::servers::Scrubbed;

    pub fn server(name: &str, machine: u8) -> ServerStatus {
        ServerStatus {
            id: ServerId(machine.into()),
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

    pub fn monitor(name: &str, machine: u8) -> MonitorStatus {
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

    /// Records these members for each machine.
    pub fn registry(machines: &[(&str, &[&str])]) -> Registry {
        let entry = |(id, members): &(&str, &[&str])| {
            let members = members.iter().map(|name| (*name).to_owned()).collect();
            let facts = Facts { members, ..Facts::default() };
            ((*id).to_owned(), Entry { facts, is_node: true, ..Entry::default() })
        };
        Registry { machines: machines.iter().map(entry).collect(), ..Registry::default() }
    }

    /// A healthy cluster as `init` and `join` make it: the first three machines have monitors.
    pub fn cluster(machines: u8) -> Status {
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

//! Resolves machine names, which users type, to the cluster's servers, monitors and clients.
//!
//! A command that takes a member's name also accepts the name of its machine. That name selects all
//! servers on the machine, its monitor, or the client that it mounts with. The first machine's
//! members have generic names (`server-1`, `admin`), so matching names is not enough: a machine is
//! identified by its servers' failure domain and address, and by its mounts.
//!
//! Host names are not unique: a reinstalled machine returns with its old name, and many machines
//! are called `debian`. So a command that retires members selects the dead members that match a
//! name, never the healthy ones beside them, and rejects a name that matches two running machines.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};

use anyhow::bail;

use crate::agent::ADMINISTRATOR;
use crate::env::system::node;
use crate::types::{ServerDuty, ServerState};
use crate::wire::admin::{MonitorStatus, ServerStatus, Status, any_of, listed};
use crate::wire::machines::{Machine, host};
use crate::wire::trust::{monitor_name, server_name};

/// A machine name, as the user typed it.
struct HostName<'a> {
    name: &'a str,
    /// The addresses that the name resolves to, except loopback addresses, which every machine has.
    addresses: BTreeSet<IpAddr>,
    /// The host in the addresses of this machine's members, if this machine has the name.
    here: Option<&'a str>,
}

impl<'a> HostName<'a> {
    fn new(status: &'a Status, name: &'a str) -> Self {
        let found = (name, 0).to_socket_addrs().into_iter().flatten().map(|one| one.ip());
        let addresses = found.filter(|ip| !ip.is_loopback()).collect();
        let is_here = node().is_ok_and(|node| node.host == name);
        Self { name, addresses, here: local_host(status).filter(|_| is_here) }
    }

    /// Returns true if that `host:port` is on the machine.
    fn is_at(&self, address: &str) -> bool {
        let host = host(address);
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == self.name
            || self.here == Some(host)
            || ip.is_ok_and(|ip| self.addresses.contains(&ip))
    }

    fn has(&self, server: &ServerStatus) -> bool {
        server.name == server_name(self.name)
            || server.domain == self.name
            || self.is_at(&server.address)
    }
}

/// Returns the host in the addresses of this machine's members. Members have a pid if they share
/// this machine's ID. Cloned machines share it too, so the result is `None` if several machines
/// match.
fn local_host(status: &Status) -> Option<&str> {
    let is_local = |machine: &Machine<'_>| {
        machine.servers.iter().any(|one| one.pid.is_some())
            || machine.monitors.iter().any(|one| one.pid.is_some())
    };
    let mut local = Machine::all(status).into_iter().filter(is_local);
    local.next().filter(|_| local.next().is_none()).map(|machine| machine.host)
}

/// Returns true if the server is healthy and joined under a name that another machine had: it was
/// then given a failure domain with a number, `NAME-2`.
fn is_namesake(server: &ServerStatus, name: &str) -> bool {
    without_number(&server.domain) == Some(name) && is_kept(server)
}

fn without_number(name: &str) -> Option<&str> {
    name.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok()).map(|(rest, _)| rest)
}

/// Returns true if the server runs and is not being drained.
fn is_kept(server: &ServerStatus) -> bool {
    server.state == ServerState::Up && server.duty != ServerDuty::Drain
}

/// Resolves the names of servers and machines to the servers that a query applies to.
pub(crate) fn servers(status: &Status, names: &[String]) -> anyhow::Result<Vec<String>> {
    let mut found: Vec<String> = Vec::new();
    for name in names {
        found.extend(fitting(status, name)?.into_iter().map(|one| one.name.clone()));
    }
    let mut seen = BTreeSet::new();
    found.retain(|name| seen.insert(name.clone()));
    Ok(found)
}

fn fitting<'a>(status: &'a Status, name: &str) -> anyhow::Result<Vec<&'a ServerStatus>> {
    if let Some(server) = status.servers.iter().find(|one| one.name == name) {
        return Ok(vec![server]);
    }
    let machine = HostName::new(status, name);
    let found: Vec<_> = status.servers.iter().filter(|one| machine.has(one)).collect();
    if found.is_empty() {
        let all = status.servers.iter().map(|one| format!("{} ({})", one.name, one.domain));
        bail!(
            "there is no server {name}, and no machine of that name has one; there are {}",
            list(all)
        );
    }
    Ok(found)
}

/// Why the members that match a name may not be the ones that the user meant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Doubt {
    None,
    /// They are healthy. An interactive user must confirm; a script need not.
    Healthy,
    /// They are healthy, and an earlier machine had the same name. A script needs `--yes`.
    SharedName,
}

/// What a command does to servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Intent {
    Adjust,
    Drain,
    Remove,
}

impl From<ServerDuty> for Intent {
    fn from(duty: ServerDuty) -> Self {
        if duty == ServerDuty::Drain { Self::Drain } else { Self::Adjust }
    }
}

/// The servers that a command changes.
#[derive(Debug)]
pub(crate) struct Chosen {
    pub(crate) names: Vec<String>,
    /// A sentence about healthy servers that also match the name, but were left out.
    pub(crate) spared: Option<String>,
    pub(crate) doubt: Doubt,
}

/// Chooses the servers that a command changes by the name of a server or a machine.
pub(crate) fn to_change(status: &Status, name: &str, intent: Intent) -> anyhow::Result<Chosen> {
    let all = fitting(status, name)?;
    // A reinstalled machine is a new failure domain. The servers of `okapifs up` have one each.
    let origin = |one: &ServerStatus| match one.domain == one.name {
        true => host(&one.address).to_owned(),
        false => one.domain.clone(),
    };
    let kept = BTreeSet::from_iter(all.iter().filter(|one| is_kept(one)).map(|one| origin(one)));
    let is_retired = |one: &ServerStatus| match intent {
        Intent::Adjust => false,
        Intent::Drain => !kept.contains(&origin(one)),
        Intent::Remove => !kept.contains(&origin(one)) || one.state != ServerState::Up,
    };
    let has_retired = all.iter().any(|one| is_retired(one) && !one.is_lent());
    let (chosen, spared): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|one| !has_retired || is_retired(one) || !is_kept(one));
    let names = |some: &[&ServerStatus]| Vec::from_iter(some.iter().map(|one| one.name.clone()));

    let running = || chosen.iter().filter(|one| one.state == ServerState::Up && !one.is_lent());
    let hosts = BTreeSet::from_iter(running().map(|one| host(&one.address)));
    if hosts.len() > 1 && BTreeSet::from_iter(running().map(|one| origin(one))).len() > 1 {
        let each = chosen.iter().map(|one| format!("{} at {}", one.name, host(&one.address)));
        bail!("{name} matches several machines: name one server or address of {}", list(each));
    }
    let doubt = match chosen.as_slice() {
        [one] if one.name == name => Doubt::None,
        _ if chosen.iter().any(|one| is_namesake(one, name)) => Doubt::SharedName,
        _ if chosen.iter().any(|one| is_kept(one)) => Doubt::Healthy,
        _ => Doubt::None,
    };
    let spared = (!spared.is_empty()).then(|| {
        format!("kept {}: up and in use; to include a server, name it", listed(&names(&spared)))
    });
    Ok(Chosen { names: names(&chosen), spared, doubt })
}

/// Chooses the monitor that a command retires by its name or the name of its machine.
pub(crate) fn monitor<'a>(
    status: &'a Status,
    name: &str,
) -> anyhow::Result<(&'a MonitorStatus, Doubt)> {
    if let Some(monitor) = status.monitors.iter().find(|one| one.name == name) {
        return Ok((monitor, Doubt::None));
    }
    let machine = HostName::new(status, name);
    let servers: Vec<_> = status.servers.iter().filter(|one| machine.has(one)).collect();
    let beside = |monitor: &'a MonitorStatus| {
        servers.iter().filter(|one| host(&one.address) == host(&monitor.address))
    };
    let fits = |one: &&'a MonitorStatus| {
        one.name == monitor_name(name) || machine.is_at(&one.address) || beside(one).count() > 0
    };
    let mut found: Vec<_> = status.monitors.iter().filter(fits).collect();
    if found.iter().any(|one| one.state == ServerState::Down) {
        found.retain(|one| one.state == ServerState::Down);
    }
    match found.as_slice() {
        [one] if one.state == ServerState::Down => Ok((one, Doubt::None)),
        [one] if beside(one).any(|server| is_namesake(server, name)) => {
            Ok((one, Doubt::SharedName))
        }
        [one] => Ok((one, Doubt::Healthy)),
        [] => bail!(
            "there is no monitor {name}, and no machine of that name has one; there are {}",
            list(status.monitors.iter().map(|one| one.name.clone()))
        ),
        several => bail!(
            "{name} matches several monitors: name one of {}",
            list(several.iter().map(|one| format!("{} at {}", one.name, one.address)))
        ),
    }
}

/// Says why a new monitor at `address` would make the cluster depend on one machine, if it would.
pub(crate) fn crowding(status: &Status, address: &str, replaced: Option<&str>) -> Option<String> {
    let machines = Machine::all(status);
    let target = HostName::new(status, host(address).trim_matches(['[', ']']));
    let there = || status.monitors.iter().filter(|one| target.is_at(&one.address));
    if machines.len() < 2 || there().any(|one| Some(one.name.as_str()) == replaced) {
        return None;
    }
    let others: Vec<&str> = there().map(|one| one.name.as_str()).collect();
    let total = status.monitors.len() + usize::from(replaced.is_none());
    let free = machines.iter().filter(|one| one.is_free_for_monitor());
    let free: Vec<&str> = free.map(|one| one.name).take(3).collect();
    let is_majority = 2 * (others.len() + 1) > total;
    let remedy = match free.as_slice() {
        _ if others.is_empty() => return None,
        [] if !is_majority => return None,
        [] => "Add a machine (okapifs join) and run this command there".to_owned(),
        names => format!("Run this command on {}", any_of(names)),
    };
    let harm = match is_majority {
        true => "it would have a majority of the votes, and the whole master key",
        false => "two votes would be lost with it",
    };
    Some(format!(
        "this machine already runs {}; with a second monitor here, {harm}. {remedy}",
        listed(&others)
    ))
}

/// Resolves a client name, or the name of the machine that mounts with the client. `known` lists
/// all clients.
pub(crate) fn client(status: &Status, known: &[String], name: &str) -> anyhow::Result<String> {
    if known.iter().any(|client| client == name) {
        return Ok(name.to_owned());
    }
    let mounts = status.clients.iter().filter(|one| one.host == name);
    let mut meant: BTreeSet<&str> = mounts.map(|one| one.name.as_str()).collect();
    // The first node's client is not named after its machine, and may currently have no mount.
    let machine = HostName::new(status, name);
    if meant.is_empty() {
        let servers = status.servers.iter().filter(|one| machine.has(one));
        meant.extend(servers.filter_map(|one| owner(known, &one.name)));
    }
    match meant.into_iter().collect::<Vec<_>>().as_slice() {
        [one] => Ok((*one).to_owned()),
        [] => bail!("there is no client {name}; `okapifs client list` shows all"),
        several => bail!("{name} matches several clients: name one of {}", several.join(", ")),
    }
}

/// Checks whether the client of this name may belong to a different machine than the user means.
/// The first machine's client is `admin`, so a later machine with the same host name gets a client
/// of that name.
pub(crate) fn doubt_of_client(status: &Status, name: &str) -> Doubt {
    let is_later = |one: &ServerStatus| one.name == server_name(name) && is_namesake(one, name);
    let is_first = |one: &ServerStatus| one.domain == name && one.state == ServerState::Up;
    match (status.servers.iter().any(is_later), status.servers.iter().any(is_first)) {
        (false, _) => Doubt::None,
        (true, true) => Doubt::Healthy,
        (true, false) => Doubt::SharedName,
    }
}

/// Returns the client of the node that made a server or monitor: `server-pc`, `monitor-pc-2` and
/// `lent-pc` belong to `pc`, and `server-1` to the first node.
pub(crate) fn owner<'a>(known: &'a [String], member: &str) -> Option<&'a str> {
    let (_, node) = member.split_once('-')?;
    let find = |name: &str| known.iter().map(String::as_str).find(|known| *known == name);
    let first = || node.split('-').all(|part| part.parse::<u32>().is_ok()).then_some(ADMINISTRATOR);
    find(node).or_else(|| find(without_number(node)?)).or_else(first)
}

fn list(names: impl Iterator<Item = String>) -> String {
    names.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::machines::samples::{self, cluster};

    fn changed(status: &Status, name: &str, intent: Intent) -> (String, Doubt) {
        let chosen = to_change(status, name, intent).expect("the name is clear");
        (chosen.names.join(" "), chosen.doubt)
    }

    fn retired(status: &Status, name: &str) -> Option<(String, Doubt)> {
        monitor(status, name).ok().map(|(monitor, doubt)| (monitor.name.clone(), doubt))
    }

    /// Machine `at` has joined under the first machine's name.
    fn with_namesake(at: u8) -> Status {
        let mut status = cluster(3);
        let server = samples::server("server-host1", at);
        status.servers.push(ServerStatus { domain: "host1-2".to_owned(), ..server });
        status.monitors.push(samples::monitor("monitor-host1", at));
        status
    }

    #[test]
    fn a_machine_stands_for_what_it_has() {
        let mut status = cluster(2);
        status.servers.insert(1, samples::server("server-2", 1));
        let servers = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            servers(&status, &names).map(|found| found.join(" ")).map_err(|error| error.to_string())
        };
        assert_eq!(servers(&["server-1"]), Ok("server-1".to_owned()));
        assert_eq!(servers(&["host1"]), Ok("server-1 server-2".to_owned()));
        assert_eq!(servers(&["192.0.2.1", "server-2"]), Ok("server-1 server-2".to_owned()));
        assert!(servers(&["host3"]).is_err_and(|error| error.contains("are server-1 (host1), ")));
        let both = ("server-1 server-2".to_owned(), Doubt::Healthy);
        assert_eq!(changed(&status, "host1", Intent::Remove), both);

        assert_eq!(retired(&status, "host2"), Some(("monitor-host2".into(), Doubt::Healthy)));
        assert_eq!(retired(&status, "192.0.2.1"), Some(("monitor-1".into(), Doubt::Healthy)));
        assert_eq!(retired(&status, "host3"), None);

        let known = ["admin", "host2"].map(str::to_owned);
        let client = |name| client(&status, &known, name);
        assert_eq!(client("host2").expect("its own"), "host2");
        assert_eq!(client("host1").expect("the first machine's"), "admin");
        client("host3").expect_err("nobody");
        assert_eq!(owner(&known, "lent-host2-2"), Some("host2"));

        // A dead disk beside a good one.
        status.servers[1].state = ServerState::Down;
        assert_eq!(changed(&status, "host1", Intent::Drain).0, "server-1 server-2");
        assert_eq!(changed(&status, "host1", Intent::Remove).0, "server-2");
    }

    #[test]
    fn a_reinstalled_machine_is_not_retired_with_its_predecessor() {
        for at in [1, 9] {
            let mut status = with_namesake(at);
            status.servers[0].state = ServerState::Down;
            status.monitors[0].state = ServerState::Down;
            for intent in [Intent::Drain, Intent::Remove] {
                assert_eq!(changed(&status, "host1", intent), ("server-1".into(), Doubt::None));
            }
            assert_eq!(retired(&status, "host1"), Some(("monitor-1".into(), Doubt::None)));
            assert_eq!(doubt_of_client(&status, "host1"), Doubt::SharedName);
            assert_eq!(doubt_of_client(&status, "host2"), Doubt::None);

            // The same commands, a second time.
            status.servers.remove(0);
            status.monitors.remove(0);
            assert_eq!(changed(&status, "host1", Intent::Remove).1, Doubt::SharedName);
            assert_eq!(changed(&status, "server-host1", Intent::Remove).1, Doubt::None);
            assert_eq!(retired(&status, "host1").expect("one").1, Doubt::SharedName);
        }
    }

    #[test]
    fn a_name_of_two_running_machines_is_refused() {
        let mut status = with_namesake(9);
        for intent in [Intent::Adjust, Intent::Drain, Intent::Remove] {
            to_change(&status, "host1", intent).expect_err("two machines");
        }
        assert_eq!(retired(&status, "host1"), None);
        status.servers[1..3].iter_mut().for_each(|one| one.domain = "rack".to_owned());
        assert_eq!(changed(&status, "rack", Intent::Drain).0, "server-host2 server-host3");
    }

    #[test]
    fn a_cloned_machine_id_does_not_make_all_servers_local() {
        let mut status = cluster(3);
        status.servers[1].pid = Some(1);
        assert_eq!(local_host(&status), Some("192.0.2.2"));
        status.servers[0].pid = Some(1);
        assert_eq!(local_host(&status), None);
    }

    #[test]
    fn a_new_monitor_does_not_crowd_a_machine() {
        let objection = |machines, at: u8, replaced| {
            crowding(&cluster(machines), &format!("192.0.2.{at}:7003"), replaced)
        };
        let old = Some("monitor-1");
        assert!(objection(4, 2, old).is_some_and(|why| why.ends_with("on host4")));
        assert!(objection(3, 2, old).is_some_and(|why| why.contains("Add a machine")));
        assert!(objection(2, 2, None).is_some() && objection(4, 2, None).is_some());
        assert_eq!((objection(4, 4, old), objection(4, 1, old)), (None, None));
        assert_eq!(objection(1, 1, None), None, "a cluster on one machine");
        assert_eq!(objection(3, 2, None), None, "five monitors on three machines");
    }
}

//! Resolves what a user has typed to machines and their members.
//!
//! `id:NAME` and the name of a server or monitor are identities, and select one machine. Anything
//! else is a label, such as a host name or an address, and can match several. Code that retires
//! members takes a [`Target`] or a [`Chosen`], which only this module can create, so it never sees
//! a label.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};

use anyhow::{anyhow, bail, ensure};

use super::fleet::Fleet;
use okapifs_protocol::types::{ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{MonitorStatus, ServerStatus, any_of, listed};
use okapifs_protocol::wire::machines::{ID_PREFIX, Liveness, Machine, host};
use okapifs_protocol::wire::registry::Facts;
use okapifs_runtime::system::node;

/// The one machine that a destructive command applies to.
#[derive(Debug)]
pub struct Target<'a>(Machine<'a>);

impl<'a> Target<'a> {
    pub(crate) fn machine(&self) -> &Machine<'a> {
        &self.0
    }
}

/// The members that a command changes.
#[derive(Debug)]
pub struct Chosen<T> {
    members: T,
    /// Whether a label has selected a member that is in use, which a user must confirm.
    pub is_healthy: bool,
    /// A sentence about servers that also match the label, but were left out.
    pub spared: Option<String>,
}

impl<T> Chosen<T> {
    fn new(members: T, is_healthy: bool) -> Self {
        Self { members, is_healthy, spared: None }
    }

    pub fn get(&self) -> &T {
        &self.members
    }
}

/// The kind of change that a command makes to servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Intent {
    Adjust,
    Drain,
    Remove,
}

impl From<ServerDuty> for Intent {
    fn from(duty: ServerDuty) -> Self {
        if duty == ServerDuty::Drain { Self::Drain } else { Self::Adjust }
    }
}

/// Returns the machines that the user may mean, including removed ones.
fn matching<'a>(fleet: &'a Fleet, typed: &str) -> Vec<Machine<'a>> {
    let mut all = fleet.machines();
    if let Some(id) = typed.strip_prefix(ID_PREFIX) {
        all.retain(|machine| machine.id == id);
    } else if all.iter().any(|machine| machine.has_member(typed)) {
        // A host may be called `server-2`, too.
        all.retain(|one| one.has_member(typed) || one.names().any(|name| name == typed));
    } else {
        let found = (typed, 0).to_socket_addrs().into_iter().flatten().map(|one| one.ip());
        let addresses: BTreeSet<IpAddr> = found.filter(|ip| !ip.is_loopback()).collect();
        let fits = |label: &str| {
            let ip = label.trim_matches(['[', ']']).parse();
            label == typed || ip.is_ok_and(|ip| addresses.contains(&ip))
        };
        // The monitors may not know this machine's host name yet.
        let is_own_name = node().is_ok_and(|node| node.host == typed);
        let is_here = |machine: &Machine<'_>| {
            machine.id == fleet.own_id && machine.disks().any(|server| server.pid.is_some())
        };
        all.retain(|machine| machine.labels().any(fits) || is_own_name && is_here(machine));
    }
    all
}

fn ambiguous(typed: &str, found: &[Machine<'_>]) -> anyhow::Error {
    let each = found.iter().map(|machine| {
        let state = match machine.liveness() {
            Liveness::Running => "running",
            _ if machine.entry.is_some_and(|entry| entry.is_revoked) => "revoked",
            _ => "silent",
        };
        let at = if machine.host.is_empty() { "" } else { " at " };
        format!("{ID_PREFIX}{} ({state}{at}{})", machine.id, machine.host)
    });
    anyhow!("{typed} matches several machines: name {}", any_of(&Vec::from_iter(each)))
}

/// Returns true for a dead node whose servers were removed before the monitors recorded machines.
fn has_lost_labels(machine: &Machine<'_>) -> bool {
    machine.entry.is_some_and(|entry| entry.is_node && entry.facts == Facts::default())
        && machine.servers.is_empty()
        && machine.liveness() == Liveness::Dead
}

/// Chooses the machine to retire among several: the only dead one, if all others run.
fn only_one<'a>(fleet: &Fleet, typed: &str, found: &[Machine<'a>]) -> anyhow::Result<Machine<'a>> {
    let stopped = Vec::from_iter(found.iter().filter(|one| one.liveness() != Liveness::Running));
    match (found, &stopped[..]) {
        ([], _) => bail!("there is no machine {typed}: `okapifs machine list` shows all"),
        ([only], _) => {
            let is_exact = typed.starts_with(ID_PREFIX) || only.name == typed && only.id == typed;
            let may_lack_labels = fleet.machines().iter().any(has_lost_labels);
            ensure!(
                is_exact || !may_lack_labels || !stopped.is_empty(),
                "{typed} matches a running machine, but may have been another machine before: if you mean the running one, name {ID_PREFIX}{}",
                only.id
            );
            Ok(only.clone())
        }
        (_, [dead]) if dead.liveness() == Liveness::Dead => Ok((*dead).clone()),
        _ => Err(ambiguous(typed, found)),
    }
}

/// Chooses the machine for `machine remove`. A stolen machine may well be running, so its label
/// must match no other.
pub fn target<'a>(fleet: &'a Fleet, typed: &str, is_stolen: bool) -> anyhow::Result<Target<'a>> {
    let found = matching(fleet, typed);
    let machine = only_one(fleet, typed, &found)?;
    let is_gone = !machine.serves() && machine.entry.is_some_and(|it| it.is_revoked && !it.is_node);
    match found.len() > 1 && (is_stolen || is_gone) {
        true => Err(ambiguous(typed, &found)),
        false => Ok(Target(machine)),
    }
}

/// Returns the servers of these machines. A failure domain selects only the servers in it.
fn disks<'a>(machines: &[Machine<'a>], typed: &str) -> Vec<&'a ServerStatus> {
    let of = |machine: &Machine<'a>| {
        let is_domain = machine.disks().any(|one| one.domain == typed)
            && machine.names().all(|name| name != typed);
        Vec::from_iter(machine.disks().filter(|one| !is_domain || one.domain == typed))
    };
    machines.iter().flat_map(of).collect()
}

fn names(servers: &[&ServerStatus]) -> Vec<String> {
    servers.iter().map(|one| one.name.clone()).collect()
}

/// Returns the server with this name, or the servers of all machines that match it.
fn fitting<'a>(fleet: &'a Fleet, typed: &str) -> anyhow::Result<Vec<&'a ServerStatus>> {
    let all = &fleet.status.servers;
    let found = match all.iter().find(|one| one.name == typed) {
        Some(server) => vec![server],
        None => disks(&matching(fleet, typed), typed),
    };
    ensure!(
        !found.is_empty(),
        "there is no server {typed}, and no machine of that name has one; there are {}",
        Vec::from_iter(all.iter().map(|one| format!("{} ({})", one.name, one.domain))).join(", ")
    );
    Ok(found)
}

/// Returns the servers that a query applies to.
pub(crate) fn servers(fleet: &Fleet, typed: &[String]) -> anyhow::Result<Vec<String>> {
    let mut found = BTreeSet::new();
    for name in typed {
        found.extend(names(&fitting(fleet, name)?));
    }
    Ok(found.into_iter().collect())
}

/// Like [`servers`], but also accepts monitors, and machines that have only monitors.
pub(crate) fn to_stop(fleet: &Fleet, typed: &[String]) -> anyhow::Result<Vec<String>> {
    let mut found = BTreeSet::new();
    for name in typed {
        if fleet.status.monitors.iter().any(|it| it.name == *name) {
            found.insert(name.clone());
            continue;
        }
        let alone = matching(fleet, name).into_iter().filter(|it| it.disks().next().is_none());
        let monitors = Vec::from_iter(alone.flat_map(|it| it.monitors).map(|it| it.name.clone()));
        match fitting(fleet, name) {
            Err(_) if !monitors.is_empty() => {}
            servers => found.extend(names(&servers?)),
        }
        found.extend(monitors);
    }
    Ok(found.into_iter().collect())
}

/// Chooses the servers that a command changes.
pub fn to_change(
    fleet: &Fleet,
    typed: &str,
    intent: Intent,
) -> anyhow::Result<Chosen<Vec<String>>> {
    let all = fitting(fleet, typed)?;
    if all[0].name == typed {
        return Ok(Chosen::new(names(&all), false));
    }
    let found = matching(fleet, typed);
    let is_in_domain = |machine: &&Machine<'_>| machine.disks().any(|one| one.domain == typed);
    let is_rack = found.iter().filter(is_in_domain).count() > 1
        && found.iter().flat_map(Machine::names).all(|name| name != typed);
    let is_up = |server: &ServerStatus| server.state == ServerState::Up;
    let mut chosen = match intent {
        _ if is_rack => all.clone(),
        Intent::Adjust => {
            let running = found.iter().filter(|one| one.servers.iter().any(|it| is_up(it)));
            ensure!(running.count() < 2, ambiguous(typed, &found));
            all.clone()
        }
        Intent::Drain | Intent::Remove => {
            let own = disks(&[only_one(fleet, typed, &found)?], typed);
            ensure!(!own.is_empty(), ambiguous(typed, &found));
            own
        }
    };
    let is_in_use = |server: &&ServerStatus| is_up(server) && server.duty != ServerDuty::Drain;
    if intent == Intent::Remove {
        if chosen.iter().any(|one| !is_up(one) && !one.is_lent()) {
            chosen.retain(|one| !is_in_use(one));
        }
        chosen.iter().try_for_each(|server| refuse_doubtful(&found, &server.name))?;
    }
    let spared = Vec::from_iter(all.into_iter().filter(|one| !chosen.contains(one)));
    let spared = (!spared.is_empty())
        .then(|| format!("kept {}; to include a server, name it", listed(&names(&spared))));
    Ok(Chosen { spared, ..Chosen::new(names(&chosen), chosen.iter().any(is_in_use)) })
}

fn refuse_doubtful(machines: &[Machine<'_>], member: &str) -> anyhow::Result<()> {
    ensure!(
        machines.iter().all(|machine| !machine.doubtful.contains(member)),
        "the monitors do not know for certain on which machine {member} is: if you mean it, name {member} itself"
    );
    Ok(())
}

/// Chooses the monitor that a command retires.
pub fn monitor<'a>(fleet: &'a Fleet, typed: &str) -> anyhow::Result<Chosen<&'a MonitorStatus>> {
    let all = &fleet.status.monitors;
    if let Some(monitor) = all.iter().find(|one| one.name == typed) {
        return Ok(Chosen::new(monitor, false));
    }
    let found = matching(fleet, typed);
    ensure!(
        found.iter().any(|machine| !machine.monitors.is_empty()),
        "there is no monitor {typed}, and no machine of that name has one; there are {}",
        Vec::from_iter(all.iter().map(|one| &*one.name)).join(", ")
    );
    let mut own = only_one(fleet, typed, &found)?.monitors;
    if own.iter().any(|one| one.state == ServerState::Down) {
        own.retain(|one| one.state == ServerState::Down);
    }
    match own[..] {
        [] => Err(ambiguous(typed, &found)),
        [one] => {
            refuse_doubtful(&found, &one.name)?;
            Ok(Chosen::new(one, one.state != ServerState::Down))
        }
        _ => bail!(
            "{typed} matches several monitors: name {}",
            any_of(&Vec::from_iter(own.iter().map(|one| &*one.name)))
        ),
    }
}

/// Returns the machines that match, or whose client has a mount on a host of that name.
fn matching_clients<'a>(fleet: &'a Fleet, typed: &str) -> anyhow::Result<Vec<Machine<'a>>> {
    let (found, mut all) = (matching(fleet, typed), fleet.machines());
    all.retain(|machine| {
        let is_found = found.iter().any(|one| one.id == machine.id);
        machine.entry.is_some() && (is_found || machine.mounts.iter().any(|it| it.host == typed))
    });
    ensure!(!all.is_empty(), "there is no client {typed}; `okapifs client list` shows all");
    Ok(all)
}

/// Returns the client whose permissions a command changes.
pub fn client<'a>(fleet: &'a Fleet, typed: &str) -> anyhow::Result<&'a str> {
    let found = matching_clients(fleet, typed)?;
    let valid =
        Vec::from_iter(found.iter().filter(|one| one.entry.is_some_and(|it| !it.is_revoked)));
    // A reinstalled machine has the name of its dead predecessor.
    let named = found.iter().find(|one| one.id == typed && one.liveness() != Liveness::Dead);
    match (named, &valid[..], &found[..]) {
        (Some(only), ..) | (None, &[only], _) | (None, _, [only]) => Ok(only.id),
        _ => Err(ambiguous(typed, &found)),
    }
}

/// Chooses the machine whose client a command revokes. A client's own name selects it, unless the
/// name also fits a dead machine that this one may have replaced.
pub fn client_to_revoke<'a>(fleet: &'a Fleet, typed: &str) -> anyhow::Result<Chosen<Machine<'a>>> {
    let found = matching_clients(fleet, typed)?;
    let is_dead = |machine: &Machine<'_>| machine.liveness() == Liveness::Dead;
    let machine = match found.iter().find(|one| one.id == typed) {
        Some(named) if is_dead(named) || !found.iter().any(is_dead) => named.clone(),
        Some(_) => return Err(ambiguous(typed, &found)),
        None => only_one(fleet, typed, &found)?,
    };
    // Success would suggest that the other machine is locked out.
    let is_revoked = machine.entry.is_some_and(|entry| entry.is_revoked);
    ensure!(!is_revoked || found.len() == 1, ambiguous(typed, &found));
    let is_exact = typed.trim_start_matches(ID_PREFIX) == machine.id && found.len() == 1;
    Ok(Chosen::new(machine, !is_exact))
}

/// Says why a new monitor on this machine would make the cluster depend on it, if it would.
/// `listen` may be the address of another host, to which the user will move the monitor's
/// directory.
pub fn crowding(fleet: &Fleet, listen: Option<&str>, replaced: Option<&str>) -> Option<String> {
    let machines = fleet.serving();
    let found = listen.map_or_else(|| machines.clone(), |address| matching(fleet, host(address)));
    let here = found.iter().find(|machine| machine.id == fleet.own_id)?;
    let others = Vec::from_iter(here.monitors.iter().map(|one| &*one.name));
    if machines.len() < 2 || others.is_empty() || replaced.is_some_and(|it| others.contains(&it)) {
        return None;
    }
    let total = fleet.status.monitors.len() + usize::from(replaced.is_none());
    let free = machines.iter().filter(|one| one.is_free_for_monitor());
    let free: Vec<&str> = free.map(|one| one.name).take(3).collect();
    let is_majority = 2 * (others.len() + 1) > total;
    let remedy = match free.as_slice() {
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

#[cfg(test)]
mod tests;

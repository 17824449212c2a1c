//! `okapifs up --listen HOST`: moves a single-machine cluster to addresses that other machines can
//! reach.
//!
//! `up` creates clusters that listen on loopback, so no other machine can join. To let the cluster
//! grow, every file that contains an address is rewritten while all processes are stopped, and they
//! are then restarted. The agent's file is changed first, and its listen address defines the node's
//! address. So after any interruption, the next `up` finds the members that still have the old
//! address and moves them.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};

use super::listen_checks::{self, IfUnavailable};
use super::stop;
use okapifs_config::address::NodeAddress;
use okapifs_config::node_dir::{AGENT, NodeDir};
use okapifs_config::reachability::{refuse_loopback, require_free_port};
use okapifs_config::{AgentFile, ConfigFile, MonitorFile, ServerFile};
use okapifs_protocol::wire::machines::host;
use okapifs_text::print;

/// An upper bound on the number of a node's members.
const PORTS_MAX: u32 = 1100;

/// The address at which a node should listen.
pub struct Target {
    address: NodeAddress,
    /// True if the user has just requested this address, so all members move to it. Otherwise only
    /// the members that other machines cannot reach are moved.
    is_asked: bool,
}

/// The kind of agent that was stopped in order to change the addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stopped {
    Nothing,
    Agent,
    /// An agent that systemd runs.
    OfSystemd,
}

/// A member whose configured address must change.
struct Move {
    name: String,
    to: String,
}

impl Target {
    /// Parses the requested address, and checks that other machines can reach this machine there.
    pub fn asked(text: &str) -> anyhow::Result<Self> {
        let address = listen_checks::node(text, IfUnavailable::Refuse)?;
        refuse_loopback(&address.monitor())?;
        ensure!(!address.monitor().ends_with(":0"), "other machines need fixed ports: omit :0");
        Ok(Self { address, is_asked: true })
    }

    /// Returns the current address of the node in `dir`, if other machines can reach it.
    pub(crate) fn of_node(dir: &NodeDir) -> Option<Self> {
        let address = NodeAddress::of_agent(&AgentFile::load(&dir.agent()).ok()?.listen).ok()?;
        (!address.is_loopback()).then_some(Self { address, is_asked: false })
    }

    fn is_met_by(&self, listen: &str) -> bool {
        let host = host(listen);
        let is_reached = || NodeAddress::parse(host).is_ok_and(|address| !address.is_loopback());
        host == self.address.host() || (!self.is_asked && is_reached())
    }
}

/// Moves every member that listens elsewhere to the target address. If any of them is running, the
/// whole node is stopped first.
pub(crate) fn settle(dir: &NodeDir, target: &Target) -> anyhow::Result<Stopped> {
    let own: BTreeSet<String> = listening(dir)?.into_iter().map(|(_, listen)| listen).collect();
    let (moves, host) = (moves(dir, target)?, target.address.host());
    for Move { name, to } in moves.iter().filter(|one| !own.contains(&one.to)) {
        require_free_port(to).with_context(|| name.clone())?;
    }
    let mut stopped = Stopped::Nothing;
    if moves.iter().any(|one| dir.process(&one.name).is_some()) {
        print::note(format_args!("stopping everything, and restarting it at {host}"));
        let had_agent = dir.process(AGENT).is_some();
        stopped = match stop::node(dir)? {
            true => Stopped::OfSystemd,
            false if had_agent => Stopped::Agent,
            false => Stopped::Nothing,
        };
    }
    apply(dir, moves)?;
    Ok(stopped)
}

/// Writes the new addresses into the configuration files.
fn apply(dir: &NodeDir, moves: impl IntoIterator<Item = Move>) -> anyhow::Result<()> {
    for Move { name, to } in moves {
        let home = dir.of(&name);
        if name == AGENT {
            AgentFile::update(&home, |file| file.listen = to)?;
        } else if home.join(MonitorFile::NAME).exists() {
            MonitorFile::update(&home, |file| file.listen = to)?;
        } else {
            ServerFile::update(&home, |file| file.listen = to)?;
        }
    }
    Ok(())
}

/// Returns the members that must move, the agent first. If the agent is already at its address,
/// other members may keep any port on that host.
fn moves(dir: &NodeDir, target: &Target) -> anyhow::Result<Vec<Move>> {
    let (address, members) = (&target.address, listening(dir)?);
    let is_there = members.iter().any(|(name, listen)| name == AGENT && *listen == address.agent());
    let (stay, go): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|(_, listen)| is_there && target.is_met_by(listen));
    let mut taken: BTreeSet<String> = stay.into_iter().map(|(_, listen)| listen).collect();
    taken.insert(address.agent());
    let (mut moves, mut further) = (Vec::new(), Vec::new());
    for (name, _) in go {
        let is_monitor = name.starts_with("monitor-");
        if is_monitor && taken.contains(&address.monitor()) {
            further.push(name);
            continue;
        }
        let to = match name.as_str() {
            AGENT => address.agent(),
            _ if is_monitor => address.monitor(),
            _ => next_in_row(address, &taken)?,
        };
        taken.insert(to.clone());
        moves.push(Move { name, to });
    }
    // Additional monitors get the ports that the servers left free.
    for name in further {
        let to = next_in_row(address, &taken)?;
        taken.insert(to.clone());
        moves.push(Move { name, to });
    }
    Ok(moves)
}

fn next_in_row(address: &NodeAddress, taken: &BTreeSet<String>) -> anyhow::Result<String> {
    let mut row = (1..PORTS_MAX).map(|number| address.server(number));
    row.find(|address| !taken.contains(address)).context("there are too many members here")
}

/// Returns each member's configured listen address. It omits members with unreadable files, which
/// cannot start until the file is fixed, and servers for which an administrator has set
/// `advertise`.
fn listening(dir: &NodeDir) -> anyhow::Result<Vec<(String, String)>> {
    let agent = AgentFile::load(&dir.agent()).map(|file| (AGENT.to_owned(), file.listen));
    let mut found: Vec<(String, String)> = agent.into_iter().collect();
    for name in dir.live_monitors()? {
        found.extend(MonitorFile::load(&dir.of(&name)).map(|file| (name, file.listen)));
    }
    for name in dir.live_servers()? {
        let file = ServerFile::load(&dir.of(&name)).ok().filter(|file| file.advertise.is_none());
        found.extend(file.map(|file| (name, file.listen)));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::super::create;
    use super::super::ports::ANY_PORT;
    use super::*;
    use okapifs_protocol::types::Width;

    fn cluster(root: &std::path::Path) -> NodeDir {
        let dir = NodeDir::new(&root.join("c")).expect("a path");
        let begun = create::begin(&dir, Width { data: 2, parity: 1 }, ANY_PORT).expect("begun");
        create::add_agent(&dir, ANY_PORT).expect("made");
        create::add_monitors(&dir, 2, ANY_PORT).expect("made");
        create::add_servers(&dir, 3, str::to_owned, |_| ANY_PORT.to_owned()).expect("made");
        begun.found(&dir, None).expect("made");
        dir
    }

    fn at(host: &str, is_asked: bool) -> Target {
        Target { address: NodeAddress::parse(host).expect("a place"), is_asked }
    }

    fn addresses(dir: &NodeDir) -> Vec<String> {
        listening(dir).expect("read").into_iter().map(|(_, listen)| listen).collect()
    }

    #[test]
    fn an_interrupted_address_change_is_completed_for_all_units() {
        // These addresses are reserved for documentation (RFC 5737).
        let ports = ["7003", "7001", "7006", "7002", "7004", "7005"];
        let expected = ports.map(|port| format!("192.0.2.1:{port}"));
        for moved in 0..=expected.len() {
            let temporary = tempfile::tempdir().expect("temporary directory");
            let dir = cluster(temporary.path());
            let all = moves(&dir, &at("192.0.2.1", true)).expect("planned");
            apply(&dir, all.into_iter().take(moved)).expect("written");
            // Without `--listen`, the move continues only if the agent has already moved.
            let target = at("192.0.2.1", moved == 0);
            settle(&dir, &target).expect("settled");
            assert_eq!(addresses(&dir), expected, "after {moved}");
            assert!(moves(&dir, &target).expect("planned").is_empty());
        }
    }

    #[test]
    fn a_hand_edited_address_stays_unless_a_move_is_requested() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = cluster(temporary.path());
        settle(&dir, &at("192.0.2.1", true)).expect("settled");
        let home = dir.of("server-2");
        let file = ServerFile::load(&home).expect("there");
        ServerFile { listen: "192.0.2.7:9000".to_owned(), ..file }.save(&home).expect("saved");
        assert!(moves(&dir, &at("192.0.2.1", false)).expect("planned").is_empty());
        settle(&dir, &at("192.0.2.9:8000", true)).expect("settled");
        assert!(addresses(&dir).iter().all(|listen| listen.starts_with("192.0.2.9:80")));
    }
}

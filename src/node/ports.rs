//! Assigns ports to the members of a single-machine cluster.
//!
//! Every member gets a port before any member starts, keeps that port, and knows the ports of all
//! the others. If another program took a port while the cluster was down, the member gets a new
//! one. Clusters on several machines do not do this: they use the addresses that their
//! administrators wrote into the configuration files.
//!
//! A member whose file cannot be read is skipped. It reports the error when it is started, and all
//! other members start normally.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::ops::Range;

use anyhow::Context;

use okapifs_agent::stages::Role;
use okapifs_config::address::NodeAddress;
use okapifs_config::node_dir::{AGENT, NodeDir};
use okapifs_config::{AgentFile, ClientFile, ConfigFile, MonitorFile, ServerFile};
use okapifs_protocol::wire::machines::host;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::ReservedPort;
use okapifs_text::print;
use okapifs_tools::admin::quorum::LocalMonitors;

/// The listen address of a process that has no port yet.
pub(crate) const ANY_PORT: &str = "127.0.0.1:0";

/// Ports below Linux's ephemeral range. Outgoing connections use the higher ports, so any program
/// may take a free one at any moment.
const QUIET_PORTS: Range<u64> = 10_000..32_768;
/// How many of these ports are tried.
const ATTEMPTS_MAX: usize = 100;
/// The maximum number of servers on a node.
const SERVERS_MAX: u32 = 1000;

fn free(host: &str, random: &dyn Random) -> anyhow::Result<ReservedPort> {
    let some = || QUIET_PORTS.start + random.u64() % (QUIET_PORTS.end - QUIET_PORTS.start);
    let quiet =
        (0..ATTEMPTS_MAX).find_map(|_| ReservedPort::new(&format!("{host}:{}", some())).ok());
    let any = || ReservedPort::new(&format!("{host}:0"));
    quiet.map_or_else(any, Ok).with_context(|| format!("there is no free port on {host}"))
}

/// Reserves the first port in the node's consecutive range that is neither assigned to a member nor
/// in use. The firewall is open for that range.
pub(crate) fn next_in_row(dir: &NodeDir, role: Role) -> anyhow::Result<ReservedPort> {
    let address = NodeAddress::of_agent(&AgentFile::load(&dir.agent())?.listen)?;
    // A member whose file cannot be read reports that itself.
    let (servers, monitors) = (dir.live_servers()?, dir.live_monitors()?);
    let of_servers = servers.iter().flat_map(|name| dir.load::<ServerFile>(name));
    let of_monitors = monitors.iter().flat_map(|name| dir.load::<MonitorFile>(name));
    let taken: Vec<String> =
        of_servers.map(|file| file.listen).chain(of_monitors.map(|file| file.listen)).collect();
    // Servers whose disks are not mounted have ports, too.
    let first = u32::try_from(servers.len())?.max(1) + 1;
    let after = (first..=SERVERS_MAX).map(|number| address.server(number));
    let is_untaken = |address: &String| !taken.contains(address);
    let usual = (role == Role::Monitor).then(|| address.monitor()).filter(is_untaken);
    let usual = usual.and_then(|usual| ReservedPort::again(&usual).ok());
    let found =
        usual.or_else(|| after.filter(is_untaken).find_map(|at| ReservedPort::new(&at).ok()));
    found.map_or_else(|| free(address.host(), &SystemRandom), Ok)
}

/// Assigns a port to every stopped member that has none, and writes the addresses into all
/// configuration files. The ports stay reserved while the result lives, so keep it until the
/// members listen.
pub(crate) fn settle(dir: &NodeDir) -> anyhow::Result<Vec<ReservedPort>> {
    settle_with(dir, &SystemRandom)
}

/// The reserved ports, by the names of their members.
type Chosen = BTreeMap<String, ReservedPort>;

fn settle_with(dir: &NodeDir, random: &dyn Random) -> anyhow::Result<Vec<ReservedPort>> {
    let mut chosen = Chosen::new();
    // The first pass reserves the ports that members keep, so that no new port is one of those.
    for random in [None, Some(random)] {
        settle_one::<AgentFile>(dir, AGENT, |file| &mut file.listen, random, &mut chosen)?;
        for name in dir.live_monitors()? {
            settle_one::<MonitorFile>(dir, &name, |file| &mut file.listen, random, &mut chosen)?;
        }
        for name in dir.servers()? {
            settle_one::<ServerFile>(dir, &name, |file| &mut file.listen, random, &mut chosen)?;
        }
    }
    tell_all(dir)?;
    Ok(chosen.into_values().collect())
}

/// Reserves a member's port. If it needs a new one, it gets that only with `random`.
fn settle_one<F: ConfigFile>(
    dir: &NodeDir,
    name: &str,
    listen_of: impl Fn(&mut F) -> &mut String,
    random: Option<&dyn Random>,
    chosen: &mut Chosen,
) -> anyhow::Result<()> {
    let home = &dir.of(name);
    // The member's disk may not be mounted.
    if chosen.contains_key(name) || dir.process(name).is_some() || !home.join(F::NAME).exists() {
        return Ok(());
    }
    let Ok(mut file) = F::load(home) else { return Ok(()) };
    let listen = listen_of(&mut file);
    let is_fixed = NodeAddress::parse(listen).is_ok_and(|address| !address.is_loopback());
    let has_port = !listen.ends_with(":0");
    if has_port {
        match ReservedPort::again(listen) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && !is_fixed => {}
            kept => {
                // If the port is unusable, the member itself gives the best error message.
                chosen.extend(kept.map(|port| (name.to_owned(), port)));
                return Ok(());
            }
        }
    }
    let Some(random) = random else { return Ok(()) };
    if has_port {
        print::note(format_args!("{listen} is taken by another program: {name} gets another port"));
    }
    let port = free(host(listen), random).with_context(|| format!("{name} cannot listen"))?;
    F::update(home, |file| *listen_of(file) = port.address().to_owned())?;
    chosen.insert(name.to_owned(), port);
    Ok(())
}

/// Writes the monitors' addresses into every file, and the agent's address into the monitors'
/// files.
fn tell_all(dir: &NodeDir) -> anyhow::Result<()> {
    let agent = AgentFile::load(&dir.agent()).map(|file| file.listen).ok();
    let names = dir.live_monitors()?;
    let files = names.iter().filter_map(|name| MonitorFile::load(&dir.of(name)).ok());
    let here: Vec<String> = files.map(|file| file.listen).collect();
    // The addresses of lost monitors stay, to show what is missing.
    let are_known = here.len() == names.len() && !LocalMonitors::of(dir).are_mostly_gone();
    let mut hosts: Vec<_> = here.iter().map(|address| host(address)).collect();
    hosts.push(host(ANY_PORT));
    // Monitors on other machines stay in the list; the agent keeps their addresses up to date.
    let merged = |known: &[String]| {
        let is_elsewhere = |address: &&String| !are_known || !hosts.contains(&host(address));
        let others = known.iter().filter(|address| !here.contains(address));
        here.iter().chain(others.filter(is_elsewhere)).cloned().collect::<Vec<String>>()
    };
    for name in names {
        change(&dir.of(&name), |file: &mut MonitorFile| {
            file.monitors = merged(&file.monitors);
            file.monitors.retain(|address| *address != file.listen);
            file.agent = agent.clone().or(file.agent.take());
        })?;
    }
    for name in dir.servers()? {
        change(&dir.of(&name), |file: &mut ServerFile| file.monitors = merged(&file.monitors))?;
    }
    if let Err(error) = ClientFile::load(&dir.client()) {
        // The file holds only the monitors' addresses, which are known here.
        print::note(format_args!("{error:#}: writing it again"));
        return ClientFile { monitors: here }.save(&dir.client());
    }
    change(&dir.client(), |file: &mut ClientFile| file.monitors = merged(&file.monitors))
}

/// Applies `change` to a file. An unreadable or unchanged file is skipped, without waiting for the
/// directory's lock.
fn change<F: ConfigFile + Clone + PartialEq>(
    home: &std::path::Path,
    change: impl Fn(&mut F),
) -> anyhow::Result<()> {
    let Ok(before) = F::load(home) else { return Ok(()) };
    let mut file = before.clone();
    change(&mut file);
    if file == before { Ok(()) } else { F::update(home, change) }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::super::create;
    use super::*;
    use okapifs_config::edit::learn_addresses;
    use okapifs_protocol::types::Width;

    /// Always draws the port of this address.
    struct Unlucky(String);

    impl Random for Unlucky {
        fn fill(&self, bytes: &mut [u8]) {
            let port: u64 = self.0.rsplit_once(':').unwrap().1.parse().unwrap();
            bytes.copy_from_slice(&(port - QUIET_PORTS.start).to_le_bytes());
        }
    }

    #[test]
    fn an_unchanged_file_needs_no_lock() {
        let home = tempfile::tempdir().unwrap();
        let monitors = vec![ANY_PORT.to_owned()];
        ClientFile { monitors: monitors.clone() }.save(home.path()).unwrap();
        let lock = std::fs::File::open(home.path()).unwrap();
        lock.lock().unwrap();
        let (tell, told) = std::sync::mpsc::channel();
        let dir = home.path().to_owned();
        std::thread::spawn(move || {
            change(&dir, |_: &mut ClientFile| {}).unwrap();
            tell.send(learn_addresses(&dir.join(ClientFile::NAME), "monitors", &monitors).unwrap())
        });
        assert_eq!(told.recv_timeout(std::time::Duration::from_secs(30)), Ok(false));
    }

    /// A new monitor records its ID while `up` writes the other monitors' addresses.
    #[test]
    fn concurrent_changes_to_one_file_are_all_kept() {
        let home = tempfile::tempdir().unwrap();
        MonitorFile::new(ANY_PORT.to_owned(), Vec::new()).save(home.path()).unwrap();
        std::thread::scope(|scope| {
            for _ in 0..16 {
                let count = |file: &mut MonitorFile| *file.id.get_or_insert(0) += 1;
                let home = home.path();
                scope.spawn(move || change(home, count).unwrap());
            }
        });
        assert_eq!(MonitorFile::load(home.path()).unwrap().id, Some(16));
    }

    #[test]
    fn each_unit_gets_a_port_keeps_it_and_knows_the_monitors() {
        let temporary = tempfile::tempdir().expect("temporary directory");
        let dir = NodeDir::new(&temporary.path().join("c")).expect("a path");
        let begun = create::begin(&dir, Width { data: 2, parity: 1 }, ANY_PORT).expect("begun");
        create::add_agent(&dir, ANY_PORT).expect("made");
        create::add_monitors(&dir, 3, ANY_PORT).expect("made");
        create::add_servers(&dir, 2, str::to_owned, |_| ANY_PORT.to_owned()).expect("made");
        begun.found(&dir, None).expect("made");
        drop(settle(&dir).expect("settled"));

        let monitor = |name: &str| MonitorFile::load(&dir.of(name)).expect("there");
        let (first, second) = (monitor("monitor-1"), monitor("monitor-2"));
        let all = ClientFile::load(&dir.client()).expect("there").monitors;
        assert_eq!(all.len(), 3);
        assert!(all.iter().all(|address| !address.ends_with(":0")), "{all:?}");
        assert_eq!(first.monitors.len(), 2);
        assert!(second.monitors.contains(&first.listen) && second.new_cluster.is_none());
        assert!(first.agent.is_some_and(|agent| !agent.ends_with(":0")));
        let server = ServerFile::load(&dir.of("server-2")).expect("there");
        assert_eq!(server.monitors, all);

        drop(settle(&dir).expect("settled"));
        assert_eq!(ClientFile::load(&dir.client()).expect("there").monitors, all, "they are kept");
        let taken = TcpListener::bind(&first.listen).expect("it is free");
        drop(settle_with(&dir, &Unlucky(monitor("monitor-3").listen)).expect("settled"));
        let moved = monitor("monitor-1").listen;
        assert_ne!(moved, first.listen);
        assert!(monitor("monitor-3").monitors.contains(&moved), "the others know");
        drop(taken);
    }
}

//! Prepares a node's directory for [`okapifs_tools::recover`], and makes the new monitor part of the
//! node.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::disks::{self, DiskServer};
use super::{create, new_server, ports, rejoin, stop, systemd};
use okapifs_agent::stages::Role as UnitRole;
use okapifs_config::address::NodeAddress;
use okapifs_config::node_dir::{NodeDir, make_dir, make_private_dir};
use okapifs_config::{AgentFile, ClientFile, ConfigFile, MonitorFile, ServerFile, find};
use okapifs_monitor::founding::MemberKey;
use okapifs_monitor::namespace;
use okapifs_monitor::store::disk::DiskStore;
use okapifs_protocol::crypto::{self, Authority, Credentials, Identity, Role};
use okapifs_protocol::types::SignedNotice;
use okapifs_protocol::wire::machines::host;
use okapifs_protocol::wire::trust::monitor_name;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::net::credentials;
use okapifs_runtime::net::recovery;
use okapifs_runtime::random::SystemRandom;
use okapifs_runtime::system::files::{PUBLIC, sync_dir, write_atomic};
use okapifs_runtime::system::lock::DirLock;
use okapifs_runtime::system::node;
use okapifs_text::{file, print};
use okapifs_tools::admin::agent_link::AgentLink;
use okapifs_tools::recover::{self, Census, Founder, Local, OpenStore, Plan, RecoverError, Site};

/// The directory in which the new monitor is built.
const UNFINISHED: &str = "recovering";
/// The file with the number of the last backed-up change under a lost authority, in decimal.
const AUTHORITY_REPLACED: &str = "authority-replaced";

/// How long a monitor may take to answer, and to exit once it is retired.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A recovery on this machine.
pub struct Recovery {
    dir: NodeDir,
    /// The servers from `--disk` that the node does not have yet.
    disks: Vec<DiskServer>,
    address: NodeAddress,
    site: Site,
    /// A member's credentials, if the key of their authority is lost and a new one takes over.
    orphaned: Option<Credentials>,
}

/// The operator's choices and confirmations.
pub struct Decision<'a> {
    pub from: Option<&'a str>,
    pub accepts_older: bool,
    /// The machines that the operator has confirmed as silent, including the lost ones.
    pub silent: Vec<String>,
    /// The machines and servers whose disks will not return.
    pub lost: &'a [String],
}

impl Recovery {
    /// Reads the node's directory and the disks, and finds the authority. Changes nothing.
    pub async fn open(
        dir: NodeDir,
        given: &[PathBuf],
        ca: Option<&Path>,
        listen: Option<NodeAddress>,
    ) -> anyhow::Result<Self> {
        let disks = new_disks(&dir, given)?;
        let (monitors, mut servers) = locals(&dir)?;
        for server in &disks {
            let (name, home) = (server.name().to_owned(), server.home.clone());
            servers.push(Local { name, address: ServerFile::load(&home)?.listen, home });
        }
        let homes = [dir.client(), dir.agent()]
            .into_iter()
            .chain(servers.iter().chain(&monitors).map(|one| one.home.clone()));
        let members = Vec::from_iter(homes.flat_map(|home| find::credentials(&home)));
        let Some(member) = members.first() else {
            bail!(
                "{} holds no cluster: name the node's directory, or give the data disks with --disk if that directory is lost",
                dir.root().display()
            );
        };
        let cluster = member.identity().cluster;
        if let Some(other) = members.iter().find(|other| other.identity().cluster != cluster) {
            bail!(
                "{} and {} belong to different clusters: give only the disks of one",
                member.identity(),
                other.identity()
            );
        }

        let open_store: OpenStore = Arc::new(|home| {
            Ok(Arc::new(DiskStore::open_with(&home.join("store"), namespace::SMALL)?))
        });
        let now = SystemClock::new().now();
        let found = find_authority(&dir, ca, (&monitors, &open_store), member).await?;
        let orphaned = found.is_none().then(|| member.clone());
        let authority = found.map_or_else(|| Authority::create(cluster, now), Ok)?;
        let site = Site {
            credentials: recover::operator(&authority, now)?,
            authority,
            addresses: configured_addresses(&dir, &servers),
            notices: members.iter().filter_map(Credentials::recovery).collect(),
            monitors,
            servers,
            open_store,
        };
        let address = match (AgentFile::load(&dir.agent()), listen) {
            (Ok(agent), _) => NodeAddress::of_agent(&agent.listen)?,
            (Err(_), Some(listen)) => listen,
            (Err(_), None) => former_address(&site.servers),
        };
        Ok(Self { dir, disks, address, site, orphaned })
    }

    pub fn makes_authority(&self) -> bool {
        self.orphaned.is_some()
    }

    /// Returns true if this run, or an earlier run of the same recovery, replaces the authority. A
    /// recovery lasts until its final step lets the servers delete their old backups.
    pub fn has_new_authority(&self, census: &Census) -> anyhow::Result<bool> {
        let path = self.dir.of(AUTHORITY_REPLACED);
        if self.makes_authority() || !path.exists() {
            return Ok(self.makes_authority());
        }
        let last: u64 = file::read(&path)?
            .trim()
            .parse()
            .with_context(|| format!("{} is damaged: delete it", path.display()))?;
        Ok(census
            .sources
            .iter()
            .filter_map(|source| source.backup_state())
            .any(|state| state.0 <= last))
    }

    pub async fn census(&self) -> anyhow::Result<Census> {
        let census = Census::take(&self.site).await?;
        let Some(member) = &self.orphaned else { return Ok(census) };
        // Without the old authority no member answers the census, so the monitors are only pinged.
        let mut monitors = Vec::from_iter(
            self.site
                .addresses
                .iter()
                .filter(|(role, _)| *role == Role::Monitor)
                .map(|(_, at)| at.clone()),
        );
        for source in &census.sources {
            monitors.extend(source.monitors()?);
        }
        let pings = monitors.iter().map(|address| {
            recovery::compare(member, (Role::Monitor, address), None, ANSWER_TIMEOUT)
        });
        let answers = futures::future::join_all(pings).await;
        if let Some((address, _)) = monitors.iter().zip(answers).find(|(_, answer)| answer.is_ok())
        {
            bail!(
                "a monitor still answers at {address}. If `okapifs status` works there, this machine only has to join again (okapifs join HOST TOKEN --disk DIR). Otherwise run `okapifs recover` there, because that monitor has the cluster's certificate authority"
            );
        }
        Ok(census)
    }

    pub fn plan<'a>(
        &self,
        census: &'a Census,
        from: Option<&str>,
    ) -> Result<Plan<'a>, RecoverError> {
        let local =
            self.site.monitors.iter().chain(&self.site.servers).map(|one| host(&one.address));
        Plan::new(census, from, &Vec::from_iter(local.chain([self.address.host()])))
    }

    /// Fails if the plan risks more than the operator has accepted.
    fn plan_within<'a>(
        &self,
        census: &'a Census,
        decision: &Decision<'_>,
    ) -> anyhow::Result<Plan<'a>> {
        let plan = self.plan(census, decision.from)?;
        let is_named = |machine: &recover::SilentMachine| {
            decision.silent.iter().any(|name| machine.is_called(name))
        };
        // A machine with nothing but a monitor falls silent when that monitor is retired.
        let has_server =
            |host: &str| plan.absent.values().any(|one| one.host == host && one.server.is_some());
        let are_named =
            plan.silent.iter().all(|machine| is_named(machine) || !has_server(&machine.host));
        ensure!(are_named && (decision.accepts_older || !plan.is_older()), RecoverError::Changed);
        Ok(plan)
    }

    /// Retires the old monitors and creates the new one. Returns its name and its address.
    pub async fn carry_out(
        &self,
        first: Census,
        decision: &Decision<'_>,
        progress: &(dyn Fn(u64, Option<u64>) + Sync),
    ) -> anyhow::Result<(String, String)> {
        let (dir, site) = (&self.dir, &self.site);
        self.plan_within(&first, decision)?;
        make_dir(dir.root(), 0o755)?;
        let _lock = dir.lock()?;
        let listen = self.monitor_address()?;
        self.furnish(&first, &listen)?;
        let cluster = site.credentials.identity().cluster;
        let notice = first.notice((cluster, &listen), site.credentials.now(), &SystemRandom)?;
        let signed = site.authority.sign_notice(notice)?;
        let neighbours = self.enlist(&signed)?;
        recover::retire(site, &first, &signed).await;
        drop(first);
        self.stop_monitors()?;

        let census = Census::take(site).await?;
        let plan = self.plan_within(&census, decision)?;
        let name = self.monitor_name(&census)?;
        let home = dir.of(UNFINISHED);
        if home.exists() {
            fs::remove_dir_all(&home)
                .with_context(|| format!("{} cannot be removed", home.display()))?;
        }
        make_private_dir(&home)?;
        let lost = decision.lost.iter().flat_map(|name| plan.servers_called(name)).collect();
        let founder = Founder { name: &name, home: &home, neighbours: &neighbours, lost, progress };
        let id = recover::found(site, (&census, &plan), &signed, founder).await?;
        // The administrator's settings carry over from a monitor that has survived here.
        let old = site
            .monitors
            .iter()
            .find_map(|old| MonitorFile::load(&old.home).ok())
            .unwrap_or_default();
        let (id, agent) = (Some(id.0), Some(AgentFile::load(&dir.agent())?.listen));
        MonitorFile {
            id,
            listen: listen.clone(),
            monitors: Vec::new(),
            agent,
            removed: false,
            new_cluster: None,
            ..old
        }
        .save(&home)?;
        fs::rename(&home, dir.of(&name))
            .with_context(|| format!("{} cannot be renamed", home.display()))?;
        sync_dir(dir.root())?;
        Ok((name, listen))
    }

    /// Has the agent start the new monitor, or says how to start the agent.
    pub async fn start(&self) {
        let refresh = async {
            let Some(agent) = AgentLink::connect(&self.dir).await? else { return Ok(false) };
            agent.refresh().await.map(|()| true)
        };
        let root = self.dir.root();
        match refresh.await {
            Ok(true) => print::line("the agent starts it"),
            Ok(false) if self.dir.exists() && root != Path::new(find::NODE_DIR) => {
                print::line(format_args!("next: okapifs up {}", root.display()));
            }
            Ok(false) => systemd::start_or_say(root, true),
            Err(error) => print::line(format_args!(
                "next: restart the agent of {}, because {error:#}",
                root.display()
            )),
        }
    }

    /// Prefers an address at which the other machines look for a monitor already.
    fn monitor_address(&self) -> anyhow::Result<String> {
        let known = self
            .site
            .addresses
            .iter()
            .filter(|(role, _)| *role == Role::Monitor)
            .map(|(_, address)| address);
        let mut known = self.site.monitors.iter().map(|monitor| &monitor.address).chain(known);
        match known.find(|address| host(address) == self.address.host()) {
            Some(address) if self.dir.has_agent() => Ok(address.clone()),
            None if self.dir.has_agent() => {
                Ok(ports::next_in_row(&self.dir, UnitRole::Monitor)?.address().to_owned())
            }
            _ => Ok(self.address.monitor()),
        }
    }

    /// Gives the node what it lacks: the new authority, a client, the servers on the disks, and an
    /// agent.
    fn furnish(&self, census: &Census, monitor: &str) -> anyhow::Result<()> {
        let (dir, authority) = (&self.dir, &self.site.authority);
        if self.makes_authority() {
            if dir.has_agent() {
                stop::node(dir)?;
            }
            // This comes first, because a later run finds the new authority like any other.
            let last = census.sources.iter().filter_map(|source| source.backup_state()).max();
            let line = format!("{}\n", last.map_or(0, |state| state.0));
            write_atomic(&dir.of(AUTHORITY_REPLACED), line.as_bytes(), PUBLIC)?;
            create::save_authority(&dir.ca(), authority)?;
        }
        if !dir.has_agent() {
            let host = Identity::name_like(&node().context("this machine has no name")?.host);
            let name = free_name(&host, |name| {
                Ok(census.is_taken(Role::Client, name)? || census.is_taken(Role::Agent, name)?)
            })?;
            create::issue(authority, &dir.client(), Role::Client, &name)?;
            create::issue(authority, &dir.agent(), Role::Agent, &name)?;
        }
        let known = ClientFile::load(&dir.client()).map(|file| file.monitors).unwrap_or_default();
        ClientFile { monitors: preferring(monitor, known) }.save(&dir.client())?;
        let first = u32::try_from(dir.live_servers()?.len())? + 1;
        for (server, number) in self.disks.iter().zip(first..) {
            server.attach(dir, self.address.server(number), Vec::new())?;
        }
        if !dir.has_agent() {
            AgentFile::new(self.address.agent()).save(&dir.agent())?;
        }
        Ok(())
    }

    /// Has this machine's members follow the notice, and returns all but the monitors. The client
    /// comes first, so that a later attempt knows of this one before any server does.
    fn enlist(&self, signed: &SignedNotice) -> anyhow::Result<Vec<MemberKey>> {
        let (dir, authority) = (&self.dir, &self.site.authority);
        let servers = Vec::from_iter(new_server::there(dir)?.iter().map(|name| dir.of(name)));
        let mut members = Vec::new();
        for home in [dir.client(), dir.agent()].iter().chain(&servers) {
            let member = find::credentials(home)?;
            let Identity { role, name, .. } = member.identity().clone();
            if member.authority() != self.site.credentials.authority() {
                let request = crypto::Request::from_der(&member.request()?)?;
                let certificate = authority.sign(&request, role, &name, member.now())?;
                credentials::recertify(&home.join("tls"), authority.cert_pem(), &certificate)?;
            }
            recovery::adopt(&find::credentials(home)?, signed)?;
            members.push(MemberKey { role, name, key: member.key_hash() });
        }
        for home in &servers {
            ServerFile::update(home, |file| {
                file.monitors = preferring(&signed.notice.monitor, file.monitors.clone());
            })?;
        }
        rejoin::retire_monitors(dir)?;
        Ok(members)
    }

    /// Waits until this machine's old monitors have exited, so that their directories can be read.
    fn stop_monitors(&self) -> anyhow::Result<()> {
        let mut monitors = self.dir.running();
        monitors.retain(|(unit, _)| unit.role == UnitRole::Monitor);
        stop::units(&self.dir, monitors)?;
        let since = Instant::now();
        for monitor in &self.site.monitors {
            while let Err(error) = DirLock::take(&monitor.home) {
                ensure!(since.elapsed() < EXIT_TIMEOUT, error);
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        Ok(())
    }

    fn monitor_name(&self, census: &Census) -> anyhow::Result<String> {
        let is_taken = |name: &str| {
            Ok(self.dir.of(name).symlink_metadata().is_ok()
                || census.is_taken(Role::Monitor, name)?)
        };
        match self.dir.exists() {
            true => free_name("monitor", |name| Ok(name == "monitor" || is_taken(name)?)),
            false => free_name(
                &monitor_name(&find::credentials(&self.dir.agent())?.identity().name),
                is_taken,
            ),
        }
    }
}

/// Puts the new monitor's address first. The others stay, because a later attempt finds the other
/// machines through them.
fn preferring(monitor: &str, known: Vec<String>) -> Vec<String> {
    let others = known.into_iter().filter(|other| other != monitor);
    std::iter::once(monitor.to_owned()).chain(others).collect()
}

/// Returns `wanted`, or else the first free one of `wanted-2`, `wanted-3` and so on.
fn free_name(
    wanted: &str,
    is_taken: impl Fn(&str) -> anyhow::Result<bool>,
) -> anyhow::Result<String> {
    let (mut name, mut number) = (wanted.to_owned(), 1);
    while is_taken(&name)? {
        number += 1;
        name = format!("{wanted}-{number}");
    }
    Ok(name)
}

fn new_disks(dir: &NodeDir, given: &[PathBuf]) -> anyhow::Result<Vec<DiskServer>> {
    let mut all: Vec<DiskServer> = Vec::new();
    for disk in given {
        let found = disks::servers_on(disk)?;
        ensure!(
            !found.is_empty(),
            "{} holds no server's directory (server-*): mount the disk, and give the directory that `init`, `join` or `server add` got with --disk",
            disk.display()
        );
        for server in found.into_iter().filter(|server| !server.is_in(dir)) {
            let home = server.home.display();
            ensure!(
                !server.is_running(),
                "the server in {home} is running: stop it, or run this command for its own node"
            );
            ensure!(
                all.iter().all(|other| other.name() != server.name()),
                "{} is given twice: leave out {home}",
                server.name()
            );
            all.push(server);
        }
    }
    Ok(all)
}

/// Returns the node's monitors, including retired ones, and its servers.
fn locals(dir: &NodeDir) -> anyhow::Result<(Vec<Local>, Vec<Local>)> {
    if !dir.root().exists() {
        return Ok((Vec::new(), Vec::new()));
    }
    let local = |name: String, listen: fn(&Path) -> anyhow::Result<String>| {
        let home = dir.of(&name);
        Some(Local { address: listen(&home).ok()?, name, home })
    };
    let monitors = dir
        .monitors()?
        .into_iter()
        .filter_map(|name| local(name, |home| Ok(MonitorFile::load(home)?.listen)));
    let servers = dir
        .live_servers()?
        .into_iter()
        .filter_map(|name| local(name, |home| Ok(ServerFile::load(home)?.listen)));
    Ok((monitors.collect(), servers.collect()))
}

/// Returns the authority that issued the member's certificate, if its key can be found.
async fn find_authority(
    dir: &NodeDir,
    ca: Option<&Path>,
    (monitors, open_store): (&[Local], &OpenStore),
    member: &Credentials,
) -> anyhow::Result<Option<Authority>> {
    let is_ours = |authority: &Authority| {
        authority.fingerprint().is_ok_and(|found| found == member.authority())
    };
    if let Some(ca) = ca {
        let authority = create::read_authority(ca)?;
        ensure!(
            is_ours(&authority),
            "{} is not the certificate authority of this cluster: give its `ca` directory, or leave out --ca",
            ca.display()
        );
        return Ok(Some(authority));
    }
    let mut found = create::read_authority(&dir.ca()).ok().filter(is_ours);
    for monitor in monitors {
        if found.is_none() {
            found = recover::authority_of(monitor, open_store).await.filter(is_ours);
        }
    }
    Ok(found)
}

/// Returns the monitors that this machine's files name, and the servers that usually run beside
/// them.
fn configured_addresses(dir: &NodeDir, servers: &[Local]) -> Vec<(Role, String)> {
    let mut monitors =
        ClientFile::load(&dir.client()).map(|file| file.monitors).unwrap_or_default();
    monitors.extend(
        servers
            .iter()
            .flat_map(|server| ServerFile::load(&server.home))
            .flat_map(|file| file.monitors),
    );
    let beside = monitors.iter().flat_map(|monitor| NodeAddress::parse(monitor));
    let beside =
        beside.filter(|node| !servers.iter().any(|server| host(&server.address) == node.host()));
    let beside = Vec::from_iter(beside.map(|node| (Role::Server, node.server(1))));
    monitors.into_iter().map(|address| (Role::Monitor, address)).chain(beside).collect()
}

/// Returns the node's address from before it was reinstalled, if this machine still has that host.
fn former_address(servers: &[Local]) -> NodeAddress {
    let mut former = servers.iter().flat_map(|server| NodeAddress::parse(host(&server.address)));
    former
        .find(|address| std::net::TcpListener::bind(format!("{}:0", address.host())).is_ok())
        .unwrap_or_else(NodeAddress::here)
}

//! The simulated cluster: one machine for each monitor, server and mount, and their processes.
//!
//! Configuration files, keys and lock files are real, in the working directory. Each monitor's
//! machine also runs a janitor. Like an agent, a [`Host`] restarts a process that exits.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::ensure;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use super::checker::Checker;
use super::checks::{self, eventually};
use super::crash::{Kept, Thread};
use super::durability;
use super::handover::Serving;
use super::kernel::SimKernel;
use super::mount_setup::MountSetup;
use super::store::SimStore;
use okapifs_agent::daemon::Daemon;
use okapifs_client::journal::Journal;
use okapifs_client::{self as client, Fs, janitor};
use okapifs_config::node_dir::{NodeDir, make_dir};
use okapifs_config::{ClientFile, ConfigFile, MonitorFile, ServerFile, find};
use okapifs_monitor as monitor;
use okapifs_monitor::RunError;
use okapifs_monitor::counted::CountedStore;
use okapifs_monitor::namespace::query;
use okapifs_monitor::raft::offline;
use okapifs_monitor::store::{Read, Store};
use okapifs_node::{create, run_monitor, run_server};
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::types::{Ino, SessionId, StripeId, StripeRecord, Width};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::sim::disk::SimDisk;
use okapifs_runtime::sim::marks::{LEADS, NAME_LOST};
use okapifs_runtime::sim::process::{Machine, Process};
use okapifs_runtime::sim::{DiskErrors, world};
use okapifs_runtime::sometimes;
use okapifs_server as server;
use okapifs_tools::admin::{Admin, payload};

const RESTART_DELAY: Duration = Duration::from_millis(500);

const DAEMON_START: Duration = Duration::from_millis(20);

/// The machines of a cluster, and the settings of its root volume.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Shape {
    pub(super) monitors: u16,
    pub(super) servers: u16,
    /// Further servers, which are switched off until [`Host::end_outage`].
    pub(super) spare_servers: u16,
    /// How many more main servers each of the first failure domains has. Like a fast server, each
    /// has its own simulated machine, so that it can fail alone.
    #[serde(default)]
    pub(super) extra_servers: [u16; 3],
    pub(super) fast: FastServers,
    /// If false, no janitor runs until [`Cluster::start_janitors`].
    pub(super) has_janitor: bool,
    pub(super) mounts: u16,
    pub(super) data: u8,
    pub(super) parity: u8,
    pub(super) is_encrypted: bool,
    /// Programs only read on the last mount.
    pub(super) has_reader: bool,
    /// Programs change and lock each file from one mount only, so an outage must cost nothing.
    #[serde(default)]
    pub(super) avoids_conflicts: bool,
    /// The monitors hold the cluster at this level until each of them is upgraded.
    pub(super) held_level: Option<u32>,
    /// Each monitor has the address of the server with its number, so the two count as one machine.
    #[serde(default)]
    pub(super) shares_addresses: bool,
}

pub(super) struct Cluster {
    pub(super) shape: Shape,
    pub(super) dir: NodeDir,
    /// An administrator on the machine on which the test runs.
    pub(super) admin: Admin,
    pub(super) hosts: Vec<Arc<Host>>,
    /// When the latest fault began.
    pub(super) last_fault: Mutex<Option<tokio::time::Instant>>,
    /// Opens the data that mounts have parked.
    pub(super) master_key: Mutex<Option<MasterKey>>,
}

/// A machine, and the processes that it should run.
pub(super) struct Host {
    pub(super) machine: Arc<Machine>,
    dir: NodeDir,
    pub(super) state: Mutex<HostState>,
}

#[derive(Default)]
pub(super) struct HostState {
    pub(super) processes: Vec<Arc<Process>>,
    /// How many faults keep the machine's processes from running.
    outages: u32,
    /// A disk has returned an error, so its process may exit.
    pub(super) has_disk_failed: bool,
    pub(super) has_started_with_errors: bool,
    pub(super) has_rotted: bool,
    pub(super) has_been_full: bool,
    lacks_janitor: bool,
    /// An administrator removes the machine's server or monitor, so its process may exit.
    pub(super) is_leaving: bool,
    pub(super) store: Arc<SimStore>,
    /// The same store as the running monitor sees it, with its counts.
    pub(super) counted: Option<Arc<CountedStore>>,
    /// The newest state that a crash took from the store.
    lost_state: Option<Box<dyn Read + Send>>,
    pub(super) mount: Option<Mount>,
    /// Without a setup, a mount has no options and uses the administrator's certificate.
    pub(super) setup: Option<MountSetup>,
    /// A fault has made the machine's client read-only, and its mount may still believe that.
    pub(super) may_be_read_only: bool,
}

/// One kernel connection. `process` is its keeper, which outlives its daemons.
#[derive(Clone)]
pub(super) struct Mount {
    pub(super) process: Arc<Process>,
    pub(super) serving: Arc<Serving>,
    pub(super) first_session: SessionId,
    /// How many names the earlier mounts of its machine have lost.
    names_lost_before: u64,
    pub(super) setup: MountSetup,
}

/// Each fast server has its own simulated machine, so that it can fail alone. It shares its failure
/// domain with a main server, if one is left.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct FastServers {
    pub(super) count: u16,
    pub(super) capacity_bytes: u64,
    pub(super) packs_bytes: u64,
}

impl FastServers {
    pub(super) const fn roomy(count: u16) -> Self {
        Self { count, capacity_bytes: 1 << 30, packs_bytes: 1 << 30 }
    }
}

impl Shape {
    pub(super) const SMALL: Self = Self {
        monitors: 1,
        servers: 3,
        spare_servers: 0,
        extra_servers: [0; 3],
        fast: FastServers::roomy(0),
        has_janitor: true,
        mounts: 2,
        data: 2,
        parity: 1,
        is_encrypted: false,
        has_reader: false,
        avoids_conflicts: false,
        held_level: None,
        shares_addresses: false,
    };

    /// The names of all machines.
    pub(super) fn machines(self) -> Vec<String> {
        let servers = self.main_count() + self.fast.count;
        let roles = [("monitor", self.monitors), ("server", servers), ("mount", self.mounts)];
        let named =
            |(role, count): (&'static str, u16)| (1..=count).map(move |n| format!("{role}-{n}"));
        roles.into_iter().flat_map(named).collect()
    }

    /// The names of the machines with this role.
    pub(super) fn all(self, role: &str) -> Vec<String> {
        self.machines().into_iter().filter(|name| name.starts_with(role)).collect()
    }

    pub(super) fn main_count(self) -> u16 {
        self.servers + self.spare_servers + self.extra_servers.iter().sum::<u16>()
    }

    /// The servers of each failure domain.
    pub(super) fn domains(self) -> Vec<Vec<String>> {
        let (mut main, mut fast) =
            (self.main_servers().into_iter(), self.fast_servers().into_iter());
        let first = main.by_ref().take((self.servers + self.spare_servers).into());
        let mut domains = Vec::from_iter(first.map(|name| vec![name]));
        for (domain, extra) in domains.iter_mut().zip(self.extra_servers) {
            domain.extend(main.by_ref().take(extra.into()));
        }
        domains.iter_mut().for_each(|domain| domain.extend(fast.next()));
        domains.extend(main.chain(fast).map(|name| vec![name]));
        domains
    }

    /// Returns true if every stripe gets its parity while one failure domain is full.
    pub(super) fn can_spare_space(self) -> bool {
        self.servers > u16::from(self.parity) + 1
    }

    /// The name of the mount on which programs only read, if there is one.
    pub(super) fn reader(self) -> Option<String> {
        self.has_reader.then(|| format!("mount-{}", self.mounts))
    }

    /// Writes the directories of all members.
    fn configure(self, dir: &NodeDir, hosts: &[Arc<Host>]) -> anyhow::Result<()> {
        let (monitors, servers) = hosts.split_at(self.monitors.into());
        let addresses = Vec::from_iter(monitors.iter().map(|host| host.address()));
        let begun =
            create::begin(dir, Width { data: self.data, parity: self.parity }, &addresses[0])?;
        ClientFile { monitors: addresses.clone() }.save(&dir.client())?;
        create::add_monitors(dir, self.monitors.into(), &addresses[0])?;
        for host in monitors {
            let home = dir.of(&host.machine.name);
            let mut file = MonitorFile {
                listen: host.address(),
                hold_level: self.held_level,
                ..MonitorFile::load(&home)?
            };
            file.monitors =
                addresses.iter().filter(|other| **other != file.listen).cloned().collect();
            file.save(&home)?;
        }
        let address = |number| servers[number as usize - 1].address();
        create::add_servers(
            dir,
            (self.main_count() + self.fast.count).into(),
            str::to_owned,
            address,
        )?;
        self.configure_fast_servers(dir)?;
        for (servers, number) in self.domains().iter().zip(1..).filter(|(all, _)| all.len() > 1) {
            for home in servers.iter().map(|name| dir.of(name)) {
                let domain = format!("host-{number}");
                ServerFile { domain, ..ServerFile::load(&home)? }.save(&home)?;
            }
        }
        begun.found(dir, None)?;
        make_dir(&dir.run(), 0o755)
    }
}

impl Cluster {
    /// Starts all machines, and waits until the cluster is healthy and mounted.
    pub(super) async fn start(shape: Shape) -> anyhow::Result<Self> {
        // The path is sent in messages, so it must be the same in every run.
        let dir = NodeDir::new(Path::new("/proc/self/cwd/cluster"))?;
        let monitors = u32::from(shape.monitors);
        let host = |(name, number): (String, u32)| {
            let is_beside =
                shape.shares_addresses && (monitors + 1..=2 * monitors).contains(&number);
            Host::new(&name, if is_beside { number - monitors } else { number }, &dir)
        };
        let hosts = Vec::from_iter(shape.machines().into_iter().zip(1..).map(host));
        shape.configure(&dir, &hosts)?;
        hosts.iter().for_each(|host| host.state.lock().lacks_janitor = !shape.has_janitor);
        let first_spare = usize::from(shape.monitors + shape.servers);
        let spares = first_spare..first_spare + usize::from(shape.spare_servers);
        let used = hosts.iter().enumerate().filter(|(at, _)| !spares.contains(at));
        used.for_each(|(_, host)| host.end_outage());
        eventually(Checker::Liveness, async || are_mounted(&hosts)).await;
        let cluster = Self {
            shape,
            admin: Admin::of_node(&dir).await?,
            dir,
            hosts,
            last_fault: Mutex::default(),
            master_key: Mutex::default(),
        };
        checks::wait_until_healthy(&cluster).await;
        if shape.is_encrypted {
            cluster.save_master_key().await?;
            cluster.admin.have_done(&Request::Encrypt { directory: Ino::ROOT }).await?;
        }
        Ok(cluster)
    }

    /// Turns the [`durability`] check on. From now on no monitor may be added, or get another disk.
    pub(super) fn watch_durability(&self) {
        let (mut newest, mut disks) = (0, Vec::new());
        for (id, monitor) in self.newest(query::monitors).expect("it is in memory") {
            let host = self.host(&monitor.name);
            let applied = offline::applied(&*host.state.lock().store).expect("it is in memory");
            newest = applied.index.max(newest);
            disks.push((id, host.machine.disk(&self.dir.of(&monitor.name).join("raft"))));
        }
        durability::watch(newest, disks);
    }

    /// Starts the janitors, if the cluster began without them.
    pub(super) fn start_janitors(&self) {
        for host in self.of_role("monitor") {
            let lacked = std::mem::take(&mut host.state.lock().lacks_janitor);
            if lacked && host.is_running() {
                host.supervise(|host, _| host.run_janitor());
            }
        }
    }

    /// Allows encrypted volumes.
    pub(super) async fn save_master_key(&self) -> anyhow::Result<()> {
        let key = payload!(self.admin.ask(&Request::MasterKey).await?, Response::MasterKey)?;
        *self.master_key.lock() = Some(MasterKey(key.clone()));
        self.admin.have_done(&Request::KeyIsSaved(key)).await
    }

    pub(super) fn host(&self, name: &str) -> &Arc<Host> {
        self.hosts.iter().find(|host| host.machine.name == name).expect("the plan has that machine")
    }

    pub(super) fn of_role(&self, role: &str) -> impl Iterator<Item = &Arc<Host>> {
        self.hosts.iter().filter(move |host| host.machine.name.starts_with(role))
    }

    /// The machine of the monitor that began to lead most recently.
    pub(super) fn leader(&self) -> &Arc<Host> {
        self.host(&world::get().marks.last(LEADS).expect("the cluster has started"))
    }

    /// The mounts that are up.
    pub(super) fn mounts(&self) -> Vec<Mount> {
        self.hosts.iter().filter_map(|host| host.state.lock().mount.clone()).collect()
    }

    /// The mounts that are up, and on which programs make changes.
    pub(super) fn writers(&self) -> Vec<Mount> {
        self.mounts().into_iter().filter(|mount| !self.only_reads(mount)).collect()
    }

    pub(super) fn only_reads(&self, mount: &Mount) -> bool {
        self.shape.reader().is_some_and(|reader| reader == mount.process.machine.name)
    }

    pub(super) fn are_mounted(&self) -> anyhow::Result<()> {
        are_mounted(&self.hosts)
    }

    /// The running process of `mount-NUMBER`.
    pub(super) fn mount(&self, number: u16) -> Mount {
        self.host(&format!("mount-{number}")).state.lock().mount.clone().expect("it is mounted")
    }

    /// Answers a question from the newest state that any monitor has ever had.
    pub(super) fn newest<T>(&self, ask: impl FnOnce(&dyn Read) -> T) -> T {
        let states: Vec<_> = self.of_role("monitor").map(|host| host.state.lock()).collect();
        let newest = states.iter().map(|state| state.newest()).max_by_key(|read| age(*read));
        ask(newest.expect("a cluster has a monitor"))
    }

    /// The live stripes.
    pub(super) fn stripes(&self) -> Vec<StripeRecord> {
        let found = self.newest(|state| query::live_stripes(state, StripeId(0), usize::MAX));
        found.expect("it is in memory").0.into_iter().map(|(stripe, _)| stripe).collect()
    }

    /// Returns true if the manual allows that the locks of this session are lost.
    pub(super) fn may_have_lost_locks(&self, session: SessionId) -> bool {
        !self.shape.avoids_conflicts && !self.has_session(session)
    }

    /// Returns true until the monitors close the session.
    pub(super) fn has_session(&self, session: SessionId) -> bool {
        self.newest(|state| query::session(state, session).expect("it is in memory").is_some())
    }
}

fn are_mounted(hosts: &[Arc<Host>]) -> anyhow::Result<()> {
    for host in
        hosts.iter().filter(|host| host.machine.name.starts_with("mount") && host.is_running())
    {
        ensure!(host.state.lock().mount.is_some(), "{} is not mounted", host.machine.name);
    }
    Ok(())
}

/// The number of changes that a state has seen.
fn age(state: &dyn Read) -> u64 {
    query::op_seq(state).expect("it is in memory").0
}

impl HostState {
    fn newest(&self) -> &dyn Read {
        match &self.lost_state {
            Some(lost) if age(&**lost) > age(&*self.store) => &**lost,
            _ => &*self.store,
        }
    }

    /// Kills the processes. Their destructors must not reach the disks, which fail until `start`.
    fn kill(&mut self, machine: &Machine) {
        machine.hardware.lock().disks.values().for_each(|disk| disk.fail_after(0));
        self.processes.drain(..).for_each(|process| process.kill());
        self.mount.take().inspect(|mount| *mount.serving.kept.lock() = None);
        self.counted = None;
        let lost = self.store.snapshot();
        if age(&*lost) >= age(self.newest()) {
            self.lost_state = Some(lost);
        }
        self.store =
            Arc::new(self.store.after_crash(&world::get().disks).expect("it is in memory"));
    }
}

/// See [`Host::copy_disks`].
pub(super) struct DiskCopy {
    store: Arc<SimStore>,
    disks: BTreeMap<PathBuf, SimDisk>,
}

impl Host {
    /// Makes a machine that is switched off until [`Self::end_outage`].
    pub(super) fn new(name: &str, number: u32, dir: &NodeDir) -> Arc<Self> {
        let machine = Machine::new(name, Ipv4Addr::from((10 << 24) + number).into());
        let state = Mutex::new(HostState { outages: 1, ..HostState::default() });
        Arc::new(Self { machine, dir: dir.clone(), state })
    }

    pub(super) fn address(&self) -> String {
        let port = if self.machine.name.starts_with("server") { 7002 } else { 7001 };
        format!("{}:{port}", self.machine.ip)
    }

    /// Kills the machine's processes, and keeps them from running until [`Self::end_outage`].
    pub(super) fn begin_outage(&self) {
        let mut state = self.state.lock();
        state.outages += 1;
        state.kill(&self.machine);
    }

    pub(super) fn end_outage(self: &Arc<Self>) {
        self.state.lock().outages -= 1;
        if self.state.lock().outages == 0 {
            self.start();
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.state.lock().outages == 0
    }

    /// Returns true if one of the machine's disks returns errors of such a kind.
    pub(super) fn has_errors(&self, is_meant: impl Fn(DiskErrors) -> bool) -> bool {
        self.machine.hardware.lock().disks.values().any(|disk| disk.errors().is_some_and(&is_meant))
    }

    pub(super) async fn restart(self: &Arc<Self>) {
        self.begin_outage();
        sleep(RESTART_DELAY).await;
        self.end_outage();
    }

    /// Lets a monitor support the newest level from its next start on.
    pub(super) fn upgrade(&self) {
        let home = self.dir.of(&self.machine.name);
        let file = MonitorFile::load(&home).expect("the run has written it");
        MonitorFile { hold_level: None, ..file }.save(&home).expect("it is writable");
    }

    /// Loses the unsynced changes on all disks. The processes are dead already.
    pub(super) fn lose_power(&self) {
        let mut hardware = self.machine.hardware.lock();
        hardware.boots += 1;
        for disk in hardware.disks.values() {
            disk.crash(world::get().disks.u64());
            disk.fail_after(0);
        }
    }

    /// Copies a monitor's disks, as a snapshot of its virtual machine would.
    pub(super) fn copy_disks(&self) -> DiskCopy {
        let store = self.state.lock().store.after_crash(&SystemRandom).expect("it opens");
        let mut disks = self.machine.hardware.lock().disks.clone();
        disks.values_mut().for_each(|disk| *disk = disk.copy());
        DiskCopy { store: store.into(), disks }
    }

    /// Returns a switched-off monitor to an earlier copy.
    pub(super) fn roll_back(&self, copy: DiskCopy) {
        self.state.lock().store = copy.store;
        self.machine.hardware.lock().disks = copy.disks;
    }

    fn start(self: &Arc<Self>) {
        self.machine.hardware.lock().disks.values().for_each(|disk| disk.outlive());
        match self.machine.name.split_once('-') {
            Some(("monitor", _)) => {
                self.supervise(|host, _| host.run_monitor());
                if !self.state.lock().lacks_janitor {
                    self.supervise(|host, _| host.run_janitor());
                }
            }
            Some(("server", _)) => self.supervise(|host, _| host.run_server()),
            _ => self.supervise(Self::run_mount),
        }
    }

    /// Starts a process, and restarts the machine's processes if it exits. The machine of a monitor
    /// that a recovery has retired, or of a removed member, is switched off for good.
    fn supervise<F>(self: &Arc<Self>, main: impl FnOnce(Arc<Self>, Arc<Process>) -> F)
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let (host, process) = (Arc::clone(self), Process::new(&self.machine));
        self.state.lock().processes.push(Arc::clone(&process));
        let running = process.spawn(main(Arc::clone(self), Arc::clone(&process)));
        Process::new(&self.machine).spawn(async move {
            let ended = running.await.expect("a panic ends the run");
            if let Err(error) = &ended
                && let Some(RunError::Retired { .. } | RunError::Outdated) = error.downcast_ref()
            {
                return host.begin_outage();
            }
            let ended = ended.map_or_else(|error| format!("{error:#}"), |()| "no error".to_owned());
            if host.state.lock().is_leaving && ended.contains("removed") {
                return host.begin_outage();
            }
            if !host.state.lock().has_disk_failed {
                Checker::Crash.fail(format_args!("{} exited: {ended}", host.machine.name));
            }
            log::info!("the process exited: {ended}");
            host.restart().await;
        });
    }

    async fn run_monitor(self: Arc<Self>) -> anyhow::Result<()> {
        let (home, daemon) =
            (self.dir.of(&self.machine.name), Daemon { run_file: None, start: None });
        let config = run_monitor::config(&home, &MonitorFile::load(&home)?, &daemon)?;
        let store: Arc<dyn Store> = self.state.lock().store.clone();
        let (_never, shutdown) = watch::channel(false);
        let ended = monitor::run_with(
            config,
            || Ok(store),
            |(_, monitor)| self.state.lock().counted = Some(Arc::clone(&monitor.member.counted)),
            shutdown,
        );
        Ok(ended.await?)
    }

    async fn run_server(self: Arc<Self>) -> anyhow::Result<()> {
        self.state.lock().has_started_with_errors |= self.has_errors(|_| true);
        let home = self.dir.of(&self.machine.name);
        let mut config = run_server::config(&home, &ServerFile::load(&home)?)?;
        config.drive.serial = Some(self.machine.name.to_uppercase());
        let (_never, shutdown) = watch::channel(false);
        Ok(server::run(server::Config { sharers: Arc::new(|| 1), ..config }, |_, _| {}, shutdown)
            .await?)
    }

    async fn run_janitor(self: Arc<Self>) -> anyhow::Result<()> {
        let (_never, shutdown) = watch::channel(false);
        Ok(janitor::run(self.client_config("")?, shutdown).await?)
    }

    /// Runs daemons like a keeper, and mounts again when it has to give up.
    async fn run_mount(self: Arc<Self>, keeper: Arc<Process>) -> anyhow::Result<()> {
        let (serving, mut left) = (Arc::<Serving>::default(), None);
        loop {
            let daemon = keeper.fork();
            let running = Arc::clone(&self).run_daemon(
                [keeper.clone(), daemon.clone()],
                serving.clone(),
                left,
            );
            tokio::select! {
                biased;
                () = daemon.death() => {}
                ended = daemon.spawn(running) => return ended?,
            }

            sleep(DAEMON_START).await;
            left = serving.kept.lock().as_ref().and_then(Kept::after_death);
            if left.is_none() {
                Process::new(&self.machine).spawn(async move { self.restart().await });
                return std::future::pending().await;
            }
        }
    }

    /// `left` is the state of the daemon before it.
    async fn run_daemon(
        self: Arc<Self>,
        [process, daemon]: [Arc<Process>; 2],
        serving: Arc<Serving>,
        left: Option<(Journal, OwnedFd)>,
    ) -> anyhow::Result<()> {
        let setup = self.setup();
        let mut fs = match left {
            Some((journal, run_lock)) => {
                sometimes!("a mount restarts");
                let (config, (view, memory)) =
                    (self.client_config("/mnt")?, setup.view_and_memory());
                Fs::restart(config, &view, memory, journal, run_lock)?
            }
            None => self.connect("/mnt").await?,
        };
        serving.serve(&fs);
        serving.daemon.send_replace(Some(daemon));
        let first_session = fs.session_id();
        self.state.lock().mount.get_or_insert(Mount {
            process,
            serving: serving.clone(),
            first_session,
            names_lost_before: world::get().marks.count(NAME_LOST, &self.machine.name),
            setup,
        });
        loop {
            serving.asked.notified().await;
            if fs.can_hand_over() {
                let other = self.connect("/mnt").await?;
                if serving.hand_over(&fs, &other).await {
                    fs = other;
                }
            }
        }
    }

    pub(super) async fn connect(&self, mountpoint: &str) -> anyhow::Result<Arc<Fs>> {
        let (view, memory) = self.setup().view_and_memory();
        loop {
            match Fs::connect_with(self.client_config(mountpoint)?, &view, memory).await {
                Ok(fs) => return Ok(fs),
                Err(error) => log::info!("waiting for the monitors: {error}"),
            }
            sleep(RESTART_DELAY).await;
        }
    }

    fn setup(&self) -> MountSetup {
        self.state.lock().setup.clone().unwrap_or_default()
    }

    pub(super) fn client_config(&self, mountpoint: &str) -> anyhow::Result<client::Config> {
        let has_joined = self.state.lock().setup.is_some();
        let home = if has_joined { self.dir.of(&self.machine.name) } else { self.dir.client() };
        let (cluster, options) = (find::configured(&home)?, self.setup().options());
        Ok(options.configure(client::Config {
            monitors: cluster.monitors,
            subdir: self.setup().policy().subtree,
            credentials: cluster.credentials,
            mountpoint: mountpoint.to_owned(),
            run_dir: self.dir.run(),
            config_dir: cluster.config_dir,
            remember: None,
            read_only: false,
            no_atime: false,
            sync_on_close: false,
        }))
    }
}

impl Mount {
    /// The client that serves the mount now, unless the process has died.
    pub(super) fn fs(&self) -> Option<Arc<Fs>> {
        self.serving.fs.lock().upgrade()
    }

    /// The session that the mount believes to have.
    pub(super) fn session(&self) -> SessionId {
        let recorded = || Some(self.serving.kept.lock().as_ref()?.session());
        self.fs().map(|fs| fs.session_id()).or_else(recorded).unwrap_or(self.first_session)
    }

    /// Returns true if the mount had recorded a lost change or lock when it last answered a
    /// request.
    pub(super) fn has_recorded_loss(&self) -> bool {
        self.serving.has_recorded_loss.load(Relaxed)
    }

    pub(super) fn has_lost_name(&self) -> bool {
        world::get().marks.count(NAME_LOST, &self.process.machine.name) > self.names_lost_before
    }

    /// Runs `work` while the kernel refers to a file without having it open.
    pub(super) async fn referring_to<T>(&self, ino: Ino, work: impl Future<Output = T>) -> T {
        self.kernel().set_referred(ino, true);
        let done = work.await;
        self.kernel().set_referred(ino, false);
        self.thread().forget(ino).await;
        done
    }

    pub(super) fn thread(&self) -> Thread<'_> {
        Thread::new(&self.serving, &self.process)
    }

    pub(super) fn daemon(&self) -> Arc<Process> {
        self.serving.daemon.borrow().clone().expect("a daemon has mounted it")
    }

    /// The mount's kernel. A mount that is never asked for it has none.
    pub(super) fn kernel(&self) -> Arc<SimKernel> {
        let attach = || self.fs().map_or_else(Arc::default, |fs| SimKernel::of(&fs));
        Arc::clone(self.serving.kernel.lock().get_or_insert_with(attach))
    }

    /// Runs calls in the mount's daemon, and does not resend them. Returns `None` if it dies first.
    pub(super) async fn call<T, F>(
        &self,
        call: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let (serving, (answer, answered)) =
            (Arc::clone(&self.serving), tokio::sync::oneshot::channel());
        self.daemon().spawn(async move {
            let running = serving.calls.read().await;
            let Some(fs) = serving.fs.lock().upgrade() else { return };
            drop(answer.send(call(Arc::clone(&fs)).await));
            drop(running);
            serving.audit_if_idle(&fs);
        });
        answered.await.ok()
    }
}

//! The simulated cluster: one machine for each monitor, server and mount, and their processes.
//!
//! Configuration files, keys and lock files are real, in the working directory. Each monitor's
//! machine also runs a janitor. Like an agent, a [`Host`] restarts a process that exits.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::plan::Plan;
use super::report::Checker;
use super::store::SimStore;
use crate::agent::daemon::Daemon;
use crate::client::{self, Fs, janitor};
use crate::config::node_dir::{NodeDir, make_dir};
use crate::config::{ClientFile, ConfigFile, MonitorFile, ServerFile, find};
use crate::env::random::Random;
use crate::env::sim::process::{Machine, Process};
use crate::env::sim::world;
use crate::monitor::namespace::query;
use crate::monitor::store::{Read, Store};
use crate::node::{create, run_monitor, run_server};
use crate::types::{SessionId, Width};
use crate::{monitor, server};

/// The machine from which the simulator administers the cluster.
pub(super) const ADMINISTRATOR: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 1));
const RESTART_DELAY: Duration = Duration::from_millis(500);

pub(super) struct Cluster {
    pub(super) dir: NodeDir,
    pub(super) hosts: Vec<Arc<Host>>,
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
    pub(super) store: Arc<SimStore>,
    /// The newest state that a crash took from the store.
    lost_state: Option<Box<dyn Read + Send>>,
    pub(super) mount: Option<Mount>,
}

/// One run of a mount's process.
#[derive(Clone)]
pub(super) struct Mount {
    pub(super) process: Arc<Process>,
    /// Only the process may hold it, because its destructors must run as that process.
    pub(super) fs: Weak<Fs>,
    pub(super) first_session: SessionId,
}

impl Cluster {
    /// Writes the directories of all members, and starts their processes.
    pub(super) fn start(plan: &Plan) -> anyhow::Result<Self> {
        // The path is sent in messages, so it must be the same in every run.
        let dir = NodeDir::new(Path::new("/proc/self/cwd/cluster"))?;
        let host = |(name, number): (String, u8)| {
            let machine = Machine::new(&name, [10, 0, 0, number].into());
            Arc::new(Host { machine, dir: dir.clone(), state: Mutex::default() })
        };
        let hosts = plan.machines().into_iter().zip(1..).map(host).collect();
        let cluster = Self { dir, hosts };
        cluster.configure(plan)?;
        cluster.hosts.iter().for_each(Host::start);
        Ok(cluster)
    }

    fn configure(&self, plan: &Plan) -> anyhow::Result<()> {
        let monitors: Vec<String> = self.of_role("monitor").map(|host| host.address()).collect();
        let (dir, width) = (&self.dir, Width { data: plan.data, parity: plan.parity });
        let begun = create::begin(dir, width, &monitors[0])?;
        ClientFile { monitors: monitors.clone() }.save(&dir.client())?;
        create::add_monitors(dir, plan.monitors.into(), &monitors[0])?;
        for host in self.of_role("monitor") {
            let home = dir.of(&host.machine.name);
            let mut file = MonitorFile { listen: host.address(), ..MonitorFile::load(&home)? };
            file.monitors =
                monitors.iter().filter(|other| **other != file.listen).cloned().collect();
            file.save(&home)?;
        }
        let address = |number| self.host(&format!("server-{number}")).address();
        create::add_servers(dir, plan.servers.into(), str::to_owned, address)?;
        begun.found(dir, None)?;
        make_dir(&dir.run(), 0o755)
    }

    pub(super) fn host(&self, name: &str) -> &Arc<Host> {
        self.hosts.iter().find(|host| host.machine.name == name).expect("the plan has that machine")
    }

    pub(super) fn of_role(&self, role: &str) -> impl Iterator<Item = &Arc<Host>> {
        self.hosts.iter().filter(move |host| host.machine.name.starts_with(role))
    }

    /// The mounts that are up.
    pub(super) fn mounts(&self) -> Vec<Mount> {
        self.hosts.iter().filter_map(|host| host.state.lock().mount.clone()).collect()
    }

    /// Answers a question from the newest state that any monitor has ever had.
    pub(super) fn newest<T>(&self, ask: impl FnOnce(&dyn Read) -> T) -> T {
        let states: Vec<_> = self.of_role("monitor").map(|host| host.state.lock()).collect();
        let newest = states.iter().map(|state| state.newest()).max_by_key(|read| age(*read));
        ask(newest.expect("a cluster has a monitor"))
    }

    /// Returns true until the monitors close the session.
    pub(super) fn has_session(&self, session: SessionId) -> bool {
        self.newest(|state| query::session(state, session).expect("it is in memory").is_some())
    }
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
        self.mount = None;
        let lost = self.store.snapshot();
        if age(&*lost) >= age(self.newest()) {
            self.lost_state = Some(lost);
        }
        self.store =
            Arc::new(self.store.after_crash(&world::get().disks).expect("it is in memory"));
    }
}

impl Host {
    fn address(&self) -> String {
        format!("{}:7001", self.machine.ip)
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

    /// Loses the unsynced changes on all disks. The processes are dead already.
    pub(super) fn lose_power(&self) {
        let mut hardware = self.machine.hardware.lock();
        hardware.boots += 1;
        for disk in hardware.disks.values() {
            disk.crash(world::get().disks.u64());
            disk.fail_after(0);
        }
    }

    fn start(self: &Arc<Self>) {
        self.machine.hardware.lock().disks.values().for_each(|disk| disk.outlive());
        match self.machine.name.split_once('-') {
            Some(("monitor", _)) => {
                self.supervise(|host, _| host.run_monitor());
                self.supervise(|host, _| host.run_janitor());
            }
            Some(("server", _)) => self.supervise(|host, _| host.run_server()),
            _ => self.supervise(Self::run_mount),
        }
    }

    /// Starts a process, and restarts the machine's processes if it exits.
    fn supervise<F>(self: &Arc<Self>, main: impl FnOnce(Arc<Self>, Arc<Process>) -> F)
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let (host, process) = (Arc::clone(self), Process::new(&self.machine));
        self.state.lock().processes.push(Arc::clone(&process));
        let running = process.spawn(main(Arc::clone(self), Arc::clone(&process)));
        Process::new(&self.machine).spawn(async move {
            let ended = running.await.expect("a panic ends the run");
            let ended = ended.map_or_else(|error| format!("{error:#}"), |()| "no error".to_owned());
            if !host.state.lock().has_disk_failed {
                Checker::Crash.fail(format_args!("{} exited: {ended}", host.machine.name));
            }
            log::info!("the process exited: {ended}");
            host.begin_outage();
            sleep(RESTART_DELAY).await;
            host.end_outage();
        });
    }

    async fn run_monitor(self: Arc<Self>) -> anyhow::Result<()> {
        let (home, daemon) =
            (self.dir.of(&self.machine.name), Daemon { run_file: None, start: None });
        let config = run_monitor::config(&home, &MonitorFile::load(&home)?, &daemon)?;
        let store: Arc<dyn Store> = self.state.lock().store.clone();
        let (_never, shutdown) = watch::channel(false);
        Ok(monitor::run_with(config, || Ok(store), |_| {}, shutdown).await?)
    }

    async fn run_server(self: Arc<Self>) -> anyhow::Result<()> {
        let home = self.dir.of(&self.machine.name);
        let config = run_server::config(&home, &ServerFile::load(&home)?)?;
        let (_never, shutdown) = watch::channel(false);
        Ok(server::run(server::Config { sharers: Arc::new(|| 1), ..config }, |_, _| {}, shutdown)
            .await?)
    }

    async fn run_janitor(self: Arc<Self>) -> anyhow::Result<()> {
        let (_never, shutdown) = watch::channel(false);
        Ok(janitor::run(self.client_config("")?, shutdown).await?)
    }

    async fn run_mount(self: Arc<Self>, process: Arc<Process>) -> anyhow::Result<()> {
        let fs = loop {
            match Fs::connect(self.client_config("/mnt")?).await {
                Ok(fs) => break fs,
                Err(error) => log::info!("waiting for the monitors: {error}"),
            }
            sleep(RESTART_DELAY).await;
        };
        self.state.lock().mount =
            Some(Mount { process, fs: Arc::downgrade(&fs), first_session: fs.session_id() });
        std::future::pending().await
    }

    fn client_config(&self, mountpoint: &str) -> anyhow::Result<client::Config> {
        let cluster = find::configured(&self.dir.client())?;
        Ok(client::Config {
            monitors: cluster.monitors,
            subdir: Vec::new(),
            credentials: cluster.credentials,
            mountpoint: mountpoint.to_owned(),
            run_dir: self.dir.run(),
            config_dir: cluster.config_dir,
            remember: None,
            read_only: false,
            no_atime: false,
            sync_on_close: false,
        })
    }
}

impl Mount {
    /// The process ID and the current session.
    pub(super) async fn writer(&self) -> Option<(i32, SessionId)> {
        Some((self.process.pid, self.call(|fs| async move { fs.session_id() }).await?))
    }

    /// Runs a call in the mount's process. Returns `None` if the process dies first.
    pub(super) async fn call<T, F>(
        &self,
        call: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let (fs, (answer, answered)) = (Weak::clone(&self.fs), tokio::sync::oneshot::channel());
        self.process.spawn(async move {
            let Some(fs) = fs.upgrade() else { return };
            drop(answer.send(call(fs).await));
        });
        answered.await.ok()
    }
}

//! Starts real monitors on simulated machines, without servers or mounts, and steers their
//! elections with network cuts and full disks.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::metered::{Metered, Reads};
use super::*;
use crate::founding::{self, Founding, MemberKey};
use crate::namespace::command::{Action, Outcome};
use crate::raft::{ProposeError, RaftStatus};
use crate::service::monitor::Monitor;
use crate::store::memory::MemoryStore;
use crate::store::{Read, Store, prefix_end};
use okapifs_protocol::crypto::seal::SealKey;
use okapifs_runtime::net::credentials;
use okapifs_runtime::sim::disk::SimDisk;
use okapifs_runtime::sim::process::{Machine, Process};
use okapifs_runtime::sim::world;

/// The certificate authority, and the machines of the monitors `m0` (the founder) to `m4`.
pub(super) struct Cluster {
    pub(super) authority: Authority,
    pub(super) hosts: Vec<Host>,
}

/// A monitor's machine, with everything that survives a restart.
pub(super) struct Host {
    pub(super) machine: Arc<Machine>,
    pub(super) dir: PathBuf,
    pub(super) store: Arc<MemoryStore>,
    pub(super) reads: Arc<Reads>,
    saved: Arc<Mutex<Saved>>,
}

/// The settings that a real monitor saves in `monitor.toml`.
#[derive(Clone, Copy, Default)]
struct Saved {
    id: Option<MonitorId>,
    is_founded: bool,
    /// Each start gets a new port.
    address: Option<SocketAddr>,
}

/// One run of a monitor's process.
pub(super) struct Running {
    pub(super) address: SocketAddr,
    pub(super) monitor: Arc<Monitor>,
    pub(super) process: Arc<Process>,
    shutdown: watch::Sender<bool>,
    exit: watch::Receiver<Option<Result<(), String>>>,
}

/// A cluster and its monitors, in the order of their hosts.
pub(super) struct Monitors {
    pub(super) cluster: Cluster,
    pub(super) running: Vec<Running>,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let authority = Authority::create(CLUSTER, now()).unwrap();
        Self { authority, hosts: (0..5).map(Host::new).collect() }
    }

    /// A cluster whose authority is part of its state.
    pub(super) fn founded() -> Self {
        let (cluster, seal) = (Self::new(), SealKey::generate());
        credentials::save_seal_key(&cluster.hosts[0].dir, &seal).unwrap();
        let key = cluster.credentials(Role::Client, "admin").key_hash();
        let founding = Founding {
            authority: cluster.authority.cert_pem().to_owned(),
            sealed_key: cluster.authority.encrypted_key(&seal),
            members: vec![MemberKey { role: Role::Client, name: "admin".to_owned(), key }],
            token: None,
        };
        founding::leave(&cluster.hosts[0].dir, &founding).unwrap();
        cluster
    }

    pub(super) fn credentials(&self, role: Role, name: &str) -> Credentials {
        issue(&self.authority, role, name, now())
    }

    /// The settings for the next start of a monitor.
    pub(super) fn config(&self, at: usize) -> Config {
        let host = &self.hosts[at];
        let (saved, before) = (Arc::clone(&host.saved), *host.saved.lock());
        let addresses = self.hosts.iter().filter_map(|other| other.saved.lock().address);
        let bootstrap = Bootstrap {
            cluster: CLUSTER,
            incarnation: Incarnation(1),
            width: WIDTH,
            min_copies: 2,
        };
        Config {
            dir: host.dir.clone(),
            device: String::new(),
            listen: host.address(0).to_string(),
            id: before.id,
            monitors: addresses.map(|address| address.to_string()).collect(),
            agent: None,
            start: 0,
            replace_after: None,
            rebuild_after: None,
            away_max: None,
            hold_level: None,
            credentials: self.credentials(Role::Monitor, &format!("m{at}")),
            bootstrap: (at == 0 && !before.is_founded).then_some(bootstrap),
            remember: Box::new(move |milestone| {
                match milestone {
                    Milestone::Member(id) => saved.lock().id = Some(id),
                    Milestone::Founded => saved.lock().is_founded = true,
                }
                Ok(())
            }),
        }
    }

    /// Starts the founder.
    pub(super) async fn start(&self) -> Running {
        self.start_as(self.credentials(Role::Monitor, "m0")).await
    }

    /// Starts the founder, and returns the cluster with it.
    pub(super) async fn started(self) -> (Self, Running) {
        let running = self.start().await;
        (self, running)
    }

    pub(super) async fn start_as(&self, credentials: Credentials) -> Running {
        self.hosts[0].start(Config { credentials, ..self.config(0) }).await.unwrap()
    }
}

impl Host {
    fn new(number: u8) -> Self {
        let machine =
            Machine::new(&format!("m{number}"), Ipv4Addr::new(10, 0, 0, number + 1).into());
        // The simulation's own temporary directory is removed as a whole.
        let dir = tempfile::tempdir().unwrap().keep();
        std::fs::create_dir(dir.join("tls")).unwrap();
        Self { machine, dir, store: Arc::default(), reads: Arc::default(), saved: Arc::default() }
    }

    pub(super) fn address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.machine.ip, port)
    }

    /// The disk whose free space the monitor measures.
    pub(super) fn disk(&self) -> SimDisk {
        self.machine.disk(&self.dir)
    }

    pub(super) fn log_disk(&self) -> SimDisk {
        self.machine.disk(&self.dir.join("raft"))
    }

    pub(super) fn restore(&self, state: &dyn Read) {
        self.store.replace(state.scan(&[], &prefix_end(&[]))).unwrap();
    }

    /// Copies the state and the log of another monitor.
    pub(super) fn copy_from(&self, other: &Self) {
        self.restore(&*other.store);
        self.machine.hardware.lock().disks.insert(self.dir.join("raft"), other.log_disk().copy());
    }

    /// Starts a monitor and waits until it serves. Returns its error if it exits instead.
    pub(super) async fn start(&self, config: Config) -> Result<Running, String> {
        self.log_disk().outlive();
        let process = Process::new(&self.machine);
        let store = Arc::new(Metered(Arc::clone(&self.store), Arc::clone(&self.reads)));
        let ((tell, told), (shutdown, stop)) = (oneshot::channel(), watch::channel(false));
        let ((exited, mut exit), itself) = (watch::channel(None), Arc::clone(&process));
        process.spawn(async move {
            let ended = run_with(config, || Ok(store), |ready| drop(tell.send(ready)), stop).await;
            exited.send_replace(Some(ended.map_err(|error| error.to_string())));
            itself.kill();
        });
        let Ok((address, monitor)) = timeout(LONG, told).await.expect("it starts or exits") else {
            return Err(wait_for_exit(&mut exit).await.unwrap_err());
        };
        self.saved.lock().address = Some(address);
        Ok(Running { address, monitor, process, shutdown, exit })
    }
}

async fn wait_for_exit(
    exit: &mut watch::Receiver<Option<Result<(), String>>>,
) -> Result<(), String> {
    let ended = timeout(LONG, exit.wait_for(Option::is_some)).await.expect("the monitor exits");
    ended.unwrap().clone().unwrap()
}

impl Running {
    pub(super) async fn stop(&self) {
        self.shutdown.send_replace(true);
        self.exited().await.unwrap();
    }

    pub(super) async fn exited(&self) -> Result<(), String> {
        wait_for_exit(&mut self.exit.clone()).await
    }

    pub(super) fn status(&self) -> RaftStatus {
        self.monitor.consensus.status().borrow().clone()
    }

    /// Proposes an action in the monitor's current term.
    pub(super) fn submit(
        &self,
        action: Action,
    ) -> impl Future<Output = Result<Outcome, ProposeError>> + use<> {
        self.monitor.consensus.submit(self.status().term, action)
    }

    /// Adds an entry that changes nothing to the log, and does not wait for it.
    pub(super) fn append_no_op(&self) {
        drop(self.submit(Action::Unpin { session: SessionId(0), ino: Ino::ROOT }));
    }

    fn leads(&self) -> bool {
        !self.process.is_dead() && self.status().is_leader()
    }
}

impl Monitors {
    /// Starts a group that `m0` leads. Of two monitors, the second has no vote.
    pub(super) async fn start(count: usize) -> Self {
        Self::of(Cluster::new(), count).await
    }

    pub(super) async fn of(cluster: Cluster, count: usize) -> Self {
        let mut monitors = Self { running: vec![cluster.start().await], cluster };
        let joining = join_all((1..count).map(|at| monitors.launch(at))).await;
        monitors.running.extend(joining);
        let voters = || monitors.running[0].monitor.consensus.group().voters;
        until(
            "the monitors vote",
            || matches!(&voters()[..], [set] if set.len() == (count - 1) | 1),
        )
        .await;
        monitors.settle().await;
        monitors
    }

    pub(super) async fn launch(&self, at: usize) -> Running {
        self.cluster.hosts[at].start(self.cluster.config(at)).await.unwrap()
    }

    /// Starts a monitor that was stopped or killed.
    pub(super) async fn restart(&mut self, at: usize) {
        self.running[at] = self.launch(at).await;
    }

    /// Kills a monitor. Its disk fails until the next start, so that destructors cannot write to
    /// it.
    pub(super) fn kill(&self, at: usize) {
        self.cluster.hosts[at].log_disk().fail_after(0);
        self.running[at].process.kill();
    }

    /// The monitors that are running.
    pub(super) fn live(&self) -> Vec<usize> {
        (0..self.running.len()).filter(|at| !self.running[*at].process.is_dead()).collect()
    }

    /// Waits until one of these monitors is the leader according to Raft, and returns it.
    pub(super) async fn leader_among(&self, candidates: &[usize]) -> usize {
        let leader = || candidates.iter().copied().find(|at| self.running[*at].leads());
        until("there is a leader", || leader().is_some()).await;
        leader().unwrap()
    }

    /// Waits until a leader serves, and all others follow it and have caught up. Returns it.
    pub(super) async fn settle(&self) -> usize {
        let live = self.live();
        let view = |at: &usize| {
            let (running, status) = (&self.running[*at], self.running[*at].status());
            (status.term, status.leader, running.monitor.consensus.group().applied)
        };
        let serves = |at: &usize| {
            self.running[*at].leads() && self.running[*at].monitor.leadership.borrow().is_some()
        };
        let is_settled =
            || live.iter().any(serves) && live.iter().all(|at| view(at) == view(&live[0]));
        until("the monitors agree", is_settled).await;
        self.leader_among(&live).await
    }

    /// Waits until the leader has logged its own events, so that the test causes the next entry.
    pub(super) async fn wait_until_idle(&self) {
        let applied = || self.running[0].monitor.consensus.group().applied;
        let mut before = None;
        while before.replace(applied()) != Some(applied()) {
            sleep(Duration::from_millis(1300)).await;
        }
    }

    /// Stalls everything that the monitors `from` send to the monitors `to`, until the guard is
    /// dropped.
    #[must_use]
    pub(super) fn cut(&self, from: &[usize], to: &[usize]) -> Cut {
        let ip = |at: &usize| self.cluster.hosts[*at].machine.ip;
        let links =
            Vec::from_iter(from.iter().flat_map(|from| to.iter().map(|to| (ip(from), ip(to)))));
        links.iter().for_each(|&(from, to)| world::get().network.lock().cut(from, to));
        Cut(links)
    }

    /// Cuts both directions. Clients still reach all monitors.
    #[must_use]
    pub(super) fn partition(&self, some: &[usize], others: &[usize]) -> [Cut; 2] {
        [self.cut(some, others), self.cut(others, some)]
    }

    /// Makes `next` the leader of three monitors.
    pub(super) async fn elect(&self, next: usize) {
        loop {
            let leader = self.settle().await;
            if leader == next {
                return;
            }
            self.hand_over(next, || self.running[leader].append_no_op()).await;
        }
    }

    /// Replaces the leader of three monitors while the entry that `begin` causes is uncommitted.
    /// Only `next` receives that entry, so its log is the longest: it is elected and commits it.
    pub(super) async fn hand_over<T>(&self, next: usize, begin: impl FnOnce() -> T) -> T {
        let leader = self.settle().await;
        let (third, disk) = (3 - leader - next, self.cluster.hosts[next].log_disk());
        let from_third = self.partition(&[leader], &[third]);
        disk.fill(true);
        let (steps, begun) = (disk.steps(), begin());
        until("the entry arrives", || disk.steps() > steps).await;
        let from_next = self.partition(&[leader], &[next]);
        disk.fill(false);
        self.leader_among(&[next, third]).await;
        until("the old leader steps down", || !self.running[leader].leads()).await;
        drop((from_third, from_next));
        self.settle().await;
        begun
    }

    pub(super) async fn client(&self, at: usize) -> Client {
        Client::open(&self.cluster, &self.running[at]).await
    }

    pub(super) async fn attach(
        &self,
        client: &mut Client,
        at: usize,
        pins: Vec<(Ino, u64)>,
    ) -> Response {
        client.reattach(&self.cluster, &self.running[at], pins).await
    }

    pub(super) async fn peer(&self, at: usize, role: Role, name: &str) -> Peer {
        Peer::connect(&self.cluster, &self.running[at], role, name).await
    }
}

/// Links that are cut until this is dropped.
pub(super) struct Cut(Vec<(IpAddr, IpAddr)>);

impl Drop for Cut {
    fn drop(&mut self) {
        self.0.iter().for_each(|&(from, to)| world::get().network.lock().mend(from, to));
    }
}

/// Waits until a condition holds.
pub(super) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let since = Instant::now();
    while !condition() {
        assert!(since.elapsed() < LONG, "still waiting until {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

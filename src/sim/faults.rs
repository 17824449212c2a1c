//! The faults that the simulator can inject into a cluster, and how each is healed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::administrator;
use super::checker::Checker;
use super::checks::eventually;
use super::cluster::{Cluster, Host, Mount};
use super::kernel::Eviction;
use okapifs_protocol::types::{ClientPolicy, ServerDuty, StorageClass};
use okapifs_protocol::wire::trust;
use okapifs_runtime::disk::{Access, Disk};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::disk::SimDisk;
use okapifs_runtime::sim::net::Flaw;
use okapifs_runtime::sim::process::Process;
use okapifs_runtime::sim::run::HOME;
use okapifs_runtime::sim::{DiskErrors, world};
use okapifs_server::store::HEADS;
use okapifs_tools::admin::duties;

/// In a plan, these stand for the latest leader, for another monitor, and for the machine that has
/// reached the mark.
pub(super) const LEADER: &str = "leader";
pub(super) const FOLLOWER: &str = "follower";
pub(super) const MARKED: &str = "marked";
/// The longest delay that a slow disk adds to a job.
const SLOW_DISK_MS: u64 = 400;
const SLOW_SCAN_STEP: Duration = Duration::from_millis(700);
/// Less than the cluster tolerates between two clocks.
const CLOCK_AHEAD: Duration = Duration::from_secs(20);
/// How long a disk that fails in a job stays powered.
const DYING: Duration = Duration::from_millis(300);
/// Long enough for the followers to flush an entry and reply.
const REPLICATION: Duration = Duration::from_millis(30);
const DAYS_AWAY: Duration = Duration::from_secs(3 * 86_400);
const ROTTEN_BITS: usize = 100;
const KILL_POINTS: u64 = 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// Names of machines: `monitor-1`, `server-2`, `mount-1`.
    pub(super) machines: Vec<String>,
    /// The machines on the other side of a cut. If there are none, all others are.
    pub(super) peers: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Kind {
    Kill,
    PowerCut,
    /// The disk fails in the middle of a job, and the power goes a moment later.
    PowerCutInJob,
    Pause,
    /// The machines are paused, and their kernels do not answer either.
    Sleep,
    /// The machines are cut off like with `CutIncoming`, and days pass before they come back.
    AwayForDays,
    /// Nothing passes between the machines and their peers.
    Cut,
    /// The machines hear their peers, but are not heard.
    CutOutgoing,
    CutIncoming,
    /// All connections break, and can be opened again at once.
    Reset,
    /// Connections keep breaking while messages are sent, so requests and replies get lost.
    Flaky,
    /// The links from the peers to the machines have a flaw. Large packets are lost both ways.
    Link(Flaw),
    SlowDisk,
    /// Each flush takes this many milliseconds.
    SlowFlush(u64),
    /// No job that may need the disk starts or ends.
    HungDisk,
    /// Calls fail with EIO, but no stored byte is damaged. The page cache may have been emptied.
    Eio(DiskErrors),
    /// Only a server's directory of packs fails with EIO, so a scan continues without it.
    UnreadablePacks,
    /// The disk has free space, but no free inodes.
    NoInodes,
    /// A monitor cannot write its Raft log.
    StalledLog,
    /// A monitor's next flush waits until its followers have the entries, and then meets a fault.
    BeforeFlush(FlushFault),
    /// A server restarts, and its scan is slow until the fault ends.
    SlowScan,
    /// A server is killed, and its cache of heads is removed or damaged. Other kills leave it
    /// stale.
    SpoilCache,
    /// One sync fails and loses its pages. The process is restarted when the fault ends.
    FailedSync,
    /// The clock is ahead by less than the cluster tolerates.
    ClockAhead,
    /// A server comes back from a power cut with an empty disk.
    Wipe,
    /// Bits flip in a server's shards. Healing does not undo that.
    Rot,
    /// A server damages the shards that other servers fetch from its memory.
    BadMemory,
    /// Another program takes all free space on the disk.
    FullDisk,
    /// An administrator drains a server, and undoes that when the fault ends.
    Drain,
    /// An administrator confines all volumes to these servers with a class, until the fault ends.
    Class,
    /// An administrator gives all volumes this parity, until the fault ends.
    Parity(u8),
    /// An administrator drains and removes a server when the fault ends.
    Remove,
    /// A server dies for good, and is then removed like with `Remove`.
    Lose,
    /// An administrator removes a monitor when the fault ends, which changes the voters.
    RemoveMonitor,
    /// An administrator makes a mount's client read-only, and undoes that when the fault ends.
    ReadOnly,
    /// A monitor is restarted without the setting that holds the cluster's level.
    Upgrade,
    /// A mount's daemon is killed, at once or at one of its next updates of the journal.
    Crash,
    /// A mount is asked to hand its session over to a new client.
    Handover,
    /// A mount's connections break, and emptying its cache takes until the fault ends.
    LargeCache,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum FlushFault {
    PowerCut,
    Stall,
    Failure,
    FullDisk,
}

impl FlushFault {
    pub(super) const ALL: [Self; 4] = [Self::PowerCut, Self::Stall, Self::Failure, Self::FullDisk];

    fn kind(self) -> Kind {
        match self {
            Self::PowerCut => Kind::PowerCut,
            Self::Stall => Kind::StalledLog,
            Self::Failure => Kind::FailedSync,
            Self::FullDisk => Kind::FullDisk,
        }
    }
}

impl Fault {
    pub(super) fn new(kind: Kind, machines: &[&str]) -> Self {
        Self { kind, machines: owned(machines), peers: Vec::new() }
    }

    /// Limits a cut to the links with these machines.
    pub(super) fn from(self, peers: &[&str]) -> Self {
        Self { peers: owned(peers), ..self }
    }

    /// Replaces [`LEADER`], [`FOLLOWER`] and [`MARKED`] with the names of machines.
    pub(super) fn resolved(&self, cluster: &Cluster, marked: &str) -> Self {
        let leader = &cluster.leader().machine.name;
        let follower = || cluster.shape.all("monitor").into_iter().rfind(|it| it != leader);
        let resolve = |name: &String| match name.as_str() {
            LEADER => leader.clone(),
            FOLLOWER => follower().expect("the plan has several monitors"),
            MARKED => marked.to_owned(),
            _ => name.clone(),
        };
        let all = |names: &[String]| Vec::from_iter(BTreeSet::from_iter(names.iter().map(resolve)));
        Self { kind: self.kind, machines: all(&self.machines), peers: all(&self.peers) }
    }

    /// Injects the fault, runs `script`, and heals the fault.
    pub(super) async fn during<T>(&self, cluster: &Cluster, script: impl Future<Output = T>) -> T {
        log::warn!("FAULT {self}");
        *cluster.last_fault.lock() = Some(Instant::now());
        let hosts = Vec::from_iter(self.machines.iter().map(|name| cluster.host(name)));
        let (links, network) = (self.links(cluster), &world::get().network);
        if self.kind == Kind::PowerCutInJob {
            hosts.iter().for_each(|host| fail_in_job(host));
            sleep(DYING).await;
        }
        if let Kind::BeforeFlush(_) = self.kind {
            hosts.iter().for_each(|host| host.machine.hardware.lock().log_stalls += 1);
            sleep(REPLICATION).await;
            hosts.iter().for_each(|host| host.machine.hardware.lock().log_stalls -= 1);
        }
        links.iter().for_each(|&(from, to)| match self.kind {
            Kind::Link(flaw) => network.lock().impair(from, to, flaw),
            _ => network.lock().cut(from, to),
        });
        let struck = Vec::from_iter(hosts.iter().map(|host| strike(host, self.kind)));
        if self.kind == Kind::SlowScan {
            join_all(hosts.iter().map(|host| host.restart())).await;
        }
        self.assign(cluster, ServerDuty::Drain).await;
        self.set_read_only(cluster, true).await;
        if self.kind == Kind::Class {
            let class = "ssd".parse().expect("it is a word");
            administrator::set_class(cluster, &self.machines, class).await;
        }
        if let Kind::Parity(parity) = self.kind {
            administrator::set_parity(cluster, parity).await;
        }
        let done = script.await;
        match self.kind {
            Kind::Parity(_) => administrator::set_parity(cluster, cluster.shape.parity).await,
            Kind::Class => administrator::set_class(cluster, &[], StorageClass::NONE).await,
            Kind::RemoveMonitor => administrator::remove_monitor(cluster, &self.machines[0]).await,
            Kind::Remove | Kind::Lose => {
                administrator::remove_server(cluster, &self.machines[0]).await;
            }
            _ => {}
        }
        self.set_read_only(cluster, false).await;
        self.assign(cluster, ServerDuty::Serve).await;
        if self.kind == Kind::AwayForDays {
            // Running through days would take minutes, so all machines sleep through them.
            tokio::time::advance(DAYS_AWAY).await;
            sleep(Duration::from_secs(40)).await;
        }
        links.iter().for_each(|&(from, to)| match self.kind {
            Kind::Link(flaw) => network.lock().repair(from, to, flaw),
            _ => network.lock().mend(from, to),
        });
        join_all(hosts.iter().zip(struck).map(|(host, struck)| heal(host, self.kind, struck)))
            .await;
        log::warn!("HEALED {self}");
        done
    }

    /// Does the administrator's part of a drain.
    async fn assign(&self, cluster: &Cluster, duty: ServerDuty) {
        let assign = async || {
            duties::assign(&cluster.admin, &self.machines[0], &self.machines, duty).await.map(drop)
        };
        match (self.kind, duty) {
            (Kind::Drain, ServerDuty::Serve) => eventually(Checker::Liveness, assign).await,
            // The cluster refuses a drain that it cannot afford.
            (Kind::Drain, _) => {
                let outcome = assign().await;
                log::info!("the drain: {outcome:?}");
            }
            _ => {}
        }
    }

    async fn set_read_only(&self, cluster: &Cluster, read_only: bool) {
        for name in self.machines.iter().filter(|_| self.kind == Kind::ReadOnly) {
            let Some(setup) = cluster.host(name).state.lock().setup.clone() else { continue };
            let policy = ClientPolicy { read_only, ..setup.policy() };
            let mut requests = vec![trust::Request::SetClient { name: name.clone(), policy }];
            if !read_only {
                requests.push(trust::Request::ResolveSubtree { name: name.clone() });
            }
            for request in requests {
                let set = async || cluster.admin.ask_trust(request.clone()).await.map(drop);
                eventually(Checker::Liveness, set).await;
            }
        }
    }

    /// Returns the directions between machines that the fault cuts or impairs.
    fn links(&self, cluster: &Cluster) -> Vec<(IpAddr, IpAddr)> {
        let ips = |names: &[String]| {
            Vec::from_iter(names.iter().map(|name| cluster.host(name).machine.ip))
        };
        let (hit, mut peers) = (ips(&self.machines), ips(&self.peers));
        let is_dark =
            matches!(self.kind, Kind::PowerCut | Kind::PowerCutInJob | Kind::Wipe | Kind::Sleep)
                || self.kind == Kind::BeforeFlush(FlushFault::PowerCut);
        if peers.is_empty() {
            peers.extend(cluster.hosts.iter().map(|host| host.machine.ip).chain([HOME]));
        }
        peers.retain(|ip| !hit.contains(ip));
        let outgoing = hit.iter().flat_map(|from| peers.iter().map(move |to| (*from, *to)));
        let incoming = outgoing.clone().map(|(from, to)| (to, from));
        match self.kind {
            Kind::CutOutgoing => outgoing.collect(),
            Kind::Link(Flaw::LostLargePackets) => outgoing.chain(incoming).collect(),
            Kind::CutIncoming | Kind::AwayForDays | Kind::Link(_) => incoming.collect(),
            kind if kind == Kind::Cut || is_dark => outgoing.chain(incoming).collect(),
            _ => Vec::new(),
        }
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} of {}", self.kind, self.machines.join(", "))?;
        if self.peers.is_empty() { Ok(()) } else { write!(f, " from {}", self.peers.join(", ")) }
    }
}

fn owned(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn fail_in_job(host: &Host) {
    host.state.lock().has_disk_failed = true;
    let steps = || world::get().disks.below(8);
    host.machine.hardware.lock().disks.values().for_each(|disk| disk.fail_after(steps()));
}

fn set_eviction(host: &Host, eviction: Eviction) {
    host.state.lock().mount.iter().for_each(|mount| mount.kernel().set_eviction(eviction));
}

fn spoil_cache(disk: &SimDisk) {
    let random = &world::get().disks;
    let Ok(length) = disk.open(HEADS, Access::Cached).and_then(|file| file.length()) else {
        return;
    };
    match random.below(2) {
        0 => disk.flip(HEADS, random.below(length) as usize, random.below(8) as u32),
        // The disk of a server that is already dead refuses this.
        _ => {
            let outcome = disk.remove(HEADS);
            log::info!("removing the cache: {outcome:?}");
        }
    }
}

/// Begins the part of a fault that concerns one machine. Returns the processes that it has met.
fn strike(host: &Host, kind: Kind) -> Vec<Arc<Process>> {
    let (network, hardware) = (&world::get().network, &host.machine.hardware);
    let processes = host.state.lock().processes.clone();
    match kind {
        Kind::Kill | Kind::Lose => host.begin_outage(),
        Kind::Upgrade => {
            host.begin_outage();
            host.upgrade();
        }
        Kind::Crash => {
            let Some(daemon) = host.state.lock().mount.as_ref().map(Mount::daemon) else {
                return processes;
            };
            match world::get().disks.below(3) {
                0 => daemon.kill(),
                _ => daemon.kill_after(Some(world::get().disks.below(KILL_POINTS))),
            }
        }
        Kind::Handover => {
            host.state.lock().mount.iter().for_each(|it| it.serving.asked.notify_one());
        }
        Kind::PowerCut | Kind::PowerCutInJob | Kind::Wipe => {
            network.lock().orphan(host.machine.ip);
            host.begin_outage();
            host.lose_power();
        }
        Kind::Pause | Kind::Sleep => processes.iter().for_each(|process| process.pause()),
        Kind::ReadOnly => host.state.lock().may_be_read_only = true,
        Kind::Reset => network.lock().reset(host.machine.ip),
        Kind::LargeCache => {
            set_eviction(host, Eviction::Slow);
            network.lock().reset(host.machine.ip);
        }
        Kind::Flaky => network.lock().flaky.push(host.machine.ip),
        Kind::SlowDisk => hardware.lock().disk_delay_ms += SLOW_DISK_MS,
        Kind::SlowFlush(ms) => hardware.lock().flush_time += Duration::from_millis(ms),
        Kind::HungDisk => hardware.lock().disk_hangs += 1,
        Kind::Eio(errors) => {
            host.state.lock().has_disk_failed = true;
            for disk in hardware.lock().disks.values() {
                disk.set_errors(Some(errors));
                if world::get().disks.below(2) == 0 {
                    disk.drop_caches();
                }
            }
        }
        Kind::UnreadablePacks => {
            host.state.lock().has_disk_failed = true;
            hardware.lock().disks.values().for_each(|disk| disk.break_dir("packs", libc::EIO));
        }
        Kind::NoInodes => {
            host.state.lock().has_been_full = true;
            hardware.lock().disks.values().for_each(|disk| disk.limit_inodes(Some(0)));
        }
        Kind::StalledLog => hardware.lock().log_stalls += 1,
        Kind::BadMemory => hardware.lock().memory_faults += 1,
        Kind::BeforeFlush(fault) => return strike(host, fault.kind()),
        Kind::SlowScan => hardware.lock().scan_delay += SLOW_SCAN_STEP,
        Kind::SpoilCache => {
            hardware.lock().disks.values().for_each(spoil_cache);
            host.begin_outage();
        }
        Kind::FailedSync => {
            host.state.lock().has_disk_failed = true;
            hardware.lock().disks.values().for_each(|disk| disk.lose_next_sync());
        }
        Kind::ClockAhead => hardware.lock().clock_ahead = CLOCK_AHEAD,
        Kind::Rot => {
            host.state.lock().has_rotted = true;
            hardware
                .lock()
                .disks
                .values()
                .for_each(|disk| disk.rot(&world::get().disks, ROTTEN_BITS));
        }
        Kind::FullDisk => {
            host.state.lock().has_been_full = true;
            hardware.lock().disks.values().for_each(|disk| disk.fill(true));
        }
        Kind::Cut
        | Kind::CutOutgoing
        | Kind::CutIncoming
        | Kind::AwayForDays
        | Kind::Link(_)
        | Kind::Drain
        | Kind::Class
        | Kind::RemoveMonitor
        | Kind::Parity(_)
        | Kind::Remove => {}
    }
    processes
}

async fn heal(host: &Arc<Host>, kind: Kind, struck: Vec<Arc<Process>>) {
    let hardware = &host.machine.hardware;
    match kind {
        Kind::Kill | Kind::PowerCut | Kind::PowerCutInJob | Kind::Upgrade | Kind::SpoilCache => {
            host.end_outage();
        }
        Kind::Wipe => {
            hardware.lock().disks.clear();
            host.end_outage();
        }
        Kind::Pause | Kind::Sleep => struck.iter().for_each(|process| process.resume()),
        Kind::Flaky => {
            let flaky = &mut world::get().network.lock().flaky;
            flaky.remove(flaky.iter().position(|ip| *ip == host.machine.ip).expect("it was added"));
        }
        Kind::SlowDisk => hardware.lock().disk_delay_ms -= SLOW_DISK_MS,
        Kind::SlowFlush(ms) => hardware.lock().flush_time -= Duration::from_millis(ms),
        Kind::HungDisk => hardware.lock().disk_hangs -= 1,
        Kind::Eio(_) => hardware.lock().disks.values().for_each(|disk| disk.set_errors(None)),
        Kind::UnreadablePacks => hardware.lock().disks.values().for_each(SimDisk::mend),
        Kind::NoInodes => hardware.lock().disks.values().for_each(|disk| disk.limit_inodes(None)),
        Kind::StalledLog => hardware.lock().log_stalls -= 1,
        Kind::BadMemory => hardware.lock().memory_faults -= 1,
        Kind::BeforeFlush(fault) => Box::pin(heal(host, fault.kind(), struck)).await,
        Kind::SlowScan => hardware.lock().scan_delay -= SLOW_SCAN_STEP,
        Kind::LargeCache => set_eviction(host, Eviction::Instant),
        Kind::FailedSync => host.restart().await,
        Kind::Crash => host.state.lock().mount.iter().for_each(|it| it.daemon().kill_after(None)),
        Kind::ClockAhead => hardware.lock().clock_ahead = Duration::ZERO,
        Kind::FullDisk => hardware.lock().disks.values().for_each(|disk| disk.fill(false)),
        Kind::Cut
        | Kind::CutOutgoing
        | Kind::CutIncoming
        | Kind::AwayForDays
        | Kind::Link(_)
        | Kind::Reset
        | Kind::Rot
        | Kind::Handover
        | Kind::ReadOnly
        | Kind::Class
        | Kind::RemoveMonitor
        | Kind::Remove
        | Kind::Lose
        | Kind::Parity(_)
        | Kind::Drain => {}
    }
}

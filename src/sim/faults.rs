//! Injects a fault into the cluster, and heals it when its time is over.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;

use super::cluster::{ADMINISTRATOR, Cluster, Host};
use super::plan::{Fault, Kind};
use crate::env::random::Random;
use crate::env::sim::world;

/// The longest delay that a slow disk adds to a job.
const SLOW_DISK_MS: u64 = 400;
/// Less than the cluster tolerates between two clocks.
const CLOCK_AHEAD: Duration = Duration::from_secs(20);
/// How long a disk that fails in a job stays powered.
const DYING: Duration = Duration::from_millis(300);

pub(super) async fn inject(cluster: &Cluster, fault: &Fault) {
    sleep(Duration::from_millis(fault.at_ms)).await;
    log::warn!("FAULT {fault:?}");
    let hosts: Vec<&Arc<Host>> = fault.machines.iter().map(|name| cluster.host(name)).collect();
    let lasts = Duration::from_millis(fault.lasts_ms);
    let struck = join_all(hosts.iter().map(|host| strike(host, fault.kind, lasts)));
    tokio::join!(cut(links(cluster, &hosts, fault.kind), lasts), struck);
    log::warn!("HEALED {fault:?}");
}

/// Returns the directions between machines that a fault cuts.
fn links(cluster: &Cluster, hosts: &[&Arc<Host>], kind: Kind) -> Vec<(IpAddr, IpAddr)> {
    let is_hit = |ip: IpAddr| hosts.iter().any(|host| host.machine.ip == ip);
    let all = || cluster.hosts.iter().map(|host| host.machine.ip).chain([ADMINISTRATOR]);
    let pairs = all().flat_map(|from| all().map(move |to| (from, to)));
    let is_cut = |&(from, to): &(IpAddr, IpAddr)| match kind {
        Kind::Partition => is_hit(from) != is_hit(to),
        Kind::CutOutgoing => is_hit(from),
        Kind::CutIncoming => is_hit(to),
        Kind::CutLink => is_hit(from) && is_hit(to),
        Kind::PowerCut | Kind::Wipe => is_hit(from) || is_hit(to),
        _ => false,
    };
    pairs.filter(|(from, to)| from != to).filter(is_cut).collect()
}

async fn cut(links: Vec<(IpAddr, IpAddr)>, lasts: Duration) {
    let network = &world::get().network;
    links.iter().for_each(|&(from, to)| network.lock().cut(from, to));
    sleep(lasts).await;
    links.iter().for_each(|&(from, to)| network.lock().mend(from, to));
}

/// The part of a fault that concerns one machine.
async fn strike(host: &Arc<Host>, kind: Kind, lasts: Duration) {
    let (world, hardware) = (world::get(), &host.machine.hardware);
    match kind {
        Kind::Kill => kill(host, lasts).await,
        Kind::PowerCut | Kind::Wipe => cut_power(host, kind, lasts).await,
        Kind::PowerCutInJob => {
            host.state.lock().has_disk_failed = true;
            hardware.lock().disks.values().for_each(|disk| disk.fail_after(world.disks.below(8)));
            sleep(DYING.min(lasts / 2)).await;
            cut_power(host, kind, lasts - DYING.min(lasts / 2)).await;
        }
        Kind::Pause => {
            let processes = host.state.lock().processes.clone();
            processes.iter().for_each(|process| process.pause());
            sleep(lasts).await;
            processes.iter().for_each(|process| process.resume());
        }
        Kind::Reset => world.network.lock().reset(host.machine.ip),
        Kind::Flaky => {
            world.network.lock().flaky.push(host.machine.ip);
            sleep(lasts).await;
            let flaky = &mut world.network.lock().flaky;
            flaky.remove(flaky.iter().position(|ip| *ip == host.machine.ip).expect("it was added"));
        }
        Kind::SlowDisk => {
            hardware.lock().disk_delay_ms += SLOW_DISK_MS;
            sleep(lasts).await;
            hardware.lock().disk_delay_ms -= SLOW_DISK_MS;
        }
        Kind::FailedSync => {
            host.state.lock().has_disk_failed = true;
            hardware.lock().disks.values().for_each(|disk| disk.lose_next_sync());
            sleep(lasts).await;
            kill(host, Duration::from_millis(10)).await;
        }
        Kind::ClockAhead => {
            hardware.lock().clock_ahead = CLOCK_AHEAD;
            sleep(lasts).await;
            hardware.lock().clock_ahead = Duration::ZERO;
        }
        Kind::Partition | Kind::CutOutgoing | Kind::CutIncoming | Kind::CutLink => {}
    }
}

async fn kill(host: &Arc<Host>, lasts: Duration) {
    host.begin_outage();
    sleep(lasts).await;
    host.end_outage();
}

async fn cut_power(host: &Arc<Host>, kind: Kind, lasts: Duration) {
    world::get().network.lock().orphan(host.machine.ip);
    host.begin_outage();
    host.lose_power();
    sleep(lasts).await;
    if kind == Kind::Wipe {
        host.machine.hardware.lock().disks.clear();
    }
    host.end_outage();
}

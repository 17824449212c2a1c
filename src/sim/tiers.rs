//! The fast servers of a simulated cluster, and the checks of their promises. The monitors'
//! [`store`](super::store) checks that no data moves up.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::checker::Checker;
use super::checks::eventually;
use super::cluster::{Cluster, Shape};
use super::faults::{Fault, Kind};
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{ConfigFile, ServerFile};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::StorageClass;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_runtime::is_small;
use okapifs_runtime::sim::marks::MOVES_DOWN;
use okapifs_runtime::sim::world;

/// Longer than the leader's pause before it repeats a move.
const QUIET_TIME: Duration = Duration::from_secs(7);

impl Shape {
    /// The fast servers have the highest numbers.
    pub(super) fn fast_servers(self) -> Vec<String> {
        let first = self.main_count() + 1;
        (first..first + self.fast.count).map(|number| format!("server-{number}")).collect()
    }

    pub(super) fn main_servers(self) -> Vec<String> {
        (1..=self.main_count()).map(|number| format!("server-{number}")).collect()
    }

    pub(super) fn configure_fast_servers(self, dir: &NodeDir) -> anyhow::Result<()> {
        for home in self.fast_servers().iter().map(|name| dir.of(name)) {
            let mut file = ServerFile { fast: true, ..ServerFile::load(&home)? };
            file.capacity_bytes = Some(self.fast.capacity_bytes);
            file.packs_bytes = Some(self.fast.packs_bytes);
            file.save(&home)?;
        }
        Ok(())
    }
}

/// Checks that all moving ends with the fast servers below their upper marks, and that they have no
/// metadata backup.
pub(super) async fn check_at_rest(cluster: &Cluster) {
    if cluster.shape.fast.count == 0 {
        return;
    }
    eventually(Checker::Tiers, async || nothing_moves(cluster).await.and(have_space(cluster)))
        .await;
    for name in cluster.shape.fast_servers() {
        let files = cluster.host(&name).machine.disk(&cluster.dir.of(&name)).files();
        if let Some(path) = files.iter().find(|path| path.starts_with("backup/")) {
            Checker::Tiers.fail(format_args!("the fast server {name} has {path}"));
        }
    }
}

/// Checks that moving also ends while the disks of these servers are full.
pub(super) async fn check_while_full(cluster: &Cluster, servers: &[String]) {
    if !servers.is_empty() {
        let fault = Fault { machines: servers.to_vec(), ..Fault::new(Kind::FullDisk, &[]) };
        let ends = eventually(Checker::Tiers, async || nothing_moves(cluster).await);
        fault.during(cluster, ends).await;
    }
}

async fn nothing_moves(cluster: &Cluster) -> anyhow::Result<()> {
    let (marks, monitors) = (&world::get().marks, || cluster.of_role("monitor"));
    let orders = || monitors().map(|it| marks.count(MOVES_DOWN, &it.machine.name)).sum::<u64>();
    let before = (orders(), cluster.stripes());
    sleep(QUIET_TIME).await;
    ensure!(orders() == before.0, "the leader still orders shards to move down");
    ensure!(cluster.stripes() == before.1, "stripes still change");
    let moves = cluster.newest(query::moves)?;
    ensure!(moves.is_empty(), "these moves do not end: {moves:?}");
    Ok(())
}

fn have_space(cluster: &Cluster) -> anyhow::Result<()> {
    let (limits, stripes) = (cluster.shape.fast, cluster.stripes());
    let servers = cluster.newest(query::servers)?;
    for (id, server) in servers.iter().filter(|(_, it)| it.class == StorageClass::FAST) {
        let held = stripes.iter().filter(|it| it.shards.iter().any(|place| place.server == *id));
        let sizes = held.map(|stripe| u64::from(stripe.width.shard_bytes(stripe.length) + BLOCK));
        let all: u64 = sizes.clone().sum();
        let packed: u64 = sizes.filter(|bytes| is_small(*bytes)).sum();
        ensure!(
            all <= limits.capacity_bytes * 4 / 5 && packed <= limits.packs_bytes * 3 / 4,
            "{} keeps {all} bytes, of which {packed} are packed: {limits:?}",
            server.name
        );
    }
    Ok(())
}

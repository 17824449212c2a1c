//! Checks of the cluster as a whole: what `status` claims during the faults, and everything else
//! once the faults are healed and the programs have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep};

use super::checker::Checker;
use super::cluster::{Cluster, Host, Mount};
use super::overdue::Overdue;
use okapifs_client::Fs;
use okapifs_config::find;
use okapifs_monitor::counted::View;
use okapifs_monitor::namespace::query::{self, Exposure, Figures, Outage, ShardCounts};
use okapifs_monitor::namespace::{check, courtesy};
use okapifs_monitor::store::{Read, prefix_end};
use okapifs_protocol::types::{
    Errno, FileKind, Ino, Levels, ServerId, ServerState, ShardIndex, ShardPlace, StripeId,
    StripeRecord,
};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::shards::{ShardId, Verdict};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::world;
use okapifs_server::store::Store;
use okapifs_tools::admin::check::Check;
use okapifs_tools::admin::payload;

/// How long the cluster may take for each step of coming to rest.
const REST_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Programs put this text only into names, links and attributes that must be encrypted.
pub(super) const SECRET: &str = "a-secret-text-";

/// Waits until `condition` succeeds, and fails the run with its last error if it never does.
pub(super) async fn eventually(
    checker: Checker,
    mut condition: impl AsyncFnMut() -> anyhow::Result<()>,
) {
    let since = Instant::now();
    while let Err(error) = condition().await {
        if since.elapsed() > REST_TIMEOUT {
            checker.fail(format_args!("after {REST_TIMEOUT:?} without faults: {error:#}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `status` reports that all running members are up and all stripes have their
/// redundancy.
pub(super) async fn wait_until_healthy(cluster: &Cluster) {
    eventually(Checker::Liveness, async || is_healthy(cluster).await).await;
}

/// Waits until the cluster runs at the newest level. All monitors have been upgraded.
pub(super) async fn wait_for_newest_level(cluster: &Cluster) {
    eventually(Checker::Liveness, async || {
        let level = cluster.newest(query::level)?;
        ensure!(level == Levels::OURS.newest, "the cluster is still at level {level}");
        Ok(())
    })
    .await;
}

async fn is_healthy(cluster: &Cluster) -> anyhow::Result<()> {
    let admin = &cluster.admin;
    let status = admin.status().await?;
    let states = status
        .monitors
        .iter()
        .map(|one| one.state)
        .chain(status.servers.iter().map(|one| one.state));
    let up = states.filter(|state| *state == ServerState::Up).count() + cluster.mounts().len();
    let running = cluster.hosts.iter().filter(|host| host.is_running()).count();
    ensure!(up == running, "only {up} machines are up: {:?}", status.reasons);
    let is_known = admin.losses(&[]).await?.unsure.is_empty();
    ensure!(is_known && status.stripes.at_risk == 0, "{:?}: {:?}", status.stripes, status.reasons);
    Ok(())
}

/// Checks again and again that `status` counts every stripe that has less parity than it should,
/// or a shard on a server that it does not report as up, and that it explains a stuck rebuild.
pub(super) async fn watch_status(cluster: &Cluster) -> ! {
    let mut overdue = Overdue::default();
    loop {
        sleep(2 * POLL_INTERVAL).await;
        check_counts(cluster);
        let (before, parity) = (cluster.stripes(), least_parity(cluster));
        let Ok(status) = cluster.admin.status().await else { continue };
        let parity = parity.min(least_parity(cluster));
        let is_down = |place: &ShardPlace| {
            status.servers.iter().any(|one| one.id == place.server && one.state != ServerState::Up)
        };
        let is_at_risk = |stripe: &StripeRecord| {
            stripe.width.parity < parity || stripe.shards.iter().any(is_down)
        };
        let after = cluster.stripes();
        overdue.check(&status, &after);
        let throughout = before.iter().filter(|one| is_at_risk(one) && after.contains(one)).count();
        if status.stripes.at_risk < throughout as u64 {
            Checker::Redundancy.fail(format_args!(
                "{throughout} stripes lack parity, but status says {:?}",
                status.stripes
            ));
        }
    }
}

/// In a plan, the volumes differ in their parity only while an administrator changes it.
fn least_parity(cluster: &Cluster) -> u8 {
    let volumes = cluster.newest(query::volume_entries).expect("it is in memory");
    volumes.iter().map(|volume| volume.width.parity).min().expect("the root is a volume")
}

/// Checks that the cluster is healthy, that its shards are durable, and that its monitors agree.
pub(super) async fn check_at_rest(cluster: &Cluster) {
    wait_until_healthy(cluster).await;
    if let Err(error) = shards_are_durable(cluster) {
        Checker::Redundancy.fail(format_args!("status reports full redundancy, but {error:#}"));
    }
    eventually(Checker::State, async || states_agree(cluster)).await;
    eventually(Checker::Liveness, async || {
        ensure!(check_counts(cluster), "a monitor has not counted its shards");
        Ok(())
    })
    .await;
}

/// Runs `okapifs check`, with `--data` if `deep` is set, and fails if it finds a problem.
pub(super) async fn run_check(cluster: &Cluster, deep: bool) -> anyhow::Result<()> {
    let mut check = Check::begin(&find::configured(&cluster.dir.client())?, deep).await?;
    check.records().await?;
    check.disks().await?;
    check.stripes().await?;
    ensure!(check.conclude() == ExitCode::SUCCESS, "`okapifs check` has found problems");
    Ok(())
}

/// Compares each running monitor's counts with walks over its state. Returns false if a monitor has
/// no counts yet.
fn check_counts(cluster: &Cluster) -> bool {
    let mut have_all_counted = true;
    for host in cluster.of_role("monitor") {
        let Some(store) = host.state.lock().counted.clone() else { continue };
        let View { state, counts } = store.view().expect("it is in memory");
        have_all_counted &= counts.is_some();
        if let Some(Err(error)) = counts.map(|counts| counts_agree(&*state, &counts)) {
            Checker::Redundancy.fail(format_args!("{} miscounts: {error:#}", host.machine.name));
        }
    }
    have_all_counted
}

fn counts_agree(state: &dyn Read, counts: &ShardCounts) -> anyhow::Result<()> {
    let (mut fresh, mut next) = (ShardCounts::empty(state)?, Some(StripeId(0)));
    while let Some(from) = next {
        next = fresh.scan(state, from)?;
    }
    ensure!(*counts == fresh, "it has {counts:?}, but a scan finds {fresh:?}");

    let mut domains: BTreeMap<String, BTreeSet<ServerId>> = BTreeMap::new();
    for (id, server) in query::servers(state)? {
        domains.entry(server.info.domain).or_default().insert(id);
    }
    // One domain each time keeps the check cheap.
    let chosen = query::op_seq(state)?.0 as usize % domains.len().max(1);
    let servers = domains.into_values().nth(chosen).unwrap_or_default();
    let nothing = BTreeSet::new();
    let walked = Figures {
        stripes: query::stripes_status(state, &servers, &nothing)?,
        to_spare: query::to_spare(state, &servers, &nothing)?,
        without_parity: query::without_parity(state, &servers, &nothing)?,
    };
    let outage = Outage { servers, ..Outage::default() };
    let counted = Exposure::from_counts(state, Some(counts), &outage)?.map(|one| one.figures());
    ensure!(
        counted.map_or(counts.has_crowds(), |counted| counted == walked),
        "without {:?}, the counts give {counted:?}, but a walk finds {walked:?}",
        outage.servers
    );
    Ok(())
}

/// Checks that `okapifs sync` reports a lost name once, whatever calls have failed before it.
pub(super) async fn check_loss_reports(cluster: &Cluster) {
    for mount in cluster.mounts().into_iter().filter(Mount::has_lost_name) {
        let syncs = mount.call(async |fs| {
            let ignored = fs.sync_directory(fs.root()).await;
            log::info!("the sync of a directory: {ignored:?}");
            [fs.sync_and_report(|| true).await, fs.sync_and_report(|| true).await]
        });
        if let Some(syncs) = syncs.await.filter(|syncs| *syncs != [Err(Errno::Io), Ok(())]) {
            let name = &mount.process.machine.name;
            Checker::Errors.fail(format_args!("{name} has lost a name, but syncs give {syncs:?}"));
        }
    }
}

/// Searches the monitors' disks, which hold their logs, for [`SECRET`].
pub(super) fn check_secrets(cluster: &Cluster) {
    for Host { machine, .. } in cluster.of_role("monitor").map(Arc::as_ref) {
        if let Some(path) = machine.hardware.lock().disks.values().find_map(|it| it.find(SECRET)) {
            Checker::Secrets.fail(format_args!("{path} on {} has plaintext", machine.name));
        }
    }
}

/// Removes everything and unmounts, and checks that nothing is left.
pub(super) async fn check_leaks(cluster: &Cluster) {
    eventually(Checker::Liveness, async || remove_all(cluster).await).await;
    // Unmounting would hide these leaks, because they end with their sessions.
    eventually(Checker::Leaks, async || cluster.newest(nothing_is_lent)).await;
    for mount in cluster.mounts() {
        mount.call(|fs| async move { fs.shutdown().await }).await;
        mount.process.kill();
    }
    eventually(Checker::Leaks, async || nothing_is_left(cluster)).await;
    if cluster.newest(only_absent_mounts_have_courtesy).is_err() {
        // The leader searches once a minute. Sleeping through it is cheaper than simulating it.
        tokio::time::advance(Duration::from_secs(60)).await;
    }
    eventually(Checker::Leaks, async || cluster.newest(only_absent_mounts_have_courtesy)).await;
    eventually(Checker::State, async || states_agree(cluster)).await;
}

/// Opens the shards that a server would find after a power cut.
fn after_power_cut(cluster: &Cluster, host: &Host) -> anyhow::Result<Store> {
    let disk = host.machine.disk(&cluster.dir.of(&host.machine.name)).copy();
    disk.crash(world::get().disks.u64());
    let id = cluster.newest(query::cluster)?.context("there is no cluster")?.id;
    Ok(Store::open(Arc::new(disk), id, None)?)
}

fn shards_are_durable(cluster: &Cluster) -> anyhow::Result<()> {
    let (stripes, _) =
        cluster.newest(|state| query::live_stripes(state, StripeId(0), usize::MAX))?;
    // docs/reference/guarantees.md: `status` overlooks rot until a server has found it.
    for host in
        cluster.of_role("server").filter(|host| host.is_running() && !host.state.lock().has_rotted)
    {
        let store = after_power_cut(cluster, host)?;
        for (stripe, _) in &stripes {
            let places = (0..)
                .zip(&stripe.shards)
                .filter(|(_, place)| Some(place.server) == store.identity().server);
            for (count, (index, place)) in places.enumerate() {
                let (id, name) =
                    (ShardId { stripe: stripe.id, index: ShardIndex(index) }, &host.machine.name);
                let verdict = store.verify(id, true);
                ensure!(
                    verdict == Verdict::Present { hash: place.hash },
                    "{id:?} on {name} is {verdict:?}"
                );
                ensure!(count == 0, "{name} has two shards of stripe {}", stripe.id);
            }
        }
    }
    Ok(())
}

fn states_agree(cluster: &Cluster) -> anyhow::Result<()> {
    let checked = cluster.newest(|state| check::check(state, &[], u64::MAX))?;
    if !checked.problems.is_empty() {
        Checker::State.fail(checked.problems.join("\n"));
    }
    let newest = cluster.newest(check::state_hash)?;
    for host in cluster.of_role("monitor").filter(|host| host.is_running()) {
        let own = check::state_hash(&*host.state.lock().store)?;
        ensure!(own == newest, "{} has another state than the leader", host.machine.name);
    }
    Ok(())
}

/// Removes all files, and the history that still shows them.
async fn remove_all(cluster: &Cluster) -> anyhow::Result<()> {
    let admin = &cluster.admin;
    for volume in payload!(admin.ask(&Request::Volumes).await?, Response::Volumes)? {
        let directory = volume.id.directory();
        admin.have_done(&Request::SetHistory { directory, days: 0 }).await?;
        let snapshots = payload!(admin.ask(&Request::Snapshots).await?, Response::Snapshots)?;
        for snapshot in snapshots.into_iter().filter(|snapshot| snapshot.volume == volume.path) {
            admin.have_done(&Request::DeleteSnapshot { directory, name: snapshot.name }).await?;
        }
    }
    let remove = |fs: Arc<Fs>| async move {
        let mut dirs = vec![(Ino::ROOT, 0)];
        while let Some((dir, after)) = dirs.pop() {
            let listing = fs.readdir(dir, after, u32::MAX, false).await?;
            dirs.extend(
                listing.entries.last().filter(|_| !listing.end).map(|last| (dir, last.next)),
            );
            for entry in listing.entries {
                match entry.kind {
                    FileKind::Directory => dirs.push((entry.ino, 0)),
                    _ => fs.unlink(dir, &entry.name).await?,
                }
            }
        }
        Ok::<(), Errno>(())
    };
    Ok(cluster.mounts()[0].call(remove).await.context("the mount died")??)
}

fn nothing_is_lent(state: &dyn Read) -> anyhow::Result<()> {
    for (tag, what) in [(b"KD/", "a lock delegation"), (b"UI/", "an inode reservation")] {
        ensure!(state.scan(tag, &prefix_end(tag)).next().is_none(), "an idle mount has {what}");
    }
    Ok(())
}

/// The entries of a mount that has died stay for as long as the monitors remember its session.
fn only_absent_mounts_have_courtesy(state: &dyn Read) -> anyhow::Result<()> {
    let mut sessions = BTreeSet::from_iter(courtesy::entry_sessions(state)?);
    for (evicted, _) in query::evicted_mounts(state)? {
        sessions.remove(&evicted);
    }
    ensure!(sessions.is_empty(), "courtesy records still name the sessions {sessions:?}");
    Ok(())
}

fn nothing_is_left(cluster: &Cluster) -> anyhow::Result<()> {
    let (stripes, _) = cluster.newest(|state| query::live_stripes(state, StripeId(0), 1))?;
    ensure!(stripes.is_empty(), "a stripe is still alive: {stripes:?}");
    for host in cluster.of_role("server").filter(|host| host.is_running()) {
        let store = after_power_cut(cluster, host)?;
        let shard = store.next_whole(ShardId::default());
        ensure!(
            store.count() == 0,
            "{} still has {} shards, such as {shard:?}",
            host.machine.name,
            store.count()
        );
    }
    Ok(())
}

//! Starts a monitor, and runs it until it is told to stop or cannot go on.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::config::{Config, RunError};
use super::connections;
use super::consensus::Consensus;
use super::dispatch::Dispatcher;
use super::group::links::{Expulsion, Links};
use super::group::part_files;
use super::group::peers::{self, Peers};
use super::group::{join, members, migration, restart, retirement};
use super::issuer::Issuer;
use super::machine::TimedMachine;
use super::member::Member;
use super::monitor::{self, Monitor};
use crate::backup::Recorder;
use crate::counted::CountedStore;
use crate::namespace::{self, query};
use crate::raft::batch::Batcher;
use crate::raft::{self, Gauge, Raft, RaftConfig};
use crate::store::disk::DiskStore;
use crate::store::{Store, StoreError};
use okapifs_protocol::types::{DiskRoom, MonitorId, Program};
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::net::renewal::Renewal;
use okapifs_runtime::net::rpc::Listener;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::lock::DirLock;
use okapifs_runtime::system::{files, raise_descriptor_limit};
use okapifs_runtime::task::{self, JoinSet};

/// How long a starting monitor waits for a leader before it serves callers anyway.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a monitor with a full disk checks for free space.
const ROOM_INTERVAL: Duration = Duration::from_millis(250);

/// The empty file that marks a monitor which has stopped with [`RunError::Outdated`].
const OUTDATED: &str = "outdated";

/// Returns true if the monitor in `dir` is known to have forgotten changes.
pub fn is_outdated(dir: &Path) -> io::Result<bool> {
    dir.join(OUTDATED).try_exists()
}

/// Runs a monitor until `shutdown` turns true. Calls `ready` with its address once it is serving.
pub async fn run(
    config: Config,
    ready: impl FnOnce(SocketAddr) + Send,
    shutdown: watch::Receiver<bool>,
) -> Result<(), RunError> {
    let dir = config.dir.join("store");
    let open_store = move || Ok(Arc::new(DiskStore::open_with(&dir, namespace::SMALL)?) as _);
    run_with(config, open_store, |(address, _)| ready(address), shutdown).await
}

/// Like [`run`], with the store that `open_store` returns once the disk has space. `ready` also
/// gets the monitor, which tests inspect.
pub async fn run_with(
    config: Config,
    open_store: impl FnOnce() -> Result<Arc<dyn Store>, StoreError> + Send,
    ready: impl FnOnce((SocketAddr, Arc<Monitor>)) + Send,
    shutdown: watch::Receiver<bool>,
) -> Result<(), RunError> {
    let _lock = DirLock::take(&config.dir)?;
    if let Err(error) = raise_descriptor_limit() {
        log::warn!("cannot raise the limit on open files: {error}");
    }
    let (tls, mark) = (config.dir.join("tls"), config.dir.join(OUTDATED));
    let ended = serve(config, open_store, ready, shutdown).await;
    if matches!(ended, Err(RunError::Outdated)) {
        files::write_atomic(&mark, b"", 0o600)?;
    }
    // A removed monitor may have missed the leader's order to delete old parts of the master key.
    if matches!(ended, Err(RunError::Removed { .. }))
        && let Err(error) = part_files::wipe_all(tls.clone()).await
    {
        log::error!(
            "a part of the master key may be left in {}: remove it: {error}",
            tls.display()
        );
    }
    ended
}

async fn serve(
    config: Config,
    open_store: impl FnOnce() -> Result<Arc<dyn Store>, StoreError> + Send,
    ready: impl FnOnce((SocketAddr, Arc<Monitor>)) + Send,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), RunError> {
    let listener = Listener::bind(&config.listen)?;
    let address = listener.local_address();
    let gauge = Arc::new(Gauge::of(&config.dir));
    if gauge.seen() != DiskRoom::Enough {
        remove_leftovers(&config.dir);
    }
    tokio::select! {
        () = wait_for_room(&config.dir, &gauge) => {}
        _ = shutdown.wait_for(|stop| *stop) => return Ok(()),
    }
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let counted = Arc::new(CountedStore::new(open_store()?));
    let recorder = Arc::new(Recorder::new(Arc::clone(&counted) as _, Arc::clone(&clock))?);
    let expected = config.credentials.identity().cluster;
    recorder.resume(&config.dir, expected);
    let store: Arc<dyn Store> = Arc::clone(&recorder) as Arc<dyn Store>;
    join::check_level(&config, &*store)?;
    let program = Program::this().held_at(config.hold_level.unwrap_or(u32::MAX));
    let issuer = Arc::new(Issuer::new(&config.dir, config.credentials.clone()));
    issuer.renew_own(&*store);
    let mut upkeep = JoinSet::new();
    upkeep.spawn(Arc::clone(&counted).keep_counted());
    upkeep.spawn({
        let (issuer, store) = (Arc::clone(&issuer), Arc::clone(&store));
        async move { issuer.keep_renewed(&*store).await }
    });
    let peers = Arc::new(Peers {
        links: Links::new(config.credentials.clone()),
        credentials: config.credentials.clone(),
        store: Arc::clone(&store),
        clock: Arc::clone(&clock),
        dir: config.dir.clone(),
        name: config.credentials.identity().name.clone(),
        profile: peers::profile(address, config.agent.clone(), config.start, program)?,
        instance: SystemRandom.u128(),
        member: OnceLock::new(),
        vault: Arc::default(),
    });
    let begun = tokio::select! {
        begun = begin(&config, listener, &peers, Arc::clone(&gauge), shutdown.clone()) => begun?,
        _ = shutdown.wait_for(|stop| *stop) => return Ok(()),
    };
    let Begun { id, raft, machine, dispatcher, mut serving, company } = begun;
    let stamp = Arc::clone(&clock);
    let log = Batcher::start(raft.clone(), move || stamp.now());

    let identity = query::cluster(&*store)?.expect("it was waited for");
    if identity.id != expected {
        return Err(RunError::OtherCluster { found: identity.id, expected });
    }
    let member = Member {
        id,
        cluster: identity.id,
        node: peers.profile.node.clone(),
        device: config.device.clone(),
        credentials: config.credentials.clone(),
        links: peers.links.clone(),
        issuer,
        vault: Arc::clone(&peers.vault),
        counted,
        machine,
        short_of_room: AtomicBool::new(false),
        steadiness: Mutex::default(),
        replace_after: config.replace_after,
        rebuild_after: config.rebuild_after,
        away_max: config.away_max,
    };
    let consensus = Arc::new(Consensus { raft: raft.clone(), log });
    let credentials = (config.credentials.clone(), identity.incarnation);
    let monitor = Arc::new(Monitor::new(member, recorder, clock, consensus, credentials));
    let mut following = task::spawn(monitor::follow_elections(Arc::clone(&monitor)));
    let introducing = task::spawn(connections::keep_introduced(
        Arc::clone(&peers),
        Arc::clone(&monitor.connections),
    ));
    dispatcher.open(Arc::clone(&monitor));
    ready((address, Arc::clone(&monitor)));
    let ended = tokio::select! {
        // The caller owns the sender, so a dropped sender also means shutdown.
        _ = shutdown.wait_for(|stop| *stop) => Ok(()),
        why = stopped(&raft) => Err(RunError::Stopped(why)),
        why = expelled(&peers, &config) => Err(why),
        // If either task ended unnoticed, the monitor would look alive but not work.
        ended = &mut following => Err(RunError::Stopped(format!("it cannot lead: {ended:?}"))),
        ended = &mut serving => Err(RunError::Stopped(format!("it has stopped serving: {ended:?}"))),
    };
    // A shutdown also ends the tasks, so it is not an error, whichever branch completed first.
    let is_asked = *shutdown.borrow() || shutdown.has_changed().is_err();
    let ended = if is_asked { Ok(()) } else { ended };
    drop(company);
    serving.abort();
    following.abort();
    upkeep.shutdown().await;
    introducing.abort();
    monitor.end_leadership();
    raft.shutdown().await?;
    store.persist()?;
    if is_asked && gauge.look() == DiskRoom::Enough {
        monitor.recorder.save(&config.dir, expected);
    }
    ended
}

/// A monitor that is in its group.
struct Begun {
    id: MonitorId,
    raft: Raft,
    machine: Arc<TimedMachine>,
    dispatcher: Arc<Dispatcher>,
    serving: JoinHandle<io::Result<()>>,
    /// The tasks that maintain the group's membership. Dropping the set stops them.
    company: JoinSet<()>,
}

/// Starts serving peers, enters the group, and waits until there is a state for other callers.
async fn begin(
    config: &Config,
    listener: Listener,
    peers: &Arc<Peers>,
    gauge: Arc<Gauge>,
    shutdown: watch::Receiver<bool>,
) -> Result<Begun, RunError> {
    if config.bootstrap.is_none() && query::authority(&*peers.store)?.is_none() {
        // A monitor that has yet to join cannot issue its own certificate.
        let (credentials, tls) = (config.credentials.clone(), config.dir.join("tls"));
        Renewal::new(credentials, tls, config.monitors.clone()).until_valid().await;
    }
    let log_dir = config.dir.join("raft");
    migration::decide(peers, &log_dir).await?;
    let incarnation = join::incarnation(config, peers).await?;
    peers.links.at_incarnation(incarnation);
    let dispatcher = Arc::new(Dispatcher::new(Arc::clone(peers)));
    let credentials = config.credentials.clone();
    let serving =
        task::spawn(listener.serve(credentials, incarnation, Arc::clone(&dispatcher), shutdown));
    let id = join::settle(config, peers, &log_dir).await?;
    if is_outdated(&config.dir)? {
        // If a recovery has retired this monitor meanwhile, that reason is kept.
        peers.links.expel(Expulsion::Outdated);
        return Err(expelled(peers, config).await);
    }
    peers.links.is_member(id);
    let address = peers.profile.address.clone();
    let raft_config = RaftConfig { dir: log_dir, id, address, gauge };
    let (store, transport) = (Arc::clone(&peers.store), Arc::new(peers.links.clone()));
    let machine = Arc::new(TimedMachine::new(Arc::clone(&peers.clock)));
    let raft = Raft::start(raft_config, store, Arc::clone(&machine) as _, transport).await?;
    // This is the only place that sets `member`.
    drop(peers.member.set((id, raft.clone())));
    if let Some(bootstrap) = config.bootstrap {
        join::found(config, bootstrap, peers, &raft).await?;
    }
    let mut company = JoinSet::new();
    company.spawn(members::run(Arc::clone(peers), id, raft.clone()));
    company.spawn(migration::watch(Arc::clone(peers)));
    company.spawn(retirement::announce(Arc::clone(peers)));
    let (introduced, monitors) = (Arc::clone(peers), config.monitors.clone());
    company.spawn(async move {
        let why = join::introduce(Arc::clone(&introduced), id, monitors).await;
        introduced.links.expel(why);
    });
    let (credentials, clock) = (config.credentials.clone(), Arc::clone(&peers.clock));
    company.spawn(restart::run(Arc::clone(peers), id, raft.clone(), credentials, clock));
    tokio::select! {
        found = wait_for_state(peers, &raft) => found?,
        why = expelled(peers, config) => return Err(why),
        why = stopped(&raft) => return Err(RunError::Stopped(why)),
    }
    Ok(Begun { id, raft, machine, dispatcher, serving, company })
}

/// Waits until this monitor has a state, and then up to `ELECTION_TIMEOUT` for a leader.
async fn wait_for_state(peers: &Peers, raft: &Raft) -> Result<(), RunError> {
    const STATE_INTERVAL: Duration = Duration::from_millis(50);
    if query::cluster(&*peers.store)?.is_none() {
        while query::cluster(&*peers.store)?.is_none() {
            tokio::time::sleep(STATE_INTERVAL).await;
        }
        join::persist(peers).await?;
    }
    let mut leadership = raft.status();
    let known = leadership.wait_for(|now| now.leader.is_some());
    // If there is still no leader, calls are refused with `NoLeader`.
    drop(tokio::time::timeout(ELECTION_TIMEOUT, known).await);
    Ok(())
}

/// Resolves with the reason when this monitor is expelled from the group.
async fn expelled(peers: &Peers, config: &Config) -> RunError {
    let mut expelled = peers.links.expelled();
    let found = expelled.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
    match found {
        Some(why) => join::ended(why, peers, config),
        // This cannot happen, because `peers` owns the sender.
        None => std::future::pending().await,
    }
}

/// Resolves with the reason when Raft stops.
async fn stopped(raft: &Raft) -> String {
    let mut leadership = raft.status();
    let found = leadership.wait_for(|now| now.stopped.is_some()).await;
    found.ok().and_then(|now| now.stopped.clone()).unwrap_or_else(|| "its task ended".to_owned())
}

/// Removes the unfinished files of an earlier process, which may be all that fills the disk. If
/// that fails, the monitor waits for space, and opening the store reports a fault that lasts.
fn remove_leftovers(dir: &Path) {
    if let Err(error) = raft::remove_spool(&dir.join("raft")) {
        log::warn!("a half-received state stays in {}: {error}", dir.display());
    }
    if let Err(error) = DiskStore::remove_leftovers(&dir.join("store")) {
        log::warn!("unfinished tables may stay in {}: {error}", dir.display());
    }
}

/// Waits until the disk has enough free space for the monitor to start.
pub(crate) async fn wait_for_room(dir: &Path, gauge: &Gauge) {
    if gauge.look() != DiskRoom::Full {
        return;
    }
    log::error!(
        "the disk of {} is full: free some space on it, and this monitor will start",
        dir.display()
    );
    while gauge.look() == DiskRoom::Full {
        tokio::time::sleep(ROOM_INTERVAL).await;
    }
    log::info!("the disk of {} has free space again", dir.display());
}

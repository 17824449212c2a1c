//! The server's entry point: locks the directory, starts its scan, serves requests, and stays
//! registered with the cluster.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::backup::{self, reporter::Reporter};
use super::deriver::Deriver;
use super::drive;
use super::member::{self, MemberTask};
use super::reaper::Reaper;
use super::rebuilder::Rebuilder;
use super::scanner::Scanner;
use super::scrub::Scrubber;
use super::service::Service;
use super::shared::{Shared, Sharers};
use super::store::{DiskState, Limits, OpenError, Scan, Store};
use super::throttle::Throttle;
use super::watchdog;
use super::witness::WitnessFile;
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::ServerId;
use okapifs_protocol::wire::servers::{Description, Drive};
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::net::monitors::MonitorLinks;
use okapifs_runtime::net::renewal::Renewal;
use okapifs_runtime::net::rpc::{BindError, Listener};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::disk;
use okapifs_runtime::system::lock::{DirLock, LockError, Turns};
use okapifs_runtime::system::{Node, node, raise_descriptor_limit};
use okapifs_runtime::task;

pub use super::member::JoinError;

/// A server's configuration.
pub struct Config {
    /// The server's directory, which must exist.
    pub dir: PathBuf,
    /// The `HOST:PORT` to listen on. Port 0 selects any free port.
    pub listen: String,
    /// The `HOST:PORT` that peers connect to, if it differs from the listening address.
    pub advertise: Option<String>,
    /// The server's failure domain. A stripe has at most one shard in each domain.
    pub domain: String,
    /// `HOST:PORT` of the monitors.
    pub monitors: Vec<String>,
    /// The server's certificate, which also contains its name.
    pub credentials: Credentials,
    pub limits: Limits,
    /// Counts the servers on the directory's filesystem, including this one. They divide its free
    /// space.
    pub sharers: Sharers,
    /// The percentage of time that background work gets while clients are being served.
    pub rebuild_share: u32,
    /// The period in which all blocks are scrubbed once. `None` disables scrubbing.
    pub scrub: Option<Duration>,
    /// True for a lent server, which tells the monitors when it stops.
    pub says_goodbye: bool,
    /// Details of the server's disk and node.
    pub description: Description,
    pub drive: Drive,
}

/// The reason why a server failed.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Another process has locked the directory.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The directory cannot be used.
    #[error("{}: {error}", .dir.display())]
    Store { dir: PathBuf, error: OpenError },
    /// The address cannot be used.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The cluster does not accept the server.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The operating system could not provide a required resource.
    #[error("the server cannot run: {0}")]
    System(#[from] io::Error),
}

/// Runs a server until `shutdown` becomes true. `ready` is called once, when it serves reads and is
/// registered with the monitors. It waits for the monitors as long as it takes, but not for the
/// scan.
pub async fn run(
    config: Config,
    ready: impl FnOnce(SocketAddr, ServerId) + Send,
    shutdown: watch::Receiver<bool>,
) -> Result<(), RunError> {
    let _lock = DirLock::take(&config.dir)?;
    if let Err(error) = raise_descriptor_limit() {
        log::warn!("cannot raise the limit on open files: {error}");
    }
    let node = node()?;
    let listener = Listener::bind(&config.listen)?;
    let address = listener.local_address();
    let clock = Arc::new(SystemClock::new()) as Arc<dyn Clock>;
    let turns = Turns::on_filesystem_of(&config.dir)?;
    let throttle = Throttle::new(Arc::clone(&clock), config.rebuild_share, Some(turns));
    let ((store, scan), disk) = (open_store(&config).await?, disk::at(&config.dir));
    let witness_file = WitnessFile::read(&*disk)?;
    let shared = Arc::new(Shared {
        store,
        credentials: config.credentials.clone(),
        witness: Mutex::new(witness_file.saved),
        witness_file: Mutex::new(witness_file),
        notes: Default::default(),
        verdict: Mutex::default(),
        set_aside: Mutex::default(),
        reporter: Reporter::new(disk, config.credentials.identity().cluster),
        clock,
        standing: Default::default(),
        admission: Default::default(),
        deriver: Deriver::new(config.says_goodbye),
        throttle: Arc::new(throttle),
        scrubbed: Default::default(),
        unlisted: Default::default(),
        sharers: Arc::clone(&config.sharers),
    });
    let mut scanner = Scanner::start(Arc::clone(&shared), scan)?;
    scanner.give_head_start().await;
    let dir = config.dir.display().to_string();
    let _scrubber = Scrubber::start(Arc::clone(&shared), dir.clone(), config.scrub)?;
    let service = Arc::new(Service::new(Arc::clone(&shared))?);
    let (credentials, monitors) = (config.credentials.clone(), config.monitors.clone());
    let renewal = Renewal::new(credentials, config.dir.join("tls"), monitors);
    let task = MemberTask {
        register: member::Register {
            address: advertised(&config, address, &node),
            domain: config.domain,
            node: node.id,
            instance: SystemRandom.u64(),
            dir,
        },
        monitors: config.monitors,
        says_goodbye: config.says_goodbye,
        description: config.description,
        reaper: Reaper::start(Arc::clone(&shared))?,
        rebuilder: Rebuilder::start(Arc::clone(&shared), config.credentials.clone()),
        scanning: scanner.scanning.clone(),
        gauge: Default::default(),
        shared: Arc::clone(&shared),
    };
    let incarnation = task.shared.store.identity().incarnation;
    let serving = listener.serve(config.credentials, incarnation, service, shutdown.clone());
    let joined =
        stay_member(task, renewal, config.drive, |server| ready(address, server), shutdown);
    // The listener stops by itself at shutdown. If the membership fails, serving must stop too.
    tokio::pin!(serving, joined);
    tokio::select! {
        served = &mut serving => {
            served?;
            joined.await?;
        }
        ended = &mut joined => {
            ended?;
            serving.await?;
        }
        never = watchdog::watch(Arc::clone(&shared)) => never,
        error = scanner.failure() => {
            return Err(RunError::Store { dir: config.dir, error: error.into() });
        }
    }
    if shared.disk_state() != DiskState::Dead {
        scanner.stop().await;
    }
    Ok(())
}

/// Keeps the server registered and its certificate valid until `shutdown` becomes true.
async fn stay_member(
    task: MemberTask,
    renewal: Renewal,
    drive: Drive,
    ready: impl FnOnce(ServerId) + Send,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), JoinError> {
    tokio::select! {
        () = renewal.until_valid() => {}
        _ = shutdown.wait_for(|is_over| *is_over) => return Ok(()),
    }
    let (credentials, known) =
        (task.shared.credentials.clone(), task.shared.store.identity().incarnation);
    // The only notices that monitors push to a server announce the leader, and the links handle
    // those.
    let (links, _) = MonitorLinks::start(&task.monitors, credentials, known);
    let links = Arc::new(links);
    let disk = disk::at(Path::new(&task.register.dir));
    let backup = backup::keep(disk, Arc::clone(&task.shared), Arc::clone(&links));
    let (known, shared) = (Arc::clone(&links), Arc::clone(&task.shared));
    tokio::select! {
        ended = task.run(links, ready, shutdown) => ended,
        () = renewal.keep(|| known.addresses()) => Ok(()),
        () = backup => Ok(()),
        never = shared.deriver.connect(&shared, &known) => never,
        () = drive::report_until_removed(drive, &shared, &known) => Err(JoinError::Removed),
    }
}

/// Opens the store on a thread that may wait for the disk.
async fn open_store(config: &Config) -> Result<(Store, Option<Scan>), RunError> {
    let disk = disk::at(&config.dir);
    let (cluster, limits) = (config.credentials.identity().cluster, config.limits);
    let opening = task::blocking(move || Store::start(disk, cluster, limits));
    let opened = opening.await.map_err(io::Error::other)?;
    opened.map_err(|error| RunError::Store { dir: config.dir.clone(), error })
}

/// Returns the address that peers connect to. The host name replaces a wildcard address.
fn advertised(config: &Config, address: SocketAddr, node: &Node) -> String {
    match &config.advertise {
        Some(advertise) => advertise.clone(),
        None if address.ip().is_unspecified() => format!("{}:{}", node.host, address.port()),
        None => address.to_string(),
    }
}

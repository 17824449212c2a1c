//! The agent's entry point: locks the directory, adopts and starts the units, and serves requests.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;

use super::heartbeats::{Heartbeats, Site};
use super::notify::Notifier;
use super::peers::Peers;
use super::plan::Policy;
use super::service::{Alerts, Service};
use super::starts::Starts;
use super::supervisor::{Handle, Node, Parts, Supervisor};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::Incarnation;
use okapifs_runtime::net::monitors::MonitorLinks;
use okapifs_runtime::net::renewal::Renewal;
use okapifs_runtime::net::rpc::{BindError, Listener};
use okapifs_runtime::system::lock::{DirLock, LockError};

/// The configuration of an agent.
pub struct Config {
    /// The agent's own directory, which stores the start numbers. Only one agent can use it at a
    /// time.
    pub dir: PathBuf,
    /// `HOST:PORT` to listen at; port 0 takes any free one.
    pub listen: String,
    /// Its certificate.
    pub credentials: Credentials,
    /// `HOST:PORT` of the monitors, which renew its certificate.
    pub monitors: Vec<String>,
    pub node: Box<dyn Node>,
    /// The parts of the node's directory that the cluster may change.
    pub site: Box<dyn Site>,
    pub alerts: Arc<dyn Alerts>,
    /// The restart policy.
    pub policy: Policy,
    /// Reports the status to the service manager.
    pub notifier: Notifier,
    /// Asks the service manager whether the machine is shutting down. May block.
    pub is_machine_stopping: fn() -> bool,
}

/// Why an agent cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Another agent has locked the directory.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The node's directory is invalid.
    #[error("{0}")]
    Node(String),
    /// The start numbers cannot be read, or the runtime could not take the socket over.
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Runs an agent until `shutdown` turns true; its units keep running. `ready` is called once the
/// agent accepts requests, which is before its units are ready.
pub async fn run(
    config: Config,
    ready: impl FnOnce(SocketAddr, Handle) + Send,
    shutdown: watch::Receiver<bool>,
) -> Result<(), RunError> {
    let _lock = DirLock::take(&config.dir)?;
    let listener = Listener::bind(&config.listen)?;
    let address = listener.local_address();
    let (credentials, tls) = (config.credentials.clone(), config.dir.join("tls"));
    let renewal = Renewal::new(credentials, tls, config.monitors.clone());
    let parts = Parts {
        node: config.node,
        starts: Starts::open(config.dir.join("starts.json"))?,
        policy: config.policy,
        credentials: config.credentials.clone(),
        notifier: config.notifier,
    };
    let (supervisor, handle) = Supervisor::new(parts).map_err(RunError::Node)?;
    let name = config.credentials.identity().name.clone();
    // Notices from the monitors only concern mounts.
    let (links, _) =
        MonitorLinks::start(&config.monitors, config.credentials.clone(), Incarnation(0));
    let links = Arc::new(links);
    let peers = Arc::new(Peers::new(Arc::clone(&links), [config.listen, address.to_string()]));
    let service = Arc::new(Service {
        handle: handle.clone(),
        alerts: Arc::clone(&config.alerts),
        node: name.clone(),
        peers: Arc::clone(&peers),
        is_machine_stopping: config.is_machine_stopping,
        has_unmounted: false.into(),
    });
    let (site, alerts) = (config.site, config.alerts);
    let beating =
        Heartbeats { site, alerts, handle: handle.clone(), peers, address }.run(&links, &name);
    ready(address, handle);
    let any = Incarnation::default();
    let serving = listener.serve(config.credentials, any, service, shutdown.clone());
    let supervising = async {
        supervisor.run(shutdown).await;
        Ok(())
    };
    tokio::select! {
        ended = async { tokio::try_join!(serving, supervising) } => ended.map(drop)?,
        // Neither of these ever returns. An expired certificate must not keep any unit from
        // starting, least of all a monitor.
        () = renewal.keep(|| links.addresses()) => {}
        () = beating => {}
    }
    Ok(())
}

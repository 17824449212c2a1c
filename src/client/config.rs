//! The client's configuration, and the errors that prevent a client from starting.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::Errno;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::claims::Hold;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::net::renewal::RenewError;
use okapifs_runtime::net::rpc;
use okapifs_runtime::system::lock::LockError;

/// A callback that saves the `host:port` addresses of the monitors that the client has reached.
pub type Remember = Arc<dyn Fn(&[String]) + Send + Sync>;

/// The settings that a client needs to start.
#[derive(Clone)]
pub struct Config {
    /// Addresses (`HOST:PORT`) of monitors; one that answers is enough.
    pub monitors: Vec<String>,
    /// Path, from the root of the filesystem, of the directory to show as root; empty or `/` for
    /// the root.
    pub subdir: Vec<u8>,
    /// The credentials that identify this client.
    pub credentials: Credentials,
    /// The mount point, for display only; empty for a janitor.
    pub mountpoint: String,
    /// A directory on a local disk for the lock file that shows that this process is alive.
    pub run_dir: PathBuf,
    /// The configuration directory. Programs inside the mount use it to find the cluster.
    pub config_dir: PathBuf,
    /// Saves monitor addresses for the next start, by which time all of `monitors` may be gone.
    pub remember: Option<Remember>,
    /// Whether all changes are refused.
    pub read_only: bool,
    /// Whether reads leave the access time unchanged (`noatime`).
    pub no_atime: bool,
    /// Whether closing a file waits until it is durable.
    pub sync_on_close: bool,
}

/// How a mount presents the filesystem: the mount options that the public [`Config`] lacks.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct View {
    /// The snapshot to show instead of the present.
    pub snapshot: Option<String>,
    pub snapdir: Snapdir,
    /// Whether changes of names and attributes are durable when their calls return.
    pub dirsync: bool,
    /// Whether a directory's fsync leaves the data of files unsaved (`fsync_dir=names`).
    pub fsyncs_only_names: bool,
    /// Whether programs may open a SQLite database in WAL mode while another mount uses it.
    pub no_wal_guard: bool,
    /// The directory that an earlier process has mounted. It may no longer have the configured
    /// path.
    pub root: Option<Ino>,
    /// With a hold, the mount gets no new session once another mount has had the volume.
    pub hold: Option<Hold>,
}

/// The name of the directory that lists snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Snapdir {
    /// `.snapshot`.
    #[default]
    Usual,
    Named(String),
    /// A name that no tree contains by accident. Commands still find it.
    Off,
}

/// The reason why a client could not start.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No monitor can be reached.
    #[error(transparent)]
    Unreachable(#[from] rpc::ConnectError),
    /// The client's certificate has expired and cannot be renewed.
    #[error("the certificate of this client has expired or is not valid yet: {0}")]
    Expired(#[from] RenewError),
    /// The monitors refuse this client.
    #[error("the monitors refuse this client: {0}")]
    Refused(Refusal),
    /// The lock file that shows that this process is alive cannot be created.
    #[error(transparent)]
    RunLock(#[from] LockError),
    /// The machine's identity cannot be determined.
    #[error("this machine cannot be identified: {0}; is /proc mounted?")]
    NoNode(#[source] io::Error),
    /// The directory to mount does not exist.
    #[error("{path} cannot be mounted: {errno}; make that directory first, or mount the root")]
    NoSubdir {
        /// The requested path.
        path: String,
        /// The error from the lookup.
        errno: Errno,
    },
    /// The snapshot to show does not exist, or is older than the directory.
    #[error(
        "no snapshot {0} shows that directory: `okapifs snapshot list` shows each volume's snapshots"
    )]
    NoSnapshot(String),
}

// With `#[from]`, the refusal would be printed twice: in the message and as its cause.
impl From<Refusal> for ConnectError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

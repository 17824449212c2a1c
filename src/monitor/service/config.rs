//! A monitor's start-up configuration, and the errors that can stop it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::crypto::Credentials;
use crate::crypto::seal::SealError;
use crate::env::system::lock::LockError;
use crate::env::system::rpc::{BindError, ConnectError};
use crate::monitor::raft::{ProposeError, RaftError};
use crate::monitor::store::StoreError;
use crate::types::{ClusterId, Incarnation, Levels, MonitorId, OpSeq, Width};

/// What a monitor needs to begin.
pub(crate) struct Config {
    /// Its data directory.
    pub dir: PathBuf,
    /// `host:port` to listen on; port 0 takes a free one.
    pub listen: String,
    /// Its id; none until it is a member.
    pub id: Option<MonitorId>,
    /// `host:port` of other monitors: where it asks to become a member.
    pub monitors: Vec<String>,
    /// `host:port` of the agent that starts it, if there is one.
    pub agent: Option<String>,
    /// The number of this start, counted by its agent; 0 where nobody counts.
    pub start: u64,
    /// For how long a monitor is missed before another takes its place; `None` leaves that to people.
    pub replace_after: Option<Duration>,
    /// For how long a server is missed before what it had is made anew elsewhere; `None` leaves that to people.
    pub rebuild_after: Option<Duration>,
    /// The same for a lent server that has said goodbye.
    pub away_max: Option<Duration>,
    /// The level above which this monitor, and with it the cluster, does not go.
    pub hold_level: Option<u32>,
    /// Its certificate.
    pub credentials: Credentials,
    /// What the cluster is to be, if this is its first monitor and it has not begun yet.
    pub bootstrap: Option<Bootstrap>,
    /// Keeps what must not be forgotten: it is in the next start's `id` and `bootstrap`.
    pub remember: Remember,
}

/// What a new cluster is to be.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bootstrap {
    /// Its id.
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    /// Width of the root volume's stripes.
    pub width: Width,
    /// Fewest copies with which a write is taken.
    pub min_copies: u8,
}

/// What a monitor must never forget: told when it happens, and kept with its configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Milestone {
    /// It has this id.
    Member(MonitorId),
    /// The new cluster is there: it is never founded again.
    Founded,
}

/// Keeps a [`Milestone`].
pub(crate) type Remember = Box<dyn Fn(Milestone) -> io::Result<()> + Send + Sync>;

/// Why a monitor could not begin, or had to stop.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RunError {
    /// Another process has the directory.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The address cannot be listened on.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The metadata store is unusable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log is unusable.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// What the leader sent to open the authority's key with is no such thing.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The log did not take the first command.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The machine does not say who it is, or the runtime could not take the socket over.
    #[error(transparent)]
    System(#[from] io::Error),
    /// It has an id and no log: what it has acknowledged is lost with its disk.
    #[error(
        "this monitor has the id {id}, but its data in {} are gone, including its votes: replace it (okapifs monitor replace {name}), then remove this directory. That needs a majority of the monitors; if the majority is lost, run `okapifs recover`", .dir.display()
    )]
    DataGone { id: MonitorId, name: String, dir: PathBuf },
    /// It was removed from the cluster, for good.
    #[error(
        "{name} was removed from the cluster for good, by change {by}: its directory {} may be removed; `okapifs monitor add` makes another monitor", .dir.display()
    )]
    Removed {
        name: String,
        /// The command by which it left.
        by: OpSeq,
        dir: PathBuf,
    },
    /// A recovery has replaced its group.
    #[error(
        "this monitor was retired by `okapifs recover`, and the cluster goes on with the monitor at {successor}: keep {} until you have checked your files, then remove it", .dir.display()
    )]
    Retired { successor: String, dir: PathBuf },
    /// The other monitors will not have it.
    #[error("{0}")]
    Refused(String),
    /// None of the monitors that it was told of is one of its cluster.
    #[error(transparent)]
    NoneOfCluster(ConnectError),
    /// It has been at work with a newer release.
    #[error(
        "the cluster is at level {level}, but this okapifs ({}) only supports levels up to {}: upgrade it on this machine",
        env!("CARGO_PKG_VERSION"),
        Levels::OURS.newest
    )]
    TooOld {
        /// The cluster's level.
        level: u32,
    },
    /// The level at which it is to stay is one of the past.
    #[error(
        "`hold_level = {held}` is too low, this okapifs needs at least level {}: remove it from monitor.toml, or run the previous release",
        Levels::OURS.oldest
    )]
    HeldTooLow {
        /// Where it is to stay.
        held: u32,
    },
    /// The cluster is beyond the level at which it is to stay.
    #[error(
        "`hold_level = {held}` comes too late, the cluster is at level {level} already: take it out of monitor.toml"
    )]
    HeldTooLate {
        /// Where it is to stay.
        held: u32,
        /// The cluster's level.
        level: u32,
    },
    /// What must not be forgotten could not be written down.
    #[error("monitor.toml cannot be written: {0}")]
    Remember(#[source] io::Error),
    /// The log stopped while the monitor ran.
    #[error("this monitor stopped: {0}; look at its disk, then start it again")]
    Stopped(String),
    /// The directory belongs to another cluster than the certificate.
    #[error(
        "this directory holds the metadata of cluster {found}, but the certificate is for {expected}: \
         give the monitor its own directory"
    )]
    OtherCluster {
        /// Whose metadata it is.
        found: ClusterId,
        /// Whose certificate it is.
        expected: ClusterId,
    },
}

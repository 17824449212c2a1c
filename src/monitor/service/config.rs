//! A monitor's start-up configuration, and the errors that can stop it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::raft::{ProposeError, RaftError};
use crate::store::StoreError;
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::crypto::seal::SealError;
use okapifs_protocol::types::level::PREVIOUS_RELEASE;
use okapifs_protocol::types::{ClusterId, Incarnation, Levels, MonitorId, OpSeq, Width};
use okapifs_runtime::net::rpc::{BindError, ConnectError};
use okapifs_runtime::system::lock::LockError;

/// A monitor's start-up configuration.
pub struct Config {
    /// Its data directory.
    pub dir: PathBuf,
    /// The device that holds `dir`, as a server on this machine would describe it.
    pub device: String,
    /// `host:port` to listen on; port 0 takes a free one.
    pub listen: String,
    /// Its ID, or `None` until it is a member.
    pub id: Option<MonitorId>,
    /// `host:port` of other monitors, which it contacts to join the group.
    pub monitors: Vec<String>,
    /// `host:port` of the agent that starts it, if there is one.
    pub agent: Option<String>,
    /// The number of this start, as counted by its agent, or 0 if starts are not counted.
    pub start: u64,
    /// How long a monitor may be missing before it is replaced. `None` leaves that to an
    /// administrator.
    pub replace_after: Option<Duration>,
    /// How long a server may be missing before its shards are rebuilt elsewhere. `None` leaves that
    /// to an administrator.
    pub rebuild_after: Option<Duration>,
    /// Like `rebuild_after`, for a lent server that has announced its absence.
    pub away_max: Option<Duration>,
    /// Caps the compatibility level of this monitor, and therefore of the cluster.
    pub hold_level: Option<u32>,
    /// Its certificate.
    pub credentials: Credentials,
    /// The new cluster's settings, if this is the first monitor and has yet to found the cluster.
    pub bootstrap: Option<Bootstrap>,
    /// Persists each milestone, so that `id` and `bootstrap` reflect it at the next start.
    pub remember: Remember,
}

/// The settings of a new cluster.
#[derive(Clone, Copy, Debug)]
pub struct Bootstrap {
    /// The cluster's ID.
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    /// Width of the root volume's stripes.
    pub width: Width,
    /// The minimum number of copies with which a write is accepted.
    pub min_copies: u8,
}

/// An event that a monitor must never forget. It is saved in the monitor's configuration as soon as
/// it happens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Milestone {
    /// The monitor has become a member with this ID.
    Member(MonitorId),
    /// The new cluster exists, and must never be founded again.
    Founded,
}

/// Persists a [`Milestone`].
pub(crate) type Remember = Box<dyn Fn(Milestone) -> io::Result<()> + Send + Sync>;

/// Why a monitor could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// Another process has locked the directory.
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
    /// The leader sent an invalid sealing key. That key decrypts the certificate authority's key.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// The first command could not be committed to the log.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// A system error: for example, the machine's ID is unreadable, or the runtime could not take
    /// over the socket.
    #[error(transparent)]
    System(#[from] io::Error),
    /// The monitor has an ID but no log, so the entries that it acknowledged are lost.
    #[error(
        "this monitor has the id {id}, but its data in {} are gone, including its votes: replace it (okapifs monitor replace {name}), then remove this directory. That needs a majority of the monitors; if the majority is lost, run `okapifs recover`", .dir.display()
    )]
    DataGone { id: MonitorId, name: String, dir: PathBuf },
    /// The monitor was permanently removed from the cluster.
    #[error(
        "{name} was removed from the cluster for good, by change {by}: its directory {} may be removed; `okapifs monitor add` makes another monitor", .dir.display()
    )]
    Removed {
        name: String,
        /// The command that removed it.
        by: OpSeq,
        dir: PathBuf,
    },
    /// A recovery has replaced its group.
    #[error(
        "this monitor was retired by `okapifs recover`, and the cluster goes on with the monitor at {successor}: keep {} until you have checked your files, then remove it", .dir.display()
    )]
    Retired { successor: String, dir: PathBuf },
    /// It has led, and has forgotten changes that another member has seen.
    #[error(
        "this monitor has forgotten changes that the cluster has acknowledged, as after a rollback of its machine or a restore from a backup: run `okapifs recover`, which goes on from the newest copy of the metadata, or `okapifs monitor replace` if the other monitors have a quorum"
    )]
    Outdated,
    /// The other monitors refuse to admit this one.
    #[error("{0}")]
    Refused(String),
    /// None of the configured monitors belongs to this monitor's cluster.
    #[error(transparent)]
    NoneOfCluster(ConnectError),
    /// A newer release has raised the cluster to a level that this release does not support.
    #[error(
        "the cluster is at level {level}, but this okapifs ({}) only supports levels up to {}: upgrade it on this machine",
        env!("CARGO_PKG_VERSION"),
        Levels::OURS.newest
    )]
    TooOld {
        /// The cluster's level.
        level: u32,
    },
    /// The cluster needs a migration, but an older program still serves it.
    #[error(
        "{member} still runs an older okapifs, and the cluster is at level {level}: install {PREVIOUS_RELEASE} on this machine and upgrade the cluster to that first. Or unmount everywhere, stop all nodes, and install this okapifs on each before you start it"
    )]
    OlderProgram { member: String, level: u32 },
    /// The cluster needs a migration, which would pass `hold_level`.
    #[error(
        "the cluster is at level {level}, so this okapifs must raise it to level {}, and no downgrade is possible afterwards: remove `hold_level` from monitor.toml, or run {PREVIOUS_RELEASE} first",
        Levels::OURS.newest
    )]
    HeldDuringMigration { level: u32 },
    /// `hold_level` is below the oldest level that this release supports.
    #[error(
        "`hold_level = {held}` is too low, this okapifs needs at least level {}: remove it from monitor.toml, or run the previous release",
        Levels::OURS.oldest
    )]
    HeldTooLow {
        /// The configured `hold_level`.
        held: u32,
    },
    /// The cluster's level is already above `hold_level`.
    #[error(
        "`hold_level = {held}` comes too late, the cluster is at level {level} already: take it out of monitor.toml"
    )]
    HeldTooLate {
        /// The configured `hold_level`.
        held: u32,
        /// The cluster's level.
        level: u32,
    },
    /// A [`Milestone`] could not be saved.
    #[error("monitor.toml cannot be written: {0}")]
    Remember(#[source] io::Error),
    /// The log stopped while the monitor ran.
    #[error("this monitor stopped: {0}; look at its disk, then start it again")]
    Stopped(String),
    /// The directory and the certificate belong to different clusters.
    #[error(
        "this directory holds the metadata of cluster {found}, but the certificate is for {expected}: \
         give the monitor its own directory"
    )]
    OtherCluster {
        /// The cluster that the metadata belongs to.
        found: ClusterId,
        /// The cluster that the certificate belongs to.
        expected: ClusterId,
    },
}

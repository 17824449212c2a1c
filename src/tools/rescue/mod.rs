//! Offline disaster recovery: reassembles files from the servers' disks, as a last resort.
//!
//! This is for the case that all monitors are lost, perhaps along with some servers. The input is a
//! set of server directories, from a running cluster, from dead machines or from copies. They are
//! only read, never modified.
//!
//! A rescue first lists the shards in all directories ([`stripes`]). The servers keep metadata
//! backups next to their shards, and the newest complete one ([`metadata`]) gives the names of the
//! files and the location of their data in the stripes. The backup may not fit in memory, so it is
//! loaded into a store in the output directory, and then walked from the root ([`tree`]). Without
//! any backup, the stripes still say which bytes of which inode they hold ([`hints`]), which yields
//! files without names. The same hints locate the data that is [`newer`] than the backup.
//!
//! Each block is read from any intact copy, or decoded from the other shards if there is none. An
//! unrecoverable range becomes a hole in the file, and is listed in a second file next to it
//! ([`output`]). So everything recoverable is recovered, and an incomplete file is never presented
//! as complete.

mod hints;
mod metadata;
mod newer;
mod output;
mod stripes;
#[cfg(test)]
mod tests;
mod tree;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use self::metadata::Backup;
use self::output::Output;
use self::stripes::Stripes;
use okapifs_monitor::store::StoreError;
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ClusterId, Extent, StripeId, Timestamp};
use okapifs_runtime::system::beneath::Dir;
use okapifs_server::store::offline_scan::is_server_dir;

/// The message for encrypted data when no key was given.
const LOCKED: &str = "encrypted, and left out: pass the file from `okapifs key save` with --key";

/// The inputs and the destination of a rescue.
#[derive(Clone, Debug)]
pub struct Request {
    /// Server directories, or node directories that contain them.
    pub shards: Vec<PathBuf>,
    /// The source of the file names.
    pub metadata: Metadata,
    /// The output directory, which must be empty or not exist yet.
    pub out: PathBuf,
    /// The master key for encrypted volumes, and the cluster to which it belongs.
    pub key: Option<(ClusterId, MasterKey)>,
}

/// The source of the file names and other metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Metadata {
    /// The newest backup in the directories of the servers.
    Newest,
    /// The backup in this file.
    File(PathBuf),
    /// No backup: files are named after their inode numbers.
    None,
}

/// Receives reports of a rescue's progress and problems.
pub trait Watch {
    /// Reports the start of a phase, with its total size in bytes if known.
    fn begins(&self, what: &str, bytes: Option<u64>);
    /// Reports that this many more bytes are done.
    fn advances(&self, bytes: u64);
    /// Reports, in one sentence, something that could not be restored exactly.
    fn lacks(&self, what: &str);
}

/// The result of a rescue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// The time of the backup that was used, or `None` without a backup.
    pub as_of: Option<Timestamp>,
    /// Regular files.
    pub files: u64,
    /// Directories, the root included.
    pub directories: u64,
    /// Links, pipes, sockets and devices.
    pub others: u64,
    /// Bytes that were recovered.
    pub bytes: u64,
    /// Files with missing or wrong data.
    pub incomplete: u64,
    /// Bytes that are missing.
    pub lost_bytes: u64,
    /// The number of other problems, such as an owner or a name that could not be restored.
    pub lacking: u64,
}

impl Summary {
    /// Returns true if everything was restored exactly.
    pub fn is_complete(&self) -> bool {
        self.incomplete == 0 && self.lacking == 0
    }
}

/// An error that prevents a rescue from starting or finishing.
#[derive(Debug, thiserror::Error)]
pub enum RescueError {
    /// The path is not a server directory, and does not contain one.
    #[error(
        "{} is not a server's directory and contains none: a server's directory has `shards` and `packs`",
        .0.display()
    )]
    NoServerDir(PathBuf),
    /// The directories belong to different clusters.
    #[error("{} belongs to cluster {theirs}, but the directories before it belong to {ours}: rescue one cluster at a time", .dir.display())]
    OtherCluster {
        dir: PathBuf,
        theirs: ClusterId,
        /// The cluster of the other directories.
        ours: ClusterId,
    },
    #[error(
        "the key belongs to cluster {theirs}, but these servers belong to {ours}: give that cluster's key"
    )]
    OtherKey { theirs: ClusterId, ours: ClusterId },
    /// The output directory is not empty.
    #[error("{} is not empty: name an empty or new directory", .0.display())]
    OutNotEmpty(PathBuf),
    /// No backup was found.
    #[error(
        "none of these servers has a whole backup of the metadata (`backup/metadata`): add the directories of other servers, or bring files back without their names (--metadata none)"
    )]
    NoBackup,
    /// The given file is not a usable backup.
    #[error("{} is not a complete backup of the metadata, or another release of okapifs made it", .0.display())]
    BadBackup(PathBuf),
    /// The output directory cannot be written.
    #[error("{} cannot be written", .path.display())]
    Output {
        /// The path that could not be written.
        path: PathBuf,
        source: io::Error,
    },
    /// A file that was given cannot be read.
    #[error("{} cannot be read", .path.display())]
    Input { path: PathBuf, source: io::Error },
    /// The temporary store for the metadata failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A contiguous range of a file, and its location in a stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Run {
    /// The offset in the file, a multiple of [`BLOCK`].
    offset: u64,
    length: u32,
    stripe: StripeId,
    /// The offset in the stripe's payload, a multiple of [`BLOCK`].
    stripe_offset: u32,
}

impl Run {
    fn end(&self) -> u64 {
        self.offset + u64::from(self.length)
    }

    /// Returns the part of this run within `from..to`, if any. `from` must be a multiple of
    /// [`BLOCK`].
    fn within(&self, from: u64, to: u64) -> Option<Self> {
        let (from, to) = (from.max(self.offset), to.min(self.end()));
        (from < to).then(|| Self {
            offset: from,
            length: u32::try_from(to - from).expect("a part of it"),
            stripe: self.stripe,
            stripe_offset: self.stripe_offset
                + u32::try_from(from - self.offset).expect("a part of it"),
        })
    }
}

impl From<Extent> for Run {
    fn from(extent: Extent) -> Self {
        let Extent { offset, length, stripe, stripe_offset, .. } = extent;
        Self { offset, length, stripe, stripe_offset }
    }
}

/// Writes all recoverable files to the output directory.
///
/// # Errors
///
/// [`RescueError`], when the rescue cannot start or continue. Missing data is not an error, and is
/// reported in the [`Summary`].
pub fn rescue(request: &Request, watch: &dyn Watch) -> Result<Summary, RescueError> {
    watch.begins("looking for shards", None);
    let dirs = server_dirs(&request.shards)?;
    let stripes = Stripes::scan(&dirs, request.key.clone().map(|(_, key)| key), watch)?;
    let backup = match &request.metadata {
        Metadata::Newest => Some(metadata::newest(&dirs).ok_or(RescueError::NoBackup)?),
        Metadata::File(path) => Some(metadata::whole(path)?),
        Metadata::None => None,
    };
    check_cluster(backup.as_ref(), &stripes)?;
    let cluster = stripes.cluster().or(backup.as_ref().map(|backup| backup.cluster));
    if let (&Some((theirs, _)), Some(ours)) = (&request.key, cluster)
        && theirs != ours
    {
        return Err(RescueError::OtherKey { theirs, ours });
    }
    let out = prepare(&request.out)?;
    let mut output = Output::new(&out, &stripes, watch);
    match backup {
        Some(backup) => tree::restore(&backup, &mut output)?,
        None => hints::restore(&stripes, &mut output)?,
    }
    Ok(output.summary())
}

/// Finds the server directories among `given` and their direct children, because a node's directory
/// contains its server's directory.
fn server_dirs(given: &[PathBuf]) -> Result<Vec<PathBuf>, RescueError> {
    let mut found = Vec::new();
    for dir in given {
        let within = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let before = found.len();
        found.extend([dir.clone()].into_iter().chain(within).filter(|dir| is_server_dir(dir)));
        if found.len() == before {
            return Err(RescueError::NoServerDir(dir.clone()));
        }
    }
    Ok(found)
}

fn check_cluster(backup: Option<&Backup>, stripes: &Stripes) -> Result<(), RescueError> {
    match (backup, stripes.cluster()) {
        (Some(backup), Some(ours)) if backup.cluster != ours => Err(RescueError::OtherCluster {
            dir: backup.path.clone(),
            theirs: backup.cluster,
            ours,
        }),
        _ => Ok(()),
    }
}

/// Creates the output directory if necessary, and checks that it is empty.
fn prepare(out: &Path) -> Result<Dir, RescueError> {
    let failed = |source| RescueError::Output { path: out.to_owned(), source };
    fs::create_dir_all(out).map_err(failed)?;
    let dir = Dir::open(out).map_err(|it| failed(it.error))?;
    let is_empty = dir.names().map_err(|it| failed(it.error))?.is_empty();
    is_empty.then_some(dir).ok_or_else(|| RescueError::OutNotEmpty(out.to_owned()))
}

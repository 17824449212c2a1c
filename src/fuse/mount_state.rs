//! The state that all requests of a mount share, including the filesystem and the tables of open
//! files.
//!
//! [`entries`](super::entries), [`setattr`](super::setattr), [`opening`](super::opening) and
//! [`writes`](super::writes) add the operations that need more than one call of [`Fs`].

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::Sender;

use parking_lot::{Mutex, RwLock};

use super::cache_mode::OpenFiles;
use super::directory::Directories;
use super::failed_writes::FailedWrites;
use super::inode_table::InodeTable;
use super::invalidate::Invalidation;
use super::moved_dir_table::MovedDirs;
use super::notify::Notifier;
use super::pid_file_table::PidFiles;
use super::pieces::Pieces;
use super::retries::Retries;
use super::squash::Squash;
use super::translate::{Nodes, Numbers};
use super::trusted::{Tainted, Trusted};
use super::watch::Watch;
use super::workarounds::pause::Pause;
use super::workarounds::removals::Removals;
use super::workarounds::renames::LostRenames;
use okapifs_client::fs::Fs;

/// The state that a request takes along when it leaves the FUSE thread.
pub(super) struct Shared {
    /// The filesystem.
    pub fs: Arc<Fs>,
    /// The number of the mounted filesystem, `MAJOR:MINOR`.
    pub device: String,
    /// Translates inode numbers.
    pub nodes: Nodes,
    /// Set on a client with root squash.
    pub squash: Option<Squash>,
    /// The open files.
    pub open_files: Mutex<OpenFiles>,
    /// The open directories.
    pub directories: Directories,
    /// The inodes that the kernel knows.
    pub known: InodeTable,
    /// See [`Kernel::progress`](okapifs_client::Kernel::progress).
    pub invalidation_steps: AtomicU64,
    /// Held while the client forgets an inode, so that it cannot drop the pin of a new lookup.
    pub releasing: Mutex<()>,
    /// A listing holds this from building an entry until it has counted the lookup. A recall waits
    /// for that, because it needs the count: see [`Self::entry`].
    pub listing: RwLock<()>,
    /// The system calls that the kernel will not run again.
    pub retries: Arc<Retries>,
    /// Names that are being removed.
    pub removals: Removals,
    /// Renames that another mount made first.
    pub lost_renames: LostRenames,
    /// Directories that another mount has moved.
    pub moved_dirs: MovedDirs,
    /// Sends notifications to the kernel.
    pub notifier: Arc<Notifier>,
    /// Ends the waits of programs that die.
    pub watch: Arc<Watch>,
    /// Brings the mount to rest for a handover.
    pub pause: Arc<Pause>,
    /// Writes that wait until pages are dropped.
    pub invalidations: Sender<Invalidation>,
    /// Writes after which a truncation is refused.
    pub failed_writes: FailedWrites,
    /// The threads that hold no lost lock.
    pub trusted: Trusted,
    pub tainted: tokio::sync::Mutex<Tainted>,
    /// The PostgreSQL servers that run on this mount.
    pub pid_files: PidFiles,
    /// Direct appends that have had to wait.
    pub pieces: Arc<Pieces>,
}

impl Shared {
    /// Creates the state of a mount with no open files.
    pub(super) fn new(
        fs: Arc<Fs>,
        (device, numbers): (String, Numbers),
        mountpoint: PathBuf,
        notifier: Arc<Notifier>,
        invalidations: Sender<Invalidation>,
    ) -> Self {
        let journal = &fs.journal().clone();
        Self {
            device,
            nodes: Nodes::new(fs.root(), numbers, journal),
            known: InodeTable::new(journal, fs.memory.kernel_inodes()),
            squash: Squash::of(&fs),
            fs,
            open_files: Mutex::new(OpenFiles::new(journal)),
            directories: Directories::new(numbers, journal),
            invalidation_steps: AtomicU64::new(0),
            releasing: Mutex::default(),
            listing: RwLock::default(),
            retries: Arc::default(),
            removals: Removals::new(journal),
            lost_renames: LostRenames::new(journal),
            moved_dirs: MovedDirs::new(mountpoint),
            failed_writes: FailedWrites::default(),
            trusted: Trusted::default(),
            tainted: tokio::sync::Mutex::default(),
            pid_files: PidFiles::new(journal),
            pieces: Arc::default(),
            notifier,
            watch: Arc::new(Watch::new()),
            pause: Arc::default(),
            invalidations,
        }
    }
}

//! Lists and restores old versions of files.
//!
//! Everything is read through `.snapshot`, with the permissions of the caller. [`lineage`] follows
//! a path through the snapshots, and [`removal`] finds the last state of a removed directory.
//! [`deleted`] searches a whole tree for deleted files, with the help of [`timeline`].
//!
//! A restore first finds out what is wanted ([`versions`] for "the version before", [`moment`] for
//! a time), reads that and the present as [`tree`]s, and compares them in a [`plan`]. Nothing
//! changes until the plan is [applied](apply), so a dry run is the same work without its last step.

mod apply;
mod compare;
mod copy;
mod deleted;
mod history;
mod job;
mod lineage;
mod moment;
mod place;
mod plan;
mod removal;
mod replace;
mod report;
mod retention;
mod snapshots;
mod staging;
mod stat;
mod timeline;
mod tree;
mod undo;
mod versions;

pub use compare::is_changed;
pub use deleted::deleted_below;
pub use job::{Job, When};
pub use lineage::{in_snapshot, removed_from};
pub(crate) use place::Place;
pub use plan::Mode;
pub use removal::LastState;
pub use report::{Report, printable};
pub use retention::retention;
pub use snapshots::{Snapshot, if_shown};
pub use undo::Undo;
pub use versions::{Version, versions};

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use self::history::History;
use self::place::Open;
use okapifs_runtime::system::beneath::PathError;

/// How often a wait checks whether it has been interrupted.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const VOLUME_GONE: &str = "its volume was deleted with its history, or has been moved; if `okapifs volume list` shows the volume, restore it there";

/// Why a path has no history, or cannot be restored at all.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: {}", printable(&.0.path), report::explained(&.0.error))]
    Io(#[from] PathError),
    #[error("no snapshot that you may read shows {}: {history}", printable(path))]
    NoSnapshot { path: PathBuf, history: History },
    #[error("the snapshot that showed {} has just been deleted: `okapifs history` lists the remaining versions", printable(.0))]
    SnapshotGone(PathBuf),
    #[error("no snapshot {name} shows {}: `okapifs history` lists its versions", printable(path))]
    NotInSnapshot { path: PathBuf, name: String },
    #[error(
        "{} did not exist at that time, or no snapshot shows it as it was then: `okapifs history` lists a file's versions, and `ls .snapshot` lists all snapshots", printable(.0)
    )]
    NotAtTime(PathBuf),
    #[error("{} has no other version: {history}", printable(path))]
    Unchanged { path: PathBuf, history: History },
    #[error("{} has not changed since then", printable(.0))]
    UnchangedSince(PathBuf),
    #[error(
        "snapshots show {} only while it was being written: choose a version from `okapifs history`, and restore it with --at", printable(.0)
    )]
    OnlyPartial(PathBuf),
    #[error(
        "{} still exists: say which time to restore (--at \"2 hours ago\"), and add --rollback to undo changes too", printable(.0)
    )]
    DirectoryExists(PathBuf),
    #[error(
        "{} has changed from a file to a directory or back: rename it first, or add --rollback", printable(.0)
    )]
    OtherKind(PathBuf),
    #[error(
        "nothing in {} was changed, because the rollback could not be undone: its volume has no history, and a snapshot cannot be made ({why}); ask an administrator to run it",
        printable(path)
    )]
    NoUndo { path: PathBuf, why: String },
    #[error("{} is gone: {VOLUME_GONE}", printable(.0))]
    VolumeGone(PathBuf),
    #[error(
        "{} was not deleted, but renamed or moved: move it back, or add --at to get a copy from before that", printable(.0)
    )]
    Moved(PathBuf),
    #[error("the restore was interrupted: run the command again to finish it")]
    Interrupted,
}

impl Error {
    fn no_snapshot(path: &Path, open: Open<'_>) -> Self {
        match History::at(path, open) {
            Ok(history) => Self::NoSnapshot { path: path.to_owned(), history },
            Err(error) => error.into(),
        }
    }
}

/// The progress of a long restore.
#[derive(Clone, Copy, Debug)]
pub enum Progress {
    Waiting,
    Scanned { files: usize },
    Compared { done: usize, all: usize },
    Applied { done: usize, all: usize },
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting => {
                f.write_str("waiting a few seconds for a snapshot, so that this can be undone")
            }
            Self::Scanned { files } => write!(f, "scanned {files} files"),
            Self::Compared { done, all } => write!(f, "compared {done} of {all} files"),
            Self::Applied { done, all } => write!(f, "made {done} of {all} changes"),
        }
    }
}

/// Lets the caller follow and interrupt a long restore.
#[derive(Clone, Copy)]
pub struct Watcher<'a> {
    pub progress: &'a (dyn Fn(Progress) + Sync),
    /// Becomes true when the restore should stop.
    pub is_ended: &'a AtomicBool,
}

impl Watcher<'_> {
    fn go_on(&self) -> Result<(), Error> {
        match self.is_ended.load(Ordering::Relaxed) {
            true => Err(Error::Interrupted),
            false => Ok(()),
        }
    }

    /// Sleeps until a condition holds.
    fn wait(&self, mut is_over: impl FnMut() -> bool) -> Result<(), Error> {
        while !is_over() {
            self.go_on()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

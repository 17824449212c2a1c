//! What files were, and getting them back.
//!
//! Everything here is read through `.snapshot`, with the rights of whoever asks. Versions are followed by path, because programs save
//! by renaming. If the directory of a file is gone too, or is a new one, the search goes on above it.

mod copy;
mod restore;
mod retention;
mod snapshots;
mod tree;
mod versions;

pub(crate) use restore::{When, restore};
pub(crate) use retention::retention;
pub(crate) use snapshots::{Snapshot, removed_from};
pub(crate) use versions::{Content, Place, Version};

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use crate::env::clock::local;
use crate::env::system::beneath::PathError;

/// Why what was cannot be told, or had back.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Io(#[from] PathError),
    #[error(
        "no snapshot that you may read shows {}: `okapifs history DIR` shows what is gone from a directory, `okapifs volume set DIR --history 30d` has snapshots made from now on", .0.display()
    )]
    NoSnapshot(PathBuf),
    #[error("no snapshot {name} shows {}: `okapifs history` shows what there is", path.display())]
    NotInSnapshot { path: PathBuf, name: String },
    #[error("{} has no other version: `okapifs history` shows what there is", .0.display())]
    Unchanged(PathBuf),
    #[error(
        "{} is there: say from when its files are to be had back (--at \"2 hours ago\"); newer ones stay", .0.display()
    )]
    DirectoryExists(PathBuf),
    #[error("{} is of another kind than it was, file or directory: rename it first", .0.display())]
    OtherKind(PathBuf),
    #[error("it was interrupted: type it again to have everything back")]
    Interrupted,
}

/// What takes long.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Progress {
    Waiting,
    /// The snapshot that was made then is looked through.
    Reading(SystemTime),
    Copied {
        done: usize,
        all: usize,
    },
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting => {
                f.write_str("waiting some seconds for a snapshot, so that this can be undone")
            }
            Self::Reading(made) => write!(f, "looking at what there was at {}", local(*made)),
            Self::Copied { done, all } => write!(f, "{done} of {all} files are copied"),
        }
    }
}

/// Whoever waits for something that may take long.
#[derive(Clone, Copy)]
pub(crate) struct Watcher<'a> {
    pub(crate) progress: &'a (dyn Fn(Progress) + Sync),
    /// Turns true when it is to end.
    pub(crate) is_ended: &'a AtomicBool,
}

impl Watcher<'_> {
    fn go_on(&self) -> Result<(), Error> {
        match self.is_ended.load(Ordering::Relaxed) {
            true => Err(Error::Interrupted),
            false => Ok(()),
        }
    }
}

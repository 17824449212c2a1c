//! Runs file operations on a mount, which can block for as long as its cluster is unreachable.
//!
//! All of them, including closing files, run on a limited number of dedicated threads, because the
//! overview page must still load when everything else hangs.

use std::ffi::OsStr;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::failure::Failure;
use super::machine::ThisMachine;
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::task;
use okapifs_tools::restore::{self, LastState};

const THREADS_MAX: usize = 16;
/// How long a request waits for a free thread.
pub(super) const THREAD_TIMEOUT: Duration = Duration::from_secs(2);
/// A browser that sends or receives nothing for this long is considered gone, which frees its
/// thread.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Mounts {
    host: Arc<ThisMachine>,
    threads: Arc<Semaphore>,
}

impl Mounts {
    pub(super) fn new(host: Arc<ThisMachine>) -> Self {
        Self { host, threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    /// Runs `work` for a path on a dedicated thread. Once started, the work continues even if the
    /// caller stops waiting.
    pub(super) async fn at<T: Send + 'static>(
        &self,
        path: PathBuf,
        work: impl FnOnce(&Target) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let mountpoint = self.mountpoint_of(&path)?;
        let free = tokio::time::timeout(THREAD_TIMEOUT, Arc::clone(&self.threads).acquire_owned());
        let Ok(Ok(thread)) = free.await else {
            return Err(Failure::unavailable("the mount does not answer: see the overview"));
        };
        let waiting = Arc::new(());
        let caller = Arc::downgrade(&waiting);
        let working = task::blocking(move || {
            let _taken = thread;
            // Opened for each request, because the filesystem may have been remounted, and an open
            // descriptor would block `umount`.
            let root = Dir::open(&mountpoint)?;
            work(&Target { path: path.components().collect(), mountpoint, root, caller })
        });
        working.await?
    }

    /// Returns the innermost mount that contains a path, without accessing any mount.
    pub(super) fn mountpoint_of(&self, path: &Path) -> Result<PathBuf, PathError> {
        let is_plain = !path.components().any(|part| part == Component::ParentDir);
        let mounts = self.host.mounts().into_iter().filter(|mount| path.starts_with(mount));
        mounts.max().filter(|_| is_plain).ok_or_else(|| outside(path))
    }
}

/// The path of a request. Its methods are the only way to access files, and cannot leave the mount.
pub(super) struct Target {
    pub(super) path: PathBuf,
    pub(super) mountpoint: PathBuf,
    root: Dir,
    caller: Weak<()>,
}

impl Target {
    /// Returns false once the caller has stopped waiting, usually because the browser has closed
    /// the connection. Long work that changes nothing should then stop.
    pub(super) fn is_awaited(&self) -> bool {
        self.caller.strong_count() > 0
    }

    /// Returns the target for an entry of this folder.
    pub(super) fn entry(&self, name: &OsStr) -> Result<Self, PathError> {
        let (mountpoint, caller) = (self.mountpoint.clone(), self.caller.clone());
        Ok(Self { path: self.path.join(name), mountpoint, root: self.root.dir("")?, caller })
    }

    /// Opens any directory of the same mount.
    pub(super) fn open(&self, path: &Path) -> Result<Dir, PathError> {
        self.root.dir(self.below(path)?)
    }

    /// Returns the parent directory and the file name.
    pub(super) fn parent(&self) -> Result<(Dir, &OsStr), PathError> {
        self.root.parent_of(self.below(&self.path)?)
    }

    /// Returns a directory and the target's path relative to it, either in the live tree or in a
    /// snapshot.
    pub(super) fn find(&self, snapshot: Option<&str>) -> Result<(Dir, PathBuf), Failure> {
        let Some(name) = snapshot else {
            return Ok((self.root.dir("")?, self.below(&self.path)?.to_owned()));
        };
        let (place, snapshot) = restore::in_snapshot(&self.path, name, &|path| self.open(path))?;
        Ok((place.dir.dir("")?, place.way(Some(&snapshot))))
    }

    /// If the target is a deleted folder that was last seen in this snapshot, or in any, returns
    /// the files that a restore would bring back, down to `depth` levels.
    pub(super) fn last_state(
        &self,
        at: Option<&str>,
        depth: usize,
    ) -> Result<Option<LastState>, Failure> {
        Ok(LastState::read(&self.path, (at, depth), &|path| self.open(path))?)
    }

    fn below<'a>(&self, path: &'a Path) -> Result<&'a Path, PathError> {
        path.strip_prefix(&self.mountpoint).map_err(|_| outside(path))
    }
}

fn outside(path: &Path) -> PathError {
    PathError { path: path.to_owned(), error: Errno::XDEV.into() }
}

//! Runs file operations on a mount, which can block for as long as its cluster is unreachable.
//!
//! All of them, including closing files, run on a limited number of dedicated threads, because the
//! overview page must still load when everything else hangs.

use std::ffi::OsStr;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::failure::Failure;
use super::machine::ThisMachine;
use crate::env::system::beneath::{Dir, PathError};
use crate::restore::Place;

const THREADS_MAX: usize = 16;
/// How long a request waits for one of them.
const THREAD_TIMEOUT: Duration = Duration::from_secs(2);
/// A browser that sends or takes nothing for so long is gone, and its thread is needed.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Mounts {
    host: Arc<ThisMachine>,
    threads: Arc<Semaphore>,
}

impl Mounts {
    pub(super) fn new(host: Arc<ThisMachine>) -> Self {
        Self { host, threads: Arc::new(Semaphore::new(THREADS_MAX)) }
    }

    /// Has work done at a path. Once begun it goes on, also when nobody waits for it any more.
    pub(super) async fn at<T: Send + 'static>(
        &self,
        path: PathBuf,
        work: impl FnOnce(&Target) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let is_plain = !path.components().any(|part| part == Component::ParentDir);
        let mounts = self.host.mounts().into_iter().filter(|mount| path.starts_with(mount));
        let mountpoint = mounts.max().filter(|_| is_plain).ok_or_else(|| outside(&path))?;
        let free = tokio::time::timeout(THREAD_TIMEOUT, Arc::clone(&self.threads).acquire_owned());
        let Ok(Ok(thread)) = free.await else {
            return Err(Failure::unavailable("the mount does not answer: see the overview"));
        };
        let working = tokio::task::spawn_blocking(move || {
            let _taken = thread;
            // Anew each time: it may have been mounted again, and what is open keeps `umount` from working.
            let root = Dir::open(&mountpoint)?;
            work(&Target { path: path.components().collect(), mountpoint, root })
        });
        working.await.map_err(|error| Failure::unavailable(format!("{error}: see the log")))?
    }
}

/// The path that a request is about, and the only ways to get there.
pub(super) struct Target {
    pub(super) path: PathBuf,
    pub(super) mountpoint: PathBuf,
    root: Dir,
}

impl Target {
    /// Opens any directory of the same mount.
    pub(super) fn open(&self, path: &Path) -> Result<Dir, PathError> {
        self.root.dir(self.below(path)?)
    }

    /// The directory in which it has its name, and that name.
    pub(super) fn parent(&self) -> Result<(Dir, &OsStr), PathError> {
        self.root.parent_of(self.below(&self.path)?)
    }

    /// A directory and the way from there to it, as it is or as a snapshot shows it.
    pub(super) fn find(&self, snapshot: Option<&str>) -> Result<(Dir, PathBuf), Failure> {
        let Some(name) = snapshot else {
            return Ok((self.root.dir("")?, self.below(&self.path)?.to_owned()));
        };
        let (place, snapshot) = Place::in_snapshot(&self.path, name, &|path| self.open(path))?;
        Ok((place.dir, snapshot.way_to(place.below)))
    }

    fn below<'a>(&self, path: &'a Path) -> Result<&'a Path, PathError> {
        path.strip_prefix(&self.mountpoint).map_err(|_| outside(path))
    }
}

fn outside(path: &Path) -> PathError {
    PathError { path: path.to_owned(), error: Errno::XDEV.into() }
}

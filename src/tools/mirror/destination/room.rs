//! Makes room for new copies by deleting old versions, but only if the copy then fits.
//!
//! The old versions of this machine's other mirrors on the same filesystem count too, unless a run
//! is using such a mirror. Each mirror keeps the files of its own last complete copy.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use parking_lot::RwLock;
use rustix::io::Errno;

use super::calls::is_full;
use super::home::Home;
use super::replaced::Replaced;
use okapifs_fuse::disk_of;
use okapifs_runtime::system::beneath::{Dir, PathError};

/// This much space stays free, so that a full destination can still save its state.
const RESERVE_BYTES: u64 = 1 << 20;
/// A mirror that does not answer within this time is on another filesystem, which hangs.
const NEIGHBOUR_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the destinations of this machine's other mirrors.
pub(in crate::mirror) type Neighbours<'a> = &'a (dyn Fn() -> Vec<PathBuf> + Sync);

pub(super) struct Room<'a> {
    pub(super) replaced: Replaced,
    pub(super) has_inodes: bool,
    neighbours: Neighbours<'a>,
    on_this_disk: OnceLock<Vec<PathBuf>>,
    /// Each write holds a read lock, so the holder of the write lock sees the true free space.
    sizes: RwLock<Sizes>,
}

#[derive(Default)]
struct Sizes {
    /// The bytes that the deletion of each run's directory would free.
    of_runs: HashMap<PathBuf, u64>,
    /// Their last sum.
    total: Option<u64>,
    /// A deletion has not cured an error that the free space did not explain.
    was_useless: bool,
}

impl<'a> Room<'a> {
    pub(super) fn new(home: &Home, neighbours: Neighbours<'a>) -> Result<Self, PathError> {
        let (on_this_disk, sizes) = Default::default();
        Ok(Self {
            replaced: replaced_of(home)?,
            has_inodes: false,
            neighbours,
            on_this_disk,
            sizes,
        })
    }

    pub(super) fn has(&self, bytes: u64) -> Result<bool, PathError> {
        Ok(self.missing(bytes)? == 0 && !(self.has_inodes && self.replaced.is_short_of_inodes()?))
    }

    fn missing(&self, bytes: u64) -> Result<u64, PathError> {
        Ok(bytes.saturating_add(RESERVE_BYTES).saturating_sub(self.replaced.free_bytes()?))
    }

    /// Prepares for a write that may use the reserve.
    pub(super) fn try_to_make(&self, bytes: u64) -> Result<(), PathError> {
        match self.missing(bytes)? {
            0 => Ok(()),
            missing => self.release(missing, &mut self.sizes.write()).map(drop),
        }
    }

    /// Runs a write that needs this many bytes, and repeats it if it fails for lack of space.
    pub(super) fn write<T>(
        &self,
        bytes: u64,
        write: impl Fn() -> Result<T, PathError>,
    ) -> Result<T, PathError> {
        let attempt = || match self.has(bytes)? {
            true => write(),
            false => Err(PathError {
                path: self.replaced.path_of(""),
                error: io::Error::new(ErrorKind::StorageFull, "it does not fit"),
            }),
        };
        let shared = self.sizes.read();
        match attempt() {
            Err(error) if is_full(&error.error) => drop(shared),
            done => return done,
        }
        let (mut sizes, mut has_guessed) = (self.sizes.write(), false);
        loop {
            let error = match attempt() {
                Err(error) if is_full(&error.error) => error,
                done => return done,
            };
            let missing = self.missing(bytes)?;
            sizes.was_useless |= std::mem::replace(&mut has_guessed, missing == 0);
            let may_fit = match missing {
                // A pool adds up its disks, and the file may be too large for each of them.
                0 if bytes > RESERVE_BYTES
                    && error.is(Errno::NOSPC)
                    && self.replaced.free_bytes()? < u64::MAX =>
                {
                    false
                }
                // A quota does not show in the free space, so all bytes may be missing.
                0 => !sizes.was_useless && self.release(bytes.max(1), &mut sizes)?,
                _ => self.release(missing, &mut sizes)?,
            };
            if !may_fit {
                return Err(error);
            }
        }
    }

    /// Deletes the oldest runs that hold this many bytes. Returns false if all together hold fewer.
    fn release(&self, mut missing: u64, sizes: &mut Sizes) -> Result<bool, PathError> {
        if sizes.total.is_some_and(|total| total < missing) {
            return Ok(false);
        }
        let (others, mut runs) = (self.lock_neighbours(), Vec::new());
        for replaced in others.iter().map(|(_, replaced)| replaced).chain([&self.replaced]) {
            for (time, run) in replaced.runs()? {
                let size = sizes.of_runs.entry(replaced.path_of(&run));
                runs.push((
                    time,
                    *size.or_insert_with(|| replaced.size_of(time, &run)),
                    replaced,
                    run,
                ));
            }
        }
        if *sizes.total.insert(runs.iter().map(|(_, size, ..)| size).sum()) < missing {
            return Ok(false);
        }
        runs.sort_by_key(|(time, ..)| *time);
        for (time, size, replaced, run) in runs {
            if missing > 0 && replaced.release(time, &run) {
                sizes.of_runs.remove(&replaced.path_of(&run));
                missing = missing.saturating_sub(size);
            }
        }
        // Some filesystems free the space only at their next commit.
        self.replaced.sync().map(|()| missing == 0)
    }

    fn lock_neighbours(&self) -> Vec<(Home, Replaced)> {
        let paths = self.on_this_disk.get_or_init(|| {
            let own = self.replaced.path_of("");
            (self.neighbours)().into_iter().filter(|other| share_disk(&own, other)).collect()
        });
        let lock = |path: &PathBuf| {
            let home = Home::lock(&Dir::open(path)?)?;
            anyhow::Ok(replaced_of(&home).map(|replaced| (home, replaced.without_run()))?)
        };
        let skipped = |error: &anyhow::Error| log::debug!("a mirror keeps its old files: {error}");
        paths.iter().filter_map(|path| lock(path).inspect_err(skipped).ok()).collect()
    }
}

fn replaced_of(home: &Home) -> Result<Replaced, PathError> {
    Ok(Replaced::new(
        home.dir("replaced")?,
        home.load()?.and_then(|state| state.copied),
        home.completed(),
    ))
}

fn share_disk(own: &Path, other: &Path) -> bool {
    let ((answer, answered), own, other) = (mpsc::channel(), own.to_owned(), other.to_owned());
    // Each subvolume of btrfs has its own device number.
    let compare = move || {
        let is_same = own.metadata()?.dev() == other.metadata()?.dev();
        io::Result::Ok(is_same || disk_of(&own)? == disk_of(&other)?)
    };
    std::thread::spawn(move || answer.send(compare().unwrap_or(false)));
    answered.recv_timeout(NEIGHBOUR_TIMEOUT).unwrap_or(false)
}

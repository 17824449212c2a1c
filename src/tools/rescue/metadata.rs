//! Finds the newest metadata backup, and loads it into a temporary store.
//!
//! A backup is a list of changes that may not fit in memory. It is usable only up to its last
//! complete state, and a tail lost to a crash or a bad sector is ignored. So each backup is read to
//! its end before one is chosen. The chosen backup is written into a store on the output disk,
//! which is removed when the rescue is finished.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use super::{RescueError, Watch};
use okapifs_monitor::store::disk::DiskStore;
use okapifs_monitor::store::{Batch, Read, Store};
use okapifs_protocol::types::{ClusterId, Timestamp};
use okapifs_protocol::wire::backup::Mark;
use okapifs_runtime::system::beneath::{Dir, PathError, by_descriptor};
use okapifs_runtime::system::disk::SystemDisk;
use okapifs_server::backup::file::{PATH, Reader};

/// A metadata backup, up to its last complete state.
#[derive(Clone, Debug)]
pub(super) struct Backup {
    pub(super) path: PathBuf,
    pub(super) cluster: ClusterId,
    /// The time of that state, by the leader's clock.
    pub(super) time: Timestamp,
    at: Mark,
    /// The file offset at which that state ends.
    end: u64,
}

/// A backup that has been loaded into a temporary store.
pub(super) struct Unfolded<'a> {
    out: &'a Dir,
    name: OsString,
    dir: Dir,
    /// `None` only while it is dropped.
    store: Option<DiskStore>,
}

/// Returns the newest complete backup in these server directories.
pub(super) fn newest(dirs: &[PathBuf]) -> Option<Backup> {
    let mut newest: Option<Backup> = None;
    for path in dirs.iter().map(|dir| dir.join(PATH)) {
        let found = match examine(&path) {
            Err(error) => {
                log::warn!("{} cannot be read: {error}", path.display());
                None
            }
            Ok(found) => found,
        };
        newest = newest.into_iter().chain(found).max_by_key(|backup| backup.at);
    }
    newest
}

/// Returns the backup at `path`, or an error if it has no complete state.
pub(super) fn whole(path: &Path) -> Result<Backup, RescueError> {
    let failed = |source| RescueError::Input { path: path.to_owned(), source };
    examine(path).map_err(failed)?.ok_or_else(|| RescueError::BadBackup(path.to_owned()))
}

fn examine(path: &Path) -> io::Result<Option<Backup>> {
    let file = match SystemDisk::open_to_look(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let Some(mut reader) = Reader::open(file)? else { return Ok(None) };
    let mut last = None;
    while let Some(part) = reader.next_part()? {
        if part.progress.is_whole() {
            last = Some((part.progress.at, part.time, reader.at));
        }
    }
    let (path, cluster) = (path.to_owned(), reader.cluster);
    Ok(last.map(|(at, time, end)| Backup { path, cluster, time, at, end }))
}

impl Backup {
    /// Loads the backup into a temporary store under `out`.
    pub(super) fn unfold<'a>(
        &self,
        out: &'a Dir,
        watch: &dyn Watch,
    ) -> Result<Unfolded<'a>, RescueError> {
        let failed = |source| RescueError::Input { path: self.path.clone(), source };
        let unfolded = Unfolded::new(out)?;
        let file = SystemDisk::open_to_look(&self.path).map_err(failed)?;
        let mut reader = Reader::open(file)
            .map_err(failed)?
            .ok_or_else(|| RescueError::BadBackup(self.path.clone()))?;
        watch.begins("reading names", Some(self.end));
        while reader.at < self.end {
            let before = reader.at;
            let part = reader.next_part().map_err(failed)?;
            let part = part.ok_or_else(|| RescueError::BadBackup(self.path.clone()))?;
            // Keep the order, so that the later of two changes to a key wins.
            let changes = part.changes.into_iter();
            let changes = changes.map(|(key, value)| (key.into(), value.map(Into::into)));
            unfolded.store().write(&changes.collect::<Batch>())?;
            watch.advances(reader.at - before);
        }
        Ok(unfolded)
    }
}

impl<'a> Unfolded<'a> {
    fn new(out: &'a Dir) -> Result<Self, RescueError> {
        // This name will not collide with a rescued file.
        let name = OsString::from(format!(".okapifs-rescue-{}", std::process::id()));
        let failed = |PathError { path, error }| RescueError::Output { path, source: error };
        let dir = out.make_private(&name).map_err(failed)?;
        let store = Some(DiskStore::open(&by_descriptor(&dir))?);
        Ok(Self { out, name, dir, store })
    }

    fn store(&self) -> &DiskStore {
        self.store.as_ref().expect("taken only when dropped")
    }

    /// Returns the backup's metadata for reading.
    pub(super) fn read(&self) -> &dyn Read {
        self.store()
    }
}

impl Drop for Unfolded<'_> {
    fn drop(&mut self) {
        drop(self.store.take());
        if let Err(error) = self.dir.empty(&|| {}).and_then(|()| self.out.remove(&self.name, true))
        {
            log::warn!(
                "{} is no longer needed, but could not be removed: {error}",
                self.dir.path_of("").display()
            );
        }
    }
}

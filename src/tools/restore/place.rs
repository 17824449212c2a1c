//! Finds the directories through whose snapshots the past of a path can be seen.
//!
//! A directory's own snapshots follow it when it is renamed, while the snapshots of a directory
//! above it follow the path. A path may be visible only through one of them. The snapshots of an
//! enclosing volume show it from before its own volume was created, or as a part of a named one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::OFlags;
use rustix::io::Errno;

use super::snapshots::{Snapshot, VOLUME, if_shown};
use super::stat::Stat;
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};

/// Opens a directory by its absolute path, and so decides where paths may lead.
pub(crate) type Open<'a> = &'a dyn Fn(&Path) -> Result<Dir, PathError>;

/// A path, split into an existing directory and the rest.
#[derive(Clone, Debug)]
pub struct Place {
    pub dir: Arc<Dir>,
    pub(super) below: PathBuf,
    /// The rest of the path in snapshots. It differs from `below` for a file that was renamed since.
    pub(super) earlier: PathBuf,
}

impl Place {
    pub(super) fn new(dir: Arc<Dir>, below: PathBuf) -> Self {
        Self { dir, earlier: below.clone(), below }
    }

    /// Finds exactly this path in the snapshot of that name.
    pub(crate) fn in_snapshot(
        path: &Path,
        name: &str,
        open: Open<'_>,
    ) -> Result<Option<(Self, Snapshot)>, PathError> {
        for place in Self::by_volume(path, open)?.into_iter().flatten() {
            if let Some(snapshot) = Snapshot::named(&place.dir, name)?
                && if_shown(place.stat(Some(&snapshot)))?.flatten().is_some()
            {
                return Ok(Some((place, snapshot)));
            }
        }
        Ok(None)
    }

    /// Returns a place for the path itself and for each existing directory above it on its mount.
    /// The innermost volume comes first, and within a volume the outermost directory.
    pub(super) fn by_volume(path: &Path, open: Open<'_>) -> Result<Vec<Vec<Self>>, PathError> {
        let (mut volumes, mut volume): (Vec<Vec<Self>>, _) = (Vec::new(), None);
        for above in path.ancestors() {
            let below = path.strip_prefix(above).expect("it is an ancestor").to_owned();
            // A symbolic link to a directory has a past of its own.
            let dir = if_there(open(above))?.filter(|_| above != path || !path.is_symlink());
            let Some(dir) = dir else { continue };
            let child = below.iter().next().unwrap_or_default();
            if !volumes.is_empty() && if_shown(dir.dir(child))?.is_none() {
                break;
            }
            let own = if_shown(dir.number("", VOLUME))?;
            let is_outer = own.is_some_and(|own| volume.replace(own).is_some_and(|it| it != own));
            let place = Self::new(Arc::new(dir), below);
            match volumes.last_mut() {
                Some(places) if !is_outer => places.insert(0, place),
                _ => volumes.push(vec![place]),
            }
        }
        Ok(volumes)
    }

    /// Returns the place of a path below this one.
    pub(super) fn join(&self, path: impl AsRef<Path>) -> Self {
        Self::new(Arc::clone(&self.dir), self.below.join(path))
    }

    /// Returns the path from the directory to the file in a snapshot, or in the present.
    pub fn way(&self, at: Option<&Snapshot>) -> PathBuf {
        at.map_or_else(|| self.below.clone(), |snapshot| snapshot.way_to(&self.earlier))
    }

    /// Returns `None` if there is no such file, or if its volume [is left out](Self::is_left_out).
    pub(super) fn stat(&self, at: Option<&Snapshot>) -> Result<Option<Stat>, PathError> {
        let stat = if_there(self.dir.metadata(self.way(at)))?.map(Stat::from);
        let looks_empty = stat.is_some_and(|it| it.is_dir() && it.size == 0);
        Ok(stat.filter(|_| !at.is_some_and(|it| looks_empty && self.is_left_out(it))))
    }

    /// Returns true if the path was in a nested volume that the snapshot does not cover.
    pub(super) fn is_left_out(&self, snapshot: &Snapshot) -> bool {
        let opened = self.dir.file(self.way(Some(snapshot)), OFlags::DIRECTORY);
        opened.is_err_and(|error| error.is(Errno::XDEV))
    }

    /// Returns the volume of the path, or of the nearest directory above it, if the caller may know.
    pub(super) fn volume(&self, at: Option<&Snapshot>) -> Result<Option<u64>, PathError> {
        for path in self.way(at).ancestors() {
            if let Some(dir) = if_shown(self.dir.dir(path))? {
                return Ok(if_shown(dir.number("", VOLUME))?.flatten());
            }
        }
        Ok(None)
    }
}

/// Returns the path to `below` in a snapshot, or in the present.
pub(super) fn way_to(at: Option<&Snapshot>, below: &Path) -> PathBuf {
    at.map_or_else(|| below.to_owned(), |snapshot| snapshot.way_to(below))
}

//! Finds the directory through whose snapshots the past of a path can be seen.
//!
//! A directory's own snapshots follow it when it is renamed, while the snapshots of a directory
//! above it follow the path. A path may be visible only through one of them.

use std::path::{Path, PathBuf};

use super::Error;
use super::snapshots::{Snapshot, VOLUME, if_shown};
use super::stat::Stat;
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};

/// Opens a directory by its absolute path, and so decides where paths may lead.
pub(crate) type Open<'a> = &'a dyn Fn(&Path) -> Result<Dir, PathError>;

/// A path, split into an existing directory and the rest.
pub struct Place {
    pub dir: Dir,
    pub below: PathBuf,
}

impl Place {
    /// Finds a path in the snapshot of that name.
    pub fn in_snapshot(path: &Path, name: &str, open: Open<'_>) -> Result<(Self, Snapshot), Error> {
        for place in Self::all(path, open)?.into_iter().rev() {
            if let Some(snapshot) = Snapshot::named(&place.dir, name)?
                && if_shown(place.stat(Some(&snapshot)))?.flatten().is_some()
            {
                return Ok((place, snapshot));
            }
        }
        Err(Error::NotInSnapshot { path: path.to_owned(), name: name.to_owned() })
    }

    /// Returns a place for the path itself and for each existing directory above it, up to the top
    /// of its volume or mount. The nearest comes first.
    pub(super) fn all(path: &Path, open: Open<'_>) -> Result<Vec<Self>, PathError> {
        let (mut places, mut volume): (Vec<Self>, _) = (Vec::new(), None);
        for above in path.ancestors() {
            let below = path.strip_prefix(above).expect("it is an ancestor").to_owned();
            // A symbolic link to a directory has a past of its own.
            let dir = if_there(open(above))?.filter(|_| above != path || !path.is_symlink());
            let Some(dir) = dir else { continue };
            let child = below.iter().next().unwrap_or_default();
            if !places.is_empty() && if_shown(dir.dir(child))?.is_none() {
                break;
            }
            let own = if_shown(dir.number("", VOLUME))?;
            if own.is_some_and(|own| *volume.get_or_insert(own) != own) {
                break;
            }
            places.push(Self { dir, below });
        }
        Ok(places)
    }

    /// Returns the path from the directory to the file in a snapshot, or in the present.
    pub(super) fn way(&self, at: Option<&Snapshot>) -> PathBuf {
        way_to(at, &self.below)
    }

    pub(super) fn stat(&self, at: Option<&Snapshot>) -> Result<Option<Stat>, PathError> {
        Ok(if_there(self.dir.metadata(self.way(at)))?.map(Stat::from))
    }
}

/// Returns the path to `below` in a snapshot, or in the present.
pub(super) fn way_to(at: Option<&Snapshot>, below: &Path) -> PathBuf {
    at.map_or_else(|| below.to_owned(), |snapshot| snapshot.way_to(below))
}

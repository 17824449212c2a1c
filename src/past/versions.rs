//! Which versions of a file there are.

use std::fs::{FileType, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::Error;
use super::snapshots::{Snapshot, if_shown, snapshots_of};
use crate::env::clock::timestamp;
use crate::env::system::beneath::{Dir, PathError, if_there};

/// Opens a directory by its absolute path, and so decides where paths may lead.
pub(crate) type Open<'a> = &'a dyn Fn(&Path) -> Result<Dir, PathError>;

/// What tells the contents of two files apart without reading them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Content {
    kind: FileType,
    size: u64,
    modified: (i64, i64),
}

impl Content {
    /// `None` for a directory: what is in it changes without it.
    pub(crate) fn of(metadata: &Metadata) -> Option<Self> {
        let modified = (metadata.mtime(), metadata.mtime_nsec());
        let content = Self { kind: metadata.file_type(), size: metadata.len(), modified };
        (!metadata.is_dir()).then_some(content)
    }
}

/// How something was for a while.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Version {
    /// The latest snapshot that shows it; `None`: it is so still.
    pub(crate) snapshot: Option<Snapshot>,
    /// Where people can read it.
    pub(crate) path: PathBuf,
    /// When its content was changed last.
    pub(crate) modified: SystemTime,
    pub(crate) size: u64,
    pub(crate) is_directory: bool,
}

impl Version {
    /// As docs/snapshots.md describes it.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::json!({
            "snapshot": self.snapshot.as_ref().map(|snapshot| &snapshot.name),
            "path": self.path.to_string_lossy(),
            "modified": timestamp(self.modified).seconds,
            "size": self.size,
        })
    }
}

/// A path, as a directory that is there and the way down from it. The snapshots of that directory show its past.
pub(crate) struct Place {
    pub(crate) dir: Dir,
    pub(crate) below: PathBuf,
}

impl Place {
    /// All versions of what has or had that path, the oldest first, as the nearest directory knows them that knows an old one.
    pub(crate) fn with_versions(
        path: &Path,
        open: Open<'_>,
    ) -> Result<(Self, Vec<Version>), Error> {
        let mut nearest = None;
        for place in Self::all(path, open).skip(usize::from(!is_volume(path, open)?)) {
            let Some(place) = place? else { continue };
            let versions = place.versions()?;
            if versions.iter().any(|version| version.snapshot.is_some()) {
                return Ok((place, versions));
            }
            nearest.get_or_insert((place, versions));
        }
        let found = nearest.filter(|(_, versions)| !versions.is_empty());
        found.ok_or_else(|| Error::NoSnapshot(path.to_owned()))
    }

    /// Where the snapshot of that name shows a path.
    pub(crate) fn in_snapshot(
        path: &Path,
        name: &str,
        open: Open<'_>,
    ) -> Result<(Self, Snapshot), Error> {
        for place in Self::all(path, open) {
            if let Some(place) = place?
                && let Some(snapshot) = Snapshot::named(&place.dir, name)?
                && place.metadata(Some(&snapshot))?.is_some()
            {
                return Ok((place, snapshot));
            }
        }
        Err(Error::NotInSnapshot { path: path.to_owned(), name: name.to_owned() })
    }

    /// One for the path itself and for each above it; `None` where that is no directory.
    fn all(path: &Path, open: Open<'_>) -> impl Iterator<Item = Result<Option<Self>, PathError>> {
        path.ancestors().map(move |above| {
            let below = path.strip_prefix(above).expect("it is an ancestor").to_owned();
            let dir = if above == path { itself(path, open) } else { if_there(open(above)) }?;
            Ok(dir.map(|dir| Self { dir, below }))
        })
    }

    /// What lies there in a snapshot, or at present.
    pub(super) fn metadata(&self, at: Option<&Snapshot>) -> Result<Option<Metadata>, PathError> {
        match at {
            Some(snapshot) => if_shown(self.dir.metadata(snapshot.way_to(&self.below))),
            None => if_there(self.dir.metadata(&self.below)),
        }
    }

    fn versions(&self) -> Result<Vec<Version>, PathError> {
        let (mut versions, mut before) = (Vec::new(), None);
        for snapshot in snapshots_of(&self.dir)?.into_iter().map(Some).chain([None]) {
            let Some(metadata) = self.metadata(snapshot.as_ref())? else { continue };
            let content = Content::of(&metadata);
            if std::mem::replace(&mut before, content) == content && content.is_some() {
                versions.pop();
            }
            let way = snapshot.as_ref().map_or(self.below.clone(), |at| at.way_to(&self.below));
            versions.push(Version {
                snapshot,
                modified: metadata.modified().map_err(self.dir.error(&way))?,
                path: self.dir.path_of(way),
                size: metadata.len(),
                is_directory: metadata.is_dir(),
            });
        }
        Ok(versions)
    }
}

/// The directory that has that very name: a link to one has a past of its own.
fn itself(path: &Path, open: Open<'_>) -> Result<Option<Dir>, PathError> {
    Ok(if_there(open(path))?.filter(|_| !path.is_symlink()))
}

/// Whether that is the directory of a volume, as far as it matters: snapshots show it that do not show what is around it.
fn is_volume(path: &Path, open: Open<'_>) -> Result<bool, PathError> {
    let (Some(own), Some(parent)) = (itself(path, open)?, path.parent()) else { return Ok(false) };
    let Some(parent) = if_there(open(parent))? else { return Ok(true) };
    let (own, around) = (snapshots_of(&own)?, snapshots_of(&parent)?);
    Ok(around.is_empty() || !own.iter().all(|snapshot| around.contains(snapshot)))
}

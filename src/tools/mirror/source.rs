//! Reads a tree as one snapshot shows it, across the edges of its volumes.
//!
//! A nested volume that cannot be read fails like a single path, so its old copy stays. An
//! excluded path does not exist.

use std::collections::HashMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use parking_lot::RwLock;
use rustix::io::Errno;

use super::exclusions::Exclusions;
use super::original::Original;
use super::trouble::Trouble;
use crate::survey::diff::{self, Diff, Renames};
use crate::survey::view::{State, View};
use crate::survey::{SnapshotGone, Tree, Volume};
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_protocol::wire::survey::INODE_ATTRIBUTE;
use okapifs_runtime::system::beneath::{Dir, PathError};

#[derive(Debug, thiserror::Error)]
#[error("the encrypted volume is locked; see `okapifs status`")]
struct Locked;

pub(super) struct Source<'a> {
    view: RwLock<View<'a>>,
    /// The snapshot of each volume, or why it cannot be read, by the path at which it begins.
    parts: HashMap<PathBuf, (VolumeId, Result<Dir, String>)>,
    locked: Vec<VolumeId>,
    pub(super) excluded: Exclusions,
}

impl<'a> Source<'a> {
    pub(super) fn open(
        tree: &Tree,
        mut view: View<'a>,
        volumes: &[Volume],
        name: &str,
        excluded: Exclusions,
    ) -> anyhow::Result<Self> {
        let (mut live, mut opened, mut locked) = (tree.live()?, Vec::new(), Vec::new());
        for volume in volumes.iter().filter(|it| matches!(view.state(it.id), State::Snapshot(_))) {
            // All volumes have the same master key, and each request for it takes seconds to fail.
            let dir = match volume.is_encrypted && !locked.is_empty() {
                true => Err(Locked.into()),
                false => open_volume(&mut live, volume, name),
            };
            locked.extend(dir.as_ref().is_err_and(|it| it.is::<Locked>()).then_some(volume.id));
            opened.push((volume.id, dir.map_err(|error| format!("{error:#}"))));
        }
        view.ignore(&locked);
        let mut parts = HashMap::new();
        for (id, dir) in opened {
            parts.extend(view.root(id)?.map(|(path, _)| (path, (id, dir))));
        }
        if let (id, Err(why)) = parts.get(Path::new("")).context(SnapshotGone)? {
            ensure!(!has_lost(&view, *id), SnapshotGone);
            return Err(Trouble::Source.with(format!("the source cannot be read: {why}")).into());
        }
        Ok(Self { view: RwLock::new(view), parts, locked, excluded })
    }

    /// Returns the included volumes, each with its path, and its directory if that can be read.
    pub(super) fn volumes(&self) -> impl Iterator<Item = (&Path, VolumeId, Option<&Dir>)> {
        let included = self.parts.iter().filter(|(path, _)| !self.excluded.covers(path));
        included.map(|(path, (id, dir))| (path.as_path(), *id, dir.as_ref().ok()))
    }

    /// Returns the changes since an earlier snapshot, which had its own exclusions.
    pub(super) fn since(
        &self,
        (mut base, excluded): (View<'a>, &Exclusions),
        found: &dyn Fn(usize),
    ) -> anyhow::Result<Diff> {
        base.ignore(&self.locked);
        let mut diff = diff::compare((&mut base, &mut self.view.write()), Renames::Detect, found)?;
        self.excluded.apply(excluded, &mut diff);
        Ok(diff)
    }

    pub(super) fn at<'b>(&'b self, path: &'b Path) -> Result<Original<'b>, PathError> {
        Ok(self.locate(path)?.1)
    }

    fn locate<'b>(&'b self, path: &'b Path) -> Result<(VolumeId, Original<'b>), PathError> {
        if self.excluded.covers(path) {
            return Err(PathError { path: path.to_owned(), error: Errno::NOENT.into() });
        }
        let within = |top: &Path| Some((self.parts.get(top)?, path.strip_prefix(top).ok()?));
        match path.ancestors().find_map(within).expect("one part begins at the top") {
            ((volume, Ok(dir)), path) => Ok((*volume, Original { dir, path })),
            ((_, Err(why)), _) => {
                Err(PathError { path: path.to_owned(), error: io::Error::other(why.clone()) })
            }
        }
    }

    pub(super) fn names(&self, dir: &Path) -> Result<Vec<OsString>, PathError> {
        let (volume, original) = self.locate(dir)?;
        // A nested volume without a snapshot of its own would look empty.
        if original.dir.number(original.path, "user.okapifs.volume")? != Some(volume.0) {
            return Err(original.error(io::Error::other("this volume was moved during the run")));
        }
        let mut names = original.names()?;
        names.retain(|name| !self.excluded.covers(&dir.join(name)));
        Ok(names)
    }

    /// Returns all paths that a file has in the tree.
    pub(super) fn links(&self, path: &Path) -> Result<Vec<PathBuf>, PathError> {
        let (volume, original) = self.locate(path)?;
        let number = original.dir.number(original.path, INODE_ATTRIBUTE)?;
        let ino = number.map(Ino).ok_or_else(|| original.error(Errno::NODATA))?;
        let found = self.view.write().file(volume, ino);
        let mut paths = found.map_err(|it| original.error(io::Error::other(it)))?;
        paths.retain(|path| !self.excluded.covers(path));
        Ok(paths)
    }

    /// Fails if the snapshot that shows a path has been deleted, or its mount is gone.
    pub(super) fn confirm(&self, path: &Path) -> Result<(), PathError> {
        let (volume, original) = self.locate(path)?;
        self.view.read().confirm(volume).map_err(|it| original.error(io::Error::other(it)))
    }

    /// Names a deleted snapshot as the cause of a failed run. Reads fail in many ways without it.
    pub(super) fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        let view = self.view.read();
        match self.parts.values().any(|(volume, _)| has_lost(&view, *volume)) {
            true => anyhow!("{}", error.root_cause()).context(SnapshotGone),
            false => error,
        }
    }

    /// Returns true if an error means that the whole source is gone.
    pub(super) fn is_broken_by(&self, error: &PathError) -> bool {
        [Errno::STALE, Errno::NOTCONN, Errno::CONNABORTED].into_iter().any(|errno| error.is(errno))
            && self.confirm(Path::new("")).is_err()
    }
}

fn has_lost(view: &View<'_>, volume: VolumeId) -> bool {
    view.confirm(volume).is_err_and(|error| error.is::<SnapshotGone>())
}

fn open_volume(live: &mut View<'_>, volume: &Volume, name: &str) -> anyhow::Result<Dir> {
    if volume.is_encrypted {
        let locked = live.open(volume.id)?.number("", "user.okapifs.locked")?;
        ensure!(locked != Some(1), Locked);
    }
    live.open_snapshot(volume.id, name)
}

//! Reads a tree as one snapshot shows it, across the edges of its volumes.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::env::system::beneath::{Dir, PathError};
use crate::survey::view::{State, View};
use crate::survey::{SnapshotGone, Tree, Volume};
use crate::types::{Ino, VolumeId};
use crate::wire::survey::INODE_ATTRIBUTE;

pub(super) struct Source {
    /// The snapshot of each volume, by the path at which it begins.
    parts: HashMap<PathBuf, (VolumeId, Dir)>,
}

/// A file in the source.
#[derive(Clone, Copy)]
pub(super) struct Original<'a> {
    pub(super) volume: VolumeId,
    dir: &'a Dir,
    path: &'a Path,
}

impl Source {
    pub(super) fn open(
        tree: &Tree,
        view: &mut View<'_>,
        volumes: &[Volume],
        name: &str,
    ) -> anyhow::Result<Self> {
        let (mut live, mut parts) = (tree.live()?, HashMap::new());
        for Volume { id, .. } in volumes {
            if matches!(view.state(*id), State::Snapshot(_))
                && let Some((path, _)) = view.root(*id)?
            {
                parts.insert(path, (*id, live.open_snapshot(*id, name)?));
            }
        }
        Ok(parts.contains_key(Path::new("")).then_some(Self { parts }).ok_or(SnapshotGone)?)
    }

    pub(super) fn at<'a>(&'a self, path: &'a Path) -> Original<'a> {
        let within = |top: &Path| {
            let (volume, dir) = self.parts.get(top)?;
            Some(Original { volume: *volume, dir, path: path.strip_prefix(top).ok()? })
        };
        path.ancestors().find_map(within).expect("one part begins at the top")
    }

    /// Returns true if an error means that the snapshot or the mount is gone.
    pub(super) fn is_broken_by(error: &PathError) -> bool {
        [Errno::STALE, Errno::NOTCONN, Errno::CONNABORTED].into_iter().any(|errno| error.is(errno))
    }
}

impl Original<'_> {
    pub(super) fn error(self, error: impl Into<io::Error>) -> PathError {
        self.dir.error(self.path)(error)
    }

    pub(super) fn metadata(self) -> Result<Metadata, PathError> {
        self.dir.metadata(self.path)
    }

    pub(super) fn handle(self) -> Result<File, PathError> {
        self.dir.handle(self.path)
    }

    pub(super) fn open(self) -> Result<File, PathError> {
        self.dir.regular(self.path, OFlags::RDONLY)
    }

    pub(super) fn read_link(self) -> Result<PathBuf, PathError> {
        self.dir.read_link(self.path)
    }

    /// Returns the number by which the monitors know the inode.
    pub(super) fn inode(self) -> Result<Ino, PathError> {
        let number = self.dir.number(self.path, INODE_ATTRIBUTE)?;
        number.map(Ino).ok_or_else(|| self.error(Errno::NODATA))
    }

    pub(super) fn names(self) -> Result<Vec<OsString>, PathError> {
        // A nested volume without a snapshot of its own would look empty.
        if self.dir.number(self.path, "user.okapifs.volume")? != Some(self.volume.0) {
            return Err(self.error(io::Error::other("this volume was moved during the run")));
        }
        Ok(self.dir.dir(self.path)?.names()?.into_iter().map(|(name, _)| name).collect())
    }
}

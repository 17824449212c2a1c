//! A file that is read in order to copy it.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use okapifs_runtime::system::beneath::{Dir, PathError};

/// The attribute of a directory whose restore has not finished. It names the mirror and its base.
pub(super) const MARK: &str = "trusted.restoring-okapifs-mirror";

#[derive(Clone, Copy)]
pub(super) struct Original<'a> {
    pub(super) dir: &'a Dir,
    pub(super) path: &'a Path,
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

    /// Refuses a directory that is half restored, because it would replace the files of its own
    /// backup.
    pub(super) fn check_not_restoring(self) -> Result<(), PathError> {
        let why = "a restore into it has not finished: repeat that `okapifs mirror --restore`";
        let mark = self.dir.attribute(self.path, MARK)?;
        mark.map_or(Ok(()), |_| Err(self.error(io::Error::other(why))))
    }

    pub(super) fn names(self) -> Result<Vec<OsString>, PathError> {
        Ok(self.dir.dir(self.path)?.names()?.into_iter().map(|(name, _)| name).collect())
    }
}

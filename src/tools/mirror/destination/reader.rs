//! Opens a mirror for a restore, which writes nothing there. The disk may be mounted read-only.

use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, bail};
use rustix::fs::OFlags;

use super::home::{HOME, is_content, read};
use crate::mirror::exclusions::Exclusions;
use crate::mirror::state::State;
use okapifs_runtime::system::beneath::{Dir, PathError, if_missing};
use okapifs_text::path::quoted;
use okapifs_text::print;

pub(in crate::mirror) struct Reader {
    pub(in crate::mirror) root: Dir,
    home: Dir,
    /// Keeps runs from changing the mirror.
    _lock: Option<File>,
}

impl Reader {
    pub(in crate::mirror) fn open(path: &Path) -> anyhow::Result<Self> {
        let shown = quoted(path);
        let opened = Dir::open(path).and_then(|root| Ok((root.dir(HOME)?, root)));
        let (home, root) = if_missing(opened)?.with_context(|| {
            format!("{shown} is not a mirror: mount its disk, and name first the directory that contains {HOME}")
        })?;
        let lock = if_missing(home.regular("lock", OFlags::RDONLY))?;
        if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            bail!("a run is working on {shown}: wait until it has finished");
        }
        Ok(Self { root, home, _lock: lock })
    }

    /// Returns `None` if the state is missing or damaged.
    pub(in crate::mirror) fn state(&self) -> Result<Option<State>, PathError> {
        Ok(read(&self.home, "state")?.and_then(|it| State::from_bytes(&it)))
    }

    /// Returns the file with the recorded volumes.
    pub(in crate::mirror) fn layout(&self) -> Result<Option<Vec<u8>>, PathError> {
        read(&self.home, "volumes")
    }

    /// Returns true if an interrupted run has left files in the holding directory.
    pub(in crate::mirror) fn is_moving(&self) -> Result<bool, PathError> {
        let held = if_missing(self.home.dir("moving").and_then(|dir| dir.names()))?;
        Ok(held.is_some_and(|names| !names.is_empty()))
    }

    /// Returns false if the modes of the copies are made up by their filesystem.
    pub(in crate::mirror) fn has_modes(&self) -> Result<bool, PathError> {
        Ok(read(&self.home, "abilities")?.is_none_or(|flags| flags.get(1) == Some(&b'1')))
    }

    /// Returns the source's mode, if the source was in a private directory.
    pub(in crate::mirror) fn private_mode(&self) -> Result<Option<u32>, PathError> {
        let file = read(&self.home, "mode")?;
        Ok(file.and_then(|it| u32::from_str_radix(str::from_utf8(&it).ok()?.trim(), 8).ok()))
    }

    /// Adds the names that are not part of the copy: the state directory, and at the top of a disk
    /// the disk's own directories.
    pub(in crate::mirror) fn with_foreign_names(
        &self,
        mut excluded: Exclusions,
    ) -> anyhow::Result<Exclusions> {
        excluded.0.insert(HOME.into());
        let above = self.root.path_of("").join("..").metadata()?;
        if above.dev() != self.root.metadata("")?.dev() {
            for (name, _) in self.root.names()? {
                if !is_content(&name) && excluded.0.insert(name.clone().into()) {
                    print::note(format_args!(
                        "{} is skipped, because it seems to belong to the disk: copy it by hand if you need it",
                        quoted(name.as_ref())
                    ));
                }
            }
        }
        Ok(excluded)
    }
}

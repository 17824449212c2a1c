//! Compares and writes the files in the destination.
//!
//! The source may be lost during a run. So a finished and synced copy is renamed over the old one,
//! and `--in-place` changes a copy only after it has read the whole original.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::fs::{FileType, OFlags, ioctl_ficlone, mknodat, symlinkat};
use rustix::io::Errno;

use super::Destination;
use super::calls::{drop_cache, is_full, is_refusal, sync, sync_dir, unless_refused};
use super::content::{self, Failure, Patch};
use crate::mirror::original::Original;
use crate::mirror::report::Loss;
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::system::extents::shared_bytes;
use okapifs_text::path::quoted;

type Losses = BTreeSet<Loss>;
/// Is called with the number of bytes of each write.
type Wrote<'a> = &'a dyn Fn(u64);

impl Destination<'_> {
    /// Returns true if a symbolic link is known to have its original's target.
    pub(in crate::mirror) fn has_target(
        &self,
        original: Original<'_>,
        path: &Path,
    ) -> Result<bool, PathError> {
        Ok(self.root.read_link(path).ok() == Some(original.read_link()?))
    }

    /// Returns true if a regular file of the right size can be read, and has its original's bytes.
    pub(in crate::mirror) fn has_bytes(
        &self,
        original: Original<'_>,
        path: &Path,
    ) -> Result<bool, PathError> {
        Ok(self.compare(original, path, content::is_same)? == Some(true))
    }

    /// Reads a copy from its disk. Returns `None` if the copy is unreadable.
    fn compare<T>(
        &self,
        original: Original<'_>,
        path: &Path,
        compare: impl FnOnce((&File, u64), &File) -> Result<T, Failure>,
    ) -> Result<Option<T>, PathError> {
        let (from, size) = (original.open()?, original.metadata()?.len());
        let open = || {
            let copy = self.root.regular(path, OFlags::RDONLY)?;
            drop_cache(&copy).map(|()| copy)
        };
        match open().map_err(Failure::Copy).and_then(|copy| compare((&from, size), &copy)) {
            Ok(result) => Ok(Some(result)),
            Err(Failure::Source(error)) => Err(original.error(error)),
            Err(Failure::Copy(error)) => {
                log::warn!("the copy of {} is unreadable: {error}", quoted(path));
                Ok(None)
            }
        }
    }

    /// Puts a new copy of anything but a directory at a path. `old` is the file that is there now.
    pub(in crate::mirror) fn copy(
        &self,
        (original, wanted): (Original<'_>, &Metadata),
        (path, old): (&Path, Option<&Metadata>),
        wrote: Wrote<'_>,
    ) -> Result<Losses, PathError> {
        if wanted.is_file()
            && old.is_some_and(Metadata::is_file)
            && let Some(losses) = self.patch_clone(original, path, wrote)?
        {
            return Ok(losses);
        }
        let make = |dir: &Dir, name: &OsStr| self.make((original, wanted), dir, name, wrote);
        match self.room.write(self.space_for(wanted), || self.install(path, make)) {
            Err(error) if self.cannot_hold(wanted, &error) => Ok([Loss::File].into()),
            Ok(mut losses) if self.space_for(wanted) > wanted.blocks() * 512 => {
                losses.insert(Loss::Holes);
                Ok(losses)
            }
            copied => copied,
        }
    }

    /// Gives the copy at one path another name. Returns false if the filesystem refuses that.
    pub(in crate::mirror) fn link(&self, first: &Path, path: &Path) -> Result<bool, PathError> {
        let file = self.root.handle(first)?;
        let linked = self.room.write(0, || self.install(path, |dir, name| dir.link(&file, name)));
        Ok(unless_refused(linked).map_err(self.root.error(path))?.is_some())
    }

    /// Writes the changed blocks into a copy that has no other names. Returns `None`, and changes
    /// nothing, if the copy cannot be read or opened for writing.
    pub(in crate::mirror) fn patch_in_place(
        &self,
        (original, wanted): (Original<'_>, &Metadata),
        (path, old): (&Path, &Metadata),
        wrote: Wrote<'_>,
    ) -> Result<Option<Losses>, PathError> {
        let Ok(copy) = self.root.regular(path, OFlags::RDWR) else { return Ok(None) };
        let growth = self.space_for(wanted).saturating_sub(self.space_for(old));
        let is_patched = self.staging.in_slot(|slot| {
            let name = OsStr::new("changes");
            let mut staged = Some(slot.create(name)?);
            let mut left = self.room.replaced.free_bytes()?.saturating_sub(growth) / 2;
            let stage = |block: &[u8]| {
                left = left.saturating_sub(block.len() as u64);
                staged.take_if(|file| left == 0 || file.write_all(block).is_err());
            };
            let patch = self.compare(original, path, |from, copy| Patch::of(from, copy, stage))?;
            // A block that a snapshot or a clone shares is written to a new place.
            let needed = |patch: &Patch| patch.bytes().min(patch.new_bytes + shared_bytes(&copy));
            let needed = patch.as_ref().map_or(0, needed).max(growth);
            if staged.as_ref().is_none_or(|file| sync(file).is_err()) || !self.room.has(needed)? {
                staged = None;
                slot.regular(name, OFlags::WRONLY | OFlags::TRUNC)?;
            }
            if let Some(patch) = &patch {
                self.room.write(needed, || {
                    self.restrict(original, path)?;
                    apply(patch, (original, staged.as_ref()), &copy, wrote)
                        .map_err(|failure| failure.at(original, &self.root, path))
                        .inspect_err(|_| {
                            log::error!("the copy of {} is half changed", quoted(path));
                        })
                })?;
            }
            drop(staged);
            slot.remove(name, false).map(|()| patch.is_some())
        })?;
        drop(copy);
        is_patched.then(|| self.set_attributes(original, path)).transpose()
    }

    /// Writes the changed blocks into a clone of the old copy. Returns `None` if that is
    /// impossible.
    fn patch_clone(
        &self,
        original: Original<'_>,
        path: &Path,
        wrote: Wrote<'_>,
    ) -> Result<Option<Losses>, PathError> {
        let compare = || self.compare(original, path, |from, copy| Patch::of(from, copy, |_| {}));
        let Some(patch) = self.abilities.clones.then(compare).transpose()?.flatten() else {
            return Ok(None);
        };
        let make = |dir: &Dir, name: &OsStr| {
            let (file, old) = (dir.create(name)?, self.root.regular(path, OFlags::RDONLY)?);
            ioctl_ficlone(&file, old).map_err(dir.error(name))?;
            apply(&patch, (original, None), &file, wrote)
                .map_err(|failure| failure.at(original, dir, name.as_ref()))?;
            drop(file);
            self.copy_attributes(original, dir, name.as_ref())
        };
        match self.room.write(patch.bytes(), || self.install(path, make)) {
            Err(error) if self.has_caused(&error) && !is_full(&error.error) => Ok(None),
            patched => patched.map(Some),
        }
    }

    /// Creates a copy under a free name.
    fn make(
        &self,
        (original, wanted): (Original<'_>, &Metadata),
        dir: &Dir,
        name: &OsStr,
        wrote: Wrote<'_>,
    ) -> Result<Losses, PathError> {
        let is_equal = match FileType::from_raw_mode(wanted.mode()) {
            FileType::RegularFile => {
                // The file is closed before it gets its times, because a share may set them then.
                let (from, file) = (original.open()?, dir.create(name)?);
                content::copy((&from, wanted.len()), (&file, self.abilities.seeks), wrote)
                    .map_err(|failure| failure.at(original, dir, name.as_ref()))?;
                sync(&file).map(|()| true).map_err(dir.error(name))?
            }
            FileType::Symlink => {
                let target = original.read_link()?;
                symlinkat(&target, dir, name).map_err(dir.error(name))?;
                // sshfs refuses to read a link that leads out of its directory.
                let stored = unless_refused(dir.read_link(name)).map_err(dir.error(name))?;
                stored.is_none_or(|stored| stored == target)
            }
            kind => {
                mknodat(dir, name, kind, 0o600.into(), wanted.rdev()).map_err(dir.error(name))?;
                let made = dir.metadata(name)?;
                (made.file_type(), made.rdev()) == (wanted.file_type(), wanted.rdev())
            }
        };
        is_equal.then_some(()).ok_or(Errno::NOTSUP).map_err(dir.error(name))?;
        self.copy_attributes(original, dir, name.as_ref())
    }

    /// Copies a file or tree of the destination itself to a free name, durably.
    pub(super) fn copy_tree(
        &self,
        from: Original<'_>,
        dir: &Dir,
        name: &OsStr,
    ) -> Result<(), PathError> {
        let found = from.metadata()?;
        if found.is_dir() {
            let below = dir.ensure_dir(name)?;
            for name in from.names()? {
                self.copy_tree(Original { path: &from.path.join(&name), ..from }, &below, &name)?;
            }
            self.copy_attributes(from, dir, name.as_ref())?;
        } else {
            self.make((from, &found), dir, name, &|_| {})?;
        }
        sync_dir(dir)
    }

    fn space_for(&self, file: &Metadata) -> u64 {
        match file.is_file() {
            true if self.abilities.holes => file.blocks() * 512,
            true => file.len(),
            false => 0,
        }
    }

    /// Returns true if an error means that the destination has no files of this type.
    fn cannot_hold(&self, wanted: &Metadata, error: &PathError) -> bool {
        let is_unsupported = error.is(Errno::NOTSUP) || error.is(Errno::NOSYS);
        let is_type_missing = match wanted.file_type() {
            kind if kind.is_file() => false,
            kind if kind.is_symlink() => !self.abilities.symlinks || is_unsupported,
            kind if kind.is_fifo() => !self.abilities.fifos || is_unsupported,
            _ => !self.abilities.fifos || is_refusal(&error.error),
        };
        is_type_missing && self.has_caused(error)
    }
}

/// Applies a patch durably. Its blocks come from the staged file, or else from the original.
fn apply(
    patch: &Patch,
    (original, mut staged): (Original<'_>, Option<&File>),
    copy: &File,
    wrote: Wrote<'_>,
) -> Result<(), Failure> {
    if let Some(file) = &mut staged {
        file.rewind().map_err(Failure::Copy)?;
        patch.apply(|block, _| file.read_exact(block).map_err(Failure::Copy), copy, wrote)?;
    } else {
        let from = original.open().map_err(io::Error::from).map_err(Failure::Source)?;
        patch.apply(
            |block, at| from.read_exact_at(block, at).map_err(Failure::Source),
            copy,
            wrote,
        )?;
    }
    sync(copy).map_err(Failure::Copy)
}

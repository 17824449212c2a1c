//! Makes one file in the destination equal to its original, under all its names.
//!
//! The source may be lost during a run. So a file is never rewritten where it is: a finished and
//! synced copy is renamed over it.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{FileType, Mode, OFlags, ioctl_ficlone, mknodat, symlinkat};
use rustix::io::Errno;

use super::content::{self, Failure};
use super::destination::Destination;
use super::doubts::{Check, Doubts};
use super::report::Tally;
use super::source::{Original, Source};
use crate::env::system::beneath::{Dir, PathError};
use crate::env::system::copy::{copy_rights, copy_times, is_allowed, set_mode};

/// Files from this size on are read one at a time, because a hard disk is slow with many streams.
const LARGE_BYTES: u64 = 16 << 20;
/// This much space stays free, so that a full destination can still save its state.
const RESERVE_BYTES: u64 = 1 << 20;

pub(super) struct Files<'a> {
    pub(super) source: &'a Source,
    pub(super) destination: &'a Destination,
    pub(super) doubts: &'a Doubts,
    pub(super) tally: Tally<'a>,
    pub(super) in_place: bool,
    /// The time of the last complete copy.
    pub(super) copied: Option<i64>,
    /// Held while a large file is read.
    pub(super) large: Mutex<()>,
}

impl Files<'_> {
    pub(super) fn remove(&self, path: &Path) -> Result<(), PathError> {
        if self.destination.has(path)? {
            self.destination.set_aside(path)?;
            self.tally.count(|report| report.removed += 1);
        }
        Ok(())
    }

    /// Gives a directory its attributes, and makes the changes of its entries durable.
    pub(super) fn finish_directory(&self, path: &Path) -> Result<(), PathError> {
        let root = &self.destination.root;
        self.copy_attributes(self.source.at(path), root, path)?;
        root.dir(path)?.sync()
    }

    /// Mirrors anything but a directory. `names` are paths of one inode.
    pub(super) fn mirror(&self, names: &[PathBuf]) -> Result<(), PathError> {
        let (original, root) = (self.source.at(&names[0]), &self.destination.root);
        let wanted = original.metadata()?;
        if !wanted.is_file() && !self.destination.has_special_files {
            return self.omit(names);
        }
        if wanted.nlink() > 1 && !self.destination.has_hard_links {
            self.tally.count(|report| report.unlinked += 1);
        }
        let look = |path| Ok((self.doubts.check(path), path, self.destination.find(path)?));
        let mut found: Vec<(Check, &Path, Option<Metadata>)> =
            names.iter().map(|path| look(path.as_path())).collect::<Result<_, PathError>>()?;
        found.sort_by_key(|(check, ..)| *check);

        let _turn = (wanted.len() >= LARGE_BYTES).then(|| self.large.lock());
        let first = match self.reusable(original, &wanted, &found)? {
            Some(path) => self.copy_attributes(original, root, path).map(|()| path)?,
            None => match self.copy(original, &wanted, found[0].1, found[0].2.as_ref()) {
                // Only some users and filesystems can create devices.
                Err(error) if !wanted.is_file() && error.is(Errno::PERM) => {
                    return self.omit(names);
                }
                copied => copied.map(|()| found[0].1)?,
            },
        };
        if names.len() > 1 {
            let (file, ino) = (root.handle(first)?, root.metadata(first)?.ino());
            for (_, path, old) in &found {
                if *path != first && old.as_ref().is_none_or(|old| old.ino() != ino) {
                    self.destination.install(path, |dir, name| dir.link(&file, name))?;
                }
            }
        }
        Ok(())
    }

    /// Leaves out a file that the destination cannot hold.
    fn omit(&self, names: &[PathBuf]) -> Result<(), PathError> {
        self.tally.count(|report| report.omitted += 1);
        names.iter().try_for_each(|path| self.remove(path))
    }

    /// Returns a name under which the destination has the right content already.
    fn reusable<'p>(
        &self,
        original: Original<'_>,
        wanted: &Metadata,
        found: &[(Check, &'p Path, Option<Metadata>)],
    ) -> Result<Option<&'p Path>, PathError> {
        let copies =
            || found.iter().filter_map(|(check, path, old)| Some((*check, *path, old.as_ref()?)));
        let mut tried = HashSet::new();
        for (check, path, old) in copies().filter(|(.., old)| tried.insert(old.ino())) {
            // Its other names may belong to a different file by now, although the bytes are equal.
            let own_links = || copies().filter(|(.., other)| other.ino() == old.ino()).count();
            let is_shared = check == Check::Content && old.nlink() > own_links() as u64;
            if !is_shared && self.has_content(original, wanted, (path, old), check)? {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }

    fn has_content(
        &self,
        original: Original<'_>,
        wanted: &Metadata,
        (path, old): (&Path, &Metadata),
        check: Check,
    ) -> Result<bool, PathError> {
        let root = &self.destination.root;
        let mtime = |it: &Metadata| (it.mtime(), it.mtime_nsec());
        if (old.file_type(), old.rdev()) != (wanted.file_type(), wanted.rdev()) {
            return Ok(false);
        }
        if wanted.is_symlink() {
            return Ok(root.read_link(path)? == original.read_link()?);
        }
        if !wanted.is_file() || old.len() != wanted.len() {
            return Ok(!wanted.is_file());
        }
        if check == Check::Times && mtime(old) == mtime(wanted) {
            return Ok(true);
        }
        let (from, to) = (original.open()?, root.regular(path, OFlags::RDONLY)?);
        match content::is_same((&from, wanted.len()), &to) {
            Ok(is_same) => Ok(is_same),
            Err(Failure::Source(error)) => Err(original.error(error)),
            Err(Failure::Copy(error)) => {
                log::warn!("{} is copied again: {error}", root.path_of(path).display());
                Ok(false)
            }
        }
    }

    fn copy(
        &self,
        original: Original<'_>,
        wanted: &Metadata,
        path: &Path,
        old: Option<&Metadata>,
    ) -> Result<(), PathError> {
        let root = &self.destination.root;
        let old = old.filter(|old| old.is_file() && wanted.is_file());
        let attempt = || {
            if self.in_place && old.is_some_and(|old| old.nlink() == 1) {
                let file = root.regular(path, OFlags::RDWR)?;
                return self.write(original, wanted, (&file, true), (root, path));
            }
            let old = old.map(|_| path);
            self.destination.install(path, |dir, name| self.make(original, wanted, old, dir, name))
        };
        // Neither the space that a clone will need, nor a quota, is known beforehand.
        while let Err(error) = attempt() {
            let is_full = error.is(Errno::NOSPC) || error.is(Errno::DQUOT);
            if !is_full || !self.destination.replaced.delete_oldest(self.copied)? {
                return Err(error);
            }
        }
        self.tally.count(|report| report.copied += 1);
        Ok(())
    }

    /// Creates a copy under a free name. `old` is the path of an earlier version.
    fn make(
        &self,
        original: Original<'_>,
        wanted: &Metadata,
        old: Option<&Path>,
        dir: &Dir,
        name: &OsStr,
    ) -> Result<(), PathError> {
        let made = match FileType::from_raw_mode(wanted.mode()) {
            FileType::RegularFile => {
                let file = dir.create(name)?;
                let old = old
                    .map(|old| self.destination.root.regular(old, OFlags::RDONLY))
                    .transpose()?;
                let is_clone = old.is_some_and(|old| ioctl_ficlone(&file, &old).is_ok());
                return self.write(original, wanted, (&file, is_clone), (dir, name.as_ref()));
            }
            FileType::Symlink => symlinkat(original.read_link()?, dir, name),
            kind => mknodat(dir, name, kind, Mode::empty(), wanted.rdev()),
        };
        made.map_err(dir.error(name))?;
        self.copy_attributes(original, dir, name.as_ref())
    }

    /// Gives a file the original's content and attributes, durably.
    fn write(
        &self,
        original: Original<'_>,
        wanted: &Metadata,
        (file, has_old_content): (&File, bool),
        (dir, path): (&Dir, &Path),
    ) -> Result<(), PathError> {
        let has = file.metadata().map_err(dir.error(path))?.blocks();
        let needed = wanted.blocks().saturating_sub(has) * 512 + RESERVE_BYTES;
        if !self.destination.replaced.make_room(needed, self.copied)? {
            return Err(dir.error(path)(io::Error::new(ErrorKind::StorageFull, "it does not fit")));
        }
        let (from, wrote) = (original.open()?, |bytes| self.tally.count(|it| it.bytes += bytes));
        let write = if has_old_content { content::patch } else { content::copy };
        write((&from, wanted.len()), file, &wrote).map_err(|failure| match failure {
            Failure::Source(error) => original.error(error),
            Failure::Copy(error) => dir.error(path)(error),
        })?;
        self.copy_attributes(original, dir, path)?;
        file.sync_all().map_err(dir.error(path))
    }

    /// Copies the owner, the mode, the extended attributes and the times, as far as the destination
    /// can hold them.
    fn copy_attributes(
        &self,
        original: Original<'_>,
        dir: &Dir,
        path: &Path,
    ) -> Result<(), PathError> {
        let (from, to, wanted) = (original.handle()?, dir.handle(path)?, original.metadata()?);
        let has_space =
            || self.destination.replaced.free_bytes().is_ok_and(|it| it >= RESERVE_BYTES);
        let copied = || -> io::Result<bool> {
            let has_rights = match copy_rights(&from, &to) {
                Err(error) if is_too_large(&error) && has_space() => {
                    is_allowed(set_mode(&to, wanted.mode())).map(|_| false)?
                }
                copied => copied?,
            };
            Ok(is_allowed(copy_times(&wanted, &to))? && has_rights)
        };
        if !copied().map_err(dir.error(path))? {
            self.tally.count(|report| report.without_attributes += 1);
        }
        Ok(())
    }
}

/// Returns true if an error may mean that the filesystem cannot hold so large an attribute.
fn is_too_large(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::ArgumentListTooLong)
        || Errno::from_io_error(error) == Some(Errno::RANGE)
}

//! Makes one file in the destination equal to its original, under all its names, with the least
//! writing.

use std::collections::HashSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::destination::Destination;
use super::doubts::Check;
use super::job::Job;
use super::ledger::Ledger;
use super::original::Original;
use super::report::{Loss, Tally};
use okapifs_runtime::system::beneath::PathError;
use okapifs_text::path::quoted;
use okapifs_text::print;

/// Files from this size on are read one at a time, because a hard disk is slow with many streams.
pub(super) const LARGE_BYTES: u64 = 16 << 20;

/// An original with its attributes.
type Wanted<'a> = (Original<'a>, &'a Metadata);

pub(super) struct Files<'a> {
    pub(super) job: &'a Job<'a>,
    pub(super) destination: &'a Destination<'a>,
    pub(super) ledger: &'a Ledger<'a>,
    pub(super) tally: Tally<'a>,
    /// Held while a large file is read.
    pub(super) large: Mutex<()>,
    /// The copies with additional links that were kept for an original, by inode number.
    pub(super) reused: Mutex<HashSet<u64>>,
}

/// One name of a file, and what the destination has there.
struct Name<'a> {
    path: &'a Path,
    check: Check,
    old: Option<Metadata>,
}

impl Files<'_> {
    pub(super) fn remove(&self, path: &Path) -> Result<(), PathError> {
        match self.ledger.foreign_resident(path)? {
            Some(resident) if resident.dir == path => print::note(format_args!(
                "{} is left alone, because it is {}: move it out of the destination",
                quoted(path),
                resident.kind
            )),
            Some(_) => {
                for name in self.destination.names(path)? {
                    self.remove(&path.join(name))?;
                }
            }
            None if self.destination.exact(path)?.is_some() => {
                self.ledger.name_removed(path)?;
                self.destination.set_aside(path)?;
                self.tally.count(|report| report.removed += 1);
            }
            None => {}
        }
        Ok(())
    }

    /// Mirrors anything but a directory. `paths` are the names of one inode. Returns those that
    /// have failed alone.
    pub(super) fn mirror<'p>(
        &self,
        wanted @ (original, metadata): Wanted<'_>,
        paths: &'p [PathBuf],
    ) -> Result<Vec<(&'p Path, PathError)>, PathError> {
        let (mut names, mut failed) = (Vec::new(), Vec::new());
        for path in paths {
            match self.look(path) {
                Ok(name) => names.push(name),
                Err(error) => failed.push((path.as_path(), error)),
            }
        }
        names.sort_by_key(|name| name.check);

        let _turn = (metadata.len() >= LARGE_BYTES).then(|| self.large.lock());
        let kept = self.reusable(wanted, &names).inspect_err(|_| {
            names.iter().for_each(|name| self.restrict_old(original, name));
        })?;
        if let Some(Name { path, .. }) = kept {
            self.tally.lose(path, self.destination.set_attributes(original, path)?);
        }
        let mut first = kept.map(|kept| kept.path);
        for name in names.iter().filter(|name| !kept.is_some_and(|kept| self.is_link(kept, name))) {
            match self.link_or_copy(wanted, first, name) {
                Ok(exists) => first = exists.then_some(name.path),
                Err(error) => {
                    self.restrict_old(original, name);
                    failed.push((name.path, error));
                }
            }
        }
        Ok(failed)
    }

    fn look<'p>(&self, path: &'p Path) -> Result<Name<'p>, PathError> {
        let old = self.destination.find(path)?;
        if old.as_ref().is_some_and(Metadata::is_dir) {
            self.ledger.may_replace(path)?;
        }
        Ok(Name { path, check: self.ledger.doubts().check(path), old })
    }

    /// Returns true if a name still leads to the copy that is kept. overlayfs separates the names
    /// of a file when its attributes change.
    fn is_link(&self, kept: &Name<'_>, name: &Name<'_>) -> bool {
        let identity = |name: &Name<'_>| {
            let found = self.destination.exact(name.path).ok()??;
            Some((found.ino(), found.ctime(), found.ctime_nsec()))
        };
        kept.path == name.path
            || self.destination.abilities.link_counts
                && identity(name).is_some_and(|it| Some(it) == identity(kept))
    }

    /// An old copy that stays must not be readable by users who have lost access to the original.
    fn restrict_old(&self, original: Original<'_>, name: &Name<'_>) {
        let abilities = &self.destination.abilities;
        if name.old.as_ref().is_some_and(|old| old.is_file() && !abilities.may_be_shared(old))
            && let Err(error) = self.destination.restrict(original, name.path)
        {
            log::debug!("an old copy keeps its permissions: {error}");
        }
    }

    /// Returns a name under which the destination has the right content already.
    fn reusable<'n, 'p>(
        &self,
        wanted: Wanted<'_>,
        names: &'n [Name<'p>],
    ) -> Result<Option<&'n Name<'p>>, PathError> {
        let copies = || names.iter().filter_map(|name| Some((name, name.old.as_ref()?)));
        let (mut tried, mut must_record) = (HashSet::new(), self.job.verify);
        for (name, old) in copies().filter(|(_, old)| tried.insert(old.ino())) {
            // Its other names may belong to a different file by now, although the bytes are equal.
            let is_shared = match name.check {
                Check::Times => false,
                Check::Content if self.destination.abilities.link_counts => {
                    let links = copies().filter(|(_, it)| it.ino() == old.ino()).count() as u64;
                    old.nlink() > links && !self.try_reuse(wanted.0, old)?
                }
                Check::Content => {
                    self.ledger.is_new(name.path)
                        || !self.destination.has_attributes(wanted.0, old)?
                }
            };
            if !is_shared && self.has_content(wanted, name, old)? {
                return Ok(Some(name));
            }
            // The saved state does not make the next run repeat a whole verification.
            if std::mem::take(&mut must_record) {
                names
                    .iter()
                    .try_for_each(|it| self.destination.suspect(it.path, Check::Content))?;
            }
        }
        Ok(None)
    }

    /// Returns true if an original may keep a copy that has additional links, for example among the
    /// replaced files. That is safe in a run that compares all files, because any other original
    /// that shares the copy then fails to reuse it, and gets a new one.
    fn try_reuse(&self, original: Original<'_>, copy: &Metadata) -> Result<bool, PathError> {
        let compares_all = self.ledger.doubts().below(Path::new("")) == Some(Check::Content);
        Ok(compares_all
            && self.destination.has_attributes(original, copy)?
            && self.reused.lock().insert(copy.ino()))
    }

    fn has_content(
        &self,
        (original, wanted): Wanted<'_>,
        name: &Name<'_>,
        old: &Metadata,
    ) -> Result<bool, PathError> {
        if (old.file_type(), old.rdev()) != (wanted.file_type(), wanted.rdev()) {
            return Ok(false);
        }
        if wanted.is_symlink() {
            return self.destination.has_target(original, name.path);
        }
        if !wanted.is_file() || old.len() != wanted.len() {
            return Ok(!wanted.is_file());
        }
        Ok(name.check == Check::Times && self.destination.abilities.has_mtime(old, wanted)
            || self.destination.has_bytes(original, name.path)?)
    }

    /// Returns false if the destination cannot hold the file. `first` is a finished copy.
    fn link_or_copy(
        &self,
        wanted: Wanted<'_>,
        first: Option<&Path>,
        name @ Name { path, old, .. }: &Name<'_>,
    ) -> Result<bool, PathError> {
        let (destination, wrote) = (self.destination, |n| self.tally.count(|it| it.bytes += n));
        if old.is_some() {
            self.ledger.name_replaced(path)?;
        }
        if let Some(first) = first {
            if destination.link(first, path)? {
                return Ok(true);
            }
            self.tally.lose(path, [Loss::HardLink]);
            if self.reusable(wanted, std::slice::from_ref(name))?.is_some() {
                self.tally.lose(path, destination.set_attributes(wanted.0, path)?);
                return Ok(true);
            }
        }
        let patchable = old.as_ref().filter(|_| self.job.in_place && wanted.1.is_file());
        let patchable =
            patchable.filter(|it| it.is_file() && !destination.abilities.may_be_shared(it));
        let patched = patchable.map(|old| destination.patch_in_place(wanted, (path, old), &wrote));
        let losses = match patched.transpose()?.flatten() {
            Some(losses) => losses,
            None => destination.copy(wanted, (path, old.as_ref()), &wrote)?,
        };
        let exists = !losses.contains(&Loss::File);
        self.tally.lose(path, losses);
        match exists {
            true => self.tally.count(|report| report.copied += 1),
            false => self.remove(path)?,
        }
        Ok(exists)
    }
}

//! The doubts of a running mirror, which grow when the destination contradicts its base.
//!
//! An ordinary run cannot see all changes that other programs make in the destination. But if it
//! misses a file or directory that should be there, it checks that whole subtree. The new doubt is
//! made durable first, because the repair removes the evidence.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};

use super::destination::{Destination, HOME, Resident};
use super::doubts::{Check, Doubts};
use crate::survey::diff::{Change, Diff, What};
use okapifs_protocol::types::FileKind;
use okapifs_protocol::wire::survey::Difference;
use okapifs_runtime::system::beneath::PathError;
use okapifs_text::path::quoted;
use okapifs_text::print;

/// This many paths of other programs are printed when they are set aside.
const STRAYS_SHOWN: u64 = 100;

pub(super) struct Ledger<'a> {
    pub(super) destination: &'a Destination<'a>,
    doubts: RwLock<Doubts>,
    /// The changed and removed paths that the destination should have.
    expected: HashSet<&'a Path>,
    /// The paths with a directory or content that the base did not have.
    created: HashSet<&'a Path>,
    /// The new paths at which no run has put anything.
    vacant: HashSet<&'a Path>,
    /// The trees whose files leave the copy without being listed.
    unlisted: HashSet<&'a Path>,
    strays: AtomicU64,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(destination: &'a Destination<'a>, doubts: Doubts) -> Self {
        let (expected, created, vacant, unlisted, strays) = Default::default();
        Self {
            destination,
            doubts: RwLock::new(doubts),
            expected,
            created,
            vacant,
            unlisted,
            strays,
        }
    }

    /// Learns what the destination should have from the changes since its base.
    pub(super) fn expect(&mut self, Diff { changes, unlisted, .. }: &'a Diff, earlier: &Doubts) {
        self.unlisted = unlisted.iter().map(PathBuf::as_path).collect();
        let firsts = changes.chunk_by(|one, next| one.path == next.path).map(|same| &same[0]);
        let new = firsts.filter(|it| matches!(it.what, What::Created | What::Renamed { .. }));
        let is_untouched = |path: &&Path| !earlier.has(path) && earlier.below(path).is_none();
        self.vacant = new.map(|change| change.path.as_path()).filter(is_untouched).collect();
        for Change { path, what, node } in changes {
            let (path, is_file) = (path.as_path(), node.kind == FileKind::Regular);
            if *what == What::Created || is_file && *what == What::Changed(Difference::Content) {
                self.created.insert(path);
            }
            if is_file && matches!(what, What::Changed(_) | What::Removed { .. }) {
                self.expected.extend((!earlier.has(path)).then_some(path));
            }
        }
    }

    pub(super) fn is_new(&self, path: &Path) -> bool {
        self.created.contains(path)
    }

    pub(super) fn doubts(&self) -> RwLockReadGuard<'_, Doubts> {
        self.doubts.read()
    }

    pub(super) fn into_doubts(self) -> Doubts {
        self.doubts.into_inner()
    }

    /// Adds a tree that is in doubt in the saved state already.
    pub(super) fn add_tree(&self, path: &Path, check: Check) {
        self.doubts.write().add_tree(path, check);
    }

    pub(super) fn suspect(&self, dir: &Path) -> Result<(), PathError> {
        if self.doubts().below(dir).is_none() {
            self.add_tree(dir, Check::Times);
            self.destination.suspect(dir, Check::Times)?;
        }
        Ok(())
    }

    /// Makes sure that a directory is at a path. Returns false if it had to be created.
    pub(super) fn ensure_dir(&self, path: &Path) -> Result<bool, PathError> {
        if self.destination.find(path)?.is_some_and(|found| found.is_dir()) {
            return Ok(true);
        }
        if !self.is_new(path) {
            self.suspect(path)?;
        }
        self.name_replaced(path)?;
        self.destination.make_dir(path).map(|()| false)
    }

    /// Puts a directory in doubt if it lacks a file that this run expects to change.
    pub(super) fn check_expected(&self, dir: &Path) -> Result<(), PathError> {
        let names = self.doubts().names_in(dir);
        for path in names.into_iter().map(|name| dir.join(name)) {
            // An error is met again, and reported, when the path is visited.
            if self.expected.contains(&*path) && matches!(self.destination.exact(&path), Ok(None)) {
                return self.suspect(dir);
            }
        }
        Ok(())
    }

    /// Returns true unless a resident is the copy of a directory that the source has or had.
    pub(super) fn is_foreign(&self, resident: &Resident, is_in_source: bool) -> bool {
        let is_known = is_in_source || self.doubts().has(&resident.marker);
        !is_known || self.destination.is_running(resident)
    }

    /// Returns a resident that must stay, at or below a path that is not a directory in the source.
    pub(super) fn foreign_resident(&self, path: &Path) -> Result<Option<Resident>, PathError> {
        Ok(self.destination.residents_in(path)?.into_iter().find(|it| self.is_foreign(it, false)))
    }

    /// Fails if the replacement of a path would remove a resident.
    pub(super) fn may_replace(&self, path: &Path) -> Result<(), PathError> {
        self.foreign_resident(path)?.map_or(Ok(()), |resident| Err(resident.in_the_way()))
    }

    /// Names the files that the removal of a path sets aside, unless the source has removed them.
    pub(super) fn name_removed(&self, path: &Path) -> Result<(), PathError> {
        let mut left = vec![path.to_owned()];
        while let Some(path) = left.pop() {
            if self.unlisted.contains(&*path) {
                continue;
            }
            if !self.doubts().has(&path) {
                self.name_stray(&path);
            } else if self.destination.exact(&path)?.is_some_and(|found| found.is_dir()) {
                left.extend(self.destination.names(&path)?.iter().map(|name| path.join(name)));
            }
        }
        Ok(())
    }

    /// Like [`Self::name_removed`], for a path that gets a new file or directory.
    pub(super) fn name_replaced(&self, path: &Path) -> Result<(), PathError> {
        match self.destination.exact(path)? {
            Some(_) if self.vacant.contains(path) => self.name_stray(path),
            Some(old) if old.is_dir() => self.name_removed(path)?,
            _ => {}
        }
        Ok(())
    }

    fn name_stray(&self, path: &Path) {
        let text = format!(
            "{} does not match the source, so it moves to {HOME}/replaced, and is deleted within a week",
            quoted(path)
        );
        match self.strays.fetch_add(1, Ordering::Relaxed) {
            ..STRAYS_SHOWN => print::note(text),
            STRAYS_SHOWN => print::note(format_args!("{text}. Look there for more such paths")),
            _ => log::debug!("{text}"),
        }
    }
}

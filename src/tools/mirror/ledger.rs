//! The doubts of a running mirror, which grow when the destination contradicts its base.
//!
//! An ordinary run cannot see all changes that other programs make in the destination. But if it
//! misses a file or directory that should be there, it checks that whole subtree. The new doubt is
//! made durable first, because the repair removes the evidence.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::{RwLock, RwLockReadGuard};

use super::destination::{Destination, HOME};
use super::doubts::{Check, Doubts};
use crate::env::system::beneath::PathError;
use crate::tools::survey::diff::{Change, What};
use crate::types::FileKind;
use crate::wire::survey::Difference;

pub(super) struct Ledger<'a> {
    pub(super) destination: &'a Destination<'a>,
    doubts: RwLock<Doubts>,
    /// The changed and removed paths that the destination should have.
    expected: HashSet<&'a Path>,
    /// The paths with a directory or content that the base did not have.
    created: HashSet<&'a Path>,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(destination: &'a Destination<'a>, doubts: Doubts) -> Self {
        let (expected, created) = Default::default();
        Self { destination, doubts: RwLock::new(doubts), expected, created }
    }

    /// Learns what the destination should have from the changes since its base.
    pub(super) fn expect(&mut self, changes: &'a [Change], earlier: &Doubts) {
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

    /// Returns true if the state directory in `dir` was never part of the source.
    pub(super) fn is_foreign(&self, dir: &Path) -> bool {
        !self.doubts().has(&dir.join(HOME))
    }

    /// Returns the path of another mirror that is at or below this path.
    pub(super) fn other_mirror(&self, path: &Path) -> Result<Option<PathBuf>, PathError> {
        if !self.destination.exact(path)?.is_some_and(|found| found.is_dir()) {
            return Ok(None);
        }
        Ok(self.destination.mirrors_in(path)?.into_iter().find(|dir| self.is_foreign(dir)))
    }

    /// Fails if the replacement of a path would remove another mirror.
    pub(super) fn may_replace(&self, path: &Path) -> Result<(), PathError> {
        self.other_mirror(path)?.map_or(Ok(()), |other| Err(in_the_way(other)))
    }
}

pub(super) fn in_the_way(path: PathBuf) -> PathError {
    let error =
        io::Error::other("another mirror is in its place; move that out of the destination");
    PathError { path, error }
}

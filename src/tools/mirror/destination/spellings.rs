//! A cache of the exact names in the destination's directories.
//!
//! A filesystem may ignore case, accents or a final dot, so a lookup can find another file. Only a
//! listing proves that a name exists.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use okapifs_runtime::system::beneath::{Dir, PathError};

const DIRECTORIES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct Spellings(Mutex<BTreeMap<PathBuf, Arc<Mutex<Listing>>>>);

/// The hashes of one directory's names, which are read when they are first needed.
#[derive(Default)]
pub(super) struct Listing {
    hasher: RandomState,
    names: Option<HashSet<u64>>,
}

impl Spellings {
    /// Returns the listing of a directory. Hold its lock from a look at a name until its change.
    pub(super) fn of(&self, dir: &Path) -> Arc<Mutex<Listing>> {
        let mut all = self.0.lock();
        if all.len() >= DIRECTORIES_MAX {
            all.retain(|path, listing| Arc::strong_count(listing) > 1 || dir.starts_with(path));
        }
        Arc::clone(all.entry(dir.to_owned()).or_default())
    }

    /// Returns true if each name in a path is listed.
    pub(super) fn has(&self, root: &Dir, path: &Path) -> Result<bool, PathError> {
        let mut dir = PathBuf::new();
        for name in path {
            if !self.of(&dir).lock().has(root, &dir, name)? {
                return Ok(false);
            }
            dir.push(name);
        }
        Ok(true)
    }

    /// Drops the listings at and below a path that has been replaced.
    pub(super) fn forget(&self, path: &Path) {
        let mut all = self.0.lock();
        let later = all.range(path.to_owned()..).map(|(dir, _)| dir.clone());
        for below in Vec::from_iter(later.take_while(|dir| dir.starts_with(path))) {
            all.remove(&below);
        }
    }
}

impl Listing {
    pub(super) fn has(&mut self, root: &Dir, dir: &Path, name: &OsStr) -> Result<bool, PathError> {
        if self.names.is_none() {
            let mut names = HashSet::new();
            root.dir(dir)?.each_name(|name, _| _ = names.insert(self.hasher.hash_one(name)))?;
            self.names = Some(names);
        }
        Ok(self.names.as_ref().is_some_and(|names| names.contains(&self.hasher.hash_one(name))))
    }

    /// Records whether a name exists after a change. `None` stands for a change that has failed.
    pub(super) fn changed(&mut self, name: &OsStr, exists: Option<bool>) {
        match self.names.as_mut().zip(exists) {
            Some((names, true)) => _ = names.insert(self.hasher.hash_one(name)),
            Some((names, false)) => _ = names.remove(&self.hasher.hash_one(name)),
            None => self.names = None,
        }
    }
}

//! The on-disk store, which tracks the current fjall database in a directory (each database is a
//! [`tree`](super::tree)).
//!
//! ```text
//! DIR/current      the number of the current state, as text; replaced by rename
//! DIR/state.7/     a fjall database
//! ```
//!
//! A state received from another monitor ([`Store::replace`]) is built next to the current one and
//! synced, and then `current` is switched. So there is always one complete state.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;

use super::tree::Tree;
use super::{Batch, Incoming, Pairs, Read, Slice, Store, StoreError, io_failed};

const CURRENT: &str = "current";

/// A key-value store in a directory on disk.
pub struct DiskStore {
    dir: PathBuf,
    /// The key prefixes of the tables that are also kept in memory.
    small: &'static [&'static str],
    state: RwLock<Arc<State>>,
}

/// The current database, and the number in its directory's name.
struct State {
    number: u64,
    tree: Tree,
}

impl DiskStore {
    /// Opens the store in `dir`, or makes an empty one there.
    ///
    /// # Errors
    ///
    /// When the directory cannot be read or written, is in use by another process, or is damaged.
    pub fn open(dir: &Path) -> Result<Self, StoreError> {
        Self::open_with(dir, &[])
    }

    /// Like [`Self::open`], but also keeps the tables with the key prefixes `small` in memory. This
    /// suits tables that are scanned often, and have few live pairs but many deleted ones.
    ///
    /// # Errors
    ///
    /// As [`Self::open`].
    pub fn open_with(dir: &Path, small: &'static [&'static str]) -> Result<Self, StoreError> {
        let failed = |error| io_failed(dir, &error);
        std::fs::create_dir_all(dir).map_err(failed)?;
        let current = read_current(dir)?;
        let number = match current {
            Some(number) => number,
            None => first_state(dir)?,
        };
        let tree = Tree::open(dir.join(state_name(number)), small)?;
        if current.is_none() {
            switch(dir, number).map_err(failed)?;
        }
        remove_other_states(dir, number).map_err(failed)?;
        let state = RwLock::new(Arc::new(State { number, tree }));
        Ok(Self { dir: dir.to_owned(), small, state })
    }

    /// Removes the unfinished states and tables that an earlier process left in `dir`. Works on a
    /// full disk.
    pub(crate) fn remove_leftovers(dir: &Path) -> Result<(), StoreError> {
        let Some(number) = read_current(dir)? else { return Ok(()) };
        remove_other_states(dir, number).map_err(|error| io_failed(dir, &error))?;
        Tree::remove_leftovers(&dir.join(state_name(number)))
    }

    fn state(&self) -> Arc<State> {
        self.state.read().clone()
    }
}

impl Read for DiskStore {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        self.state().tree.get(key)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.state().tree.scan(from, to)
    }
}

impl Store for DiskStore {
    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        self.state().tree.write(batch)
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.state().tree.persist()
    }

    fn snapshot(&self) -> Box<dyn Read + Send> {
        Box::new(self.state().tree.snapshot())
    }

    fn replace(&self, pairs: Incoming<'_>) -> Result<(), StoreError> {
        let number = self.state().number + 1;
        let dir = self.dir.join(state_name(number));
        let failed = |error| io_failed(&dir, &error);
        if dir.try_exists().map_err(failed)? {
            std::fs::remove_dir_all(&dir).map_err(failed)?;
        }
        let tree = Tree::open(dir.clone(), self.small)?;
        // Both states have to fit on the disk for a while.
        let _loans = [self.state().tree.lend_headroom(), tree.lend_headroom()];
        tree.fill(pairs).and_then(|()| tree.persist()).inspect_err(|_| tree.retire())?;
        switch(&self.dir, number).map_err(failed)?;
        let new = Arc::new(State { number, tree });
        let old = std::mem::replace(&mut *self.state.write(), new);
        old.tree.retire();
        Ok(())
    }
}

fn state_name(number: u64) -> String {
    format!("state.{number}")
}

fn read_current(dir: &Path) -> Result<Option<u64>, StoreError> {
    let path = dir.join(CURRENT);
    match std::fs::read_to_string(&path) {
        Ok(text) => match text.trim().parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(StoreError(format!("{}: not a number", path.display()))),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_failed(&path, &error)),
    }
}

/// Chooses the state to open when the file `current` is missing. A process that died while creating
/// the first state may have left that state, finished or not.
fn first_state(dir: &Path) -> Result<u64, StoreError> {
    let failed = |error| io_failed(dir, &error);
    let mut finished = Vec::new();
    for (number, path) in states(dir).map_err(failed)? {
        // fjall writes its version last.
        if path.join("version").try_exists().map_err(failed)? {
            finished.push(number);
        } else {
            std::fs::remove_dir_all(path).map_err(failed)?;
        }
    }
    match finished.as_slice() {
        [] => Ok(1),
        [number] => Ok(*number),
        several => Err(StoreError(format!(
            "{}: the file `{CURRENT}` is missing, and there are several states ({several:?})",
            dir.display()
        ))),
    }
}

/// All states, finished or not.
fn states(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    super::numbered(dir, "state.", "")
}

/// Durably makes the state `number` the current one.
fn switch(dir: &Path, number: u64) -> io::Result<()> {
    let new = dir.join("current.new");
    std::fs::write(&new, format!("{number}\n"))?;
    File::open(&new)?.sync_all()?;
    File::open(dir)?.sync_all()?;
    std::fs::rename(&new, dir.join(CURRENT))?;
    File::open(dir)?.sync_all()
}

/// Removes states that were not finished, or not removed, when the process ended.
fn remove_other_states(dir: &Path, number: u64) -> io::Result<()> {
    for (other, path) in states(dir)? {
        if other != number {
            std::fs::remove_dir_all(path)?;
        }
    }
    Ok(())
}

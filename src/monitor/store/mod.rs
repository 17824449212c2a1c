//! The key-value store that holds a monitor's state, behind two small traits.
//!
//! The namespace is pure: it reads through [`Read`] and returns a [`Batch`]. The pairs are stored
//! either by fjall on disk ([`disk`]) or in a sorted map in memory ([`memory`]), which is mainly
//! for tests.

pub mod disk;
mod empty_ranges;
mod headroom;
mod journal;
mod lookup_cache;
pub mod memory;
mod resident_tables;
#[cfg(test)]
mod tests;
mod tree;
mod write_buffer;

use std::io;
use std::path::{Path, PathBuf};

/// A key or a value. Up to 20 bytes are stored inline; longer data is shared between clones.
pub use fjall::Slice;

/// A key and its value.
pub type Pair = (Slice, Slice);

/// Pairs in the order of their keys.
pub type Pairs<'a> = Box<dyn DoubleEndedIterator<Item = Result<Pair, StoreError>> + 'a>;

/// Pairs to load into a store, in the order of their keys.
pub type Incoming<'a> = Box<dyn Iterator<Item = Result<Pair, StoreError>> + 'a>;

/// The store could not be read or written: the disk failed, or a file is damaged.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the metadata store failed: {0}")]
pub struct StoreError(pub String);

fn io_failed(dir: &Path, error: &io::Error) -> StoreError {
    StoreError(format!("{}: {error}", dir.display()))
}

/// The entries of `dir` whose names are a number between `prefix` and `suffix`, in any order.
fn numbered(dir: &Path, prefix: &str, suffix: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let number = |name: &str| name.strip_prefix(prefix)?.strip_suffix(suffix)?.parse().ok();
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        found.extend(entry.file_name().to_str().and_then(number).map(|n| (n, entry.path())));
    }
    Ok(found)
}

/// One consistent state of all pairs.
pub trait Read {
    /// The value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError>;

    /// Returns the pairs with `from <= key < to` in ascending order; use `.rev()` for descending
    /// order. A scan does not see writes made while it runs.
    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a>;

    /// Returns the last pair with `from <= key < to`.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, StoreError> {
        self.scan(from, to).next_back().transpose()
    }

    /// Returns true if there is any pair with `from <= key < to`.
    fn any(&self, from: &[u8], to: &[u8]) -> Result<bool, StoreError> {
        Ok(self.scan(from, to).next().transpose()?.is_some())
    }
}

/// Changes that happen together: the new value of each key, `None` to remove it.
pub type Batch = std::collections::BTreeMap<Slice, Option<Slice>>;

/// A store that can be written.
pub trait Store: Read + Send + Sync + 'static {
    /// Applies `batch` atomically, even across a crash. The changes are not yet durable: the Raft
    /// log serves as the write-ahead log.
    ///
    /// # Errors
    ///
    /// When the store fails, in which case nothing has changed.
    fn write(&self, batch: &Batch) -> Result<(), StoreError>;

    /// Blocks until all earlier writes are durable. It waits for the disk, so never call it while
    /// applying entries.
    fn persist(&self) -> Result<(), StoreError>;

    /// The state as it is now, unchanged by later writes. Space is not freed while it is held.
    fn snapshot(&self) -> Box<dyn Read + Send>;

    /// Replaces all pairs with `pairs`, whose keys must be strictly ascending. The replacement is
    /// durable and atomic, even across a crash. No write may run concurrently. Existing snapshots
    /// and scans keep the old state.
    ///
    /// # Errors
    ///
    /// When the store or the source of the pairs fails, in which case nothing has changed.
    fn replace(&self, pairs: Incoming<'_>) -> Result<(), StoreError>;
}

/// Returns the exclusive end of a prefix scan: the smallest key above all keys with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![u8::MAX; 64]
}

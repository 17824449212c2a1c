//! A store that counts the records read from it and from its snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::store::memory::MemoryStore;
use crate::store::{Batch, Incoming, Pairs, Read, Slice, Store, StoreError};

/// The number of records read, by the first letter of their keys.
#[derive(Default)]
pub(super) struct Reads(Mutex<BTreeMap<u8, usize>>);

impl Reads {
    /// Returns the reads of the records with these letters, and resets all counts.
    pub(super) fn take(&self, letters: &[u8]) -> usize {
        let reads = std::mem::take(&mut *self.0.lock());
        letters.iter().filter_map(|letter| reads.get(letter)).sum()
    }

    fn note(&self, key: &[u8]) {
        *self.0.lock().entry(key[0]).or_default() += 1;
    }
}

pub(super) struct Metered<P>(pub(super) P, pub(super) Arc<Reads>);

impl<P: std::ops::Deref<Target: Read>> Read for Metered<P> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        self.1.note(key);
        self.0.get(key)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        let pairs = self.0.scan(from, to);
        Box::new(pairs.inspect(|pair| pair.iter().for_each(|(key, _)| self.1.note(key))))
    }
}

impl Store for Metered<Arc<MemoryStore>> {
    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        self.0.write(batch)
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.0.persist()
    }

    fn snapshot(&self) -> Box<dyn Read + Send> {
        Box::new(Metered(self.0.snapshot(), Arc::clone(&self.1)))
    }

    fn replace(&self, pairs: Incoming<'_>) -> Result<(), StoreError> {
        self.0.replace(pairs)
    }
}

//! An in-memory store that behaves like the on-disk store.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use parking_lot::RwLock;

use super::{Batch, Incoming, Pair, Pairs, Read, Slice, Store, StoreError};

type Map = BTreeMap<Slice, Slice>;

/// A sorted map that can be written like the store on disk.
///
/// The map is copy-on-write: a write copies it only while a reader holds it. So snapshots and
/// running scans cost nothing, and do not see later writes.
#[derive(Default, Debug)]
pub struct MemoryStore {
    map: RwLock<Arc<Map>>,
}

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Read for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        Ok(self.map.read().get(key).cloned())
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        Box::new(Scan::new(self.map.read().clone(), from, to))
    }
}

impl Store for MemoryStore {
    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        let mut shared = self.map.write();
        let map = Arc::make_mut(&mut shared);
        for (key, value) in batch {
            match value {
                Some(value) => map.insert(key.clone(), value.clone()),
                None => map.remove(key),
            };
        }
        Ok(())
    }

    fn persist(&self) -> Result<(), StoreError> {
        Ok(())
    }

    fn snapshot(&self) -> Box<dyn Read + Send> {
        Box::new(Self { map: RwLock::new(self.map.read().clone()) })
    }

    fn replace(&self, pairs: Incoming<'_>) -> Result<(), StoreError> {
        let map: Map = pairs.collect::<Result<_, _>>()?;
        *self.map.write() = Arc::new(map);
        Ok(())
    }
}

/// A scan of an immutable map. Each step looks up the neighbour of the previous pair.
struct Scan {
    map: Arc<Map>,
    from: Bound<Slice>,
    to: Slice,
}

impl Scan {
    fn new(map: Arc<Map>, from: &[u8], to: &[u8]) -> Self {
        Self { map, from: Bound::Included(from.into()), to: to.into() }
    }

    fn range(&self) -> impl DoubleEndedIterator<Item = (&Slice, &Slice)> {
        let (Bound::Included(from) | Bound::Excluded(from)) = &self.from else {
            unreachable!("a scan always has a beginning")
        };
        // `BTreeMap::range` panics if the start is greater than the end.
        let to = (&self.to).max(from);
        let from = if to == from { Bound::Included(from) } else { self.from.as_ref() };
        self.map.range::<Slice, _>((from, Bound::Excluded(to)))
    }
}

fn pair((key, value): (&Slice, &Slice)) -> Pair {
    (key.clone(), value.clone())
}

impl Iterator for Scan {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.range().next().map(pair)?;
        self.from = Bound::Excluded(found.0.clone());
        Some(Ok(found))
    }
}

impl DoubleEndedIterator for Scan {
    fn next_back(&mut self) -> Option<Self::Item> {
        let found = self.range().next_back().map(pair)?;
        self.to.clone_from(&found.0);
        Some(Ok(found))
    }
}

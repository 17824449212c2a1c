//! A monitor's store in memory, which a crash sets back to any batch since the last `persist`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::checker::Checker;
use super::durability;
use okapifs_monitor::namespace::check::rewrites::{lost_parity, moved_up};
use okapifs_monitor::store::memory::MemoryStore;
use okapifs_monitor::store::{Batch, Incoming, Pairs, Read, Slice, Store, StoreError, prefix_end};
use okapifs_runtime::random::Random;

#[derive(Default)]
pub(super) struct SimStore {
    visible: MemoryStore,
    durable: MemoryStore,
    /// The batches that `visible` has and `durable` lacks.
    unsaved: Mutex<Vec<Batch>>,
    /// The number of records that scans of snapshots have returned.
    pub(super) scanned: Arc<AtomicUsize>,
}

impl SimStore {
    /// Returns the store that the next process finds.
    pub(super) fn after_crash(&self, random: &impl Random) -> Result<Self, StoreError> {
        let (next, unsaved) = (Self::default(), self.unsaved.lock());
        next.replace(all(&self.durable))?;
        for batch in &unsaved[..random.below(unsaved.len() as u64 + 1) as usize] {
            next.write(batch)?;
        }
        Ok(next)
    }
}

fn all(store: &MemoryStore) -> Incoming<'_> {
    store.scan(&[], &prefix_end(&[]))
}

impl Read for SimStore {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        self.visible.get(key)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.visible.scan(from, to)
    }
}

impl Store for SimStore {
    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        if let Some(loss) = lost_parity(&self.visible, batch)? {
            Checker::Redundancy.fail(loss);
        }
        if let Some(what) = moved_up(&self.visible, batch)? {
            Checker::Tiers.fail(what);
        }
        self.unsaved.lock().push(batch.clone());
        self.visible.write(batch)?;
        durability::check(&self.visible)
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.unsaved.lock().drain(..).try_for_each(|batch| self.durable.write(&batch))
    }

    fn snapshot(&self) -> Box<dyn Read + Send> {
        Box::new(Snapshot { state: self.visible.snapshot(), scanned: self.scanned.clone() })
    }

    fn replace(&self, pairs: Incoming<'_>) -> Result<(), StoreError> {
        self.visible.replace(pairs)?;
        self.unsaved.lock().clear();
        self.durable.replace(all(&self.visible))
    }
}

struct Snapshot {
    state: Box<dyn Read + Send>,
    scanned: Arc<AtomicUsize>,
}

impl Read for Snapshot {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        self.state.get(key)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        let count = |_: &_| _ = self.scanned.fetch_add(1, Ordering::Relaxed);
        Box::new(self.state.scan(from, to).inspect(count))
    }
}

//! A store that keeps the [`ShardCounts`] of its state up to date.
//!
//! Every monitor keeps the counts, so that a new leader has them at once. They are not stored, and
//! so do not depend on the cluster's level. A background task scans a snapshot after the monitor
//! starts, after it receives a whole state, and after a server changes its failure domain. Each
//! write adds its changes, also during that scan.
//!
//! A reader needs a snapshot and the counts for exactly that snapshot, but must not wait for a
//! write, which can stall on a full disk. So a write announces its changes first, and they are
//! added by the writer afterwards or by the first reader whose snapshot contains them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::namespace::backup::state_after;
use super::namespace::query::{self, CountChanges, ShardCounts};
use super::store::{Batch, Incoming, Pairs, Read, Slice, Store, StoreError};
use okapifs_protocol::types::{OpSeq, StripeId};
use okapifs_runtime::task;

/// How long counting waits after a failure before it starts again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

pub struct CountedStore {
    store: Arc<dyn Store>,
    tally: Mutex<Tally>,
    /// Notified when the counts were discarded.
    discarded: Notify,
}

/// A snapshot, with its counts unless they are still being built.
pub struct View {
    pub state: Box<dyn Read + Send>,
    pub counts: Option<Arc<ShardCounts>>,
}

#[derive(Default)]
struct Tally {
    stage: Stage,
    /// The changes of the write in progress, and the state that it leads to.
    announced: Option<(OpSeq, CountChanges)>,
}

#[derive(Default)]
enum Stage {
    #[default]
    Unknown,
    /// A snapshot is being scanned, and these are the changes since.
    Scanning(ShardCounts),
    Complete(Arc<ShardCounts>),
}

impl CountedStore {
    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self { store, tally: Mutex::default(), discarded: Notify::new() }
    }

    pub fn view(&self) -> Result<View, StoreError> {
        let mut tally = self.tally.lock();
        let state = self.counted_snapshot(&mut tally)?;
        let counts = match &tally.stage {
            Stage::Complete(counts) => Some(Arc::clone(counts)),
            Stage::Unknown | Stage::Scanning(_) => None,
        };
        Ok(View { state, counts })
    }

    /// Builds the counts whenever they are unknown. Only one task may run this.
    pub(crate) async fn keep_counted(self: Arc<Self>) {
        loop {
            if !matches!(self.tally.lock().stage, Stage::Complete(_))
                && let Err(error) = self.count().await
            {
                log::warn!("the stripes could not be counted for `status`, trying again: {error}");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            self.discarded.notified().await;
        }
    }

    /// Scans a snapshot in steps, so that a monitor can stop without waiting for the whole scan.
    async fn count(&self) -> Result<(), StoreError> {
        let (mut snapshot, mut scanned) = self.begin_scan()?;
        let mut next = Some(StripeId(0));
        while let Some(from) = next {
            let step = task::blocking(move || {
                scanned.scan(&*snapshot, from).map(|next| (snapshot, scanned, next))
            });
            (snapshot, scanned, next) =
                step.await.map_err(|error| StoreError(error.to_string()))??;
            if matches!(self.tally.lock().stage, Stage::Unknown) {
                return Ok(());
            }
        }
        let stage = &mut self.tally.lock().stage;
        if let Stage::Scanning(mut counts) = std::mem::take(stage) {
            counts.absorb(scanned);
            *stage = Stage::Complete(Arc::new(counts));
        }
        Ok(())
    }

    fn begin_scan(&self) -> Result<(Box<dyn Read + Send>, ShardCounts), StoreError> {
        let mut tally = self.tally.lock();
        let snapshot = self.counted_snapshot(&mut tally)?;
        let empty = ShardCounts::empty(&*snapshot)?;
        tally.stage = Stage::Scanning(empty.clone());
        Ok((snapshot, empty))
    }

    /// Takes a snapshot, and brings the tally up to it.
    fn counted_snapshot(&self, tally: &mut Tally) -> Result<Box<dyn Read + Send>, StoreError> {
        let snapshot = self.store.snapshot();
        if let Some((state, _)) = &tally.announced
            && *state == query::op_seq(&*snapshot)?
        {
            self.add_announced(tally);
        }
        Ok(snapshot)
    }

    fn add_announced(&self, tally: &mut Tally) {
        let Some((_, changes)) = tally.announced.take() else { return };
        let counts = match &mut tally.stage {
            Stage::Unknown => return,
            Stage::Scanning(counts) => counts,
            Stage::Complete(counts) => Arc::make_mut(counts),
        };
        if !counts.apply(&changes) {
            self.discard(tally);
        }
    }

    fn discard(&self, tally: &mut Tally) {
        *tally = Tally::default();
        self.discarded.notify_one();
    }
}

impl Read for CountedStore {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        self.store.get(key)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.store.scan(from, to)
    }
}

impl Store for CountedStore {
    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        let Some(changes) = CountChanges::of(&*self.store, batch)? else {
            return self.store.write(batch);
        };
        let state = state_after(batch)?.expect("only commands change stripes and servers");
        self.tally.lock().announced = Some((state, changes));
        self.store.write(batch).inspect_err(|_| self.tally.lock().announced = None)?;
        self.add_announced(&mut self.tally.lock());
        Ok(())
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.store.persist()
    }

    fn snapshot(&self) -> Box<dyn Read + Send> {
        self.store.snapshot()
    }

    fn replace(&self, pairs: Incoming<'_>) -> Result<(), StoreError> {
        self.store.replace(pairs)?;
        self.discard(&mut self.tally.lock());
        Ok(())
    }
}

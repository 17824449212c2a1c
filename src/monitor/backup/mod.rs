//! The monitors' side of metadata backups: produces the data that the leader sends to the servers
//! that store them.
//!
//! If the disks of all monitors are lost, the servers still have every byte, but no record of which
//! file it belongs to. So a few servers store the monitors' records next to their shards
//! ([`namespace::backup`]). These backups are at most about ten seconds behind, and get a state
//! at once if the leader wants it there.
//!
//! A backup begins with a full copy, made in portions while the state keeps changing. Each portion
//! includes the changes since the previous one ([`wire::backup`](okapifs_protocol::wire::backup)). Once the
//! copy is complete, only changes follow.
//!
//! The monitors keep nothing for backups except the latest changes ([`ring`]). Every monitor keeps
//! them, because any of them may become the next leader, and [saves](saved) them across a clean
//! restart. A server reports its backup's progress with each request. A backup starts over if it
//! lags behind the oldest change that is kept. So does a backup from an earlier
//! [incarnation](okapifs_protocol::types::Incarnation), because it may belong to a diverged history, and one
//! from before a [migration](super::migrations), because it may lack records.

mod ring;
mod saved;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::ring::Ring;
use crate::namespace::{backup, query};
use crate::store::{Batch, Incoming, Pairs, Read, Slice, Store, StoreError};
use okapifs_protocol::types::{ClusterId, Levels, OpSeq};
use okapifs_protocol::wire::backup::{Change, Mark, Part, Progress, Turn};
use okapifs_runtime::clock::Clock;

/// Changes are batched for at most this long before they are sent.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// A batch of this size is sent without waiting for [`PROGRESS_TIMEOUT`].
const WORTHWHILE_BYTES: u64 = 2 << 20;
/// The approximate size limit for the changes in one part, and for its portion of the full copy.
const PART_BYTES: u64 = 1 << 20;

/// Wraps a monitor's store, and records the latest changes to it.
pub(crate) struct Recorder {
    store: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
    ring: Mutex<Ring>,
    /// The state when this process started. Earlier changes have waited long enough.
    started: OpSeq,
    /// The stripes that have changed since the janitor's search last took them.
    pub(crate) changed_stripes: Mutex<query::ChangedStripes>,
}

impl Recorder {
    /// Starts recording the changes to `store`.
    pub(super) fn new(store: Arc<dyn Store>, clock: Arc<dyn Clock>) -> Result<Self, StoreError> {
        let started = query::op_seq(&*store)?;
        let ring = Mutex::new(Ring::new(started));
        Ok(Self { store, clock, ring, started, changed_stripes: Mutex::default() })
    }

    /// Takes over the changes that the previous process saved in `dir`, if they lead to the store's
    /// state. Must be called before the first write.
    pub(super) fn resume(&self, dir: &Path, cluster: ClusterId) {
        match saved::take(dir, cluster) {
            Ok(Some(contents)) if contents.latest == self.started => {
                *self.ring.lock() = Ring::from_contents(contents, self.clock.monotonic());
            }
            Ok(_) => {}
            Err(error) => log::warn!(
                "the servers may copy their metadata backups again, because {} in {} cannot be used: {error}",
                saved::NAME,
                dir.display()
            ),
        }
    }

    /// Saves the latest changes in `dir` for the next process. Must be called after the last write.
    pub(super) fn save(&self, dir: &Path, cluster: ClusterId) {
        let contents = self.ring.lock().contents();
        if let Err(error) = saved::write(dir, cluster, &contents) {
            log::warn!(
                "the servers may copy their metadata backups again, because {} in {} cannot be written: {error}",
                saved::NAME,
                dir.display()
            );
        }
    }

    /// Returns the last time at which a backup was up to date, which is now if it still is. Returns
    /// `None` if the backup is incomplete, or its position is outside the ring.
    pub(super) fn up_to_date_until(&self, progress: &Progress) -> Option<Duration> {
        let now = self.clock.monotonic();
        let waiting = self.ring.lock().waiting(progress.at)?;
        progress.is_whole().then(|| waiting.since.unwrap_or(now))
    }

    /// Returns the next step for a backup that has reached `progress`. Changes up to `wanted` are
    /// sent at once. This may read many records, so do not call it on a thread that other work
    /// waits for.
    pub(super) fn next(
        &self,
        progress: Option<&Progress>,
        wanted: OpSeq,
    ) -> Result<Turn, StoreError> {
        let Some(progress) = progress else { return self.first() };
        let wanted = wanted.max(self.started);
        // Read the state first, so that the ring already has all changes that led to it.
        let state = Mark::whole(query::op_seq(&*self.store)?);
        let waiting = self.ring.lock().waiting(progress.at);
        match waiting {
            // The backup is ahead of the store, which was restored from an older state. Leave the
            // backup alone, because it may be the only copy of the later changes.
            _ if progress.at > state => Ok(Turn::Later),
            None => self.first(),
            Some(waiting) if progress.is_whole() && waiting.since.is_none() => {
                Ok(Turn::Unchanged(state))
            }
            Some(waiting)
                if progress.is_whole() && progress.at.state >= wanted && !self.is_due(&waiting) =>
            {
                Ok(Turn::Later)
            }
            Some(_) => Ok(self.part(progress)?.map_or(Turn::Later, Turn::Next)),
        }
    }

    fn is_due(&self, waiting: &ring::Waiting) -> bool {
        let now = self.clock.monotonic();
        let is_old =
            waiting.since.is_some_and(|since| now.saturating_sub(since) >= PROGRESS_TIMEOUT);
        is_old || waiting.bytes >= WORTHWHILE_BYTES
    }

    fn first(&self) -> Result<Turn, StoreError> {
        let nothing =
            Progress { at: Mark::whole(query::op_seq(&*self.store)?), copied: Some(Vec::new()) };
        Ok(self.part(&nothing)?.map_or(Turn::Later, Turn::First))
    }

    /// Returns the next changes and the next portion of the full copy, or `None` if the ring has
    /// just dropped those changes.
    fn part(&self, progress: &Progress) -> Result<Option<Part>, StoreError> {
        // Every change in this snapshot has already been pushed to the ring.
        let frozen = self.store.snapshot();
        let state = query::op_seq(&*frozen)?;
        let changed = self.ring.lock().between(progress.at, state, PART_BYTES);
        let Some((mut changes, at)) = changed else { return Ok(None) };
        let copied = match &progress.copied {
            Some(from) if at == Mark::whole(state) => copy(&*frozen, from, &mut changes)?,
            as_before => as_before.clone(),
        };
        let time = self.clock.now();
        Ok(Some(Part { changes, progress: Progress { at, copied }, time }))
    }
}

/// Appends one part's worth of records to `into`, starting at the key `from`. Returns the key at
/// which to continue, or `None` at the end.
fn copy(
    read: &dyn Read,
    from: &[u8],
    into: &mut Vec<Change>,
) -> Result<Option<Vec<u8>>, StoreError> {
    let mut bytes = 0;
    for pair in backup::pairs_from(read, from) {
        let (key, value) = pair?;
        if bytes >= PART_BYTES {
            return Ok(Some(key.to_vec()));
        }
        bytes += ring::cost(&key, Some(&value));
        into.push((key.to_vec(), Some(value.to_vec())));
    }
    Ok(None)
}

impl Read for Recorder {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        self.store.get(key)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.store.scan(from, to)
    }
}

impl Store for Recorder {
    fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        self.changed_stripes.lock().note(batch)?;
        // Record the changes before writing them, so that readers are never ahead of the ring.
        if let Some(state) = backup::state_after(batch)? {
            if backup::sets_level(batch) && query::level(&*self.store)? < Levels::OURS.oldest {
                *self.ring.lock() = Ring::new(state);
                return self.store.write(batch);
            }
            let mut kept = Vec::with_capacity(batch.len());
            for (key, value) in batch.iter().filter(|(key, _)| backup::is_backed_up(key)) {
                let value = value.as_ref().map(|value| backup::without_secrets(key, value));
                kept.push((key, value.transpose()?));
            }
            let changes = kept.iter().map(|(key, value)| (&key[..], value.as_deref()));
            self.ring.lock().push(self.clock.monotonic(), state, changes);
        }
        self.store.write(batch)
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.store.persist()
    }

    fn snapshot(&self) -> Box<dyn Read + Send> {
        self.store.snapshot()
    }

    fn replace(&self, pairs: Incoming<'_>) -> Result<(), StoreError> {
        self.store.replace(pairs)?;
        *self.ring.lock() = Ring::new(query::op_seq(&*self.store)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests;

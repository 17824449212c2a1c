//! One fjall database (a log-structured merge tree), and the buffered changes on their way into it.
//!
//! ```text
//! write ──► latest ──1 MiB──► leaving ──► fjall's memtable ──4 to 48 MiB──► its tables
//!           └── of each key the latest ──┘ └── each version ──┘
//! ```
//!
//! **Writers do not wait for the disk.** Changes stay in memory until there are enough to pass on,
//! and then a background thread passes them to fjall ([`WriteBuffer`] explains why). fjall blocks
//! its writers while it syncs its journal or its list of tables, and while its merging is behind.
//! Our writers block only if that takes so long that [`LATEST_MOST`] is reached.
//!
//! **Nothing waits for the journal.** The Raft log makes commands durable. So a crash may undo
//! changes, but only whole batches and only the latest ones ([`journal`] explains why), and Raft
//! applies them again. [`Tree::persist`] runs periodically and bounds their number.
//!
//! **Scans do not step over the same tombstones repeatedly.** [`ResidentTables`] keeps some tables
//! without tombstones, and [`EmptyRanges`] remembers the ranges of the other tables that contain
//! nothing else.
//!
//! **A full disk never fails a write.** Tables are written only when they fit ([`Headroom`]).
//!
//! All pairs are in one keyspace, because fjall keeps batches across keyspaces atomic only through
//! its journal.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{
    AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Snapshot,
};
use parking_lot::{Mutex, RwLock};

use super::empty_ranges::EmptyRanges;
use super::headroom::{Headroom, Loan};
use super::lookup_cache::LookupCache;
use super::resident_tables::ResidentTables;
use super::write_buffer::{self, WriteBuffer};
use super::{Batch, Incoming, Pair, Pairs, Read, Slice, StoreError, io_failed, journal};
use crate::metrics::RECORDS_READ;

/// The size of fjall's block cache, in bytes. The kernel's page cache holds more blocks.
const CACHE_BYTES: u64 = 16 << 20;
/// Buffered changes are passed to fjall when they reach this many bytes.
const LATEST_BYTES: usize = 1 << 20;
/// At this many buffered bytes, writers block until the changes have been passed to fjall.
const LATEST_MOST: usize = 8 << 20;
/// The maximum size of a memtable before it is written to a table, in bytes. While the disk is
/// behind, fjall holds up to 5 times this amount, and then blocks further changes. Each new table
/// and each compaction stalls all readers while fjall syncs its list of tables, so larger memtables
/// mean fewer stalls.
const MEMTABLE_BYTES_MAX: u64 = 48 << 20;
/// A memtable is limited to the size of all tables divided by this number. It uses three times its
/// size in memory, and a small state is quick to write and compact.
const MEMTABLE_PART: u64 = 8;
/// The lower bound of that limit, in bytes.
const MEMTABLE_BYTES_MIN: u64 = 4 << 20;
/// Data that was overwritten up to four times (the square root of this number) in the write buffer
/// counts towards a full memtable with its own size. Data overwritten more often counts for more.
const REWRITTEN: u64 = 16;
/// The maximum size of fjall's journals on disk, in bytes.
const JOURNAL_BYTES: u64 = 128 << 20;
/// The journal is synced each time this many bytes have been passed to fjall. fjall accepts no
/// changes during its own sync before it writes a table, and this keeps that sync short. The amount
/// is small because the Raft log's syncs queue behind these syncs.
const UNSYNCED_BYTES: u64 = 1 << 20;
/// The number of threads that write and compact tables. With more than one, fjall's first worker
/// leaves compactions to the others, and keeps requeuing the job while they are busy. That wastes a
/// whole core for as long as they compact.
const WORKERS: usize = 1;
/// fjall checks which versions are still in use each time this many snapshots have been closed.
const SNAPSHOTS_PER_COLLECTION: usize = 10_000;
/// Pairs written at a time when a whole state is written.
const FILL_PAIRS: usize = 1024;
/// How often the space held for compactions is adjusted, at least.
const HEADROOM_INTERVAL: Duration = Duration::from_secs(1);
/// fjall blocks writers when one more memtable than this waits to be written.
const SEALED_MAX: usize = 3;
/// How often a writer that waits for fjall's worker checks its progress.
const WORKER_INTERVAL: Duration = Duration::from_millis(10);
/// A key that is never stored. Removing it is a write that changes nothing.
const NO_KEY: &[u8] = b"\0not a key";

/// A database with its write buffer. Its directory is removed once the tree is retired and has no
/// readers left.
pub(super) struct Tree {
    /// Wakes the background thread when there are changes to pass to fjall.
    due: Option<SyncSender<()>>,
    thread: Option<JoinHandle<()>>,
    shared: Arc<Shared>,
}

/// The state that the tree shares with its background thread and its readers.
struct Shared {
    dir: PathBuf,
    open: Option<Open>,
    changes: RwLock<Changes>,
    /// The empty ranges of the current state, including buffered changes. Lock `changes` first.
    gaps: Mutex<EmptyRanges>,
    known: LookupCache,
    /// The bytes written to the current memtable, with extra weight for frequently overwritten
    /// data. This lock also ensures that only one thread at a time passes changes to fjall.
    in_memtable: Mutex<u64>,
    retired: AtomicBool,
}

/// An open database.
struct Open {
    database: Database,
    keyspace: Keyspace,
    headroom: Arc<Headroom>,
}

/// The changes that have not reached fjall yet.
#[derive(Clone, Default)]
struct Changes {
    /// Complete copies of the resident tables, including the buffered changes.
    small: ResidentTables,
    latest: WriteBuffer,
    /// Older changes, which are being passed to fjall.
    leaving: WriteBuffer,
}

impl Changes {
    /// Looks up `key`. The outer `None` means that the caller must ask fjall.
    fn get(&self, key: &[u8]) -> Option<Option<Slice>> {
        let found = self.small.get(key).or_else(|| self.latest.get(key));
        found.or_else(|| self.leaving.get(key)).map(Option::<&Slice>::cloned)
    }

    /// Overlays these changes on `older`, which has fjall's pairs with `from <= key < to`.
    fn over<'a>(self, older: Pairs<'a>, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.latest.over(self.leaving.over(older, from, to), from, to)
    }
}

impl Tree {
    /// Opens the database in `dir`, or creates an empty one. The tables with the key prefixes
    /// `small` are also kept in memory.
    pub(super) fn open(dir: PathBuf, small: &'static [&'static str]) -> Result<Self, StoreError> {
        let open = Open::load(&dir, WORKERS)?;
        // The replayed journal has every version of each key since the last table was written, and
        // every scan would step over them. They would pile up in a monitor that is killed
        // repeatedly.
        open.begin_table_if_it_fits()?;
        open.headroom.save();
        let small = load(&open.database.snapshot(), &open.keyspace, small)?;
        let shared = Arc::new(Shared {
            dir,
            open: Some(open),
            changes: RwLock::new(Changes { small, ..Changes::default() }),
            gaps: Mutex::default(),
            known: LookupCache::new(),
            in_memtable: Mutex::default(),
            retired: AtomicBool::new(false),
        });
        // One pending wake-up is enough, because a second would add nothing.
        let (due, rings) = sync_channel(1);
        let hands_on = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("store-hand-on".into())
            .spawn(move || hands_on.hand_on_when_due(&rings));
        let thread = thread.map_err(|error| io_failed(&shared.dir, &error))?;
        Ok(Self { due: Some(due), thread: Some(thread), shared })
    }

    /// Removes the tables that a process left unfinished in `dir`, and writes none.
    pub(super) fn remove_leftovers(dir: &Path) -> Result<(), StoreError> {
        Open::load(dir, 0).map(drop)
    }

    /// Frees the space held for compactions, for as long as the loan lives.
    pub(super) fn lend_headroom(&self) -> Loan {
        self.shared.open().headroom.lend_all()
    }

    /// See [`Read::get`].
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        RECORDS_READ.add(1);
        let shared = &self.shared;
        if let Some(value) = shared.changes.read().get(key) {
            return Ok(value);
        }
        shared.known.get(key, || {
            let value = shared.keyspace().get(key).map_err(failed)?;
            // Copy the value, because fjall's slice may keep its whole block in memory.
            Ok(value.map(|value| Slice::new(&value)))
        })
    }

    /// See [`Read::scan`].
    pub(super) fn scan(&self, from: &[u8], to: &[u8]) -> Pairs<'static> {
        let small = self.shared.changes.read().small.scan(from, to);
        counted(small.unwrap_or_else(|| self.snapshot().pairs(from, to)))
    }

    /// See [`Store::write`](super::Store::write).
    pub(super) fn write(&self, batch: &Batch) -> Result<(), StoreError> {
        // Do the fallible steps first, because a failed write must change nothing.
        let bytes = self.shared.changes.read().latest.bytes_changed();
        if bytes >= LATEST_BYTES {
            self.ring()?;
        }
        if bytes >= LATEST_MOST {
            self.shared.hand_on()?;
        }
        let mut changes = self.shared.changes.write();
        self.shared.gaps.lock().write(batch);
        changes.small.write(batch);
        changes.latest.write(batch);
        Ok(())
    }

    /// Wakes the background thread. Fails if that thread has exited after an earlier error.
    fn ring(&self) -> Result<(), StoreError> {
        let due = self.due.as_ref().expect("taken only when dropped");
        match due.try_send(()) {
            Ok(()) | Err(TrySendError::Full(())) => Ok(()),
            Err(TrySendError::Disconnected(())) => {
                let dir = self.shared.dir.display();
                Err(StoreError(format!("{dir} no longer accepts changes: see the log")))
            }
        }
    }

    /// See [`Store::persist`](super::Store::persist). fjall holds its journal lock while it syncs,
    /// and accepts no changes meanwhile. So this syncs the journal without the lock first, which
    /// leaves little for fjall's own sync.
    pub(super) fn persist(&self) -> Result<(), StoreError> {
        self.shared.hand_on()?;
        let database = self.shared.database();
        database.persist(PersistMode::Buffer).map_err(failed)?;
        journal::sync(&self.shared.dir).map_err(|error| io_failed(&self.shared.dir, &error))?;
        database.persist(PersistMode::SyncAll).map_err(failed)
    }

    /// See [`Store::snapshot`](super::Store::snapshot).
    pub(super) fn snapshot(&self) -> Frozen {
        // While this lock is held, changes that are being passed to fjall stay in `changes`,
        // whether or not fjall's snapshot has them too.
        let changes = self.shared.changes.read();
        let snapshot = self.shared.database().snapshot();
        let written = self.shared.gaps.lock().written();
        Frozen { snapshot, changes: changes.clone(), written, shared: Arc::clone(&self.shared) }
    }

    /// Loads pairs into an empty tree that is not shared yet.
    pub(super) fn fill(&self, pairs: Incoming<'_>) -> Result<(), StoreError> {
        let (database, keyspace) = (self.shared.database(), self.shared.keyspace());
        let mut changes = database.batch();
        let mut small = self.shared.changes.read().small.clone();
        for pair in pairs {
            let (key, value) = pair?;
            small.set(&key, Some(&value));
            changes.insert(keyspace, key, value);
            if changes.len() >= FILL_PAIRS {
                std::mem::replace(&mut changes, database.batch()).commit().map_err(failed)?;
            }
        }
        self.shared.changes.write().small = small;
        changes.commit().map_err(failed)
    }

    /// Marks the tree as obsolete, so that it is removed when its last reader is gone.
    pub(super) fn retire(&self) {
        self.shared.retired.store(true, Ordering::Relaxed);
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        drop(self.due.take());
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the thread that hands changes on to fjall panicked");
        }
    }
}

/// A point-in-time snapshot of a tree.
pub(super) struct Frozen {
    snapshot: Snapshot,
    changes: Changes,
    /// The snapshot's version, as counted by [`EmptyRanges`].
    written: u64,
    shared: Arc<Shared>,
}

impl Frozen {
    fn pairs(&self, from: &[u8], to: &[u8]) -> Pairs<'static> {
        if let Some(pairs) = self.changes.small.scan(from, to) {
            return pairs;
        }
        let (first, last) = self.without_gaps(from, to);
        if from >= to || first >= last {
            return Box::new(std::iter::empty());
        }
        let older = self.snapshot.range(self.shared.keyspace(), first.clone()..last.clone());
        let shared = Arc::clone(&self.shared);
        let older = older.map(move |guard| {
            // Keep the database's files from being removed while the scan reads them.
            let _open = &shared;
            guard.into_inner().map_err(failed)
        });
        let pairs = self.changes.clone().over(Box::new(older), &first, &last);
        if !self.changes.latest.is_worn(&first, &last) {
            return pairs;
        }
        let (written, shared) = (self.written, Arc::clone(&self.shared));
        Box::new(Noting { pairs, span: Some((from.into(), to.into())), written, shared })
    }

    /// Trims known empty ranges from both ends of `from..to`.
    fn without_gaps(&self, from: &[u8], to: &[u8]) -> (Slice, Slice) {
        self.shared.gaps.lock().narrow(self.written, from, to)
    }
}

/// A scan that starts with many tombstones, and records the empty range before its first pair.
struct Noting {
    pairs: Pairs<'static>,
    /// The requested range. The scan's first step takes it.
    span: Option<(Slice, Slice)>,
    written: u64,
    shared: Arc<Shared>,
}

impl Noting {
    fn note(&self, from: Slice, to: Slice) {
        self.shared.gaps.lock().note(self.written, from, to);
    }
}

impl Iterator for Noting {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let found = self.pairs.next();
        match (self.span.take(), &found) {
            (Some((from, _)), Some(Ok((key, _)))) => self.note(from, key.clone()),
            (Some((from, to)), None) => self.note(from, to),
            _ => {}
        }
        found
    }
}

impl DoubleEndedIterator for Noting {
    fn next_back(&mut self) -> Option<Self::Item> {
        let found = self.pairs.next_back();
        match (self.span.take(), &found) {
            (Some((_, to)), Some(Ok((key, _)))) => self.note([key, &[0][..]].concat().into(), to),
            (Some((from, to)), None) => self.note(from, to),
            _ => {}
        }
        found
    }
}

impl Read for Frozen {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        RECORDS_READ.add(1);
        if let Some(value) = self.changes.get(key) {
            return Ok(value);
        }
        self.snapshot.get(self.shared.keyspace(), key).map_err(failed)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        counted(self.pairs(from, to))
    }
}

/// Counts the pairs of a scan as they are consumed.
fn counted(pairs: Pairs<'_>) -> Pairs<'_> {
    Box::new(pairs.inspect(|_| RECORDS_READ.add(1)))
}

impl Shared {
    fn open(&self) -> &Open {
        self.open.as_ref().expect("taken only when dropped")
    }

    fn database(&self) -> &Database {
        &self.open().database
    }

    fn keyspace(&self) -> &Keyspace {
        &self.open().keyspace
    }

    fn hand_on_when_due(&self, rings: &Receiver<()>) {
        let mut unsynced = 0;
        while rings.recv_timeout(HEADROOM_INTERVAL) != Err(RecvTimeoutError::Disconnected) {
            if let Err(error) = self.restore_headroom() {
                log::error!("{}: {error}", self.dir.display());
                return;
            }
            if self.changes.read().latest.bytes_changed() < LATEST_BYTES {
                continue;
            }
            match self.hand_on() {
                Ok(bytes) => unsynced += bytes,
                Err(error) => {
                    // Writers will find that this thread has exited, and fail.
                    log::error!("{}: {error}", self.dir.display());
                    return;
                }
            }
            if unsynced >= UNSYNCED_BYTES {
                unsynced = 0;
                // fjall opened the file earlier, so the kernel reports the error to fjall too.
                if let Err(error) = journal::sync(&self.dir) {
                    log::warn!("{}: the journal was not synced: {error}", self.dir.display());
                }
            }
        }
    }

    /// Takes back the space that compactions have used.
    fn restore_headroom(&self) -> Result<(), StoreError> {
        let open = self.open();
        let Open { database, keyspace, headroom } = open;
        let _no_other_writer = self.in_memtable.lock();
        headroom.set_table_bytes(keyspace.disk_space());
        let is_writing = database.active_compactions() + keyspace.sealed_memtable_count() > 0;
        if is_writing && !headroom.is_waiting() {
            return Ok(());
        }
        let has_compacted = headroom.take_compacted();
        if !headroom.save() && has_compacted && open.has_space_for_table() {
            // fjall removes the tables that a compaction has replaced only when it begins a new one
            // after a later write. On a full disk neither may come by itself.
            keyspace.remove(NO_KEY).map_err(failed)?;
            open.begin_table()?;
            headroom.save();
        }
        Ok(())
    }

    /// Passes all buffered changes to fjall, and returns their size in bytes.
    fn hand_on(&self) -> Result<u64, StoreError> {
        let mut in_memtable = self.in_memtable.lock();
        // First retry any changes that the previous call failed to pass on.
        let before = self.give(&mut in_memtable)?;
        {
            let mut changes = self.changes.write();
            changes.leaving = std::mem::take(&mut changes.latest);
        }
        Ok(before + self.give(&mut in_memtable)?)
    }

    /// Passes the `leaving` changes to fjall in one batch, so a crash keeps all of them or none.
    /// Readers find them in `leaving` until fjall has them.
    fn give(&self, in_memtable: &mut u64) -> Result<u64, StoreError> {
        let leaving = self.changes.read().leaving.clone();
        if leaving.is_empty() {
            return Ok(0);
        }
        let (keyspace, mut batch) = (self.keyspace(), self.database().batch());
        // The map's nodes are scattered in memory, so traverse it only once.
        let changes: Vec<_> = leaving.changes().collect();
        let mut bytes = 0;
        for &(key, value) in &changes {
            bytes += write_buffer::size(key, value.as_ref()) as u64;
            match value {
                Some(value) => batch.insert(keyspace, key.clone(), value.clone()),
                None => batch.remove(keyspace, key.clone()),
            }
        }
        batch.commit().map_err(failed)?;
        changes.into_iter().for_each(|(key, value)| self.known.changed(key, value));
        self.changes.write().leaving = WriteBuffer::default();
        // The memtable holds a version of a hot key for each time that the key was passed on, and
        // every scan steps over them all. So hot keys make it count as full sooner, because a table
        // holds each key only once.
        let changed = leaving.bytes_changed() as u64;
        let rewritten = changed.min(LATEST_BYTES as u64) * changed / bytes / REWRITTEN;
        let full =
            (keyspace.disk_space() / MEMTABLE_PART).clamp(MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX);
        // The extra weight uses no memory, so it is scaled to fill a small memtable no sooner than
        // the largest.
        *in_memtable += bytes.max(rewritten / (MEMTABLE_BYTES_MAX / full));
        // fjall's worker checks for a full memtable only after it has finished compacting, and
        // writers block only when many are full. Checking here keeps the memtable's size bounded.
        if *in_memtable >= full && self.open().begin_table_if_it_fits()? {
            *in_memtable = 0;
        }
        Ok(bytes)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Pass on the buffered changes, or Raft would have to apply them again.
        if let Err(error) = self.hand_on() {
            log::warn!("{}: the latest changes were not written: {error}", self.dir.display());
        }
        drop(self.open.take());
        if self.retired.load(Ordering::Relaxed)
            && let Err(error) = std::fs::remove_dir_all(&self.dir)
        {
            log::warn!("{}: not removed: {error}", self.dir.display());
        }
    }
}

impl Open {
    /// Opens the database in `dir` with this many threads for writing tables.
    fn load(dir: &Path, workers: usize) -> Result<Self, StoreError> {
        journal::write_again(dir).map_err(|error| io_failed(dir, &error))?;
        let found = match open_database(dir, workers) {
            Err(fjall::Error::JournalRecovery(error)) => {
                let cut = journal::mend(dir).map_err(|error| io_failed(dir, &error))?;
                log::warn!(
                    "{}: the journal's unsynced end was torn ({error}); cut off {cut} bytes, Raft has them",
                    dir.display()
                );
                open_database(dir, workers)
            }
            other => other,
        };
        found.map_err(|error| explain(dir, error))
    }

    /// Begins a table, unless the disk is too full for it. Returns whether it did.
    fn begin_table_if_it_fits(&self) -> Result<bool, StoreError> {
        self.wait_for_worker()?;
        let fits = !self.headroom.is_waiting() && self.has_space_for_table();
        if fits {
            self.begin_table()?;
        }
        Ok(fits)
    }

    /// Waits until fjall can take another memtable without blocking its writers. They would stay
    /// blocked forever if its worker then died of an I/O error.
    fn wait_for_worker(&self) -> Result<(), StoreError> {
        while self.keyspace.sealed_memtable_count() >= SEALED_MAX && !self.headroom.is_waiting() {
            // This fails once the worker has died.
            self.database.persist(PersistMode::Buffer).map_err(failed)?;
            std::thread::sleep(WORKER_INTERVAL);
        }
        Ok(())
    }

    /// Whether the memtable can become a table without failing or blocking writers for good.
    fn has_space_for_table(&self) -> bool {
        let would_block =
            self.headroom.is_waiting() && self.keyspace.sealed_memtable_count() >= SEALED_MAX;
        !would_block
            && self.headroom.make_space_for_table(self.keyspace.tree.active_memtable().size())
    }

    /// Starts writing the memtable to a table, without the versions that no reader needs.
    ///
    /// fjall wakes its worker before it determines which versions are obsolete, so a fast worker
    /// would keep them all. The only way to make fjall determine them earlier is to close many
    /// snapshots, which takes a millisecond.
    fn begin_table(&self) -> Result<(), StoreError> {
        (0..SNAPSHOTS_PER_COLLECTION).for_each(|_| drop(self.database.snapshot()));
        self.keyspace.rotate_memtable().map(drop).map_err(failed)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        // Dropping the database waits for its worker, so cancel any waiting compaction first.
        self.headroom.close();
    }
}

/// Loads the tables with these key prefixes into memory.
fn load(
    snapshot: &Snapshot,
    keyspace: &Keyspace,
    tables: &'static [&'static str],
) -> Result<ResidentTables, StoreError> {
    let mut small = ResidentTables::new(tables);
    for (from, to) in small.spans() {
        for guard in snapshot.range(keyspace, from..to) {
            let (key, value) = guard.into_inner().map_err(failed)?;
            // Copy the slices, for the reason given in `Tree::get`.
            small.set(&Slice::new(&key), Some(&Slice::new(&value)));
        }
    }
    Ok(small)
}

fn open_database(dir: &Path, workers: usize) -> Result<Open, fjall::Error> {
    let headroom = Headroom::new(dir);
    let gate = headroom.gate();
    let database = Database::builder(dir)
        .cache_size(CACHE_BYTES)
        .max_journaling_size(JOURNAL_BYTES)
        .manual_journal_persist(true)
        .worker_threads_unchecked(workers)
        .with_compaction_filter_factories(Arc::new(move |_| Some(Arc::clone(&gate))))
        .open()?;
    let keyspace = database.keyspace("state", || {
        KeyspaceCreateOptions::default()
            .max_memtable_size(2 * MEMTABLE_BYTES_MAX)
            .manual_journal_persist(true)
            // A key is in at most one table, and often in none. Each table's filter and index
            // blocks are small, so they are pinned in memory and never read from disk again.
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .filter_block_partitioning_policy(PartitioningPolicy::all(false))
            .index_block_pinning_policy(PinningPolicy::all(true))
            .index_block_partitioning_policy(PartitioningPolicy::all(false))
    });
    let keyspace = keyspace.inspect_err(|_| headroom.close())?;
    headroom.set_table_bytes(keyspace.disk_space());
    Ok(Open { database, keyspace, headroom })
}

fn failed(error: fjall::Error) -> StoreError {
    StoreError(error.to_string())
}

fn explain(dir: &Path, error: fjall::Error) -> StoreError {
    let dir = dir.display();
    match error {
        fjall::Error::Locked => StoreError(format!("{dir} is in use by another process")),
        other => StoreError(format!("{dir} cannot be opened: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Deletes all keys with one prefix in portions, starting from one end. Returns the number of
    /// tombstones that each scan steps over.
    fn removals_passed(from_end: bool) -> Vec<usize> {
        const PORTION: usize = 10;
        let dir = tempfile::tempdir().unwrap();
        let tree = Tree::open(dir.path().to_owned(), &[]).unwrap();
        let key = |number: u8| Slice::from([b'k', number]);
        let put = |number| (key(number), Some(Slice::from([number])));
        tree.write(&(0..200).map(put).collect()).unwrap();
        let mut passed = Vec::new();
        loop {
            let frozen = tree.snapshot();
            let (first, last) = frozen.without_gaps(b"k", b"l");
            let is_removed = |number: &u8| {
                (&first..&last).contains(&&key(*number))
                    && frozen.get(&key(*number)).unwrap().is_none()
            };
            passed.push((0..200).filter(is_removed).count());
            let mut left = frozen.pairs(b"k", b"l");
            let next = || if from_end { left.next_back() } else { left.next() };
            let found = std::iter::from_fn(next).take(PORTION);
            let gone: Batch = found.map(|pair| (pair.unwrap().0, None)).collect();
            if gone.is_empty() {
                return passed;
            }
            tree.write(&gone).unwrap();
        }
    }

    #[test]
    fn removing_keys_in_batches_passes_each_tombstone_once() {
        for from_end in [false, true] {
            let passed = removals_passed(from_end);
            assert_eq!(passed.len(), 21);
            assert!(passed.iter().all(|count| *count <= 10), "{passed:?}");
        }
    }
}

//! One fjall database (a log-structured merge tree), and the buffered changes on their way into it.
//!
//! ```text
//! write ──► latest ──1 MiB──► leaving ──► fjall's memtable ──4 to 48 MiB──► its tables
//!           └── of each key the latest ──┘ └── each version ──┘
//! ```
//!
//! **Writers do not wait for the disk.** Changes stay in memory until there are enough to pass on,
//! and then a background thread passes them to fjall ([`Recent`] explains why). fjall blocks its
//! writers while it syncs its journal or its list of tables, and while its merging is behind. Our
//! writers block only if that takes so long that [`LATEST_MOST`] is reached.
//!
//! **Nothing waits for the journal.** The Raft log makes commands durable. So a crash may undo
//! changes, but only whole batches and only the latest ones ([`journal`] explains why), and Raft
//! applies them again. [`Tree::persist`] runs periodically and bounds their number.
//!
//! **Scans do not step over the same tombstones repeatedly.** [`Small`] keeps some tables without
//! tombstones, and [`Gaps`] remembers the ranges of the other tables that contain nothing else.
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

use super::empty_ranges::Gaps;
use super::headroom::{Headroom, Loan};
use super::lookup_cache::Known;
use super::resident_tables::Small;
use super::write_buffer::{self, Recent};
use super::{Batch, Incoming, Pair, Pairs, Read, Slice, StoreError, io_failed, journal};
use crate::monitor::metrics::RECORDS_READ;

/// Blocks read from disk that are kept in memory, in bytes. The kernel keeps more of them.
const CACHE_BYTES: u64 = 16 << 20;
/// The latest changes are handed on when they are so many bytes.
const LATEST_BYTES: usize = 1 << 20;
/// When they are so many, who writes waits until they were.
const LATEST_MOST: usize = 8 << 20;
/// Changes that fjall keeps in memory before they are written to a table, in bytes; up to 5 times that while the disk
/// is behind, then handing on waits for it. Each new table, and each merge of some, stops all who read for as long as
/// it takes fjall to sync its list of tables: the more is written at a time, the fewer wait.
const MEMTABLE_BYTES_MAX: u64 = 48 << 20;
/// They take three times their bytes of memory, and a small state is quickly written and merged. So there they are no more than
/// this part of its tables ...
const MEMTABLE_PART: u64 = 8;
/// ... where that is more than this.
const MEMTABLE_BYTES_MIN: u64 = 4 << 20;
/// What was changed up to four times (the root of this) before it was handed on counts with its own size towards a full
/// memtable, what was changed more often with more.
const REWRITTEN: u64 = 16;
/// fjall's journals on disk, in bytes.
const JOURNAL_BYTES: u64 = 128 << 20;
/// fjall syncs its journal before it writes a table, and nothing can be handed on meanwhile. So that little is left to
/// sync then, we do it each time so many bytes were handed on. Few at a time, for the Raft log's own syncs wait behind
/// them.
const UNSYNCED_BYTES: u64 = 1 << 20;
/// Threads that write tables and merge them. With more than one, fjall's first leaves merging to the others and
/// until they have time hands it back to its queue, again and again: a whole core for as long as they merge.
const WORKERS: usize = 1;
/// Each time so many snapshots were closed, fjall looks which versions are still read.
const SNAPSHOTS_PER_COLLECTION: usize = 10_000;
/// Pairs written at a time when a whole state is written.
const FILL_PAIRS: usize = 1024;
/// How often the space held for compactions is adjusted, at least.
const HEADROOM_INTERVAL: Duration = Duration::from_secs(1);
/// fjall blocks writers when one more memtable than this waits to be written.
const SEALED_MAX: usize = 3;
/// A key that is never stored. Removing it is a write that changes nothing.
const NO_KEY: &[u8] = b"\0not a key";

/// Its directory goes with it once it is retired and nobody reads it any more.
pub(super) struct Tree {
    /// Rings when there is something to hand on.
    due: Option<SyncSender<()>>,
    thread: Option<JoinHandle<()>>,
    shared: Arc<Shared>,
}

/// What the thread has as well, and who reads.
struct Shared {
    dir: PathBuf,
    open: Option<Open>,
    changes: RwLock<Changes>,
    /// Of the state with the latest changes. Locked after them.
    gaps: Mutex<Gaps>,
    known: Known,
    /// One hands on at a time. Bytes written since the memtable was begun; what was written over and over counts more.
    in_memtable: Mutex<u64>,
    retired: AtomicBool,
}

/// An open database.
struct Open {
    database: Database,
    keyspace: Keyspace,
    headroom: Arc<Headroom>,
}

/// What fjall does not have yet.
#[derive(Clone, Default)]
struct Changes {
    /// Some tables whole, with these changes.
    small: Small,
    latest: Recent,
    /// Older ones, which it is being given.
    leaving: Recent,
}

impl Changes {
    /// What is under a key; `None` if only fjall can tell.
    fn get(&self, key: &[u8]) -> Option<Option<Slice>> {
        let found = self.small.get(key).or_else(|| self.latest.get(key));
        found.or_else(|| self.leaving.get(key)).map(Option::<&Slice>::cloned)
    }

    /// Pairs with `from <= key < to` of what fjall has, `older`, and of these changes.
    fn over<'a>(self, older: Pairs<'a>, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.latest.over(self.leaving.over(older, from, to), from, to)
    }
}

impl Tree {
    /// Opens the database in `dir`, or makes an empty one there. Tables whose keys begin so are kept in memory.
    pub(super) fn open(dir: PathBuf, small: &'static [&'static str]) -> Result<Self, StoreError> {
        let open = Open::recover(&dir, WORKERS)?;
        // What the journal had is all the versions of each key that came since the last table, and every scan would pass
        // over them: a monitor that is killed again and again would have ever more.
        open.begin_table_if_it_fits()?;
        open.headroom.save();
        let small = load(&open.database.snapshot(), &open.keyspace, small)?;
        let shared = Arc::new(Shared {
            dir,
            open: Some(open),
            changes: RwLock::new(Changes { small, ..Changes::default() }),
            gaps: Mutex::default(),
            known: Known::new(),
            in_memtable: Mutex::default(),
            retired: AtomicBool::new(false),
        });
        // One ring is enough: who finds it ringing has nothing to add.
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
        Open::recover(dir, 0).map(drop)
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
            // A copy: what fjall gives may hold the whole block that it was read from.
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
        // First, for if it fails nothing is to be changed.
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

    /// Something is to be handed on; it is too late when it was found before that this is not possible.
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

    /// See [`Store::persist`](super::Store::persist). fjall holds the lock of its journal while it syncs, and nothing
    /// can be handed on meanwhile. So the journal's pages are brought to disk first, without the lock: what is left for
    /// fjall is little.
    pub(super) fn persist(&self) -> Result<(), StoreError> {
        self.shared.hand_on()?;
        let database = self.shared.database();
        database.persist(PersistMode::Buffer).map_err(failed)?;
        journal::sync(&self.shared.dir).map_err(|error| io_failed(&self.shared.dir, &error))?;
        database.persist(PersistMode::SyncAll).map_err(failed)
    }

    /// See [`Store::snapshot`](super::Store::snapshot).
    pub(super) fn snapshot(&self) -> Frozen {
        // Under the lock: what is handed on now is in both of them, or in the changes alone.
        let changes = self.shared.changes.read();
        let snapshot = self.shared.database().snapshot();
        let written = self.shared.gaps.lock().written();
        Frozen { snapshot, changes: changes.clone(), written, shared: Arc::clone(&self.shared) }
    }

    /// Writes pairs into an empty tree that nobody else knows.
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

    /// Another one counts from now on: removed when nobody reads it any more.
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

/// A tree as it was once.
pub(super) struct Frozen {
    snapshot: Snapshot,
    changes: Changes,
    /// As [`Gaps`] count.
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
            // Its files are there for as long as they are read.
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

    /// Where in `from..to` there may be something.
    fn without_gaps(&self, from: &[u8], to: &[u8]) -> (Slice, Slice) {
        self.shared.gaps.lock().narrow(self.written, from, to)
    }
}

/// Pairs before which there are many removals: notes how far there is nothing else.
struct Noting {
    pairs: Pairs<'static>,
    /// What was asked for; until the first pair is found.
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
                    // Who writes finds nobody here any more, and does not go on.
                    log::error!("{}: {error}", self.dir.display());
                    return;
                }
            }
            if unsynced >= UNSYNCED_BYTES {
                unsynced = 0;
                // fjall has the file open since before, and is told of the error, too.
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

    /// Gives fjall all changes that were written so far; says how many bytes they were.
    fn hand_on(&self) -> Result<u64, StoreError> {
        let mut in_memtable = self.in_memtable.lock();
        // Those for which it failed the last time go first.
        let before = self.give(&mut in_memtable)?;
        {
            let mut changes = self.changes.write();
            changes.leaving = std::mem::take(&mut changes.latest);
        }
        Ok(before + self.give(&mut in_memtable)?)
    }

    /// Gives fjall those that are leaving, all at once: a crash keeps all of them or none. Who reads finds them here
    /// until they are there.
    fn give(&self, in_memtable: &mut u64) -> Result<u64, StoreError> {
        let leaving = self.changes.read().leaving.clone();
        if leaving.is_empty() {
            return Ok(0);
        }
        let (keyspace, mut batch) = (self.keyspace(), self.database().batch());
        // Their map is all over the memory: it is walked once.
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
        self.changes.write().leaving = Recent::default();
        // What changes again and again is in fjall's memory once for each time that it was handed on, and every scan
        // passes over all of that: then a table, which has each key once, is due the sooner.
        let changed = leaving.bytes_changed() as u64;
        let rewritten = changed.min(LATEST_BYTES as u64) * changed / bytes / REWRITTEN;
        let full =
            (keyspace.disk_space() / MEMTABLE_PART).clamp(MEMTABLE_BYTES_MIN, MEMTABLE_BYTES_MAX);
        // That takes no memory, so it fills a small memtable no sooner than the largest.
        *in_memtable += bytes.max(rewritten / (MEMTABLE_BYTES_MAX / full));
        // fjall lets its worker decide when a memtable is full, which it does when it has finished merging, and lets
        // writing wait only when there are many full ones. So that there is a bound, we decide.
        if *in_memtable >= full && self.open().begin_table_if_it_fits()? {
            *in_memtable = 0;
        }
        Ok(bytes)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // Without it Raft would apply them again.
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
    fn recover(dir: &Path, workers: usize) -> Result<Self, StoreError> {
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
        let fits = !self.headroom.is_waiting() && self.has_space_for_table();
        if fits {
            self.begin_table()?;
        }
        Ok(fits)
    }

    /// Whether the memtable can become a table without failing or blocking writers for good.
    fn has_space_for_table(&self) -> bool {
        let would_block =
            self.headroom.is_waiting() && self.keyspace.sealed_memtable_count() >= SEALED_MAX;
        !would_block
            && self.headroom.make_space_for_table(self.keyspace.tree.active_memtable().size())
    }

    /// Has the memtable written to a table, without the versions that nobody reads any more.
    ///
    /// fjall wakes its worker first, and finds out afterwards which those are: a worker that is quicker keeps them all. The only way to
    /// have it find out before is to close snapshots, which takes a millisecond.
    fn begin_table(&self) -> Result<(), StoreError> {
        (0..SNAPSHOTS_PER_COLLECTION).for_each(|_| drop(self.database.snapshot()));
        self.keyspace.rotate_memtable().map(drop).map_err(failed)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        // The database waits for its worker.
        self.headroom.close();
    }
}

/// What there is of some tables.
fn load(
    snapshot: &Snapshot,
    keyspace: &Keyspace,
    tables: &'static [&'static str],
) -> Result<Small, StoreError> {
    let mut small = Small::new(tables);
    for (from, to) in small.spans() {
        for guard in snapshot.range(keyspace, from..to) {
            let (key, value) = guard.into_inner().map_err(failed)?;
            // Copies: see `get`.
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
            // A key that is looked for is in one table at most, and often in none: what says so of each table,
            // and where in it to look, is small, and never read again from the disk.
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

    /// Removes what begins with a letter, from one end, a portion at a time. Of each scan, the removals it passes over.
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
    fn who_removes_a_portion_at_a_time_passes_over_each_once() {
        for from_end in [false, true] {
            let passed = removals_passed(from_end);
            assert_eq!(passed.len(), 21);
            assert!(passed.iter().all(|count| *count <= 10), "{passed:?}");
        }
    }
}

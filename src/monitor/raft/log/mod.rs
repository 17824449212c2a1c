//! The on-disk Raft log, which makes commands durable.
//!
//! [`Log::append`] puts an entry into memory, where it is readable at once, and passes it to the
//! log's writer thread ([`writer`]). That thread takes all pending entries, appends them to the
//! newest segment file with one write, calls fdatasync once, and then notifies all waiters. The
//! more commands arrive while the disk is busy, the fewer syncs each costs, and no async worker
//! ever waits for a disk. (A growing file is slower to sync, so the next segment is preallocated:
//! [`spare`].) Entries stay in memory until newer ones evict them ([`index`]), and older ones are
//! read back from their segment. When the persisted state covers a whole segment, [`Log::purge`]
//! removes the file.
//!
//! A full disk is not an error: the thread postpones its jobs until there is space ([`full_disk`]).
//!
//! A power cut may leave arbitrary bytes after the last sync. Loading ([`load`]) truncates
//! such a torn tail, but never an acknowledged entry. Every record states how far the log was
//! durable when the record was written. If a later record shows that a damaged one was already
//! durable, loading recognizes the corruption and refuses the log. At start-up the newest segment
//! is first rewritten ([`again`](crate::files::again)), because a new sync does not repeat one that failed in the
//! previous process.
//!
//! The vote and the purge position are small and rarely change, so they are kept in a file that is
//! replaced by rename. The commit index is a hint that only saves time at a restart. It is written
//! with the next entries and costs no extra sync.
//!
//! This module does not depend on openraft.
//!
//! # Invariants
//!
//! * Entries have consecutive indexes: in memory, within a segment, and from one segment to the
//!   next.
//! * An append is acknowledged only after all its entries are synced.
//! * A new segment begins only after the previous one is synced.
//! * The index of a durable entry is written again only after a truncation.
//! * No truncation or purge runs while an append is partly written.
//!
//! A gap on disk is an error in [`load`], and a message with a gap is refused before it reaches
//! the log. Neither trips an assertion.

mod full_disk;
mod index;
mod load;
mod record;
mod spare;
#[cfg(test)]
mod tests;
mod vote;
mod writer;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use parking_lot::Mutex;

use super::room::Gauge;
use crate::files::Files;
use full_disk::FullDisk;
use index::{Index, Place};
use okapifs_runtime::knob;
use okapifs_runtime::system::disk;
use okapifs_runtime::worker::{self, Next, Queue, Thread};
pub(super) use record::{Position, Record};
use spare::Spare;
pub(super) use vote::Vote;
use writer::{Job, Writer};

/// The log's size limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogConfig {
    /// A new segment is started when the current one reaches this many bytes.
    pub(super) segment_bytes: u64,
    /// The maximum size of the cached entries in bytes, not counting unwritten entries.
    pub(super) cache_bytes: usize,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { segment_bytes: knob(16 << 20, 16 << 10), cache_bytes: knob(4 << 20, 4 << 10) }
    }
}

/// The log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The disk failed.
    #[error("the Raft log cannot be read or written: {0}")]
    Io(#[from] io::Error),
    /// Acknowledged data is corrupt or missing.
    #[error(
        "the Raft log is damaged: {0}. Nothing was changed; restore this monitor from another one or from a backup"
    )]
    Damaged(String),
}

/// Whether there is a log in `dir`.
pub(super) fn exists(dir: &Path) -> Result<bool, LogError> {
    match Files::on(disk::at(dir)).list() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        names => Ok(names?.iter().any(|name| name == vote::NAME)),
    }
}

/// Durably creates an empty log in `dir`.
pub(super) fn make(dir: &Path) -> Result<(), LogError> {
    let files = Files::open(dir)?;
    Ok(vote::save(&files, None, None)?)
}

/// Durably creates an empty log in `dir` that starts after the entry `at` and has this vote.
pub(super) fn make_behind(dir: &Path, at: Position, vote: Vote) -> Result<(), LogError> {
    Ok(vote::save(&Files::open(dir)?, Some(vote), Some(at))?)
}

/// Durably resets the log in `dir` so that it starts after the entry `at`. Only the vote is kept.
/// The log must not be open.
pub(super) fn begin_behind(dir: &Path, at: Option<Position>) -> Result<(), LogError> {
    let files = Files::open(dir)?;
    let (vote, _) = vote::load(&files)?;
    for name in files.list()?.iter().filter(|name| name.ends_with(SEGMENT)) {
        files.remove(name)?;
    }
    files.sync_dir()?;
    Ok(vote::save(&files, vote, at)?)
}

/// The callback that runs when a change to the log has become durable, or has failed.
pub(super) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The Raft log. Changes are made in the order in which they are requested.
pub(super) struct Log {
    files: Arc<Files>,
    index: Arc<Mutex<Index>>,
    jobs: Queue<Job>,
    /// Set when the log is about to be closed, so that jobs stop waiting for free space.
    is_closing: Arc<AtomicBool>,
    thread: Mutex<Option<Thread>>,
}

impl Log {
    /// Opens the log in `dir`, or makes an empty one there; `gauge` measures its disk.
    pub(super) fn open(dir: &Path, config: LogConfig, gauge: Arc<Gauge>) -> Result<Self, LogError> {
        let files: Arc<Files> = Arc::new(Files::open(dir)?);
        let spare = Spare::ahead(Arc::clone(&files), config.segment_bytes)?;
        Self::open_files(files, config, spare, gauge)
    }

    fn open_files(
        files: Arc<Files>,
        config: LogConfig,
        spare: Spare,
        gauge: Arc<Gauge>,
    ) -> Result<Self, LogError> {
        let index = load::load(files.as_ref(), config.cache_bytes)?;
        let index = Arc::new(Mutex::new(index));
        let is_closing = Arc::new(AtomicBool::new(false));
        let full_disk = FullDisk::new(gauge, Arc::clone(&is_closing));
        let mut writer =
            Writer::new(files.clone(), spare, index.clone(), config.segment_bytes, full_disk);
        let (jobs, thread) = worker::start("raft-log", Next::Job, move |event, waiting| {
            writer.step(event, waiting)
        })?;
        Ok(Self { files, index, jobs, is_closing, thread: Mutex::new(Some(thread)) })
    }

    /// Appends entries that follow the last one. They can be read when this returns; `done` is
    /// called when they are durable. Entries that were purged before are ignored.
    pub(super) fn append(&self, mut records: Vec<Record>, done: Done) {
        {
            let mut index = self.index.lock();
            let purged = index.purged.map(|purged| purged.index);
            records.retain(|record| Some(record.position.index) > purged);
            index.push(&records);
        }
        self.send(Job::Append { records, done });
    }

    /// Removes the entries from `first` on, because a new leader has replaced them.
    pub(super) fn truncate(&self, first: u64, done: Done) {
        self.send(Job::Truncate { first, done });
    }

    /// Drops the entries up to and including `upto`. Space is freed only in whole segments.
    pub(super) fn purge(&self, upto: Position, done: Done) {
        self.send(Job::Purge { upto, done });
    }

    /// Saves this member's vote.
    pub(super) fn save_vote(&self, vote: Vote, done: Done) {
        self.send(Job::Vote { vote, done });
    }

    /// Records the commit position. It reaches the disk later, with the next entries.
    pub(super) fn save_committed(&self, committed: Option<Position>) {
        self.index.lock().committed = committed;
    }

    /// The vote that was saved last.
    pub(super) fn vote(&self) -> Option<Vote> {
        self.index.lock().vote
    }

    /// Returns the last entry known to be committed. Later entries may be committed too.
    pub(super) fn committed(&self) -> Option<Position> {
        self.index.lock().committed
    }

    /// The last entry that was purged.
    pub(super) fn purged(&self) -> Option<Position> {
        self.index.lock().purged
    }

    /// The last entry, durable or not; the last purged one when there is none.
    pub(super) fn last(&self) -> Option<Position> {
        self.index.lock().last()
    }

    /// The last entry that can be purged so that at least `keep` bytes of the log stay.
    pub(super) fn purgeable(&self, keep: u64) -> Option<Position> {
        self.index.lock().purgeable(keep)
    }

    /// Bytes appended since the log was opened.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.index.lock().appended_bytes
    }

    /// Returns the existing entries in `range`, or `None` unless all of them are in memory.
    pub(super) fn cached(&self, range: Range<u64>) -> Option<Vec<Record>> {
        self.index.lock().cached(range)
    }

    /// Returns the existing entries in `range`. May read from disk.
    pub(super) fn read(&self, range: Range<u64>) -> Result<Vec<Record>, LogError> {
        let places = self.index.lock().places(range);
        places.into_iter().map(|place| self.read_one(place)).collect()
    }

    /// Returns the first entries in `range`, up to a total of `bytes_max` bytes, but at least one.
    /// Returns no entries if the first one was purged.
    pub(super) fn read_some(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Record>, LogError> {
        let places = self.index.lock().places(range.clone());
        let (mut records, mut bytes) = (Vec::new(), 0);
        for place in places {
            let record = self.read_one(place)?;
            bytes += record.body.len();
            if bytes > bytes_max && !records.is_empty() {
                break;
            }
            records.push(record);
        }
        let begins = records.first().is_some_and(|record| record.position.index == range.start);
        Ok(if begins { records } else { Vec::new() })
    }

    fn read_one(&self, place: Place) -> Result<Record, LogError> {
        match place {
            Place::Memory(record) => Ok(record),
            Place::Disk(span) => record::read(self.files.as_ref(), &span),
        }
    }

    /// Writes and syncs a block beside the log, on the calling thread. Nothing reads that file.
    pub(super) fn write_test_file(&self) -> io::Result<()> {
        self.files.write_at(TEST_FILE, 0, &[0x55; 4096])?;
        self.files.sync(TEST_FILE)
    }

    /// Makes jobs that wait for free space fail, because the log is about to be closed.
    pub(super) fn stop_waiting(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    /// Finishes the pending jobs, and stops the writer thread.
    pub(super) fn close(&self) {
        self.stop_waiting();
        self.send(Job::Close);
        self.thread.lock().take().into_iter().for_each(Thread::join);
    }

    fn send(&self, job: Job) {
        if let Err(mpsc::SendError(job)) = self.jobs.send(job) {
            job.finish(&Err(io::Error::other("the Raft log is closed")));
        }
    }
}

/// Returns the offset of an entry in the bytes of a log's file. The search begins with the record
/// at the offset `from`, or else with the first.
#[cfg(any(test, feature = "testing"))]
pub fn find_entry(name: &str, bytes: &[u8], from: Option<usize>, entry: Position) -> Option<usize> {
    let mut offset = name.ends_with(SEGMENT).then_some(from.unwrap_or(record::SEGMENT_HEAD))?;
    loop {
        let found = record::parse(bytes.get(offset..)?)?;
        if found.position == entry && found.body.is_some() {
            return Some(offset);
        }
        offset += found.bytes;
    }
}

const TEST_FILE: &str = "test";
/// The file name suffix of segments.
const SEGMENT: &str = ".log";

/// Returns the file name of the segment that starts at the index `first`.
fn segment_name(first: u64) -> String {
    format!("{first:020}{SEGMENT}")
}

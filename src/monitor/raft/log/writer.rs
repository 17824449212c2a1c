//! The log's writer thread, which does group commit: one write and one sync for all pending
//! entries.

use std::io;
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;

use super::full_disk::{FullDisk, RETRY_INTERVAL};
use super::index::{Index, Segment};
use super::record::{self, Position, Record};
use super::spare::Spare;
use super::vote::{self, Vote};
use super::{Done, segment_name};
use crate::files::Files;
use crate::metrics;
use okapifs_runtime::worker::{Event, Next};

/// The maximum number of entry bytes that share one sync.
const GROUP_BYTES: usize = 8 << 20;

/// A request to the writer thread.
pub(super) enum Job {
    /// See [`super::Log::append`].
    Append {
        /// The entries; they are in the index already.
        records: Vec<Record>,
        /// Called when they are durable.
        done: Done,
    },
    /// See [`super::Log::truncate`].
    Truncate {
        /// The first entry to remove.
        first: u64,
        /// Called when the truncation is durable.
        done: Done,
    },
    /// See [`super::Log::purge`].
    Purge {
        /// The last entry to forget.
        upto: Position,
        /// Called when the purge is durable.
        done: Done,
    },
    /// See [`super::Log::save_vote`].
    Vote {
        vote: Vote,
        /// Called when the vote is durable.
        done: Done,
    },
    /// End the thread.
    Close,
}

impl Job {
    /// Passes the result to the job's callback.
    pub(super) fn finish(self, result: &io::Result<()>) {
        match self {
            Self::Append { done, .. }
            | Self::Truncate { done, .. }
            | Self::Purge { done, .. }
            | Self::Vote { done, .. } => done(again(result)),
            Self::Close => {}
        }
    }
}

/// Copies a result by hand, because `io::Error` cannot be cloned.
fn again(result: &io::Result<()>) -> io::Result<()> {
    match result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    }
}

/// The state of the writer thread.
pub(super) struct Writer {
    files: Arc<Files>,
    spare: Spare,
    index: Arc<Mutex<Index>>,
    segment_bytes: u64,
    full_disk: FullDisk,
    /// Entries below this index are durable.
    durable: u64,
    /// The position in the last commit marker that was written.
    committed: Option<Position>,
    /// Bytes of the group that is being written.
    buffer: Vec<u8>,
    /// How many entries of that group have been put into the buffer.
    buffered: usize,
    /// The jobs that wait for free space.
    postponed: Vec<Job>,
    /// The segments that a purge has yet to remove.
    obsolete: Vec<u64>,
    /// The first error. After it the state of the file's pages is unknown, so no later write can be
    /// trusted.
    failed: Option<String>,
}

impl Writer {
    /// A writer for a log that has just been loaded.
    pub(super) fn new(
        files: Arc<Files>,
        spare: Spare,
        index: Arc<Mutex<Index>>,
        segment_bytes: u64,
        full_disk: FullDisk,
    ) -> Self {
        let (durable, committed) = {
            let index = index.lock();
            (index.last().map_or(0, |last| last.index + 1), index.committed)
        };
        Self {
            files,
            spare,
            index,
            segment_bytes,
            full_disk,
            durable,
            committed,
            buffer: Vec::new(),
            buffered: 0,
            postponed: Vec::new(),
            obsolete: Vec::new(),
            failed: None,
        }
    }

    /// Runs the pending jobs in order, until none is left or the disk is full.
    pub(super) fn step(&mut self, event: Event<Job>, waiting: &mpsc::Receiver<Job>) -> Next {
        let mut jobs = std::mem::take(&mut self.postponed);
        if let Event::Job(job) = event {
            jobs.push(job);
        }
        loop {
            jobs.extend(waiting.try_iter());
            let group = match jobs.first() {
                None => return Next::Job,
                Some(Job::Close) => return Next::Stop,
                Some(_) => group_length(&jobs),
            };
            let Some(result) = self.work(&jobs[..group]) else {
                self.postponed = jobs;
                return Next::JobOrAfter(RETRY_INTERVAL);
            };
            jobs.drain(..group).for_each(|job| job.finish(&result));
        }
    }

    /// Does one job, or a group of appends. Returns `None` if the disk is full; the next call then
    /// continues with the same jobs.
    fn work(&mut self, group: &[Job]) -> Option<io::Result<()>> {
        if let Some(failed) = &self.failed {
            return Some(Err(io::Error::other(failed.clone())));
        }
        let result = match group {
            [Job::Truncate { first, .. }] => self.truncate(*first),
            [Job::Purge { upto, .. }] => self.purge(*upto),
            [Job::Vote { vote, .. }] => self.vote(*vote),
            appends => self.append(appends),
        };
        // A truncation needs no space, and cannot be continued.
        if !matches!(group, [Job::Truncate { .. }]) && self.full_disk.postpones(&result) {
            return None;
        }
        if let Err(error) = &result {
            log::error!("the Raft log cannot be written: {error}");
            self.failed = Some(format!("the Raft log failed before: {error}"));
        }
        Some(result)
    }

    fn append(&mut self, group: &[Job]) -> io::Result<()> {
        let records = group.iter().flat_map(|job| match job {
            Job::Append { records, .. } => records.as_slice(),
            _ => &[],
        });
        self.full_disk.check()?;
        let last = records.clone().next_back().map(|record| record.position.index);
        for record in records.skip(self.buffered) {
            self.buffer_entry(record)?;
            self.buffered += 1;
        }
        self.flush()?;
        assert!(
            last.is_none_or(|last| last < self.durable),
            "entries must be synced before they are acknowledged"
        );
        self.buffered = 0;
        Ok(())
    }

    /// Adds an entry to the buffer, in a new segment if the newest is full.
    fn buffer_entry(&mut self, record: &Record) -> io::Result<()> {
        let index = record.position.index;
        assert!(index >= self.durable, "durable entry {index} must not be written again");
        let full = {
            let index = self.index.lock();
            let newest = index.segments.back().map(|segment| segment.bytes);
            newest.is_none_or(|bytes| bytes + self.buffer.len() as u64 >= self.segment_bytes)
        };
        if full {
            self.flush()?;
            self.begin_segment(index)?;
        }
        if self.buffer.is_empty() {
            self.buffer_committed();
        }
        let (start, length) = record::write_entry(&mut self.buffer, record, self.durable);
        let mut index = self.index.lock();
        let newest = index.segments.back_mut().expect("begun above");
        // The segment's length grows only with the flush: until then the entry is read from memory.
        newest.push(record.position, newest.bytes + start as u64, length);
        Ok(())
    }

    /// A commit marker precedes the entries of its write, so it may name only a durable entry.
    /// Otherwise a torn write could leave a marker without its entry, which prevents a restart.
    fn buffer_committed(&mut self) {
        let committed = self.index.lock().committed;
        if let Some(position) = committed
            && position.index < self.durable
            && committed != self.committed
        {
            record::write_committed(&mut self.buffer, position, self.durable);
            self.committed = committed;
        }
    }

    /// Makes the buffered entries durable.
    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let (name, offset) = {
            let index = self.index.lock();
            let newest = index.segments.back().expect("entries are in a segment");
            (segment_name(newest.first), newest.bytes)
        };
        self.files.write_at(&name, offset, &self.buffer)?;
        metrics::LOG_SYNCS.time(|| self.files.sync(&name))?;
        let mut index = self.index.lock();
        let newest = index.segments.back_mut().expect("still there");
        newest.bytes += self.buffer.len() as u64;
        let newest_bytes = newest.bytes;
        self.durable = newest.next();
        index.appended_bytes += self.buffer.len() as u64;
        index.shrink_cache();
        let is_half_full = newest_bytes >= self.segment_bytes / 2;
        drop(index);
        self.buffer.clear();
        if is_half_full {
            self.spare.want();
        }
        Ok(())
    }

    /// Starts a segment. Its header is made durable before any record is written.
    fn begin_segment(&self, first: u64) -> io::Result<()> {
        let previous_end = self.index.lock().segments.back().map(Segment::next);
        if let Some(end) = previous_end {
            assert_eq!(first, end, "segments must be consecutive");
            assert!(end <= self.durable, "the previous segment must be synced first");
        }
        let name = segment_name(first);
        self.spare.become_segment(&name)?;
        self.files.write_at(&name, 0, &record::segment_head(first))?;
        self.files.sync(&name)?;
        self.files.sync_dir()?;
        self.index.lock().segments.push_back(Segment::new(first));
        Ok(())
    }

    /// Removes whole segments first, newest first, so that a crash in between leaves no gap.
    fn truncate(&mut self, first: u64) -> io::Result<()> {
        assert!(self.buffer.is_empty(), "a truncation must not interrupt an append");
        let (removed, kept) = {
            let mut index = self.index.lock();
            let before: Vec<u64> = index.segments.iter().map(|segment| segment.first).collect();
            index.truncate(first);
            let kept = index.segments.back().map(|at| (segment_name(at.first), at.bytes));
            (before[index.segments.len()..].to_vec(), kept)
        };
        for segment in removed.iter().rev() {
            self.files.remove(&segment_name(*segment))?;
            self.files.sync_dir()?;
        }
        if let Some((name, bytes)) = kept {
            self.files.truncate(&name, bytes)?;
            self.files.sync(&name)?;
        }
        self.durable = self.durable.min(first);
        Ok(())
    }

    /// Makes the log's new start durable before it removes any segment.
    fn purge(&mut self, upto: Position) -> io::Result<()> {
        assert!(self.buffer.is_empty(), "a purge must not interrupt an append");
        let (vote, purged) = {
            let mut index = self.index.lock();
            self.obsolete.extend(index.purge(upto));
            (index.vote, index.purged)
        };
        vote::save(self.files.as_ref(), vote, purged)?;
        while let Some(first) = self.obsolete.first() {
            self.files.remove(&segment_name(*first))?;
            self.obsolete.remove(0);
        }
        self.durable = self.durable.max(upto.index + 1);
        Ok(())
    }

    fn vote(&self, vote: Vote) -> io::Result<()> {
        let purged = self.index.lock().purged;
        vote::save(self.files.as_ref(), Some(vote), purged)?;
        self.index.lock().vote = Some(vote);
        Ok(())
    }
}

/// Returns how many of the first jobs share one sync: a run of appends, or any other job alone.
fn group_length(jobs: &[Job]) -> usize {
    let mut bytes = 0;
    let appends = jobs.iter().take_while(|job| match job {
        Job::Append { records, .. } if bytes < GROUP_BYTES => {
            bytes += body_bytes(records);
            true
        }
        _ => false,
    });
    appends.count().max(1)
}

fn body_bytes(records: &[Record]) -> usize {
    records.iter().map(|record| record.body.len()).sum()
}

//! The block cache, which holds fetched blocks and tracks prefetches in flight.
//!
//! Two kinds of readers share the capacity. A sequential reader needs its prefetched blocks once,
//! and soon, because the kernel caches what it has read. A program that reads a database at random
//! needs the same few blocks repeatedly. New blocks therefore enter a FIFO queue. Prefetched blocks
//! stay there until a full queue's worth of newer blocks has arrived, regardless of earlier reads.
//! Blocks that have been read more than once by then move to a second, smaller queue, and stay
//! there as long as they are read in every round (Yang et al., "FIFO queues are all you need for
//! cache eviction", 2023).
//!
//! The unit of caching is the *run*: consecutive blocks of a shard that were fetched in one call. A
//! run is a single allocation, so the cache's accounting matches its memory use.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ShardIndex, StripeId};

/// The most blocks in a prefetched run: 4 MiB. A hard disk would seek between the parts of a
/// shard if they were requested separately.
const RUN_MAX: u32 = 1024;
/// If fewer than this many cached blocks lie between two missing ranges, they are fetched again
/// with those ranges, because an extra call would cost more.
const ISLAND: u32 = 16;
/// The memory overhead of a run, in addition to its blocks.
const RUN_BYTES: u64 = 256;

pub(crate) type Shard = (StripeId, ShardIndex);
type Key = (Shard, u32);

#[derive(Debug)]
pub(crate) struct Cache {
    /// The runs, keyed by their first block.
    runs: BTreeMap<Key, Run>,
    /// New runs, in order of arrival.
    recent: Queue,
    /// Runs that were read more than once.
    wanted: Queue,
    capacity: u64,
    /// The total number of bytes ever inserted.
    arrived: u64,
    /// Whether there has been a read since the last call to `rest`.
    is_used: bool,
}

#[derive(Debug)]
struct Run {
    blocks: u32,
    /// `None` while the run is being fetched.
    data: Option<Bytes>,
    /// The number of blocks read from the run since it entered its queue.
    read: u64,
    is_wanted: bool,
}

#[derive(Debug, Default)]
struct Queue {
    runs: VecDeque<Key>,
    bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Part {
    Here(Bytes),
    Coming,
    Missing(Range<u32>),
}

/// The cache space that is available to read-ahead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    /// The total number of bytes ever inserted, for all readers.
    pub(crate) arrived: u64,
    /// A block inserted now stays cached until this many more bytes have been inserted.
    pub(crate) bytes: u64,
}

impl Cache {
    /// Creates an empty cache that holds at most `capacity` bytes.
    pub(crate) fn new(capacity: u64) -> Self {
        let (recent, wanted) = Default::default();
        Self { runs: BTreeMap::new(), recent, wanted, capacity, arrived: 0, is_used: false }
    }

    pub(crate) fn capacity(&self) -> Capacity {
        Capacity { arrived: self.arrived, bytes: self.recent_capacity() }
    }

    pub(crate) fn parts(&self, shard: Shard, range: &Range<u32>) -> Vec<Part> {
        let mut parts = Vec::with_capacity(1);
        let mut at = range.start;
        while at < range.end {
            let end = match self.covering(shard, at) {
                Some((first, run)) => {
                    let end = (first + run.blocks).min(range.end);
                    parts.push(run.data.as_ref().map_or(Part::Coming, |data| {
                        Part::Here(data.slice(bytes(at - first)..bytes(end - first)))
                    }));
                    end
                }
                None => {
                    let end = self.next_run(shard, at).min(range.end);
                    parts.push(Part::Missing(at..end));
                    end
                }
            };
            at = end;
        }
        parts
    }

    pub(crate) fn read(&mut self, shard: Shard, range: &Range<u32>) {
        self.is_used = true;
        let first = self.covering(shard, range.start).map_or(range.start, |(first, _)| first);
        for ((_, first), run) in self.runs.range_mut((shard, first)..(shard, range.end)) {
            let read = (first + run.blocks).min(range.end) - range.start.max(*first);
            run.read += u64::from(read);
        }
    }

    /// Reserves the next blocks in a range that are neither cached nor being fetched. The caller
    /// must fetch them, and then call [`Self::arrived`] or [`Self::failed`].
    pub(crate) fn reserve(&mut self, shard: Shard, range: &Range<u32>) -> Option<Range<u32>> {
        let missing = |part| match part {
            Part::Missing(missing) => Some(missing),
            _ => None,
        };
        let mut missing = self.parts(shard, range).into_iter().filter_map(missing);
        let mut reserved = missing.next()?;
        let reaches = |from: u32| (from + RUN_MAX).min(range.end);
        for next in missing.take_while(|next| next.start < reaches(reserved.start)) {
            if next.start - reserved.end >= ISLAND || self.is_coming(shard, reserved.end) {
                break;
            }
            reserved.end = next.end;
        }
        reserved.end = reserved.end.min(reaches(reserved.start));
        let islands = self.runs.range((shard, reserved.start)..(shard, reserved.end));
        for island in islands.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.remove(island);
        }
        self.insert((shard, reserved.start), reserved.end - reserved.start, None);
        Some(reserved)
    }

    pub(crate) fn arrived(&mut self, shard: Shard, first: u32, data: Bytes) {
        let blocks = u32::try_from(data.len() / BLOCK as usize).expect("a shard is short");
        if let Some(run) = self.runs.get_mut(&(shard, first))
            && run.blocks == blocks
        {
            run.data = Some(data);
            return;
        }
        // Skip the insertion if another task has fetched some of these blocks in the meantime.
        if self.parts(shard, &(first..first + blocks)) == [Part::Missing(first..first + blocks)] {
            self.insert((shard, first), blocks, Some(data));
        }
    }

    /// Records that the fetch of the run reserved at `first` has failed.
    pub(crate) fn failed(&mut self, shard: Shard, first: u32) {
        if self.is_coming(shard, first) {
            self.remove((shard, first));
        }
    }

    /// Called periodically. If there has been no read since the last call, evicts all runs except
    /// those that were read more than once.
    pub(crate) fn rest(&mut self) {
        if !std::mem::take(&mut self.is_used) {
            for _ in 0..self.recent.runs.len() {
                self.advance(true);
            }
        }
    }

    fn insert(&mut self, key: Key, blocks: u32, data: Option<Bytes>) {
        let run = Run { blocks, data, read: 0, is_wanted: false };
        self.arrived += run.bytes();
        self.recent.push(key, &run);
        self.runs.insert(key, run);
        while self.recent.bytes + self.wanted.bytes > self.capacity {
            let is_recent = self.recent.bytes > self.recent_capacity();
            self.advance(is_recent || self.wanted.runs.is_empty());
        }
    }

    /// Evicts or requeues the run at the front of a queue. The queue must not be empty.
    fn advance(&mut self, is_recent: bool) {
        let queue = if is_recent { &mut self.recent } else { &mut self.wanted };
        let key = queue.runs.pop_front().expect("there is one");
        let run = self.runs.get_mut(&key).expect("each run in a queue is there");
        queue.bytes -= run.bytes();
        // The first pass over a new run does not count, because the reader that fetched it reads
        // all of it once.
        let is_used = if is_recent { run.read > u64::from(run.blocks) } else { run.read > 0 };
        if is_used {
            (run.read, run.is_wanted) = (0, true);
            self.wanted.push(key, run);
        } else {
            self.runs.remove(&key);
        }
    }

    fn remove(&mut self, key: Key) {
        if let Some(run) = self.runs.remove(&key) {
            let queue = if run.is_wanted { &mut self.wanted } else { &mut self.recent };
            queue.runs.retain(|other| *other != key);
            queue.bytes -= run.bytes();
        }
    }

    fn recent_capacity(&self) -> u64 {
        self.capacity / 3 * 2
    }

    /// Returns the run that contains `block`, with the number of the run's first block.
    fn covering(&self, shard: Shard, block: u32) -> Option<(u32, &Run)> {
        let ((_, first), run) = self.runs.range((shard, 0)..=(shard, block)).next_back()?;
        (block < first + run.blocks).then_some((*first, run))
    }

    /// Returns the first block of the next run after `block`.
    fn next_run(&self, shard: Shard, block: u32) -> u32 {
        let next = self.runs.range((shard, block)..=(shard, u32::MAX)).next();
        next.map_or(u32::MAX, |((_, first), _)| *first)
    }

    fn is_coming(&self, shard: Shard, block: u32) -> bool {
        self.covering(shard, block).is_some_and(|(_, run)| run.data.is_none())
    }
}

impl Run {
    fn bytes(&self) -> u64 {
        u64::from(self.blocks) * u64::from(BLOCK) + RUN_BYTES
    }
}

impl Queue {
    fn push(&mut self, key: Key, run: &Run) {
        self.runs.push_back(key);
        self.bytes += run.bytes();
    }
}

fn bytes(blocks: u32) -> usize {
    blocks as usize * BLOCK as usize
}

#[cfg(test)]
mod tests;

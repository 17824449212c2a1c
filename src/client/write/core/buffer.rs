//! The write buffer, which holds the dirty bytes of one file.
//!
//! Each byte that a program writes is copied once, from the kernel's request into a *run* of
//! consecutive file bytes. A run grows in place during sequential writes, and overwrites change it
//! in place. When a run is a whole stripe long, or the flusher decides that it is due, it is taken
//! from the buffer, frozen, erasure-coded into shards, put on servers and committed. Only then is
//! its memory freed. A run never changes after it has been taken. A later write to the same range
//! starts a new run, which hides the frozen run, which in turn hides the committed data.
//!
//! The buffer must also keep runs aligned. Extents begin on block boundaries of the file, so runs
//! do too. A write that begins or ends inside a block with existing content needs that content
//! first ([`WriteBuffer::missing`]). The caller reads it from the frozen runs and the extent map,
//! and supplies it with [`WriteBuffer::fill`]. A run ends on a block boundary, or where the file
//! ended when the run was written. In that case, the rest of the block reads as zeros.
//!
//! Runs are disjoint and at most a stripe long. Adjacent runs are not merged, because that would
//! copy data; packing joins them later. A thousand random writes of one block each thus become a
//! thousand small runs in one tree, and each costs the same.
//!
//! # Invariants
//!
//! * Every run begins on a block boundary, is not empty, and fits in a stripe.
//! * Runs do not overlap.
//! * The buffer's [`Weight`] is the sum of the weights of its runs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::run_buffer::RunBuffer;
use crate::content::layers::{Layers, Source};
use crate::content::{BLOCK64, block_start};
use okapifs_protocol::types::limits::{BLOCK, STRIPE_BYTES_MAX};
use okapifs_runtime::is_small;

const RUN_MAX: u64 = STRIPE_BYTES_MAX as u64;
static ZERO_BLOCK: [u8; BLOCK as usize] = [0; BLOCK as usize];

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) data: RunBuffer,
    pub(crate) born: Duration,
    /// The length at which the run fills a stripe.
    capacity: u64,
}

#[derive(Debug)]
pub struct WriteBuffer {
    runs: BTreeMap<u64, Run>,
    weight: Weight,
    /// The capacity of new runs, which is a multiple of the block size.
    pub(crate) stripe_bytes: u64,
    /// The start of the run in which the latest write began, until the file is closed.
    latest: Option<u64>,
}

/// An amount of dirty data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Weight {
    pub(crate) bytes: u64,
    /// The bytes in runs that a stream is still extending.
    pub(crate) growing: u64,
    /// The number of runs that fill a stripe.
    pub(crate) full: u64,
}

impl Run {
    fn copy_of(bytes: &[u8], born: Duration, capacity: u64) -> Self {
        let mut data = RunBuffer::default();
        data.append(bytes);
        Self { data, born, capacity }
    }

    fn length(&self) -> u64 {
        self.data.len() as u64
    }

    fn is_full(&self) -> bool {
        self.length() == self.capacity
    }

    fn weight(&self) -> Weight {
        Weight { bytes: self.length(), growing: 0, full: self.is_full().into() }
    }
}

impl Weight {
    /// Replaces one file's part of a sum.
    pub(crate) fn replace(&mut self, before: Self, now: Self) {
        self.remove(before);
        self.add(now);
    }

    fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.growing += other.growing;
        self.full += other.full;
    }

    fn remove(&mut self, other: Self) {
        assert!(
            self.bytes >= other.bytes && self.growing >= other.growing && self.full >= other.full,
            "the buffer's weight must include every run"
        );
        self.bytes -= other.bytes;
        self.growing -= other.growing;
        self.full -= other.full;
    }
}

impl Default for WriteBuffer {
    fn default() -> Self {
        let (runs, weight) = Default::default();
        Self { runs, weight, stripe_bytes: RUN_MAX, latest: None }
    }
}

impl WriteBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub(crate) fn weight(&self) -> Weight {
        let growing = self.growing().map_or(0, |run| run.end - run.start);
        Weight { growing, ..self.weight }
    }

    /// Returns the range of the run that was written last, if it is likely to fill a stripe.
    fn growing(&self) -> Option<Range<u64>> {
        let (&start, run) = self.runs.get_key_value(&self.latest?)?;
        (!is_small(run.length()) && !run.is_full()).then(|| start..start + run.length())
    }

    /// Returns true if a write at this offset begins in or right after the growing run.
    pub(crate) fn continues_stream(&self, offset: u64) -> bool {
        self.growing().is_some_and(|run| (run.start..=run.end).contains(&offset))
    }

    /// Records that no run will grow any more.
    pub(crate) fn finish(&mut self) {
        self.latest = None;
    }

    pub(crate) fn oldest(&self) -> Option<Duration> {
        self.runs.values().map(|run| run.born).min()
    }

    /// Returns the offsets of the blocks that must be filled before `range` can be written in a
    /// file of `size` bytes. These are the blocks, at most two, that the range covers only partly,
    /// that have content, and that are not buffered.
    pub(crate) fn missing(&self, range: &Range<u64>, size: u64) -> impl Iterator<Item = u64> {
        let head = block_start(range.start);
        let tail = block_start(range.end);
        let head_wanted = head < range.start && head < size && !self.holds(head);
        let tail_wanted = tail < range.end
            && range.end < size
            && !(tail == head && head_wanted)
            && !self.holds(tail);
        [head_wanted.then_some(head), tail_wanted.then_some(tail)].into_iter().flatten()
    }

    /// Supplies the content of a block that was [`Self::missing`]. `data` is a whole block, or as
    /// much of it as the file has. Does nothing if the block is already buffered.
    pub(crate) fn fill(&mut self, block: u64, data: &[u8], now: Duration) {
        assert_eq!(block % BLOCK64, 0, "a fill must begin on a block boundary");
        if !self.holds(block) {
            self.put(block, data, now);
        }
    }

    /// Writes `data` at `offset`. Nothing may be [`Self::missing`].
    pub fn write(&mut self, offset: u64, data: &[u8], now: Duration) {
        let block = block_start(offset);
        let filled = self.run_end(block).unwrap_or(block);
        if filled < offset {
            // The block is new, or was written only up to the former end of the file.
            let zeros = usize::try_from(offset - filled).expect("less than a block");
            self.put(filled, &ZERO_BLOCK[..zeros], now);
        }
        self.put(offset, data, now);
        // A write may spill into a new run. If that run counted as growing, such a stream would
        // never wait for the backlog.
        self.latest = self.run_before(offset + 1);
    }

    pub(crate) fn truncate(&mut self, size: u64) {
        for (_, run) in self.runs.split_off(&size) {
            self.weight.remove(run.weight());
        }
        if let Some((&start, run)) = self.runs.iter_mut().next_back()
            && start + run.length() > size
        {
            let before = run.weight();
            run.data.truncate(usize::try_from(size - start).expect("within a run"));
            self.weight.replace(before, run.weight());
        }
    }

    /// Removes the blocks in `range`, and returns them. Both ends must be multiples of the block
    /// size.
    pub(crate) fn punch(&mut self, range: &Range<u64>) -> Vec<(u64, Run)> {
        assert!(
            range.start.is_multiple_of(BLOCK64) && range.end.is_multiple_of(BLOCK64),
            "a hole must consist of whole blocks: {range:?}"
        );
        self.split_at(range.end);
        self.split_at(range.start);
        let starts: Vec<u64> = self.runs.range(range.clone()).map(|(&start, _)| start).collect();
        starts.into_iter().filter_map(|start| self.take(start)).collect()
    }

    /// Adds a run that overlaps no other.
    pub(super) fn insert(&mut self, start: u64, run: Run) {
        self.weight.add(run.weight());
        self.runs.insert(start, run);
    }

    /// Splits the run that crosses a block boundary, if one does.
    fn split_at(&mut self, offset: u64) {
        let Some((start, mut head)) = self.run_before(offset).and_then(|start| self.take(start))
        else {
            return;
        };
        if offset - start < head.length() {
            let kept = within(&(start..offset), start).end;
            self.insert(
                offset,
                Run::copy_of(&head.data.as_ref()[kept..], head.born, head.capacity),
            );
            // A truncated run keeps all its memory, so a short rest is copied instead.
            match kept < head.data.len() / 2 {
                true => head = Run::copy_of(&head.data.as_ref()[..kept], head.born, head.capacity),
                false => head.data.truncate(kept),
            }
        }
        self.insert(start, head);
    }

    pub(crate) fn take_full(&mut self) -> Option<(u64, Run)> {
        if self.weight.full == 0 {
            return None;
        }
        let start = self.runs.iter().find(|(_, run)| run.is_full())?.0;
        self.take(*start)
    }

    /// Takes the first run if it is at most `bytes` long. With `only_finished`, skips the growing
    /// run.
    pub(crate) fn take_first(&mut self, bytes: u64, only_finished: bool) -> Option<(u64, Run)> {
        let skipped = self.growing().filter(|_| only_finished).map(|run| run.start);
        let (&start, run) = self.runs.iter().find(|(start, _)| Some(**start) != skipped)?;
        (run.length() <= bytes).then(|| self.take(start)).flatten()
    }

    pub(crate) fn take_all(&mut self) -> Vec<(u64, Bytes)> {
        let bytes: u64 = self.runs.values().map(|run| run.length()).sum();
        assert_eq!(bytes, self.weight.bytes, "the buffer's weight must match its runs");
        self.weight = Weight::default();
        let runs = std::mem::take(&mut self.runs);
        runs.into_iter().map(|(start, run)| (start, Bytes::from_owner(run.data))).collect()
    }

    /// Returns the dirty pieces of a range, each with its offset and the age of its run.
    pub(crate) fn within(&self, range: Range<u64>) -> impl Iterator<Item = (u64, &[u8], Duration)> {
        let first = self.run_before(range.start).unwrap_or(range.start);
        self.runs.range(first..range.end).filter_map(move |(&start, run)| {
            let part = start.max(range.start)..range.end.min(start + run.length());
            (!part.is_empty())
                .then(|| (part.start, &run.data.as_ref()[within(&part, start)], run.born))
        })
    }

    /// Adds the dirty data to `layers`, above any layers that are added later.
    pub(crate) fn lay(&self, layers: &mut Layers) {
        let range = layers.range();
        let first = self.run_before(range.start).unwrap_or(range.start);
        for (&start, run) in self.runs.range(first..range.end) {
            layers.add(start..start + run.length(), |part| {
                Source::Bytes(Bytes::copy_from_slice(&run.data.as_ref()[within(part, start)]))
            });
        }
    }

    fn take(&mut self, start: u64) -> Option<(u64, Run)> {
        let run = self.runs.remove(&start)?;
        let length = run.length();
        assert!((1..=RUN_MAX).contains(&length), "a run must have data and fit in a stripe");
        assert!(self.runs.range(start..start + length).next().is_none(), "runs must not overlap");
        self.weight.remove(run.weight());
        Some((start, run))
    }

    /// Copies data into the runs. `offset` must be inside a run, at the end of a run, or at the
    /// start of a block.
    fn put(&mut self, mut offset: u64, mut data: &[u8], now: Duration) {
        while !data.is_empty() {
            let written = self.put_some(offset, data, now);
            offset += written as u64;
            data = &data[written..];
        }
    }

    fn put_some(&mut self, offset: u64, data: &[u8], now: Duration) -> usize {
        let next = self.runs.range(offset + 1..).next().map_or(u64::MAX, |(&start, _)| start);
        let free = usize::try_from(next - offset).unwrap_or(usize::MAX).min(data.len());
        let before = self.runs.range_mut(..=offset).next_back();
        if let Some((&start, run)) = before {
            let length = run.length();
            let at = offset - start;
            if at < length {
                let count = data.len().min(usize::try_from(length - at).expect("within a run"));
                let at = usize::try_from(at).expect("within a run");
                run.data.bytes_mut()[at..at + count].copy_from_slice(&data[..count]);
                run.born = run.born.min(now);
                return count;
            }
            if at == length && !run.is_full() {
                let count = free.min(usize::try_from(run.capacity - length).expect("within a run"));
                let before = run.weight();
                run.data.append(&data[..count]);
                // Replayed data may be older than the run that it joins.
                run.born = run.born.min(now);
                self.weight.replace(before, run.weight());
                return count;
            }
        }
        assert_eq!(offset % BLOCK64, 0, "a run must begin on a block boundary");
        let count = free.min(usize::try_from(self.stripe_bytes).expect("fits"));
        self.insert(offset, Run::copy_of(&data[..count], now, self.stripe_bytes));
        count
    }

    fn holds(&self, block: u64) -> bool {
        self.run_end(block).is_some()
    }

    /// Returns the end of the run that contains `offset`, limited to the end of that offset's
    /// block.
    fn run_end(&self, offset: u64) -> Option<u64> {
        let (&start, run) = self.runs.range(..=offset).next_back()?;
        let end = start + run.length();
        (offset < end).then(|| end.min(block_start(offset) + BLOCK64))
    }

    /// Returns the start of the last run that begins before `offset`.
    fn run_before(&self, offset: u64) -> Option<u64> {
        self.runs.range(..offset).next_back().map(|(&start, _)| start)
    }
}

/// Converts a file range to a range within the run that begins at `start`.
fn within(range: &Range<u64>, start: u64) -> Range<usize> {
    let at = |offset: u64| usize::try_from(offset - start).expect("within a run");
    at(range.start)..at(range.end)
}

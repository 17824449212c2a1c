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
use crate::client::core::layers::{Layers, Source};
use crate::client::core::{BLOCK64, block_start};
use crate::types::limits::{BLOCK, STRIPE_BYTES_MAX};

const RUN_MAX: u64 = STRIPE_BYTES_MAX as u64;
/// Runs shorter than this are small, and wait to be packed with others. Longer runs are likely to
/// fill a stripe.
const SMALL: u64 = 1 << 20;
static ZERO_BLOCK: [u8; BLOCK as usize] = [0; BLOCK as usize];

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) data: RunBuffer,
    pub(crate) born: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    runs: BTreeMap<u64, Run>,
    weight: Weight,
}

/// The amount of dirty data: all bytes, the bytes in small runs, and the number of runs that fill a
/// stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Weight {
    pub(crate) bytes: u64,
    pub(crate) small: u64,
    pub(crate) full: u64,
}

impl Run {
    fn copy_of(bytes: &[u8], born: Duration) -> Self {
        let mut data = RunBuffer::default();
        data.append(bytes);
        Self { data, born }
    }
}

impl Weight {
    fn of(length: u64) -> Self {
        Self {
            bytes: length,
            small: if length < SMALL { length } else { 0 },
            full: u64::from(length == RUN_MAX),
        }
    }

    fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.small += other.small;
        self.full += other.full;
    }

    fn remove(&mut self, other: Self) {
        assert!(
            self.bytes >= other.bytes && self.small >= other.small && self.full >= other.full,
            "the buffer's weight must include every run"
        );
        self.bytes -= other.bytes;
        self.small -= other.small;
        self.full -= other.full;
    }
}

impl WriteBuffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub(crate) fn weight(&self) -> Weight {
        self.weight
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
    pub(crate) fn write(&mut self, offset: u64, data: &[u8], now: Duration) {
        let block = block_start(offset);
        let filled = self.run_end(block).unwrap_or(block);
        if filled < offset {
            // The block is new, or was written only up to the former end of the file.
            let zeros = usize::try_from(offset - filled).expect("less than a block");
            self.put(filled, &ZERO_BLOCK[..zeros], now);
        }
        self.put(offset, data, now);
    }

    pub(crate) fn truncate(&mut self, size: u64) {
        for (_, run) in self.runs.split_off(&size) {
            self.weight.remove(Weight::of(run.data.len() as u64));
        }
        if let Some((&start, run)) = self.runs.iter_mut().next_back() {
            let length = run.data.len() as u64;
            if start + length > size {
                self.weight.remove(Weight::of(length));
                self.weight.add(Weight::of(size - start));
                run.data.truncate(usize::try_from(size - start).expect("within a run"));
            }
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
        self.weight.add(Weight::of(run.data.len() as u64));
        self.runs.insert(start, run);
    }

    /// Splits the run that crosses a block boundary, if one does.
    fn split_at(&mut self, offset: u64) {
        let Some((start, mut head)) = self.run_before(offset).and_then(|start| self.take(start))
        else {
            return;
        };
        if offset - start < head.data.len() as u64 {
            let kept = within(&(start..offset), start).end;
            self.insert(offset, Run::copy_of(&head.data.as_ref()[kept..], head.born));
            // A truncated run keeps all its memory, so a short rest is copied instead.
            match kept < head.data.len() / 2 {
                true => head = Run::copy_of(&head.data.as_ref()[..kept], head.born),
                false => head.data.truncate(kept),
            }
        }
        self.insert(start, head);
    }

    pub(crate) fn take_full(&mut self) -> Option<(u64, Run)> {
        if self.weight.full == 0 {
            return None;
        }
        let start = self.runs.iter().find(|(_, run)| run.data.len() as u64 == RUN_MAX)?.0;
        self.take(*start)
    }

    /// Takes the first run, or the first small one, if it is at most `bytes` long.
    pub(crate) fn take_first(&mut self, bytes: u64, only_small: bool) -> Option<(u64, Run)> {
        let length = |run: &Run| run.data.len() as u64;
        let (&start, run) = self.runs.iter().find(|(_, run)| !only_small || length(run) < SMALL)?;
        (length(run) <= bytes).then(|| self.take(start)).flatten()
    }

    pub(crate) fn take_all(&mut self) -> Vec<(u64, Bytes)> {
        let bytes: u64 = self.runs.values().map(|run| run.data.len() as u64).sum();
        assert_eq!(bytes, self.weight.bytes, "the buffer's weight must match its runs");
        self.weight = Weight::default();
        let runs = std::mem::take(&mut self.runs);
        runs.into_iter().map(|(start, run)| (start, Bytes::from_owner(run.data))).collect()
    }

    /// Returns the dirty pieces of a range, each with its offset and the age of its run.
    pub(crate) fn within(&self, range: Range<u64>) -> impl Iterator<Item = (u64, &[u8], Duration)> {
        let first = self.run_before(range.start).unwrap_or(range.start);
        self.runs.range(first..range.end).filter_map(move |(&start, run)| {
            let part = start.max(range.start)..range.end.min(start + run.data.len() as u64);
            (!part.is_empty())
                .then(|| (part.start, &run.data.as_ref()[within(&part, start)], run.born))
        })
    }

    /// Adds the dirty data to `layers`, above any layers that are added later.
    pub(crate) fn lay(&self, layers: &mut Layers) {
        let range = layers.range();
        let first = self.run_before(range.start).unwrap_or(range.start);
        for (&start, run) in self.runs.range(first..range.end) {
            layers.add(start..start + run.data.len() as u64, |part| {
                Source::Bytes(Bytes::copy_from_slice(&run.data.as_ref()[within(part, start)]))
            });
        }
    }

    fn take(&mut self, start: u64) -> Option<(u64, Run)> {
        let run = self.runs.remove(&start)?;
        let length = run.data.len() as u64;
        assert!((1..=RUN_MAX).contains(&length), "a run must have data and fit in a stripe");
        assert!(self.runs.range(start..start + length).next().is_none(), "runs must not overlap");
        self.weight.remove(Weight::of(length));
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
            let length = run.data.len() as u64;
            let at = offset - start;
            if at < length {
                let count = data.len().min(usize::try_from(length - at).expect("within a run"));
                let at = usize::try_from(at).expect("within a run");
                run.data.bytes_mut()[at..at + count].copy_from_slice(&data[..count]);
                run.born = run.born.min(now);
                return count;
            }
            if at == length && length < RUN_MAX {
                let count = free.min(usize::try_from(RUN_MAX - length).expect("within a run"));
                run.data.append(&data[..count]);
                // Replayed data may be older than the run that it joins.
                run.born = run.born.min(now);
                self.weight.remove(Weight::of(length));
                self.weight.add(Weight::of(length + count as u64));
                return count;
            }
        }
        assert_eq!(offset % BLOCK64, 0, "a run must begin on a block boundary");
        let count = free.min(usize::try_from(RUN_MAX).expect("fits"));
        self.insert(offset, Run::copy_of(&data[..count], now));
        count
    }

    fn holds(&self, block: u64) -> bool {
        self.run_end(block).is_some()
    }

    /// Returns the end of the run that contains `offset`, limited to the end of that offset's
    /// block.
    fn run_end(&self, offset: u64) -> Option<u64> {
        let (&start, run) = self.runs.range(..=offset).next_back()?;
        let end = start + run.data.len() as u64;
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

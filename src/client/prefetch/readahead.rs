//! The read-ahead policy: detects sequential reads (streams) and sizes the read-ahead window.
//!
//! A program that reads consecutive ranges will probably need the next one. The first such read
//! prefetches 256 KiB, and each further one doubles the window, up to four stripes. A seek resets
//! the window. The kernel splits a program's reads and passes the parts to several threads, so
//! reads that are slightly out of order also count as a stream.
//!
//! Prefetched data must still be cached when it is read, and all streams share the cache. The
//! streams are not counted. Instead, each stream measures how much all streams have fetched since
//! its own last fetch, which predicts how much will arrive before its new data is read. If that is
//! too much, the stream shrinks its window. Ten streams thus get a tenth of the cache each, and a
//! slow stream next to a fast one prefetches only as much as it can read in time.

use std::ops::Range;

use crate::client::read::core::cache::Capacity;

const WINDOW_MIN: u64 = 256 << 10;
const WINDOW_MAX: u64 = 32 << 20;
/// Streams with a large window fetch whole pieces of this size.
const PIECE: u64 = 1 << 20;
/// A read within this distance of the expected offset still belongs to the stream.
const REORDER_MAX: u64 = 2 << 20;

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The offset at which the next read is expected.
    next: u64,
    /// How far to read ahead, or 0 if the reads are not sequential.
    window: u64,
    /// Data up to this offset has been fetched or is being fetched.
    fetched: u64,
    /// The cache's total of inserted bytes, for all readers, at this stream's last fetch.
    arrived: u64,
}

impl ReadAhead {
    /// Records the start of a read and returns the range to prefetch. A read at offset 0 starts a
    /// stream.
    pub(crate) fn on_read(
        &mut self,
        range: &Range<u64>,
        size: u64,
        capacity: Capacity,
    ) -> Option<Range<u64>> {
        let stream =
            range.start <= self.next + REORDER_MAX && self.next <= range.start + REORDER_MAX;
        let begins = range.start == 0 || range.start == self.next;
        if !stream || (self.window == 0 && !begins) {
            *self = Self { next: range.end, fetched: range.end, ..Self::default() };
            return None;
        }
        self.next = self.next.max(range.end);
        self.fetched = self.fetched.max(range.end);
        let ahead = self.fetched - range.end.min(self.fetched);
        if self.window > 0 && ahead > self.window / 2 {
            return None;
        }
        self.window = self.window_for(capacity).clamp(WINDOW_MIN, WINDOW_MAX);
        self.arrived = self.arrived.max(capacity.arrived);
        let step = if self.window < 2 * PIECE { WINDOW_MIN } else { PIECE };
        let end = (range.end + self.window).next_multiple_of(step).min(size);
        let fetch = self.fetched..end;
        (!fetch.is_empty()).then(|| {
            self.fetched = end;
            fetch
        })
    }

    /// Returns the next window size. While a stream reads half a window, all streams together may
    /// fetch slightly less than half of the capacity.
    fn window_for(&self, capacity: Capacity) -> u64 {
        // Of two concurrent reads, the later one may bring an older value of `capacity`.
        let meanwhile = capacity.arrived.saturating_sub(self.arrived);
        if self.window == 0 || meanwhile <= capacity.bytes / 8 {
            self.window * 2
        } else if meanwhile <= capacity.bytes / 8 * 3 {
            self.window
        } else {
            self.window / 2
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: Capacity = Capacity { arrived: 0, bytes: 64 << 20 };

    #[test]
    fn a_stream_is_fetched_ahead_once_and_ever_further() {
        let (size, step) = (200u64 << 20, 128 << 10);
        let (mut ahead, mut fetched) = (ReadAhead::default(), 0);
        let mut longest = 0;
        for start in (0..size).step_by(step) {
            let read = start..start + step as u64;
            if let Some(fetch) = ahead.on_read(&read, size, ALONE) {
                assert!(fetch.start >= fetched.min(read.end) && fetch.end <= size);
                assert!(fetch.start == fetched.max(read.end), "nothing twice, nothing left out");
                longest = longest.max(fetch.end - read.end);
                fetched = fetch.end;
            }
        }
        assert_eq!(fetched, size);
        assert!(longest >= WINDOW_MAX / 2, "{longest}");
    }

    #[test]
    fn random_reads_fetch_nothing_ahead() {
        let mut ahead = ReadAhead::default();
        for at in [7u64, 3, 90, 41, 12, 66] {
            let start = at * (10 << 20);
            assert_eq!(ahead.on_read(&(start..start + 4096), 1 << 40, ALONE), None);
        }
    }

    #[test]
    fn two_reads_at_once_may_come_with_old_news() {
        let mut ahead = ReadAhead::default();
        for (start, arrived) in [(0u64, 5 << 20), (1 << 20, 4 << 20), (2 << 20, 6 << 20)] {
            let capacity = Capacity { arrived, ..ALONE };
            ahead.on_read(&(start..start + (1 << 20)), 1 << 40, capacity).expect("it is a stream");
        }
    }

    #[test]
    fn reads_out_of_order_are_still_a_stream() {
        let mut ahead = ReadAhead::default();
        let step = 128u64 << 10;
        let mut last = 0;
        for at in [1u64, 0, 3, 2, 5, 4, 7, 6, 9, 8] {
            let read = at * step..(at + 1) * step;
            last = ahead.on_read(&read, 1 << 40, ALONE).map_or(last, |fetch| fetch.end);
        }
        assert!(last > 1 << 20, "{last}");
    }
}

//! The read-ahead policy: detects sequential reads (streams) and sizes the read-ahead window.
//!
//! A program that reads consecutive ranges will probably need the next one. Prefetching begins
//! after 512 KiB, because many programs read only a file's header. The window then doubles up to
//! four stripes, and a seek resets it. The kernel splits a program's reads and passes the parts to
//! several threads, so reads that are slightly out of order also count as a stream.
//!
//! The window only says what is wanted. [`streams`](crate::read::streams) takes it piece by
//! piece, as fast as the link delivers.
//!
//! Prefetched data must still be cached when it is read, and all streams share the cache. The
//! streams are not counted. Instead, each stream measures how much all streams fetch while it
//! reads half a window, which predicts how much will arrive before its new data is read. If that is
//! too much, the stream shrinks its window. Ten streams thus get a tenth of the cache each, and a
//! slow stream next to a fast one prefetches only as much as it can read in time.

use std::ops::Range;

use crate::read::core::cache::Capacity;

/// Prefetching begins once a stream has read this much.
const STREAM_MIN: u64 = 512 << 10;
/// A shorter read counts as this long, because it costs a whole round trip too.
const READ_MIN: u64 = 128 << 10;
const WINDOW_FIRST: u64 = 1 << 20;
const WINDOW_MIN: u64 = 256 << 10;
const WINDOW_MAX: u64 = 32 << 20;
/// Streams with a large window fetch whole pieces of this size.
pub(crate) const PIECE_MAX: u64 = 4 << 20;
/// A read within this distance of the expected offset still belongs to the stream.
const REORDER_MAX: u64 = 2 << 20;

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The offset at which the next read is expected.
    next: u64,
    /// How much the stream has read, or 0 if the reads are not sequential.
    streamed: u64,
    /// How far to read ahead, or 0 until prefetching begins.
    window: u64,
    /// Data up to this offset has been fetched or is being fetched.
    fetched: u64,
    /// Data up to this offset should be fetched.
    wanted: u64,
    /// The window is resized when the reads reach this offset.
    resize_at: u64,
    /// The cache's total of inserted bytes, for all readers, at the last resizing.
    arrived: u64,
}

impl ReadAhead {
    /// Records the start of a read, which fetches its own range. A read at offset 0 starts a stream.
    pub(crate) fn on_read(&mut self, range: &Range<u64>, size: u64, capacity: Capacity) {
        let stream =
            range.start <= self.next + REORDER_MAX && self.next <= range.start + REORDER_MAX;
        let begins = range.start == 0 || range.start == self.next;
        if !stream || (self.streamed == 0 && !begins) {
            *self = Self { next: range.end, fetched: range.end, ..Self::default() };
            return;
        }
        self.next = self.next.max(range.end);
        self.fetched = self.fetched.max(range.end);
        let is_proven = self.streamed >= STREAM_MIN;
        self.streamed += READ_MIN.max(range.end - range.start);
        if !is_proven {
            return;
        }
        if range.end >= self.resize_at {
            let window = self.window_for(capacity).clamp(WINDOW_MIN, WINDOW_MAX);
            // Filling a larger window is no sign of other streams.
            self.arrived = capacity.arrived + window.saturating_sub(self.window);
            (self.window, self.resize_at) = (window, range.end + window / 2);
        }
        let step = (self.window / 2).clamp(WINDOW_MIN, PIECE_MAX);
        self.wanted = self.wanted.max((range.end + self.window + step / 2) / step * step).min(size);
    }

    /// Returns the end of the window.
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted
    }

    pub(crate) fn wants_more(&self) -> bool {
        self.fetched < self.wanted
    }

    /// Takes the next range to prefetch, which crosses no multiple of `bytes`.
    pub(crate) fn take(&mut self, bytes: u64) -> Option<Range<u64>> {
        let piece = self.fetched..(self.fetched + 1).next_multiple_of(bytes).min(self.wanted);
        self.wants_more().then(|| {
            self.fetched = piece.end;
            piece
        })
    }

    /// Undoes [`Self::take`] from this offset on.
    pub(crate) fn put_back(&mut self, offset: u64) {
        self.fetched = self.fetched.min(offset);
    }

    /// Returns the next window size. While a stream reads half a window, all streams together may
    /// fetch slightly less than half of the capacity.
    fn window_for(&self, capacity: Capacity) -> u64 {
        // Of two concurrent reads, the later one may bring an older value of `capacity`.
        let meanwhile = capacity.arrived.saturating_sub(self.arrived);
        if self.window == 0 {
            WINDOW_FIRST
        } else if meanwhile <= capacity.bytes / 16 * 3 {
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

    impl ReadAhead {
        /// Records a read, and takes everything that is wanted.
        pub(crate) fn read(
            &mut self,
            range: &Range<u64>,
            size: u64,
            capacity: Capacity,
        ) -> Option<Range<u64>> {
            self.on_read(range, size, capacity);
            self.take(1 << 40)
        }
    }

    #[test]
    fn a_header_starts_no_prefetch_and_a_seek_cancels_the_waiting_ones() {
        let mut ahead = ReadAhead::default();
        let mut wants_after = |start: u64, end: u64| {
            ahead.on_read(&(start << 10..end << 10), 1 << 40, ALONE);
            ahead.wants_more()
        };
        assert!(!wants_after(0, 64) && !wants_after(64, 192) && !wants_after(192, 512));
        assert!(wants_after(512, 1024));
        assert!(!wants_after(90_000, 90_004));
    }

    #[test]
    fn a_stream_is_fetched_ahead_once_and_ever_further() {
        let (size, step) = (200u64 << 20, 128 << 10);
        let (mut ahead, mut fetched) = (ReadAhead::default(), 0);
        let mut longest = 0;
        for start in (0..size).step_by(step) {
            let read = start..start + step as u64;
            if let Some(fetch) = ahead.read(&read, size, ALONE) {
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
            assert_eq!(ahead.read(&(start..start + 4096), 1 << 40, ALONE), None);
        }
    }

    #[test]
    fn two_reads_at_once_may_come_with_old_news() {
        let mut ahead = ReadAhead::default();
        ahead.on_read(&(0..1 << 20), 1 << 40, ALONE);
        for (start, arrived) in [(1u64 << 20, 5 << 20), (2 << 20, 4 << 20), (3 << 20, 6 << 20)] {
            let capacity = Capacity { arrived, ..ALONE };
            ahead.read(&(start..start + (1 << 20)), 1 << 40, capacity).expect("it is a stream");
        }
    }

    #[test]
    fn reads_out_of_order_are_still_a_stream() {
        let mut ahead = ReadAhead::default();
        let step = 128u64 << 10;
        let mut last = 0;
        for at in [1u64, 0, 3, 2, 5, 4, 7, 6, 9, 8] {
            let read = at * step..(at + 1) * step;
            last = ahead.read(&read, 1 << 40, ALONE).map_or(last, |fetch| fetch.end);
        }
        assert!(last > 1 << 20, "{last}");
    }
}

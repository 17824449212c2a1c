//! Remembers key ranges that are known to be empty, so that scans need not step over their
//! tombstones.
//!
//! fjall keeps a tombstone for each removed key for a while, and a scan has to step over all of
//! them. A bulk deletion works in portions, and scans for each portion from the same end, across
//! the tombstones of all earlier portions. So when a scan has passed removals
//! ([`WriteBuffer`](super::write_buffer::WriteBuffer) knows the latest), the range that it found
//! empty is recorded here. The next scan starts after that gap, or ends before it.
//!
//! **A gap is never stale.** A write into a gap ends the gap at that key. A gap is recorded only if
//! nothing was written since the scan's view of the state was taken, and likewise it is used only
//! for such a view.

use std::collections::BTreeMap;

use super::{Batch, Slice};

/// The maximum number of gaps. Beyond it all gaps are dropped, and scans rediscover those they
/// need.
const MOST: usize = 1024;

#[derive(Default)]
pub(super) struct EmptyRanges {
    /// Maps the start of each gap to its exclusive end. Gaps never overlap or touch.
    gaps: BTreeMap<Slice, Slice>,
    /// How many batches were written.
    written: u64,
}

impl EmptyRanges {
    /// Returns the current state's version, which is the number of batches written.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Advances the version, and shortens or removes the gaps into which `batch` writes.
    pub(super) fn write(&mut self, batch: &Batch) {
        self.written += 1;
        if self.gaps.is_empty() {
            return;
        }
        for (key, _) in batch.iter().filter(|(_, value)| value.is_some()) {
            if let Some((from, to)) = self.gaps.range_mut::<Slice, _>(..=key).next_back()
                && key < to
            {
                if from == key {
                    self.gaps.remove(key);
                } else {
                    to.clone_from(key);
                }
            }
        }
    }

    /// Records that `from..to` was empty at the version `written`, if that is still current.
    pub(super) fn note(&mut self, written: u64, mut from: Slice, mut to: Slice) {
        if written != self.written || from >= to {
            return;
        }
        // Merge all overlapping and adjacent gaps into the new one.
        while let Some((start, end)) = self.gaps.range::<Slice, _>(..=&to).next_back()
            && *end >= from
        {
            let start = start.clone();
            let end = self.gaps.remove(&start).expect("it was found there");
            (from, to) = (from.min(start), to.max(end));
        }
        if self.gaps.len() == MOST {
            self.gaps.clear();
        }
        self.gaps.insert(from, to);
    }

    /// Trims known gaps from both ends of `from..to`, for a scan of the version `written`.
    pub(super) fn narrow(&self, written: u64, from: &[u8], to: &[u8]) -> (Slice, Slice) {
        let (mut first, mut last) = (Slice::from(from), Slice::from(to));
        if written != self.written {
            return (first, last);
        }
        if let Some((_, end)) = self.gaps.range::<Slice, _>(..=&first).next_back()
            && *end > first
        {
            first.clone_from(end);
        }
        if let Some((start, end)) = self.gaps.range::<Slice, _>(..&last).next_back()
            && *end >= last
        {
            last.clone_from(start);
        }
        (first, last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> Slice {
        [number].into()
    }

    fn narrowed(gaps: &EmptyRanges, from: u8, to: u8) -> (u8, u8) {
        let (from, to) = gaps.narrow(gaps.written(), &[from], &[to]);
        (from[0], to[0])
    }

    fn write(gaps: &mut EmptyRanges, number: u8, value: Option<Slice>) {
        gaps.write(&[(key(number), value)].into());
    }

    #[test]
    fn a_scan_skips_empty_ranges_at_its_ends() {
        let mut gaps = EmptyRanges::default();
        gaps.note(0, key(10), key(20));
        gaps.note(0, key(40), key(50));
        assert_eq!(narrowed(&gaps, 10, 50), (20, 40));
        assert_eq!(narrowed(&gaps, 15, 45), (20, 40));
        assert_eq!(narrowed(&gaps, 5, 55), (5, 55), "there may be something before and behind");
        let (from, to) = narrowed(&gaps, 12, 18);
        assert!(from >= to, "nothing is left");
        gaps.note(0, key(20), key(41));
        assert_eq!(gaps.gaps, [(key(10), key(50))].into(), "they have become one");
    }

    #[test]
    fn a_key_written_into_an_empty_range_is_found() {
        let mut gaps = EmptyRanges::default();
        gaps.note(0, key(10), key(50));
        write(&mut gaps, 30, None);
        assert_eq!(narrowed(&gaps, 10, 60), (50, 60));
        write(&mut gaps, 30, Some(key(0)));
        assert_eq!(narrowed(&gaps, 10, 60), (30, 60));
        write(&mut gaps, 10, Some(key(0)));
        assert_eq!(narrowed(&gaps, 10, 60), (10, 60));
    }

    #[test]
    fn a_gap_counts_only_in_the_state_in_which_it_was_found() {
        let mut gaps = EmptyRanges::default();
        let before = gaps.written();
        write(&mut gaps, 30, Some(key(0)));
        gaps.note(before, key(10), key(50));
        assert_eq!(narrowed(&gaps, 10, 60), (10, 60), "something was written since");
        gaps.note(gaps.written(), key(10), key(30));
        assert_eq!(gaps.narrow(before, &[10], &[60]), (key(10), key(60)), "there was something");
    }

    #[test]
    fn they_do_not_fill_the_memory() {
        let mut gaps = EmptyRanges::default();
        for number in 0..3 * MOST as u32 {
            let [from, to] = [2 * number, 2 * number + 1].map(|at| at.to_be_bytes().into());
            gaps.note(0, from, to);
            assert!(gaps.gaps.len() <= MOST);
        }
    }
}

//! Inode numbers and stripe IDs that are leased in advance, so that neither a create nor a put has
//! to wait for a monitor to allocate one.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

#[derive(Debug)]
pub(crate) struct LeasedIds {
    ranges: VecDeque<Range<u64>>,
    low: u64,
    refilling: bool,
}

impl LeasedIds {
    /// Creates an empty pool that asks for a refill when fewer than `low` IDs are left.
    pub(crate) fn new(low: u64) -> Self {
        Self { ranges: VecDeque::new(), low, refilling: false }
    }

    pub(crate) fn take(&mut self) -> Option<u64> {
        let range = self.ranges.front_mut()?;
        let id = range.next();
        if range.is_empty() {
            self.ranges.pop_front();
        }
        id
    }

    pub(crate) fn peek(&self) -> Option<u64> {
        self.ranges.front().map(|range| range.start)
    }

    /// Returns true if the caller should lease a range now. It does not return true again until
    /// [`Self::refilled`] is called.
    pub(crate) fn wants_refill(&mut self) -> bool {
        let left: u64 = self.ranges.iter().map(|range| range.end - range.start).sum();
        let wants = !self.refilling && left < self.low;
        self.refilling |= wants;
        wants
    }

    /// Adds newly leased ranges, or none if the request failed. A large refill raises the low-water
    /// mark, so that a client that uses many IDs refills earlier.
    pub(crate) fn refilled(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        self.refilling = false;
        let ranges: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
        self.low =
            self.low.max(ranges.iter().map(|range| range.end - range.start).sum::<u64>() / 2);
        self.ranges.extend(ranges);
    }

    /// Drops all ranges after a change of session, because the old session's IDs must not be used.
    pub(crate) fn reset(&mut self) {
        self.ranges.clear();
        self.refilling = false;
    }
}

/// Stripe IDs that are in use and neither committed nor abandoned yet. The session's watermark
/// stays below them.
#[derive(Debug, Default)]
pub(crate) struct OpenStripes {
    open: BTreeSet<u64>,
    /// The highest ID for which a server may hold a shard that no file needs.
    garbage: Option<u64>,
}

impl OpenStripes {
    pub(crate) fn begin(&mut self, id: u64) {
        self.open.insert(id);
    }

    /// Records that an unneeded shard of this stripe may have been put on a server.
    pub(crate) fn mark_garbage(&mut self, id: u64) {
        self.garbage = self.garbage.max(Some(id));
    }

    /// Returns the watermark if it has passed all garbage and this has not been reported yet. The
    /// servers can then clean up.
    pub(crate) fn take_garbage(&mut self, next: Option<u64>) -> Option<u64> {
        let done_below = self.done_below(next);
        self.garbage.take_if(|garbage| *garbage < done_below).map(|_| done_below)
    }

    pub(crate) fn end(&mut self, id: u64) {
        self.open.remove(&id);
    }

    /// Returns the watermark: every lower ID has had its reply or was abandoned. `next` is the next
    /// unused ID, if one is leased.
    pub(crate) fn done_below(&self, next: Option<u64>) -> u64 {
        self.open.first().copied().into_iter().chain(next).min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_given_once_and_refilled_ahead() {
        let mut ids = LeasedIds::new(2);
        assert!(ids.wants_refill());
        assert!(!ids.wants_refill(), "one request at a time");
        assert_eq!(ids.take(), None);
        ids.refilled(Some(10..13));
        assert_eq!(ids.take(), Some(10));
        assert!(!ids.wants_refill());
        assert_eq!(ids.take(), Some(11));
        assert!(ids.wants_refill());
        ids.refilled(Some(20..22));
        assert_eq!(
            [ids.take(), ids.take(), ids.take(), ids.take()],
            [Some(12), Some(20), Some(21), None]
        );
    }

    #[test]
    fn the_watermark_stays_below_open_stripes() {
        let mut open = OpenStripes::default();
        assert_eq!(open.done_below(None), 0, "nothing known: nothing closes");
        assert_eq!(open.done_below(Some(7)), 7);
        open.begin(5);
        open.begin(6);
        assert_eq!(open.done_below(Some(7)), 5);
        open.end(5);
        assert_eq!(open.done_below(Some(7)), 6);
        open.mark_garbage(6);
        assert_eq!(open.take_garbage(Some(7)), None, "its fate is open");
        open.end(6);
        assert_eq!(open.take_garbage(Some(7)), Some(7));
        assert_eq!(open.take_garbage(Some(8)), None, "it was told");
    }
}

//! The queue of closed ranges of stripe ids that one server has yet to list.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

use okapifs_protocol::types::StripeId;
use okapifs_protocol::wire::servers::Listing;

#[derive(Debug, Default)]
pub(super) struct ClosedRanges {
    /// Maps the start of each range to its end. Ranges that touch are merged.
    waiting: BTreeMap<StripeId, StripeId>,
    /// The rest of the range that the server was last asked for.
    asked: Range<StripeId>,
}

impl ClosedRanges {
    pub(super) fn add(&mut self, ids: Listing) {
        let Listing { mut from, mut to } = ids;
        while let Some((&first, &end)) =
            self.waiting.range(..=to).next_back().filter(|(_, end)| **end >= from)
        {
            self.waiting.remove(&first);
            (from, to) = (from.min(first), to.max(end));
        }
        self.waiting.insert(from, to);
    }

    /// Returns the range to ask the server for. The ranges take turns, so one that is added again
    /// and again cannot block the others.
    pub(super) fn ask(&mut self) -> Option<Listing> {
        if self.asked.is_empty() {
            let higher = self.waiting.range((Excluded(self.asked.end), Unbounded));
            let (&from, &to) = higher.chain(&self.waiting).next()?;
            self.waiting.remove(&from);
            self.asked = from..to;
        }
        Some(Listing { from: self.asked.start, to: self.asked.end })
    }

    /// Records a listing. It does not count for a waiting range, because that range may still have
    /// been open when the leader compared the listing.
    pub(super) fn listed(&mut self, from: StripeId, to: StripeId) {
        if from == self.asked.start {
            self.asked.start = to;
        }
    }
}

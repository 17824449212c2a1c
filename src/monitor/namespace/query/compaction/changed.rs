//! A bounded set of the ranges of stripe IDs in which stripes have changed.
//!
//! A pass over all stripes of a large cluster takes most of an hour, but new work for the janitor
//! appears only where stripes are written or lose data. The set holds whole ranges, as sessions
//! lease them, so that a search also sees the small stripes with which a new one can be merged.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included};
use std::ops::{Range, RangeInclusive};

use super::super::super::keys;
use super::super::super::records::Stripe;
use super::super::super::txn::parse;
use crate::store::{Batch, StoreError};
use okapifs_protocol::types::limits::STRIPE_RANGE;
use okapifs_protocol::types::{OpSeq, StripeId};

/// Changes in further ranges are left to the pass over all stripes.
const RANGES_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(crate) struct ChangedStripes {
    /// The first ID of each range.
    starts: BTreeSet<u64>,
    /// The first and the last action that changed a stripe.
    actions: Option<RangeInclusive<OpSeq>>,
}

impl ChangedStripes {
    /// Adds the live stripes that a batch writes.
    pub(crate) fn note(&mut self, batch: &Batch) -> Result<(), StoreError> {
        let stripes = keys::all::<Stripe>();
        let (from, to) = (Included(&stripes.from[..]), Excluded(&stripes.to[..]));
        for (key, value) in batch.range::<[u8], _>((from, to)) {
            let Some(value) = value else { continue };
            let (id, stripe) = parse::<Stripe>(&(key.clone(), value.clone()))?;
            if stripe.is_live() {
                self.insert(id, stripe.birth);
            }
        }
        Ok(())
    }

    /// Adds a stripe that this action has changed.
    pub(crate) fn insert(&mut self, id: StripeId, action: OpSeq) {
        if self.starts.len() < RANGES_MAX {
            self.starts.insert(id.0 - id.0 % STRIPE_RANGE);
        }
        let (first, last) = self.actions().map_or((action, action), RangeInclusive::into_inner);
        self.actions = Some(first.min(action)..=last.max(action));
    }

    /// Returns the actions that made the changes, or `None` if no stripe has changed.
    pub(crate) fn actions(&self) -> Option<RangeInclusive<OpSeq>> {
        self.actions.clone()
    }

    /// Returns the ranges in ascending order, without the IDs below `from`.
    pub(super) fn ranges(&self, from: StripeId) -> impl Iterator<Item = Range<StripeId>> {
        let starts = self.starts.range(from.0 - from.0 % STRIPE_RANGE..);
        starts.map(move |start| StripeId(from.0.max(*start))..StripeId(start + STRIPE_RANGE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_set_is_bounded() {
        let mut changed = ChangedStripes::default();
        for number in 1..5_000 {
            changed.insert(StripeId(number * STRIPE_RANGE + 7), OpSeq(number));
        }
        assert_eq!(changed.ranges(StripeId(0)).count(), RANGES_MAX);
        assert_eq!(changed.actions(), Some(OpSeq(1)..=OpSeq(4_999)));
        let from = StripeId(2 * STRIPE_RANGE + 5);
        assert_eq!(changed.ranges(from).next(), Some(from..StripeId(3 * STRIPE_RANGE)));
    }
}

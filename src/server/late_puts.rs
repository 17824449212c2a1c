//! Notices shards that arrive after their range of stripe ids was closed.
//!
//! When a range closes, the server lists its shards in that range once, and the monitors name the
//! garbage among them. A put can finish after that listing: it may have waited in a socket or for
//! the disk, or its client may not know yet that its session has ended. Such a shard would stay until
//! the daily listing, so the server lists its stripe again.

use std::collections::{BTreeSet, VecDeque};

use crate::types::StripeId;
use crate::wire::servers::Listing;

/// How many closed ranges are remembered. A server is asked for at most one per heartbeat, so these
/// cover several lifetimes of a ticket.
const CLOSED_MAX: usize = 256;

#[derive(Default)]
pub(super) struct LatePuts {
    /// The oldest first.
    closed: VecDeque<Listing>,
    late: BTreeSet<StripeId>,
}

impl LatePuts {
    /// The monitors have asked for this listing. Any listing but the full one is a closed range.
    pub(super) fn asked_for(&mut self, ids: Listing) {
        if ids != Listing::ALL && !self.closed.contains(&ids) {
            if self.closed.len() == CLOSED_MAX {
                self.closed.pop_front();
            }
            self.closed.push_back(ids);
        }
    }

    /// A client's shard of this stripe has been stored.
    pub(super) fn stored(&mut self, stripe: StripeId) {
        if self.closed.iter().any(|ids| (ids.from..ids.to).contains(&stripe)) {
            self.late.insert(stripe);
        }
    }

    /// Returns a stripe that must be listed again.
    pub(super) fn take(&mut self) -> Option<Listing> {
        self.late.pop_first().map(|from| Listing { from, to: StripeId(from.0 + 1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_put_into_a_closed_range_is_listed_again() {
        let ids = |from, to| Listing { from: StripeId(from), to: StripeId(to) };
        let mut puts = LatePuts::default();
        puts.stored(StripeId(11));
        puts.asked_for(Listing::ALL);
        puts.asked_for(ids(10, 20));
        for stripe in [9, 12, 20] {
            puts.stored(StripeId(stripe));
        }
        assert_eq!([puts.take(), puts.take()], [Some(ids(12, 13)), None]);
    }
}

//! Makes sure that the server lists every shard at least once after a client has put it.
//!
//! The monitors recognize a stray shard only if it is listed after its range of stripe ids was
//! closed, so they ask for a listing when a range closes. A put can finish after that listing: it
//! may have waited in the network or for the disk, or its client may not know yet that its session
//! has ended. The server cannot tell that a put is late, because a request for a full listing does
//! not say which ranges are closed. So it remembers each put until a listing covers it, and
//! periodically lists the rest. It keeps them only in memory, because it lists everything at
//! startup.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use okapifs_protocol::types::StripeId;
use okapifs_protocol::wire::servers::Listing;
use okapifs_protocol::wire::shards::ShardId;

/// How often the server lists the shards that no listing has covered.
const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// The most stripe ids that one listing spans. A listing also includes older shards in its span.
const SPAN_MAX: u64 = 1024;

/// The shards that clients have put and that no listing has covered since.
#[derive(Default)]
pub(super) struct UnlistedPuts {
    this_round: BTreeSet<ShardId>,
    next_round: BTreeSet<ShardId>,
    next_round_at: Duration,
}

impl UnlistedPuts {
    pub(super) fn stored(&mut self, shard: ShardId) {
        self.next_round.insert(shard);
    }

    /// Makes these shards due at once. The monitors count them as lost until they are listed.
    pub(super) fn regained(&mut self, shards: Vec<ShardId>) {
        self.this_round.extend(shards);
    }

    /// Forgets the puts in this range. Call it before reading the range from the store.
    pub(super) fn cover(&mut self, shards: Range<ShardId>) {
        for round in [&mut self.this_round, &mut self.next_round] {
            round.extract_if(shards.clone(), |_| true).for_each(drop);
        }
    }

    /// Returns the stripes that the server should list now, if there are any.
    pub(super) fn due(&mut self, now: Duration) -> Option<Listing> {
        if self.this_round.is_empty() && now >= self.next_round_at {
            self.this_round.append(&mut self.next_round);
            self.next_round_at = now + ROUND_INTERVAL;
        }
        let from: StripeId = self.this_round.first()?.stripe;
        let near = self.this_round.iter().take_while(|shard| shard.stripe.0 - from.0 < SPAN_MAX);
        Some(Listing { from, to: StripeId(near.last()?.stripe.0 + 1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::shard;

    fn list(unlisted: &mut UnlistedPuts, now: Duration) -> Vec<(u64, u64)> {
        let mut listed = Vec::new();
        while let Some(ids) = unlisted.due(now) {
            unlisted.cover(ids.first()..ids.end());
            listed.push((ids.from.0, ids.to.0));
        }
        listed
    }

    #[test]
    fn only_a_put_that_no_listing_has_followed_is_listed_in_the_next_round() {
        let mut unlisted = UnlistedPuts::default();
        assert_eq!(list(&mut unlisted, Duration::ZERO), []);
        unlisted.stored(shard(11));
        unlisted.cover(Listing::ALL.first()..Listing::ALL.end());
        unlisted.stored(shard(12));
        assert_eq!(list(&mut unlisted, ROUND_INTERVAL / 2), []);
        assert_eq!(list(&mut unlisted, ROUND_INTERVAL), [(12, 13)]);
        assert_eq!(list(&mut unlisted, ROUND_INTERVAL * 2), []);
    }

    #[test]
    fn nearby_puts_share_a_listing() {
        let mut unlisted = UnlistedPuts::default();
        for stripe in (0..2000).step_by(2).chain([1 << 40]) {
            unlisted.stored(shard(stripe));
        }
        let expected = [(0, 1023), (1024, 1999), (1 << 40, (1 << 40) + 1)];
        assert_eq!(list(&mut unlisted, Duration::ZERO), expected);
    }
}

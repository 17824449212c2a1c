//! Tracks what the janitor's rewrites mean for free space: the bytes that they have just taken,
//! whether writers can expect space from them, and the re-encoding that waits for space.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::namespace::query::{Costs, Trade};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::timing::HEARTBEAT_INTERVAL;
use okapifs_protocol::types::{ServerId, StripeRecord, VolumeId};

/// Writers wait this long for a search to find work, and for each next stripe.
const PATIENCE: Duration = Duration::from_secs(15);
/// The time in which servers delete replaced shards and report that. Until then, a search may find
/// nothing only because the next portion does not fit yet.
const DELETION_TIME: Duration = Duration::from_secs(4);

/// Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Rewrites {
    /// The janitor's current portion, if it must cost no space.
    trade: Option<(VolumeId, Trade)>,
    /// The time, server and length of the shards that were stored most recently.
    stored: VecDeque<(Duration, ServerId, u64)>,
    /// For each volume, the latest time from which a search may find more to compact.
    expected: BTreeMap<VolumeId, Duration>,
    /// The start of the current pass, unless work under a budget has been found since.
    fruitless_since: Option<Duration>,
    /// The latest time at which there is known to have been no such work.
    exhausted_at: Duration,
    /// The growth of each volume's paused stripes in the current pass ...
    paused: BTreeMap<VolumeId, u64>,
    /// ... and in the last complete one.
    paused_before: BTreeMap<VolumeId, u64>,
}

impl Rewrites {
    /// Records that a volume has fallen below the floor, where more stripes are worth compacting.
    pub(super) fn expect_work(&mut self, volume: VolumeId, now: Duration) {
        self.expected.insert(volume, now);
    }

    pub(super) fn begin_pass(&mut self, now: Duration) {
        self.fruitless_since = Some(now);
        self.paused.clear();
    }

    /// Records a search, and the volume of the portion that it has found.
    pub(super) fn searched(&mut self, found: Option<VolumeId>, costs: &Costs, is_pass: bool) {
        self.trade = found.zip(costs.trade);
        self.fruitless_since.take_if(|_| costs.trade.is_some());
        for one in costs.paused.iter().filter(|_| is_pass) {
            *self.paused.entry(one.volume).or_default() += one.growth;
        }
    }

    pub(super) fn end_pass(&mut self) {
        self.exhausted_at = self.fruitless_since.unwrap_or(self.exhausted_at);
        self.paused_before = std::mem::take(&mut self.paused);
    }

    /// Records that nothing has changed since a pass that found no work.
    pub(super) fn still_tidy(&mut self, now: Duration) {
        self.exhausted_at = now;
    }

    /// Accounts for a janitor's new stripe. Returns false if it is too narrow for its budget,
    /// because a server has refused its shard, or because an older janitor avoids full servers.
    pub(crate) fn admit(&mut self, stripe: &StripeRecord, now: Duration) -> bool {
        let width = stripe.width;
        let bytes = u64::from(width.shard_bytes(stripe.length));
        self.stored.retain(|(then, ..)| now < *then + HEARTBEAT_INTERVAL);
        self.stored.extend(stripe.shards.iter().map(|place| (now, place.server, bytes)));
        let Some((volume, trade)) = self.trade else { return true };
        if trade.gains(width) {
            self.expected.insert(volume, now + DELETION_TIME);
        }
        // The last few blocks of a portion cannot fill a wider stripe.
        trade.growth(width) == 0 || stripe.content_bytes() <= u32::from(width.data) * BLOCK
    }

    /// Returns the bytes that each server may have stored since its last heartbeat.
    pub(crate) fn unreported(&self, now: Duration) -> BTreeMap<ServerId, u64> {
        let mut sums = BTreeMap::new();
        for (_, server, bytes) in self.stored.iter().filter(|it| now < it.0 + HEARTBEAT_INTERVAL) {
            *sums.entry(*server).or_default() += bytes;
        }
        sums
    }

    /// Returns true if a volume's compaction advances, or if the search has yet to see the data
    /// that died at `freed_at`.
    pub(super) fn may_free(&self, volume: VolumeId, freed_at: Duration, now: Duration) -> bool {
        let since = self.expected.get(&volume).map_or(freed_at, |at| freed_at.max(*at));
        self.exhausted_at < since && now < since + PATIENCE
    }

    /// Returns the raw bytes by which a volume would grow, if its re-encoding is paused.
    pub(super) fn paused(&self, volume: VolumeId) -> Option<u64> {
        self.paused.get(&volume).max(self.paused_before.get(&volume)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{Codec, ShardHash, ShardPlace, StripeId, Width};
    use okapifs_runtime::fixtures::at;

    const ROOT: VolumeId = VolumeId::ROOT;

    fn stripe(data: u8, length: u32) -> StripeRecord {
        let place = |id| ShardPlace { server: ServerId(id), hash: ShardHash::default() };
        let (width, shards) = (Width { data, parity: 1 }, (0..=data.into()).map(place).collect());
        StripeRecord { id: StripeId(1), width, codec: Codec::ReedSolomon, length, shards }
    }

    /// Returns the state after a search has found 2+1 stripes of which a fifth is dead.
    fn compacting() -> Rewrites {
        let (mut rewrites, trade) = (Rewrites::default(), Some(Trade { live: 800, freed: 1500 }));
        rewrites.begin_pass(at(101));
        rewrites.searched(Some(ROOT), &Costs { trade, ..Costs::default() }, true);
        rewrites
    }

    #[test]
    fn a_stripe_that_turns_out_too_narrow_is_refused() {
        let mut rewrites = compacting();
        assert!(!rewrites.admit(&stripe(1, 2 << 20), at(102)));
        assert!(rewrites.admit(&stripe(2, 2 << 20), at(102)));
        assert_eq!(rewrites.unreported(at(102))[&ServerId(0)], 3 << 20);
        assert!(rewrites.unreported(at(103)).is_empty());
        assert!(rewrites.admit(&stripe(1, BLOCK), at(103)));
    }

    #[test]
    fn writers_wait_only_while_compaction_advances_or_may_begin() {
        let mut rewrites = compacting();
        let may_free = |rewrites: &Rewrites, now| rewrites.may_free(ROOT, at(100), at(now));
        rewrites.end_pass();
        assert!(may_free(&rewrites, 102));
        assert!(!may_free(&rewrites, 115), "the janitor is stuck");
        rewrites.admit(&stripe(2, 1 << 20), at(120));
        for (now, is_expected) in [(121, true), (124, false)] {
            rewrites.begin_pass(at(now));
            rewrites.end_pass();
            assert_eq!(may_free(&rewrites, now), is_expected);
        }
    }
}

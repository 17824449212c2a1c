//! Limits the rewrites of a volume whose free space is below the floor.
//!
//! Such a rewrite must free at least as many raw bytes as it writes. That depends on the new
//! stripe's width: copies of a 2+1 stripe are larger than the stripe, even if a fifth of it is
//! dead. Compaction may use the servers' rebuild reserve, because it could not start otherwise.

use std::collections::BTreeSet;
use std::sync::Arc;

use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ServerId, StripeRecord, VolumeEntry, Width};
use okapifs_protocol::wire::compaction::is_worth_the_reserve;

/// A shard's head and authentication tags add about one block, and a byte for this many bytes.
const OVERHEAD_PART: u64 = 64;

/// The servers' space for the rewrites of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Budget {
    /// The free bytes of the emptiest writable server in each domain, including its reserve.
    pub(crate) free: Arc<[u64]>,
    /// The servers on which a deleted shard makes space for this volume now.
    pub(crate) freeing: Arc<BTreeSet<ServerId>>,
}

/// The bytes that a rewrite moves, and those that it frees in return.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Trade {
    /// The bytes of user data.
    pub(crate) live: u64,
    /// The raw bytes of the old shards.
    pub(crate) freed: u64,
}

impl Trade {
    /// Describes the rewrite of a stripe. Only shards on servers that satisfy `frees` count.
    pub(super) fn of(stripe: &StripeRecord, live: u64, frees: impl Fn(ServerId) -> bool) -> Self {
        let length = u64::from(stripe.content_bytes());
        let shards = stripe.shards.iter().filter(|place| frees(place.server)).count() as u64;
        Self { live: live.min(length), freed: (length * shards).div_ceil(stripe.width.data.into()) }
    }

    /// Returns the raw bytes that the rewrite takes for good, if it gets this width.
    pub(crate) fn growth(self, width: Width) -> u64 {
        self.written(width).saturating_sub(self.freed)
    }

    /// Returns true if the rewrite frees more than it writes at this width.
    pub(crate) fn gains(self, width: Width) -> bool {
        self.written(width) < self.freed
    }

    fn written(self, width: Width) -> u64 {
        (self.live * width.total() as u64).div_ceil(width.data.into())
    }
}

impl Budget {
    /// Returns the width at which a stripe can be compacted, if that is worthwhile and fits. The
    /// janitor takes from the reserve only to keep a stripe's width, so a wider one is not assumed.
    pub(super) fn compaction_width(
        &self,
        volume: &VolumeEntry,
        stripe: &StripeRecord,
        trade: Trade,
    ) -> Option<Width> {
        let Width { data, parity } =
            volume.stripe_width(self.free.len(), stripe.content_bytes())?;
        let mut widths = (1..=data.min(stripe.width.data)).rev().map(|data| Width { data, parity });
        let width = widths.find(|width| self.fits(*width, trade.live))?;
        (is_worth_the_reserve(stripe, trade.live, volume) && trade.gains(width)).then_some(width)
    }

    /// Returns true if this much user data fits at this width.
    pub(super) fn fits(&self, width: Width, bytes: u64) -> bool {
        let share = bytes.div_ceil(width.data.into());
        let needed = share + share / OVERHEAD_PART + 2 * u64::from(BLOCK);
        self.free.iter().filter(|free| **free >= needed).count() >= width.total()
    }
}

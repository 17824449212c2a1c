//! Decides from a stripe's record whether to rewrite it, and whether there is space for that.

use super::windows::may_be_fragmented;
use super::{Bad, Outlook, Scope, Trade, Why, parity_to_keep};
use crate::namespace::records::{Stripe, StripeState};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{OpSeq, ServerId, StorageClass, VolumeEntry, Width, scale};

/// A stripe shorter than this is never worn, because emptying it alone would free too little.
const WORN_MIN: u64 = 256 << 10;
/// A stripe is small if it is shorter than this ...
const SMALL: u64 = 2 << 20;
/// ... and has data from at most this many windows. To empty it, the leader reads the map of each.
const SMALL_REFERENCES: u32 = 64;

pub(super) enum Verdict {
    Rewrite(Bad),
    /// The stripe needs re-encoding, which lacks space. It would grow by this many raw bytes.
    Paused(u64),
}

/// A live stripe and its circumstances.
struct Case<'a> {
    stripe: &'a Stripe,
    volume: &'a VolumeEntry,
    outlook: &'a Outlook,
    scope: &'a Scope,
    has_old_key: bool,
    is_worn: bool,
    is_small: bool,
    is_scattered: bool,
}

/// Returns `None` if the stripe can stay as it is. `key` is the birth of its volume's newest key.
pub(super) fn examine(
    stripe: &Stripe,
    outlook: &Outlook,
    scope: &Scope,
    key: Option<OpSeq>,
) -> Option<Verdict> {
    let StripeState::Live { parts, bytes, references } = stripe.state else { return None };
    let (volume, record) = (outlook.volume(stripe.volume)?, &stripe.record);
    let (budget, length) = (scope.budgets.get(&volume.id), record.content_bytes());
    let is_cramped = budget.is_some() || scope.cramped.contains(&volume.id);
    // Clones count in full, as they do in a portion. Otherwise a portion might hold only one small
    // stripe, which would be rewritten forever.
    let weight = bytes.max(u64::from(parts) * u64::from(BLOCK)).max(length.into());
    let one_block_each = u64::from(references) * u64::from(BLOCK);
    let case = Case {
        stripe,
        volume,
        outlook,
        scope,
        has_old_key: record.codec.seal().map(|seal| seal.key.birth) != key,
        is_worn: u64::from(length) >= scale::bytes(WORN_MIN)
            && 2 * bytes.max(one_block_each) < u64::from(length),
        is_small: weight < scale::bytes(SMALL) && references <= SMALL_REFERENCES,
        // Long extents of other files can hide short ones in a stripe's sums. There are few changed
        // stripes, so their references are read in any case.
        is_scattered: (may_be_fragmented(parts, bytes) || (scope.changed.is_some() && parts > 0))
            && stripe.birth >= scope.open_from
            && !is_cramped,
    };
    // On average, half of a file's last block is padding.
    let live = (bytes + one_block_each / 2).max(one_block_each);
    let trade = Trade::of(record, live, |id| budget.is_none_or(|it| it.freeing.contains(&id)));
    let domains = outlook.domains.get(&volume.class).copied().unwrap_or(0);
    let compaction = budget
        .and_then(|budget| budget.compaction_width(volume, record, trade))
        .filter(|width| !outlook.only_at_risk && width.parity >= case.parity_min());
    let has_space = |&(why, width): &(Why, Width)| match (why, budget) {
        (Why::OldKey | Why::Worn, Some(_)) => false,
        (_, Some(_)) => trade.growth(width) == 0,
        // No command has announced this growth, so it must not cost any history.
        (Why::OldKey | Why::Worn, None) => !is_cramped || trade.growth(width) == 0,
        (_, None) => true,
    };
    let chosen = compaction.map(|width| (Why::Reclaimable, width));
    let Some((why, width)) = chosen.or_else(|| case.reason(domains).filter(has_space)) else {
        let writable = is_cramped.then(|| budget.map_or(domains, |budget| budget.free.len()))?;
        let (why, width) = case.reason(writable)?;
        let growth = trade.growth(width);
        let is_awaited =
            matches!((why, growth), (Why::AtRisk | Why::OldKey, _) | (Why::Misshapen, 1..));
        return is_awaited.then_some(Verdict::Paused(growth));
    };
    Some(Verdict::Rewrite(Bad {
        id: record.id,
        why,
        volume: volume.id,
        length,
        bytes,
        references,
        is_fast: case.servers().all(|server| case.is_fast(server)),
        is_scattered: case.is_scattered,
        reduced_parity: (width.parity < volume.width.parity).then_some(width.parity),
        width,
        trade,
    }))
}

impl Case<'_> {
    /// Returns the reason to rewrite the stripe into this many domains, and its new width.
    fn reason(&self, domains: usize) -> Option<(Why, Width)> {
        let record = &self.stripe.record;
        let (is, now) = (record.width, self.volume.stripe_width(domains, record.content_bytes())?);
        let keeps_width = now.parity >= is.parity && now.data >= is.data;
        let why = if now.parity > is.parity {
            Why::AtRisk
        } else if self.outlook.only_at_risk || now.parity < self.parity_min() {
            return None;
        } else if self.is_misshapen(now) {
            Why::Misshapen
        } else if self.has_old_key {
            Why::OldKey
        } else if self.is_worn {
            Why::Worn
        } else if self.is_small && keeps_width && self.stripe.birth <= self.outlook.quiet {
            Why::Small
        } else if self.is_scattered {
            Why::Scattered
        } else {
            return None;
        };
        Some((why, now))
    }

    fn is_misshapen(&self, now: Width) -> bool {
        let is = self.stripe.record.width;
        let at_best = self.volume.stripe_width(usize::MAX, self.stripe.record.content_bytes());
        let is_better = Some(now) == at_best || (now.parity == is.parity && now.data > is.data);
        // A stripe with a fast shard is widened after it has moved down. One that is too wide
        // cannot wait, because its shards may have nowhere to move.
        let can_wait = self.servers().any(|it| self.is_fast(it)) && is.total() <= now.total();
        let is_misplaced = self.servers().any(|it| self.is_foreign(it) && !self.is_fast(it));
        is_misplaced || (now != is && is_better && !can_wait && !self.crowds_out(now))
    }

    /// Returns true if widening could fill a domain that a volume with more parity depends on.
    fn crowds_out(&self, now: Width) -> bool {
        let own = self.volume.room_kind();
        now.total() > self.stripe.record.width.total()
            && self.scope.bottlenecks.iter().any(|(kind, servers)| {
                kind.class.overlaps(own.class)
                    && kind.copies > own.copies
                    && self.servers().all(|server| !servers.contains(&server))
            })
    }

    fn parity_min(&self) -> u8 {
        self.stripe.record.width.parity.min(parity_to_keep(self.volume, self.outlook.lenders.len()))
    }

    fn servers(&self) -> impl Iterator<Item = ServerId> {
        self.stripe.record.shards.iter().map(|place| place.server)
    }

    fn is_foreign(&self, server: ServerId) -> bool {
        match self.volume.class {
            StorageClass::LENT => !self.outlook.lenders.contains(&server),
            wanted => self.outlook.classes.get(&server).is_some_and(|class| !wanted.takes(*class)),
        }
    }

    fn is_fast(&self, server: ServerId) -> bool {
        self.volume.class == StorageClass::NONE
            && self.outlook.classes.get(&server) == Some(&StorageClass::FAST)
    }
}

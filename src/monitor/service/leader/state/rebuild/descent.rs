//! Decides which shards move down from a fast server to the main servers. This is a partial drain.
//!
//! ```text
//!          80 % full, or 75 % of its limit on packs
//!   idle ───────────────────────────────────────────▶ walks its shards, oldest first
//!     ▲ ◀─────────────────────────────────────────────────┘│   70 %, and 65 % of that limit
//!     └─────────────────── paused ◀────────────────────────┘   a whole walk has moved nothing
//! ```
//!
//! Each fast server has its own cursor and its own share of the orders, because a pass of the
//! [`plan`](super::plan) can take days. A shard counts as gone from the moment of its order,
//! because the server reports the free space only when it has deleted its copy.

use std::collections::BTreeMap;
use std::time::Duration;

use super::budget::{Budget, Demand};
use super::{BYTES_EACH, LOOKED_AT_MAX, ORDERS_EACH, room_kept};
use crate::namespace::query::Walk;
use crate::service::leader::state::servers::Host;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ServerId, StripeId, StripeRecord, scale};
use okapifs_protocol::wire::servers::Usage;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::is_small;

/// The percentages at which moving begins and ends: of the capacity, and of the limit on packs.
const SPACE_MARKS: [u64; 2] = [80, 70];
const PACK_MARKS: [u64; 2] = [75, 65];
/// The pause after a walk that found no destination for any shard.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The pause after a walk that found nothing to move, for example because the rest is garbage.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A moved shard whose old copy is still there after this time counts as used space again.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Moving waits while a server has this many old copies to delete.
const LEAVING_MAX: usize = 16_384;

/// Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Descent {
    servers: BTreeMap<ServerId, Fast>,
    /// The server that had the last turn.
    last: Option<ServerId>,
    /// The revision of the servers, and those that have space. A change ends all pauses.
    destinations: (u64, Vec<ServerId>),
}

#[derive(Debug, Default)]
struct Fast {
    space: Gauge,
    packs: Gauge,
    cursor: StripeId,
    /// Whether this walk has ordered a move.
    has_moved: bool,
    is_stuck: bool,
    /// The pause ends at this time, or when new shards bring the server to this usage.
    pause: (Duration, u64),
    leaving: BTreeMap<ShardId, Leaving>,
}

#[derive(Debug, Default)]
struct Gauge {
    reported: Usage,
    leaving_bytes: u64,
    /// The usage has reached the upper mark, and has not fallen to the lower one since.
    is_high: bool,
}

#[derive(Debug)]
struct Leaving {
    bytes: u64,
    /// When the main server had its copy.
    copied: Option<Duration>,
}

/// The next search for shards that should move down.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Search {
    pub(crate) server: ServerId,
    pub(crate) walk: Walk,
    only_packed: bool,
}

impl Search {
    pub(crate) fn wants(&self, stripe: &StripeRecord) -> bool {
        !self.only_packed || is_small(image_bytes(stripe))
    }
}

impl Descent {
    /// Handles a fast server's heartbeat, whose usage no longer includes the `deleted` shards.
    pub(crate) fn heard(&mut self, server: ServerId, packs: Usage, deleted: &[ShardId]) {
        let fast = self.servers.entry(server).or_default();
        fast.packs.reported = packs;
        for shard in deleted {
            fast.leaving.remove(shard);
        }
    }

    /// Returns the search of the next fast server that is too full. `revision` rises when the
    /// servers change, and `is_ordered` says whether a shard's order still stands.
    pub(super) fn next(
        &mut self,
        hosts: &[Host],
        budget: &Budget<'_>,
        revision: u64,
        now: Duration,
        is_ordered: impl Fn(ShardId) -> bool,
    ) -> Option<Search> {
        let demand = Demand { from: Some(*self.servers.keys().next()?), bytes: room_kept() };
        let with_space = destinations(hosts, budget, demand).map(|host| host.entry.id);
        let destinations = (revision, with_space.collect());
        if std::mem::replace(&mut self.destinations, destinations) != self.destinations {
            self.servers.values_mut().for_each(|fast| fast.pause = Default::default());
        }
        let (earlier, later) =
            hosts.split_at(hosts.partition_point(|it| Some(it.entry.id) <= self.last));
        // A server that deletes nothing would never get emptier.
        for host in later.iter().chain(earlier).filter(|host| host.takes_data && host.deletes) {
            let Some(fast) = self.servers.get_mut(&host.entry.id) else { continue };
            fast.leaving.retain(|shard, it| {
                it.copied.map_or_else(|| is_ordered(*shard), |at| now < at + DELETION_TIMEOUT)
            });
            if let Some(walk) = fast.next_walk(host.usage, now) {
                self.last = Some(host.entry.id);
                return Some(Search {
                    server: host.entry.id,
                    walk,
                    only_packed: !fast.space.is_high,
                });
            }
        }
        None
    }

    /// Returns true if a shard that the search has found should still move.
    pub(super) fn wants(&self, server: ServerId, shard: ShardId, stripe: &StripeRecord) -> bool {
        self.servers.get(&server).is_some_and(|fast| {
            !fast.leaving.contains_key(&shard)
                && (fast.space.is_high || fast.packs.is_high && is_small(image_bytes(stripe)))
        })
    }

    pub(super) fn ordered(&mut self, server: ServerId, shard: ShardId, stripe: &StripeRecord) {
        let (fast, bytes) = (self.servers.entry(server).or_default(), image_bytes(stripe));
        fast.leaving.insert(shard, Leaving { bytes, copied: None });
        fast.has_moved = true;
        fast.space.count(fast.space.leaving_bytes + bytes, SPACE_MARKS);
        if is_small(bytes) {
            fast.packs.count(fast.packs.leaving_bytes + bytes, PACK_MARKS);
        }
    }

    /// Records that no main server can take one of this server's shards.
    pub(super) fn mark_stuck(&mut self, server: ServerId) {
        self.servers.entry(server).or_default().is_stuck = true;
    }

    /// Moves the cursor to `rest`, or ends the walk.
    pub(super) fn advance(&mut self, server: ServerId, rest: Option<StripeId>, now: Duration) {
        let fast = self.servers.entry(server).or_default();
        if rest.is_none() && !fast.has_moved {
            let Usage { used_bytes, capacity_bytes } = fast.space.reported;
            let growth = capacity_bytes.min(fast.packs.reported.capacity_bytes) / 50;
            fast.pause = (
                now + if fast.is_stuck { scale::time(STUCK_TIMEOUT) } else { RETRY_DELAY },
                used_bytes + growth,
            );
        }
        match rest.filter(|_| fast.is_too_full()) {
            Some(rest) => fast.cursor = rest,
            None => fast.rewind(),
        }
    }

    pub(super) fn copied(&mut self, server: ServerId, shard: ShardId, now: Duration) {
        if let Some(leaving) =
            self.servers.get_mut(&server).and_then(|it| it.leaving.get_mut(&shard))
        {
            leaving.copied = Some(now);
        }
    }
}

impl Fast {
    fn next_walk(&mut self, usage: Usage, now: Duration) -> Option<Walk> {
        let sizes = || self.leaving.values().map(|leaving| leaving.bytes);
        self.space.reported = usage;
        self.space.count(sizes().sum(), SPACE_MARKS);
        self.packs.count(sizes().filter(|bytes| is_small(*bytes)).sum(), PACK_MARKS);
        if !self.is_too_full() {
            self.rewind();
            return None;
        }
        let ordered = || self.leaving.values().filter(|leaving| leaving.copied.is_none());
        let found_max = ORDERS_EACH.saturating_sub(ordered().count());
        let is_busy = found_max == 0
            || ordered().map(|leaving| leaving.bytes).sum::<u64>() >= scale::bytes(BYTES_EACH)
            || self.leaving.len() >= LEAVING_MAX;
        let is_paused = now < self.pause.0 && usage.used_bytes <= self.pause.1;
        let walk =
            Walk { urgent: false, from: self.cursor, found_max, looked_at_max: LOOKED_AT_MAX };
        (!is_busy && !is_paused).then_some(walk)
    }

    fn is_too_full(&self) -> bool {
        self.space.is_high || self.packs.is_high
    }

    fn rewind(&mut self) {
        (self.cursor, self.has_moved, self.is_stuck) = Default::default();
    }
}

impl Gauge {
    fn count(&mut self, leaving_bytes: u64, [upper, lower]: [u64; 2]) {
        let Usage { used_bytes, capacity_bytes } = self.reported;
        let mark = capacity_bytes / 100 * if self.is_high { lower } else { upper };
        (self.leaving_bytes, self.is_high) =
            (leaving_bytes, used_bytes.saturating_sub(leaving_bytes) > mark);
    }
}

/// Returns the main servers that have space for a shard from a fast server.
pub(super) fn destinations<'a>(
    hosts: &'a [Host],
    budget: &Budget<'_>,
    demand: Demand,
) -> impl Iterator<Item = &'a Host> {
    hosts.iter().filter(move |Host { entry, takes_data, .. }| {
        *takes_data
            && entry.is_for_data()
            && entry.class.is_main()
            && budget.allows(demand, entry.id)
    })
}

/// Estimates the space of one shard. Only a stripe of many files has a head of several blocks.
fn image_bytes(stripe: &StripeRecord) -> u64 {
    u64::from(stripe.width.shard_bytes(stripe.length) + BLOCK)
}

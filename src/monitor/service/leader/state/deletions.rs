//! Decides when deletion orders are released to the servers.
//!
//! Each round of deletions makes a server sync its metadata backup, its witness file and a pack. A
//! program that appends to a log replaces a stripe every second, and would cause such a round every
//! second. So orders wait, and are released together:
//!
//! * a minute after the previous release, which is at once in a quiet cluster;
//! * as soon as many orders or bytes are waiting;
//! * when no new order has come for a few seconds, so that `rm` frees its space promptly. A slow
//!   trickle looks the same, so these early releases are limited to one a minute on average.
//!
//! A release covers all servers, because the backups are synced for the orders of any server. A new
//! leader releases at once.

use std::collections::BTreeMap;
use std::time::Duration;

use okapifs_protocol::types::{OpSeq, ServerId, scale};

/// The longest time between two releases, while orders are waiting.
const RELEASE_INTERVAL: Duration = Duration::from_secs(60);
/// This many waiting orders on all servers together are released at once ...
const WAITING_ORDERS_MAX: usize = 1000;
/// ... and so are orders for this many bytes.
const WAITING_BYTES_MAX: u64 = 64 << 20;
/// After this long without a new order, the waiting ones may be released early.
const PAUSE: Duration = Duration::from_secs(3);
/// How many early releases can follow each other after a long time without one.
const EARLY_BURST: u32 = 10;

/// An order to delete a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    /// The command that gave the order.
    pub(crate) by: OpSeq,
    pub(crate) bytes: u64,
}

/// The orders that this leader holds back. Times are its monotonic clock.
#[derive(Default, Debug)]
pub(crate) struct Deletions {
    /// The orders of all commands up to this one are released.
    released: OpSeq,
    /// When the next regular release may happen.
    due: Duration,
    /// The number of waiting orders and their bytes, as of each server's latest heartbeat.
    waiting: BTreeMap<ServerId, (usize, u64)>,
    /// The latest command that gave an order, and when that order was first seen.
    newest: (OpSeq, Duration),
    /// Each early release moves this time on by [`RELEASE_INTERVAL`], as in a leaky bucket.
    drained: Duration,
}

impl Deletions {
    /// Returns the latest command whose orders are released.
    pub(crate) fn released(&self) -> OpSeq {
        self.released
    }

    /// Records a server's orders. If a release is due, it covers all commands up to `state`.
    pub(crate) fn note(&mut self, server: ServerId, orders: &[Order], state: OpSeq, now: Duration) {
        let waiting = || orders.iter().filter(|order| order.by > self.released);
        let Some(newest) = waiting().map(|order| order.by).max() else {
            self.waiting.remove(&server);
            return;
        };
        self.waiting.insert(server, (waiting().count(), waiting().map(|order| order.bytes).sum()));
        if newest > self.newest.0 {
            self.newest = (newest, now);
        }
        if now >= self.due || self.is_worthwhile() || self.take_early_release(now) {
            (self.released, self.due) = (state.max(self.released), now + RELEASE_INTERVAL);
            self.waiting.clear();
        }
    }

    fn is_worthwhile(&self) -> bool {
        self.waiting.values().map(|(orders, _)| orders).sum::<usize>() >= WAITING_ORDERS_MAX
            || self.waiting.values().map(|(_, bytes)| bytes).sum::<u64>()
                >= scale::bytes(WAITING_BYTES_MAX)
    }

    fn take_early_release(&mut self, now: Duration) -> bool {
        let drained = self.drained.max(now) + RELEASE_INTERVAL;
        let may = now >= self.newest.1 + PAUSE && drained <= now + RELEASE_INTERVAL * EARLY_BURST;
        if may {
            self.drained = drained;
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::at;

    /// Returns the seconds with a release, if one order comes in each second that `has_order`.
    fn releases(seconds: u64, has_order: impl Fn(u64) -> bool) -> Vec<u64> {
        let (mut deletions, mut orders) = (Deletions::default(), Vec::new());
        let releases = (0..seconds).filter(|second| {
            let (state, before) = (OpSeq(second + 1), deletions.released());
            orders.extend(has_order(*second).then_some(Order { by: state, bytes: 4096 }));
            deletions.note(ServerId(1), &orders, state, at(*second));
            orders.retain(|order| order.by > deletions.released());
            deletions.released() > before
        });
        releases.collect()
    }

    #[test]
    fn a_steady_trickle_is_released_once_a_minute_and_soon_after_its_end() {
        assert_eq!(releases(300, |second| second <= 130), [0, 60, 120, 133]);
    }

    #[test]
    fn occasional_orders_wait_for_seconds_at_most() {
        let releases = releases(300, |second| [5, 10, 11, 20, 200].contains(&second));
        assert_eq!(releases, [5, 14, 23, 200]);
    }

    #[test]
    fn no_slow_trickle_causes_more_than_two_releases_a_minute_or_waits_longer_than_one() {
        for period in 1..=60 {
            let releases = releases(3600, |second| second % period == 0);
            assert!(releases.len() <= 120 + EARLY_BURST as usize, "{period}: {releases:?}");
            for order in (0..3500).step_by(period as usize) {
                assert!(releases.iter().any(|at| (order..=order + 60).contains(at)), "{period}");
            }
        }
    }

    #[test]
    fn many_orders_or_bytes_on_all_servers_together_are_released_at_once() {
        for (count, bytes) in [(WAITING_ORDERS_MAX / 2, 1), (1, WAITING_BYTES_MAX / 2)] {
            let mut deletions = Deletions::default();
            deletions.note(ServerId(1), &[Order { by: OpSeq(1), bytes }], OpSeq(1), at(0));
            let orders = vec![Order { by: OpSeq(2), bytes }; count];
            for _ in 0..2 {
                deletions.note(ServerId(1), &orders, OpSeq(3), at(1));
            }
            assert_eq!(deletions.released(), OpSeq(1));
            deletions.note(ServerId(2), &orders, OpSeq(3), at(1));
            assert_eq!(deletions.released(), OpSeq(3));
        }
    }
}

//! Limits a volume's backlog by the time that it takes to drain.
//!
//! The *backlog* is the data that is dirty or being placed. A sync of the mount waits for all of
//! it, and so does another machine that looks at a copy. Placed stripes do not count, because one
//! request commits them all, and because writers should not notice an election.
//!
//! Stripes shrink on a slow link too, because two of them must be in flight to keep it busy.

use std::time::Duration;

use super::buffer::Weight;
use crate::net::flow::{Flow, Transfer};
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_runtime::knob;

const DRAIN_TIME: Duration = Duration::from_millis(300);
const STRIPE_TIME: Duration = Duration::from_millis(500);
/// Small writers may exceed the limit by one part in this many.
const ALLOWANCE_PART: u64 = 4;

/// The janitor would rewrite a stream of smaller stripes.
fn stripe_bytes_min() -> u64 {
    knob(2 << 20, 32 << 10)
}

#[derive(Debug, Default)]
pub(crate) struct Backlog {
    pub(crate) dirty: Weight,
    placing: u64,
    /// The bytes that small writers have recently added beyond the limit.
    allowed: u64,
    /// An estimate of the bytes that were not allowed to wait. They do not count, or a program that
    /// writes through a mapping would block all others.
    exempt: u64,
    /// The bytes that are still to be placed of those that a writer has recently waited behind.
    pressed: u64,
    flow: Flow,
}

/// A stripe that is being placed.
#[derive(Debug)]
pub(crate) struct Placing {
    bytes: u64,
    /// Only large stripes are measured, because small ones never fill the link.
    transfer: Option<Transfer>,
    /// The stripe is large, and writers have more data than the link carries.
    pub(crate) fills_link: bool,
}

impl Backlog {
    /// See [`Flow::expire`].
    pub(crate) fn expire(&mut self, now: Duration) {
        self.flow.expire(now);
        self.exempt = self.exempt.min(self.bytes());
    }

    /// Returns the size that new stripes should have.
    pub(crate) fn stripe_bytes(&self) -> u64 {
        // Only a few stripes are placed at once, and together they must fill the window.
        let wanted = self.flow.bytes_in(STRIPE_TIME).max(self.flow.window(DRAIN_TIME) / 3);
        rounded(wanted, stripe_bytes_min()).clamp(stripe_bytes_min(), STRIPE_BYTES_MAX.into())
    }

    fn limit(&self) -> u64 {
        let stripe = self.stripe_bytes();
        // A fast link would idle while one of two stripes is being filled, and the measured rate
        // would then never earn a third.
        let stripes_min = (self.flow.window(STRIPE_TIME) / stripe).clamp(2, 3);
        rounded(self.flow.window(DRAIN_TIME), stripe).max(stripes_min * stripe)
    }

    fn bytes(&self) -> u64 {
        self.dirty.bytes + self.placing
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= self.limit() + self.exempt
    }

    /// Returns true if writers must wait although the link lacks work, so that even growing runs
    /// should be frozen.
    pub(crate) fn starves_link(&self) -> bool {
        self.is_full() && self.placing < self.limit() / 2
    }

    /// Returns true if the runs that have stopped growing add up to a stripe.
    pub(crate) fn has_finished_stripe(&self) -> bool {
        self.dirty.bytes - self.dirty.growing >= self.stripe_bytes()
    }

    /// Returns true if the next writer in order may proceed.
    pub(crate) fn admit(&mut self) -> bool {
        let has_space = !self.is_full();
        if has_space {
            self.allowed = 0;
        } else if self.flow.window(DRAIN_TIME) > 0 {
            self.pressed = self.limit();
        }
        has_space
    }

    /// Returns true if a file with little unsaved data may overtake the waiting writers.
    pub(crate) fn admit_small(&mut self, bytes: u64) -> bool {
        let fits = self.allowed + bytes <= self.limit() / ALLOWANCE_PART;
        if fits {
            self.allowed += bytes;
        }
        fits
    }

    /// Records a write that proceeds whatever the limit is.
    pub(crate) fn exempt(&mut self, bytes: u64) {
        self.exempt += bytes;
    }

    /// Records that dirty data has been frozen, or that a refused stripe must be placed again.
    pub(crate) fn frozen(&mut self, bytes: u64) {
        self.placing += bytes;
    }

    /// Starts to time a stripe that was counted by [`Self::frozen`].
    pub(crate) fn place(&mut self, bytes: u64, now: Duration) -> Placing {
        let transfer = (bytes >= stripe_bytes_min()).then(|| self.flow.begin(bytes, now));
        let fills_link = transfer.is_some() && knob(self.pressed > 0, true);
        self.pressed = self.pressed.saturating_sub(bytes);
        Placing { bytes, transfer, fills_link }
    }

    pub(crate) fn placed(&mut self, stripe: Placing, has_stalled: bool, now: Duration) {
        self.exempt -= (self.exempt * stripe.bytes).div_ceil(self.bytes());
        self.allowed = self.allowed.saturating_sub(stripe.bytes / ALLOWANCE_PART);
        self.placing -= stripe.bytes;
        if let Some(transfer) = stripe.transfer {
            self.flow.end(transfer, has_stalled, now);
        }
    }
}

/// Rounds to the nearest multiple of `unit`.
fn rounded(bytes: u64, unit: u64) -> u64 {
    (bytes + unit / 2) / unit * unit
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the stripe size and the limit in MiB, after these stripes were placed together.
    fn after(stripes: u64, mib: u64, milliseconds: u64) -> (u64, u64) {
        let mut backlog = Backlog::default();
        backlog.frozen(stripes * mib * MIB);
        let placing =
            Vec::from_iter((0..stripes).map(|_| backlog.place(mib * MIB, Duration::ZERO)));
        for stripe in placing {
            backlog.placed(stripe, false, Duration::from_millis(milliseconds));
        }
        (backlog.stripe_bytes() / MIB, backlog.limit() / MIB)
    }

    #[test]
    fn stripes_and_the_limit_follow_the_rate() {
        assert_eq!(after(1, 1, 1), (2, 4), "a small stripe is not measured");
        assert_eq!(after(1, 2, 520), (2, 4), "Wi-Fi");
        assert_eq!(after(1, 8, 108), (8, 24), "a gigabit link");
        assert_eq!(after(1, 8, 135), (8, 24), "the same link, with pauses");
        assert_eq!(after(4, 2, 3000), (4, 12), "slow flushes");
    }

    #[test]
    fn small_writers_get_a_share_however_long_the_backlog_is() {
        let mut backlog = Backlog::default();
        backlog.frozen(100 * MIB);
        assert!(!backlog.admit() && backlog.admit_small(MIB) && !backlog.admit_small(1));
        let stripe = backlog.place(2 * MIB, Duration::ZERO);
        backlog.placed(stripe, false, Duration::from_secs(1));
        assert!(backlog.admit_small(MIB / 2) && !backlog.admit_small(1));
    }

    #[test]
    fn exempt_data_blocks_no_writer_and_leaves_no_credit_when_it_is_discarded() {
        let mut backlog = Backlog::default();
        backlog.exempt(50 * MIB);
        backlog.dirty.bytes = 50 * MIB;
        assert!(backlog.admit());
        backlog.dirty.bytes = 0;
        backlog.expire(Duration::ZERO);
        backlog.frozen(4 * MIB);
        assert!(!backlog.admit());
    }
}

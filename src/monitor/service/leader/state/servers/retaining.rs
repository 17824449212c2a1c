//! Notices a server whose filesystem retains deleted shards, as a ZFS or btrfs snapshot does.
//!
//! A server's capacity is its used space plus the disk's free space, so deleting shards normally
//! leaves the capacity unchanged. If the capacity falls by most of the deleted bytes, deleting has
//! freed nothing. That verdict ends when the capacity recovers, or later deletions do free space.

use std::time::Duration;

use okapifs_protocol::types::scale;
use okapifs_protocol::wire::servers::Usage;

/// Deletions on a completely full disk first refill the space that the server keeps free, which is
/// about this much at most.
const REFILL_BYTES: u64 = 1 << 30;
/// A server reports a deletion later than its effect on the capacity. So a sample lasts until all
/// orders are done, or for this many heartbeats.
const SAMPLE_HEARTBEATS: u32 = 10;

/// The part of a heartbeat and its reply that concerns deletions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) usage: Usage,
    /// The size of the shards that the server has deleted since its last heartbeat.
    pub(crate) deleted_bytes: u64,
    /// True if the reply orders more deletions.
    pub(crate) has_orders: bool,
}

/// Measures what one server's deletions free.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    last: Option<Reading>,
    sample: Sample,
    /// The bytes deleted since the disk became completely full.
    refilled_bytes: u64,
    verdict: Option<Verdict>,
    /// When deleting was last seen to free space.
    pub(super) freed_at: Option<Duration>,
}

/// Sums over the heartbeats during which the server was deleting.
#[derive(Debug, Default)]
struct Sample {
    heartbeats: u32,
    deleted_bytes: u64,
    capacity_lost: u64,
    capacity_gained: u64,
}

#[derive(Clone, Copy, Debug)]
struct Verdict {
    since: Duration,
    /// The capacity at which the server counts as recovered.
    recovered_bytes: u64,
}

impl Gauge {
    /// Returns the time since which the server retains deleted shards, if it does.
    pub(super) fn retains_since(&self) -> Option<Duration> {
        self.verdict.map(|verdict| verdict.since)
    }

    /// Records a heartbeat. A verdict needs deletions of at least `sample_bytes`.
    pub(super) fn note(&mut self, reading: Reading, sample_bytes: u64, now: Duration) {
        let capacity = reading.usage.capacity_bytes;
        if self.verdict.take_if(|verdict| capacity >= verdict.recovered_bytes).is_some() {
            self.freed_at = Some(now);
        }
        let Some(last) = self.last.replace(reading) else { return };
        if last.usage.free_bytes() > 0 {
            self.refilled_bytes = 0;
        } else if self.refilled_bytes < scale::bytes(REFILL_BYTES) {
            self.refilled_bytes += reading.deleted_bytes;
            return;
        }
        if !last.has_orders && reading.deleted_bytes == 0 {
            return;
        }
        let sample = &mut self.sample;
        sample.heartbeats += 1;
        sample.deleted_bytes += reading.deleted_bytes;
        sample.capacity_lost += last.usage.capacity_bytes.saturating_sub(capacity);
        sample.capacity_gained += capacity.saturating_sub(last.usage.capacity_bytes);
        let is_complete = !reading.has_orders || sample.heartbeats >= SAMPLE_HEARTBEATS;
        if is_complete && sample.deleted_bytes >= sample_bytes {
            self.judge(capacity, now);
        }
    }

    fn judge(&mut self, capacity: u64, now: Duration) {
        let sample = std::mem::take(&mut self.sample);
        let fall = sample.capacity_lost.saturating_sub(sample.capacity_gained);
        self.verdict = (fall >= sample.deleted_bytes / 4 * 3).then(|| Verdict {
            since: self.retains_since().unwrap_or(now),
            recovered_bytes: capacity + sample.deleted_bytes / 2,
        });
        self.freed_at = self.verdict.is_none().then_some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdict after each heartbeat. A heartbeat is the used, the free and the deleted
    /// MiB, and whether the reply has orders.
    fn verdicts<const N: usize>(heartbeats: [(u64, u64, u64, bool); N]) -> [bool; N] {
        let mut gauge = Gauge::default();
        heartbeats.map(|(used, free, deleted, has_orders)| {
            let usage = Usage { used_bytes: used << 20, capacity_bytes: (used + free) << 20 };
            let reading = Reading { usage, deleted_bytes: deleted << 20, has_orders };
            gauge.note(reading, 16 << 20, Duration::ZERO);
            gauge.retains_since().is_some()
        })
    }

    #[test]
    fn a_verdict_ends_when_the_space_returns_or_a_later_deletion_frees_some() {
        for ending in [(400, 150, 0, false), (380, 70, 20, false)] {
            let found = verdicts([(500, 50, 0, true), (400, 50, 100, false), ending]);
            assert_eq!(found, [false, true, false]);
        }
    }

    #[test]
    fn deletions_that_are_reported_late_still_count() {
        let found = verdicts([(500, 50, 0, true), (400, 50, 20, true), (400, 50, 80, false)]);
        assert_eq!(found, [false, false, true]);
    }

    #[test]
    fn writers_and_earlier_files_of_other_programs_cause_no_verdict() {
        let found = verdicts([(500, 900, 0, false), (500, 50, 0, true), (500, 50, 100, false)]);
        assert_eq!(found, [false; 3]);
    }

    #[test]
    fn the_first_gibibyte_on_a_completely_full_disk_is_excused() {
        let found = verdicts([(3000, 0, 0, true), (1900, 0, 1100, false), (1800, 0, 100, false)]);
        assert_eq!(found, [false, false, true]);
    }
}

//! Turns the segments of a fragmented file into few ranges of stripes.
//!
//! A *run* is a sequence of extents that are adjacent in both the file and a stripe. Snapshots keep
//! the janitor from merging the extents of a disk image, so a run may have thousands of them.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use crate::content::layers::{Segment, Source};
use okapifs_protocol::types::StripeRecord;

/// The most unwanted bytes that a prefetch reads to save one request.
const GAP_MAX: u32 = 64 << 10;
/// A longer run is worth a request of its own.
const FRAGMENT_MAX: u32 = 512 << 10;

/// Joins the segments of each run. The segments must be consecutive in the file.
pub(crate) fn join(mut segments: Vec<Segment>) -> Vec<Segment> {
    segments.dedup_by(|next, run| {
        let continues = in_stripe(run)
            .zip(in_stripe(next))
            .is_some_and(|((one, run), (other, next))| one.id == other.id && run.end == next.start);
        if continues {
            run.range.end = next.range.end;
        }
        continues
    });
    segments
}

/// Returns ranges of stripes that cover the runs, in the order in which a sequential reader needs
/// them. A range spans a gap only for a run that is twice as long, so the ranges add up to at most
/// 1.5 times the runs.
pub(crate) fn cover(runs: &[Segment]) -> Vec<(&Arc<StripeRecord>, Range<u32>)> {
    let mut ranges = Vec::from_iter(runs.iter().filter_map(in_stripe).enumerate());
    ranges.sort_unstable_by_key(|(_, (stripe, range))| (stripe.id, range.start));
    ranges.dedup_by(|(turn, (stripe, next)), (first_turn, (of_range, range))| {
        let gap = next.start.saturating_sub(range.end);
        let is_near = stripe.id == of_range.id && gap <= GAP_MAX.min((next.end - next.start) / 2);
        if is_near {
            range.end = range.end.max(next.end);
            *first_turn = (*first_turn).min(*turn);
        }
        is_near
    });
    ranges.sort_unstable_by_key(|(turn, _)| *turn);
    ranges.into_iter().map(|(_, range)| range).collect()
}

/// Returns the short runs among `later` that a disk can read with the `needed` ones without a seek.
pub(crate) fn adjacent<'a>(
    needed: impl Iterator<Item = &'a Segment>,
    mut later: Vec<Segment>,
) -> Vec<Segment> {
    let mut ends: HashSet<_> =
        needed.filter_map(in_stripe).map(|(it, at)| (it.id, at.end)).collect();
    later.retain(|run| {
        let Some((stripe, at)) = in_stripe(run) else { return false };
        let follows = at.end - at.start <= FRAGMENT_MAX && ends.remove(&(stripe.id, at.start));
        ends.extend(follows.then_some((stripe.id, at.end)));
        follows
    });
    later
}

fn in_stripe(segment: &Segment) -> Option<(&Arc<StripeRecord>, Range<u32>)> {
    let Source::Stripe(stripe, offset) = &segment.source else { return None };
    let length = u32::try_from(segment.range.end - segment.range.start).expect("it is in a stripe");
    Some((stripe, *offset..offset + length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{Codec, StripeId, Width};

    /// Returns consecutive segments from (stripe, offset in it, length). Stripe 0 is a hole.
    fn segments(parts: &[(u64, u32, u64)]) -> Vec<Segment> {
        let mut end = 0;
        let segment = |&(id, offset, length): &(u64, u32, u64)| {
            let (width, codec) = (Width { data: 2, parity: 1 }, Codec::ReedSolomon);
            let stripe =
                StripeRecord { id: StripeId(id), width, codec, length: 8 << 20, shards: vec![] };
            let source =
                if id == 0 { Source::Zeros } else { Source::Stripe(stripe.into(), offset) };
            end += length;
            Segment { range: end - length..end, source }
        };
        parts.iter().map(segment).collect()
    }

    #[test]
    fn a_run_ends_at_a_hole_a_gap_or_another_stripe() {
        let parts =
            [(1, 0, 4), (1, 4, 4), (1, 8, 2), (0, 0, 2), (1, 10, 4), (1, 15, 1), (2, 16, 4)];
        let runs = Vec::from_iter(join(segments(&parts)).into_iter().map(|run| run.range));
        assert_eq!(runs, [0..10, 10..12, 12..16, 16..17, 17..21]);
    }

    #[test]
    fn only_short_neighbours_in_the_stripe_follow_a_run() {
        let later = segments(&[(1, 4, 4), (2, 4, 4), (1, 8, 4), (1, 12, 1 << 20), (1, 0, 2)]);
        let found = adjacent(segments(&[(1, 2, 2)]).iter(), later);
        assert_eq!(Vec::from_iter(found.into_iter().map(|run| run.range)), [0..4, 8..12]);
    }

    #[test]
    fn only_short_gaps_are_read() {
        let runs = segments(&[(2, 0, 8), (1, 50, 4), (2, 12, 8), (1, 0, 4), (2, 24, 4), (1, 4, 4)]);
        let ranges = Vec::from_iter(cover(&runs).into_iter().map(|(it, range)| (it.id.0, range)));
        assert_eq!(ranges, [(2, 0..20), (1, 50..54), (1, 0..8), (2, 24..28)]);
    }
}

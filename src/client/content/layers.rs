//! Composes the content of a file range from dirty, frozen and committed data.
//!
//! The newest bytes are on top: first dirty runs, then frozen runs (the latest first), then the
//! committed extent map. Anything else reads as zeros. Layers are added in that order, and each is
//! visible only in the gaps that the earlier layers left.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::content::shared;
use okapifs_protocol::types::StripeRecord;

#[derive(Clone, Debug)]
pub(crate) enum Source {
    Bytes(Bytes),
    /// The bytes are in a stripe, starting at this offset of its payload.
    Stripe(Arc<StripeRecord>, u32),
    Zeros,
}

#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) range: Range<u64>,
    pub(crate) source: Source,
}

/// A range of a file that is being composed.
#[derive(Debug)]
pub(crate) struct Layers {
    range: Range<u64>,
    gaps: Vec<Range<u64>>,
    segments: Vec<Segment>,
}

impl Layers {
    pub(crate) fn new(range: Range<u64>) -> Self {
        Self { gaps: vec![range.clone()], range, segments: Vec::new() }
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Returns the ranges that no layer covers yet.
    pub(crate) fn gaps(&self) -> &[Range<u64>] {
        &self.gaps
    }

    /// Adds `range` beneath all earlier layers. `source` returns the source of each visible part.
    pub(crate) fn add(&mut self, range: Range<u64>, source: impl Fn(&Range<u64>) -> Source) {
        if !self.gaps.iter().any(|gap| gap.start < range.end && range.start < gap.end) {
            return;
        }
        let mut gaps = Vec::with_capacity(self.gaps.len() + 1);
        for gap in self.gaps.drain(..) {
            let part = shared(&gap, &range);
            if part.is_empty() {
                gaps.push(gap);
                continue;
            }
            if gap.start < part.start {
                gaps.push(gap.start..part.start);
            }
            if part.end < gap.end {
                gaps.push(part.end..gap.end);
            }
            self.segments.push(Segment { source: source(&part), range: part });
        }
        self.gaps = gaps;
    }

    /// Returns all segments in file order. Ranges that no layer covers become zeros.
    pub(crate) fn finish(mut self) -> Vec<Segment> {
        let zeros = self.gaps.into_iter().filter(|gap| !gap.is_empty());
        self.segments.extend(zeros.map(|range| Segment { range, source: Source::Zeros }));
        self.segments.sort_unstable_by_key(|segment| segment.range.start);
        self.segments
    }
}

//! Finds the bytes of a file: in its committed extents, and in the unsaved layers above them.

pub(crate) mod extent_map;
pub(crate) mod layers;

use std::ops::Range;

use okapifs_protocol::types::limits::BLOCK;

/// [`BLOCK`] as a file offset.
pub(crate) const BLOCK64: u64 = BLOCK as u64;

/// Returns the offset of the first byte of the block that contains `offset`.
pub(crate) fn block_start(offset: u64) -> u64 {
    offset - offset % BLOCK64
}

/// Returns the intersection of two ranges, which is empty if they do not overlap.
pub(crate) fn shared(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}

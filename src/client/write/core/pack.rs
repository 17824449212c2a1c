//! Packs the runs of many files into one stripe.
//!
//! Every piece begins on a block boundary of the payload. Runs that are consecutive in both the
//! file and the payload are merged into one piece, so a file that was written in many places can
//! end up with fewer extents than it had runs.

use std::ops::Range;

use crate::content::BLOCK64;
use okapifs_protocol::types::limits::{BLOCK, STRIPE_BYTES_MAX, STRIPE_PIECES_MAX};
use okapifs_protocol::types::{Ino, StripePiece};

#[derive(Debug, Default)]
pub(crate) struct Packing {
    pieces: Vec<StripePiece>,
    end: u32,
}

impl Packing {
    /// Returns how many bytes still fit, or zero if the stripe cannot take another piece.
    pub(crate) fn free(&self) -> u32 {
        if self.pieces.len() >= STRIPE_PIECES_MAX {
            return 0;
        }
        STRIPE_BYTES_MAX - self.end.next_multiple_of(BLOCK).min(STRIPE_BYTES_MAX)
    }

    /// Adds a run of at most [`Self::free`] bytes, and returns its offset in the payload. The
    /// caller must fill the gap between the previous end of the payload and that offset with zeros.
    pub(crate) fn add(&mut self, ino: Ino, file_offset: u64, length: u32) -> u32 {
        debug_assert!(0 < length && length <= self.free());
        let stripe_offset = self.end.next_multiple_of(BLOCK);
        match self.pieces.last_mut() {
            Some(last)
                if last.ino == ino
                    && last.file_offset + u64::from(last.length) == file_offset
                    && last.stripe_offset + last.length == stripe_offset =>
            {
                last.length += length;
            }
            _ => self.pieces.push(StripePiece { ino, file_offset, stripe_offset, length }),
        }
        self.end = stripe_offset + length;
        stripe_offset
    }

    pub(crate) fn into_pieces(self) -> Vec<StripePiece> {
        self.pieces
    }
}

/// Returns the parts of `pieces` that newer data has not overwritten. Each file range in `newer`
/// begins on a block boundary, and counts as covering all of its last block.
pub(crate) fn without(pieces: &[StripePiece], newer: &[(Ino, Range<u64>)]) -> Vec<StripePiece> {
    let mut left = pieces.to_vec();
    for (ino, range) in newer {
        let range = range.start..range.end.next_multiple_of(BLOCK64);
        left = left.iter().flat_map(|piece| cut(piece, *ino, &range)).collect();
    }
    left
}

fn cut(piece: &StripePiece, ino: Ino, range: &Range<u64>) -> Vec<StripePiece> {
    let end = piece.file_offset + u64::from(piece.length);
    if piece.ino != ino || range.end <= piece.file_offset || end <= range.start {
        return vec![*piece];
    }
    let part = |keep: Range<u64>| {
        (keep.start < keep.end).then(|| StripePiece {
            ino,
            file_offset: keep.start,
            stripe_offset: piece.stripe_offset
                + u32::try_from(keep.start - piece.file_offset).expect("within a piece"),
            length: u32::try_from(keep.end - keep.start).expect("within a piece"),
        })
    };
    let head = part(piece.file_offset..end.min(range.start));
    let tail = part(piece.file_offset.max(range.end)..end);
    head.into_iter().chain(tail).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(ino: u64, file_offset: u64, stripe_offset: u32, length: u32) -> StripePiece {
        StripePiece { ino: Ino(ino), file_offset, stripe_offset, length }
    }

    #[test]
    fn pieces_begin_on_blocks_and_neighbours_join() {
        let mut packing = Packing::default();
        assert_eq!(packing.add(Ino(2), 0, 100), 0);
        assert_eq!(packing.add(Ino(3), 8192, 4096), 4096);
        assert_eq!(packing.add(Ino(3), 12_288, 5), 8192);
        assert_eq!(packing.add(Ino(4), 0, 1), 12_288);
        let pieces = packing.into_pieces();
        let expected =
            vec![piece(2, 0, 0, 100), piece(3, 8192, 4096, 4101), piece(4, 0, 12_288, 1)];
        assert_eq!(pieces, expected);
    }

    #[test]
    fn a_stripe_takes_as_many_blocks_as_it_has() {
        let mut packing = Packing::default();
        for at in 0..STRIPE_PIECES_MAX as u64 {
            assert!(packing.free() >= 1);
            packing.add(Ino(2), at * 2 * BLOCK64, 1);
        }
        assert_eq!(packing.free(), 0);
    }

    #[test]
    fn newer_data_is_cut_out_of_a_stripe_that_is_put_again() {
        let pieces = [piece(2, 0, 0, 40_960), piece(3, 0, 40_960, 100)];
        let newer = [(Ino(2), 4096..8192), (Ino(2), 36_864..37_000), (Ino(3), 0..50)];
        let left = without(&pieces, &newer);
        assert_eq!(left, vec![piece(2, 0, 0, 4096), piece(2, 8192, 8192, 28_672)]);
    }
}

//! Decides when to prefetch the neighbours of a small file in its stripe.
//!
//! Files that were written together share a stripe, and tar, grep or a compiler usually reads them
//! together, in any order. Each read would wait for a server. From the second small file in a
//! stripe onwards, the client therefore fetches whole chunks. A program that picks scattered files
//! rarely hits the same stripe twice in a row, so it fetches only the data that it reads. The same
//! rule applies to extent maps.

use std::collections::VecDeque;

/// A file up to this size leaves enough space in a chunk for a neighbour.
pub(crate) const SMALL_FILE_MAX: u64 = 128 << 10;

/// The last `N` places from which small files were fetched. The files of one directory may be
/// stored in several places.
#[derive(Debug, Default)]
pub(crate) struct Neighbours<Place, const N: usize>(VecDeque<Place>);

impl<Place: PartialEq, const N: usize> Neighbours<Place, N> {
    /// Records that a small file is about to be fetched from `place`. Returns true if its
    /// neighbours should be fetched too.
    pub(crate) fn are_wanted(&mut self, place: Place) -> bool {
        let is_known = self.0.contains(&place);
        if !is_known {
            self.0.push_front(place);
            self.0.truncate(N);
        }
        is_known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::StripeId;

    #[test]
    fn neighbours_are_fetched_only_if_reads_stay_within_a_few_stripes() {
        let mut neighbours = Neighbours::<_, 8>::default();
        let wanted = [1, 2, 1, 2].map(|id| neighbours.are_wanted(StripeId(id)));
        assert_eq!(wanted, [false, false, true, true]);
        assert!(!(0..100).any(|turn| neighbours.are_wanted(StripeId(10 + turn % 20))));
    }
}

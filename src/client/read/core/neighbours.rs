//! When to fetch the neighbours of a small file with it.
//!
//! Files that were written together share a stripe, and are mostly read together, in any order: by tar, grep, a compiler. Each would
//! wait for a server. So from the second small file of a stripe on, whole chunks are fetched. Who picks files here and there seldom
//! meets a stripe twice in a row, and fetches what he reads. The same goes for maps.

use std::collections::VecDeque;

/// A chunk has room for a neighbour of such a file.
pub(crate) const SMALL_FILE_MAX: u64 = 128 << 10;

/// The last `N` places from which small files were fetched: the files of one directory may lie in several.
#[derive(Debug, Default)]
pub(crate) struct Neighbours<Place, const N: usize>(VecDeque<Place>);

impl<Place: PartialEq, const N: usize> Neighbours<Place, N> {
    /// A small file is about to be fetched from there; whether its neighbours are to be.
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
    use crate::types::StripeId;

    #[test]
    fn only_who_stays_with_few_stripes_fetches_more_than_he_reads() {
        let mut neighbours = Neighbours::<_, 8>::default();
        let wanted = [1, 2, 1, 2].map(|id| neighbours.are_wanted(StripeId(id)));
        assert_eq!(wanted, [false, false, true, true]);
        assert!(!(0..100).any(|turn| neighbours.are_wanted(StripeId(10 + turn % 20))));
    }
}

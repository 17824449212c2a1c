//! When to fetch the neighbours of a small file with it.
//!
//! Files that were written together share a stripe, and are mostly read together, in any order: by tar, grep, a compiler. Each would
//! wait for a server. So from the second small file of a stripe on, whole chunks are fetched. Who picks files here and there seldom
//! meets a stripe twice in a row, and fetches what he reads.

use std::collections::VecDeque;

use crate::types::StripeId;

/// A chunk has room for a neighbour of such a file.
pub(crate) const SMALL_FILE_MAX: u64 = 128 << 10;
/// The files of one directory may lie in several.
const STRIPES_REMEMBERED: usize = 8;

/// The stripes of which small files were last fetched.
#[derive(Debug, Default)]
pub(crate) struct Neighbours(VecDeque<StripeId>);

impl Neighbours {
    /// A small file of that stripe is about to be fetched; whether its neighbours are to be.
    pub(crate) fn are_wanted(&mut self, stripe: StripeId) -> bool {
        let is_known = self.0.contains(&stripe);
        if !is_known {
            self.0.push_front(stripe);
            self.0.truncate(STRIPES_REMEMBERED);
        }
        is_known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_stays_with_few_stripes_fetches_more_than_he_reads() {
        let mut neighbours = Neighbours::default();
        let wanted = [1, 2, 1, 2].map(|id| neighbours.are_wanted(StripeId(id)));
        assert_eq!(wanted, [false, false, true, true]);
        assert!(!(0..100).any(|turn| neighbours.are_wanted(StripeId(10 + turn % 20))));
    }
}

//! Directory prefetch: lists a directory after repeated lookup misses, although no program has
//! asked for a listing.
//!
//! `git status`, make and rsync already know the names and look them up one by one, and each lookup
//! would wait for the monitors. After a few misses in a row, the client therefore fetches a part of
//! the directory, and after the next few misses a larger part. A program that picks one file out of
//! a million causes no prefetch.

use std::collections::VecDeque;
use std::time::Duration;

use crate::metadata_cache::INODES_MAX;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::queries::Query;

/// One part is fetched after this many misses.
const MISSES: u32 = 3;
/// Lookups that are further apart than this count as unrelated.
const GAP_MAX: Duration = Duration::from_secs(1);
/// The number of entries in the first part and in the largest part.
const PART_MIN: u32 = 128;
const PART_MAX: u32 = 1024;
/// Fetching more entries than the cache can hold would be wasted work.
const FETCHED_MAX: u32 = INODES_MAX as u32;
const DIRECTORIES_MAX: usize = 32;

/// The directories with the most recent lookup misses.
#[derive(Debug, Default)]
pub(crate) struct Misses(VecDeque<Directory>);

#[derive(Debug)]
struct Directory {
    ino: Ino,
    misses: u32,
    last: Duration,
    fetched: u32,
    /// Where the next part begins. `None` at the end of the listing and while a part is being
    /// fetched.
    after: Option<u64>,
}

impl Misses {
    /// Records a lookup in `dir` that had to go to the monitors. Returns an additional query to
    /// send, if any. [`Self::goes_on`] may follow.
    pub(crate) fn missed(&mut self, dir: Ino, now: Duration) -> Option<Query> {
        let known = self.0.iter().position(|one| one.ino == dir).and_then(|at| self.0.remove(at));
        let new = Directory { ino: dir, misses: 0, last: now, fetched: 0, after: Some(0) };
        self.0.push_front(known.filter(|one| now < one.last + GAP_MAX).unwrap_or(new));
        self.0.truncate(DIRECTORIES_MAX);
        let one = self.0.front_mut()?;
        (one.misses, one.last) = ((one.misses + 1) % MISSES, now);
        let after = one.after.take_if(|_| one.misses == 0 && one.fetched < FETCHED_MAX)?;
        let limit = (2 * one.fetched).clamp(PART_MIN, PART_MAX);
        one.fetched += limit;
        Some(Query::ReadDir { dir, after, limit, attrs: true })
    }

    /// Records that the fetched part was not the last, and that the listing continues at `after`.
    pub(crate) fn goes_on(&mut self, dir: Ino, after: u64) {
        self.0.iter_mut().filter(|one| one.ino == dir).for_each(|one| one.after = Some(after));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetched_listings_grow_while_a_directory_is_scanned() {
        let (mut misses, dir) = (Misses::default(), Ino(7));
        let part =
            |after, limit| [None, None, Some(Query::ReadDir { dir, after, limit, attrs: true })];
        let three = |misses: &mut Misses| [(); 3].map(|()| misses.missed(dir, Duration::ZERO));
        assert_eq!(three(&mut misses), part(0, 128));
        misses.goes_on(dir, 9);
        assert_eq!(three(&mut misses), part(9, 256));
        assert_eq!(three(&mut misses), [None, None, None], "that was its end");
        assert!((1..9).all(|turn| misses.missed(dir, turn * GAP_MAX).is_none()));
    }
}

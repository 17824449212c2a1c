//! When to list a directory of which nobody has asked for a listing.
//!
//! `git status`, make and rsync know their names, and look up one after the other: each would wait for the monitors. So after a few
//! such lookups in a row a part of the directory is fetched, and a larger one after the next few. Who picks one file out of a million
//! fetches none.

use std::collections::VecDeque;
use std::time::Duration;

use super::metadata_cache::INODES_MAX;
use crate::types::Ino;
use crate::wire::queries::Query;

/// So many lookups pay for one part.
const MISSES: u32 = 3;
/// Lookups that lie further apart have nothing to do with one another.
const GAP_MAX: Duration = Duration::from_secs(1);
/// Entries of the first part and of the largest.
const PART_MIN: u32 = 128;
const PART_MAX: u32 = 1024;
/// More than the cache keeps would be fetched in vain.
const FETCHED_MAX: u32 = INODES_MAX as u32;
const DIRECTORIES_MAX: usize = 32;

/// The directories in which names were last looked up that were not cached.
#[derive(Debug, Default)]
pub(crate) struct Misses(VecDeque<Directory>);

#[derive(Debug)]
struct Directory {
    ino: Ino,
    misses: u32,
    last: Duration,
    fetched: u32,
    /// Where the next part begins. `None` at the end, and while one is fetched.
    after: Option<u64>,
}

impl Misses {
    /// The monitors had to be asked for a name in `dir`. What to ask them besides; [`Self::goes_on`] may follow.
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

    /// The part was not the last.
    pub(crate) fn goes_on(&mut self, dir: Ino, after: u64) {
        self.0.iter_mut().filter(|one| one.ino == dir).for_each(|one| one.after = Some(after));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_grow_for_who_goes_through_a_directory() {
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

//! A sorted set that needs little more memory than its items.
//!
//! A 20 TB disk holds five million shards. A `BTreeMap` leaves its nodes half empty when keys
//! arrive in order, as stripe IDs do. This set keeps the items in sorted arrays of a few hundred,
//! and each array has only a few unused slots.
//!
//! # Invariants
//!
//! * No chunk is empty, or longer than [`CHUNK_MAX`].
//! * The keys ascend within each chunk, and from one chunk to the next.

const CHUNK_MAX: usize = 512;
/// A full chunk grows by this many slots, and a chunk with twice as many unused slots shrinks.
const SPARE: usize = 8;

/// An item that contains its own key.
pub(super) trait Keyed {
    type Key: Ord + Copy;

    fn key(&self) -> Self::Key;
}

pub(super) struct Sorted<T> {
    chunks: Vec<Vec<T>>,
    len: usize,
}

impl<T> Default for Sorted<T> {
    fn default() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }
}

impl<T: Keyed> Sorted<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, key: T::Key) -> Option<&T> {
        let (chunk, at) = self.search(key);
        at.ok().map(|at| &self.chunks[chunk][at])
    }

    /// Returns the item at this position in ascending order.
    pub(super) fn nth(&self, position: usize) -> Option<&T> {
        self.chunks.iter().flatten().nth(position)
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.chunks.last()?.last()
    }

    /// Returns the items from `key` on, in ascending order.
    pub(super) fn iter_from(&self, key: T::Key) -> impl Iterator<Item = &T> {
        let (chunk, Ok(at) | Err(at)) = self.search(key);
        self.chunks[chunk..].iter().flatten().skip(at)
    }

    /// Adds an item, and returns the one with the same key that it replaces.
    pub(super) fn insert(&mut self, item: T) -> Option<T> {
        if self.chunks.is_empty() {
            self.chunks.push(vec![item]);
            self.len = 1;
            return None;
        }
        let (number, at) = self.search(item.key());
        let chunk = &mut self.chunks[number];
        let at = match at {
            Ok(at) => return Some(std::mem::replace(&mut chunk[at], item)),
            Err(at) => at,
        };
        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(SPARE);
        }
        chunk.insert(at, item);
        self.len += 1;
        if chunk.len() > CHUNK_MAX {
            let upper = chunk.split_off(CHUNK_MAX / 2);
            chunk.shrink_to_fit();
            self.chunks.insert(number + 1, upper);
        }
        None
    }

    pub(super) fn remove(&mut self, key: T::Key) -> Option<T> {
        let (number, at) = self.search(key);
        let (at, chunk) = (at.ok()?, &mut self.chunks[number]);
        let item = chunk.remove(at);
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.remove(number);
        } else if chunk.capacity() - chunk.len() >= 2 * SPARE {
            chunk.shrink_to_fit();
        }
        Some(item)
    }

    /// Returns the chunk that a key belongs in, and the outcome of a binary search in it.
    fn search(&self, key: T::Key) -> (usize, Result<usize, usize>) {
        let number = self.chunks.partition_point(|chunk| chunk[0].key() <= key).saturating_sub(1);
        let search = |chunk: &Vec<T>| chunk.binary_search_by_key(&key, T::key);
        (number, self.chunks.get(number).map_or(Err(0), search))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use okapifs_runtime::random::Random;
    use okapifs_runtime::sim::SeededRandom;

    impl Keyed for (u64, u64) {
        type Key = u64;

        fn key(&self) -> u64 {
            self.0
        }
    }

    fn places(set: &Sorted<(u64, u64)>) -> usize {
        set.chunks.iter().map(Vec::capacity).sum()
    }

    #[test]
    fn the_set_behaves_like_a_map() {
        let random = SeededRandom::new(1);
        let (mut set, mut model) = (Sorted::default(), BTreeMap::new());
        for step in 0..30_000 {
            let (key, is_growing) = (random.below(4000), step < 8000);
            if is_growing && random.below(4) > 0 {
                assert_eq!(set.insert((key, step)).map(|old| old.1), model.insert(key, step));
            } else {
                assert_eq!(set.remove(key), model.remove_entry(&key));
            }
            let key = random.below(4001);
            assert_eq!(set.get(key).map(|item| &item.1), model.get(&key));
            let next = model.range(key..).take(3).map(|(key, value)| (*key, *value));
            assert!(set.iter_from(key).take(3).copied().eq(next), "step {step}");
            assert_eq!(set.last().map(Keyed::key), model.keys().next_back().copied());
            assert_eq!(set.len(), model.len());
        }
    }

    #[test]
    fn few_places_are_unused_in_any_order_of_insertions_and_removals() {
        const COUNT: u64 = 20_000;
        for stride in [1, COUNT - 1, 7919] {
            let mut set = Sorted::default();
            for key in (0..COUNT).map(|step| step * stride % COUNT) {
                set.insert((key, 0));
            }
            assert!(places(&set) * 100 <= set.len() * 104, "{}", places(&set));
            for key in (0..COUNT).step_by(2) {
                set.remove(key);
            }
            assert!(places(&set) * 100 <= set.len() * 113, "{}", places(&set));
        }
    }
}

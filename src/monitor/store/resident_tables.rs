//! Complete in-memory copies of small, frequently changing tables.
//!
//! Grants, leased IDs and unnamed inodes have few records at any time, but those records are
//! created and removed for every file that is used. fjall keeps their tombstones for a while. A
//! scan for ten grants would therefore step over the tombstones of the last million files, and
//! stall all requests when a session ends. So the live records of these tables are also kept here,
//! without tombstones. This also avoids searching fjall for the grant of a file that has none.

use std::collections::VecDeque;
use std::ops::Bound;

use rpds::RedBlackTreeMapSync;

use super::{Batch, Pair, Pairs, Slice, StoreError, prefix_end};

/// How many pairs a scan fetches at a time.
const AT_ONCE: usize = 16;

type Map = RedBlackTreeMapSync<Slice, Slice>;

/// The live pairs of the resident tables. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct ResidentTables {
    /// The key prefix of each table.
    tables: &'static [&'static str],
    pairs: Map,
}

impl ResidentTables {
    /// Creates empty tables with these key prefixes.
    pub(super) fn new(tables: &'static [&'static str]) -> Self {
        Self { tables, pairs: Map::default() }
    }

    /// Returns each table's key range, as its start and its exclusive end.
    pub(super) fn spans(&self) -> impl Iterator<Item = (Slice, Slice)> + use<> {
        let tables = self.tables;
        tables.iter().map(|tag| (tag.as_bytes().into(), prefix_end(tag.as_bytes()).into()))
    }

    /// Applies the changes in `batch` that belong to these tables.
    pub(super) fn write(&mut self, batch: &Batch) {
        batch.iter().for_each(|(key, value)| self.set(key, value.as_ref()));
    }

    /// Returns true if `key` belongs to one of these tables. This runs for every key, so it starts
    /// with the first byte, which rules out most keys.
    fn covers(&self, key: &[u8]) -> bool {
        let mut tags = self.tables.iter().map(|tag| tag.as_bytes());
        tags.any(|tag| tag.first() == key.first() && key.starts_with(tag))
    }

    /// Looks up `key`. The outer `None` means that the key does not belong to these tables.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&Slice>> {
        self.covers(key).then(|| self.pairs.get(key))
    }

    /// Sets or removes the value of `key`, if the key belongs to one of these tables.
    pub(super) fn set(&mut self, key: &Slice, value: Option<&Slice>) {
        if !self.covers(key) {
            return;
        }
        match value {
            Some(value) => self.pairs.insert_mut(key.clone(), value.clone()),
            None => {
                self.pairs.remove_mut(key);
            }
        }
    }

    /// Returns the pairs with `from <= key < to`, if the whole range lies in one of these tables.
    pub(super) fn scan(&self, from: &[u8], to: &[u8]) -> Option<Pairs<'static>> {
        let is_inside =
            |tag: &&str| from.starts_with(tag.as_bytes()) && *to <= *prefix_end(tag.as_bytes());
        let is_here = from < to && self.tables.iter().any(is_inside);
        is_here.then(|| -> Pairs<'static> {
            let (from, to) = (Bound::Included(from.into()), to.into());
            Box::new(Scan { pairs: self.pairs.clone(), from, to, ahead: VecDeque::new() })
        })
    }
}

/// A scan of an immutable map.
struct Scan {
    pairs: Map,
    /// The start of the range that has not been fetched yet.
    from: Bound<Slice>,
    to: Slice,
    /// Pairs that were fetched but not yet returned. They precede the remaining range.
    ahead: VecDeque<Pair>,
}

impl Scan {
    fn left(&self) -> impl DoubleEndedIterator<Item = Pair> {
        let left = self.pairs.range::<Slice, _>((self.from.as_ref(), Bound::Excluded(&self.to)));
        left.map(|(key, value)| (key.clone(), value.clone()))
    }
}

impl Iterator for Scan {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ahead.is_empty() {
            self.ahead = self.left().take(AT_ONCE).collect();
            let (last, _) = self.ahead.back()?;
            self.from = Bound::Excluded(last.clone());
        }
        self.ahead.pop_front().map(Ok)
    }
}

impl DoubleEndedIterator for Scan {
    fn next_back(&mut self) -> Option<Self::Item> {
        let last = self.left().next_back();
        match last {
            Some(pair) => {
                self.to.clone_from(&pair.0);
                Some(Ok(pair))
            }
            None => self.ahead.pop_back().map(Ok),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_keys_leave_no_tombstones() {
        let mut small = ResidentTables::new(&["W/"]);
        let write = |small: &mut ResidentTables, key: &str, value: Option<&str>| {
            small.write(&[(key.into(), value.map(Into::into))].into());
        };
        for number in 0..100 {
            write(&mut small, &format!("W/{number}"), Some("grant"));
            write(&mut small, &format!("P/{number}"), Some("a large table"));
            write(&mut small, &format!("W/{number}"), (number == 50).then_some("kept"));
        }
        assert_eq!(small.pairs.size(), 1);
        let found = small.scan(b"W/", b"W0").unwrap().next().unwrap().unwrap();
        assert_eq!(found, ("W/50".into(), "kept".into()));
        let values = ["W/50", "W/51", "P/50"].map(|key| small.get(key.as_bytes()));
        assert_eq!(values, [Some(Some(&found.1)), Some(None), None]);
        assert!(small.scan(b"P/", b"P0").is_none() && small.scan(b"W/", b"X/").is_none());
    }
}

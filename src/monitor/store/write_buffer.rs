//! A write buffer that holds the latest changes before they go to fjall.
//!
//! fjall keeps every version of every key in memory until it writes a table, and a scan steps over
//! all of them. For a file that is overwritten repeatedly, or a directory in which names are often
//! created and removed, there are soon thousands of versions for each live extent or name. So
//! changes stay here for a while, only the latest for each key, and are passed to fjall together.
//!
//! A reader takes a snapshot of the buffered changes, which costs nothing because the map is
//! persistent in the sense of Driscoll et al. (1989), "Making data structures persistent".

use std::cmp::Ordering;
use std::ops::Bound;

use rpds::RedBlackTreeMapSync;

use super::{Batch, Pair, Pairs, Slice, StoreError};

/// A scan that starts with this many tombstones records the empty range that it finds.
const MANY_REMOVED: usize = 4;

/// The latest change of each key that was changed: its value, or `None` where it was removed.
#[derive(Clone, Default)]
pub(super) struct WriteBuffer {
    changes: RedBlackTreeMapSync<Slice, Option<Slice>>,
    bytes_changed: usize,
}

/// Returns the size of a change, in bytes.
pub(super) fn size(key: &Slice, value: Option<&Slice>) -> usize {
    key.len() + value.map_or(0, |value| value.len())
}

impl WriteBuffer {
    pub(super) fn write(&mut self, batch: &Batch) {
        for (key, value) in batch {
            self.bytes_changed += size(key, value.as_ref());
            self.changes.insert_mut(key.clone(), value.clone());
        }
    }

    /// Returns the total bytes written to this buffer. Each overwrite counts again, because
    /// overwrites must be bounded too.
    pub(super) fn bytes_changed(&self) -> usize {
        self.bytes_changed
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(super) fn changes(&self) -> impl Iterator<Item = (&Slice, &Option<Slice>)> {
        self.changes.iter()
    }

    /// Returns the latest change to `key`, or `None` if this buffer has none.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<&Slice>> {
        self.changes.get(key).map(Option::as_ref)
    }

    /// Returns true if the changes with `from <= key < to` start or end with many removals.
    pub(super) fn is_worn(&self, from: &Slice, to: &Slice) -> bool {
        let changes = || self.changes.range::<Slice, _>(from..to);
        let is_removed = |change: &(&Slice, &Option<Slice>)| change.1.is_none();
        changes().take(MANY_REMOVED).take_while(is_removed).count() == MANY_REMOVED
            || changes().rev().take(MANY_REMOVED).take_while(is_removed).count() == MANY_REMOVED
    }

    /// Overlays these changes on `older`, which has an earlier state's pairs with
    /// `from <= key < to`.
    pub(super) fn over<'a>(self, older: Pairs<'a>, from: &[u8], to: &[u8]) -> Pairs<'a> {
        let (from, to) = (Bound::Included(from.into()), Bound::Excluded(to.into()));
        if self.changes.range::<Slice, _>((from.as_ref(), to.as_ref())).next().is_none() {
            return older;
        }
        Box::new(Merged { recent: self, from, to, older, first: None, last: None })
    }
}

/// Merges the buffered changes with an older scan. `first` and `last` hold the pairs that were
/// taken from each end of `older` but not yet returned.
struct Merged<'a> {
    recent: WriteBuffer,
    from: Bound<Slice>,
    to: Bound<Slice>,
    older: Pairs<'a>,
    first: Option<Result<Pair, StoreError>>,
    last: Option<Result<Pair, StoreError>>,
}

impl Merged<'_> {
    /// Returns the next unconsumed change from the front, or from the back if `from_end` is set.
    fn change(&self, from_end: bool) -> Option<(Slice, Option<Slice>)> {
        let mut left =
            self.recent.changes.range::<Slice, _>((self.from.as_ref(), self.to.as_ref()));
        let change = if from_end { left.next_back() } else { left.next() };
        change.map(|(key, value)| (key.clone(), value.clone()))
    }

    /// The next pair from one end; `outwards` is how a key nearer to that end compares with others.
    fn step(&mut self, from_end: bool, outwards: Ordering) -> Option<Result<Pair, StoreError>> {
        loop {
            let old = match from_end {
                false => {
                    self.first.take().or_else(|| self.older.next()).or_else(|| self.last.take())
                }
                true => self
                    .last
                    .take()
                    .or_else(|| self.older.next_back())
                    .or_else(|| self.first.take()),
            };
            let Some((key, value)) = self.change(from_end) else { return old };
            match old {
                Some(Err(error)) => return Some(Err(error)),
                Some(Ok(pair)) if pair.0.cmp(&key) == outwards => return Some(Ok(pair)),
                // The buffered change replaces the older pair.
                Some(Ok(pair)) if pair.0 == key => {}
                old if from_end => self.last = old,
                old => self.first = old,
            }
            match from_end {
                false => self.from = Bound::Excluded(key.clone()),
                true => self.to = Bound::Excluded(key.clone()),
            }
            if let Some(value) = value {
                return Some(Ok((key, value)));
            }
        }
    }
}

impl Iterator for Merged<'_> {
    type Item = Result<Pair, StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(false, Ordering::Less)
    }
}

impl DoubleEndedIterator for Merged<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(true, Ordering::Greater)
    }
}

//! Transactions: uncommitted changes as a readable overlay on a state.
//!
//! `apply` processes a whole batch of actions before the store sees any of it. Each action must see
//! the changes of earlier ones, and a refused action must leave nothing behind. Both follow from
//! making [`Txn`] itself a [`Read`]. The batch is an overlay on the store. Each action is an
//! overlay on the batch, which is merged if the action succeeds and dropped if it is refused.
//!
//! Below the overlays is a read cache, [`Remembered`]. The actions of a batch come from few
//! sessions and affect few directories, and an operation reads the same name several times (to find
//! its holder, to validate, and to change it). With the cache, the store, which searches several
//! tables for a key, is asked only once.

use std::cell::RefCell;
use std::ops::Bound;

use ahash::HashMap;

use super::keys::{Fields, Key, Keyed, Span};
use super::merge::Merged;
use super::records::Record;
use crate::store::{Batch, Pair, Pairs, Read, Slice, StoreError};
use okapifs_protocol::types::OpSeq;
use okapifs_protocol::wire::feed::Change;

/// A state with a cache of the reads from it.
pub(super) struct Remembered<'a> {
    base: &'a dyn Read,
    /// Never iterated, because `apply` must be deterministic.
    known: RefCell<HashMap<Slice, Option<Slice>>>,
    /// The last pair of each span. Every mutation asks for the latest snapshot of its volume.
    last: RefCell<HashMap<(Slice, Slice), Option<Pair>>>,
}

impl<'a> Remembered<'a> {
    /// Creates an empty cache. The state must not change while the cache is in use.
    pub(super) fn new(base: &'a dyn Read) -> Self {
        Self { base, known: RefCell::default(), last: RefCell::default() }
    }
}

impl Read for Remembered<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        if let Some(value) = self.known.borrow().get(key) {
            return Ok(value.clone());
        }
        let value = self.base.get(key)?;
        self.known.borrow_mut().insert(key.into(), value.clone());
        Ok(value)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.base.scan(from, to)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, StoreError> {
        let span = (from.into(), to.into());
        if let Some(pair) = self.last.borrow().get(&span) {
            return Ok(pair.clone());
        }
        let pair = self.base.last(from, to)?;
        self.last.borrow_mut().insert(span, pair.clone());
        Ok(pair)
    }
}

/// Descriptions for the change feed, each with its action. `None` while no client watches.
pub(crate) type Described = Option<Vec<(OpSeq, Change)>>;

/// A state with uncommitted changes.
pub struct Txn<'a> {
    base: &'a dyn Read,
    changes: Batch,
    pub(super) feed: Described,
}

impl<'a> Txn<'a> {
    /// Creates a transaction with no changes.
    pub(crate) fn new(base: &'a dyn Read) -> Self {
        Self { base, changes: Batch::new(), feed: None }
    }

    /// Creates a transaction on top of this one, which has a feed if this one does.
    pub(super) fn nested(&self) -> Txn<'_> {
        Txn { feed: self.feed.as_ref().map(|_| Vec::new()), ..Txn::new(self) }
    }

    pub(super) fn add_to_feed(&mut self, more: Described) {
        if let Some((feed, more)) = self.feed.as_mut().zip(more) {
            feed.extend(more);
        }
    }

    /// Writes a record.
    pub(super) fn put<R: Record>(&mut self, key: &Key<R>, record: &R) {
        self.changes.insert(key.stored(), Some(record.to_bytes()));
    }

    /// Removes a record, if there is one.
    pub(super) fn delete<R: Record>(&mut self, key: &Key<R>) {
        self.changes.insert(key.stored(), None);
    }

    /// Returns the changes with `from <= key < to`.
    fn changes_in(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = (&Slice, &Option<Slice>)> + use<'_> {
        self.changes.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to.max(from))))
    }

    /// Returns the number of changed records.
    pub(super) fn touched(&self) -> usize {
        self.changes.len()
    }

    /// Returns the changes so far.
    pub(super) fn changes(&self) -> &Batch {
        &self.changes
    }

    /// Returns the changes.
    pub fn into_changes(self) -> Batch {
        self.changes
    }

    /// Merges the changes that were made on top of this transaction.
    pub(crate) fn absorb(&mut self, mut changes: Batch) {
        // `append` rebuilds the whole map, which grows with each action of a batch. So insert small
        // sets one by one.
        if changes.len() < self.changes.len() / 4 {
            self.changes.extend(changes);
        } else {
            self.changes.append(&mut changes);
        }
    }
}

/// Returns the record under `key`.
pub(super) fn get<R: Record>(read: &dyn Read, key: &Key<R>) -> Result<Option<R>, StoreError> {
    read.get(key.bytes())?.map(|bytes| R::from_bytes(&bytes)).transpose()
}

/// Returns true if there is a record under `key`.
pub(super) fn exists<R: Record>(read: &dyn Read, key: &Key<R>) -> Result<bool, StoreError> {
    Ok(read.get(key.bytes())?.is_some())
}

/// Returns the records of a span with their parsed keys, in ascending order.
pub(super) fn scan<'a, R: Keyed + 'a>(
    read: &'a dyn Read,
    span: &Span<R>,
) -> impl DoubleEndedIterator<Item = Result<(R::Id, R), StoreError>> + use<'a, R> {
    read.scan(&span.from, &span.to).map(|pair| pair.and_then(|pair| parse(&pair)))
}

/// Returns the last record of a span.
pub(super) fn last<R: Keyed>(
    read: &dyn Read,
    span: &Span<R>,
) -> Result<Option<(R::Id, R)>, StoreError> {
    read.last(&span.from, &span.to)?.map(|pair| parse(&pair)).transpose()
}

/// Returns the first `limit` records of a span.
pub(super) fn take<R: Keyed>(
    read: &dyn Read,
    span: &Span<R>,
    limit: usize,
) -> Result<Vec<(R::Id, R)>, StoreError> {
    scan(read, span).take(limit).collect()
}

/// Decodes a stored key and value.
pub(super) fn parse<R: Keyed>((key, value): &Pair) -> Result<(R::Id, R), StoreError> {
    Ok((parse_key::<R>(key)?, R::from_bytes(value)?))
}

/// Decodes a stored key.
pub(super) fn parse_key<R: Keyed>(key: &[u8]) -> Result<R::Id, StoreError> {
    let malformed = || StoreError(format!("malformed key {}", key.escape_ascii()));
    let mut fields = Fields::of::<R>(key).ok_or_else(malformed)?;
    R::id(&mut fields).filter(|_| fields.is_empty()).ok_or_else(malformed)
}

impl Read for Txn<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        match self.changes.get(key) {
            Some(changed) => Ok(changed.clone()),
            None => self.base.get(key),
        }
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        if from >= to {
            return Box::new(std::iter::empty());
        }
        let changes =
            self.changes_in(from, to).map(|(key, value)| Ok((key.clone(), value.clone())));
        let base =
            self.base.scan(from, to).map(|found| found.map(|(key, value)| (key, Some(value))));
        let is_there = |found: Result<(Slice, Option<Slice>), StoreError>| match found {
            Ok((key, value)) => value.map(|value| Ok((key, value))),
            Err(error) => Some(Err(error)),
        };
        Box::new(Merged::new(base, changes).filter_map(is_there))
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, StoreError> {
        if from < to && self.changes_in(from, to).next().is_none() {
            return self.base.last(from, to);
        }
        self.scan(from, to).next_back().transpose()
    }

    fn any(&self, from: &[u8], to: &[u8]) -> Result<bool, StoreError> {
        // A scan of the store seeks in each of its tables.
        let is_put = self.changes_in(from, to).any(|(_, value)| value.is_some());
        Ok(is_put || self.scan(from, to).next().transpose()?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{Store, memory::MemoryStore};

    fn numbers(pairs: impl Iterator<Item = Result<Pair, StoreError>>) -> Vec<u8> {
        pairs.map(|pair| pair.unwrap().0[0]).collect()
    }

    #[test]
    fn an_overlay_reads_like_the_state_it_will_become() {
        let store = MemoryStore::new();
        let put = |n: u8| (Slice::from([n]), Some(Slice::from([n])));
        let remove = |n: u8| (Slice::from([n]), None);
        let base = [1, 2, 3, 6, 7].map(put);
        store.write(&base.into_iter().collect()).unwrap();
        let mut batch = Txn::new(&store);
        batch.absorb(Batch::from([remove(2), put(4), remove(7)]));
        let mut action = Txn::new(&batch);
        action.absorb(Batch::from([remove(4), put(5)]));
        assert_eq!(numbers(action.scan(&[0], &[9])), [1, 3, 5, 6]);
        assert_eq!(numbers(action.scan(&[0], &[9]).rev()), [6, 5, 3, 1]);
        assert_eq!(numbers(action.scan(&[3], &[6])), [3, 5]);
        let last = |read: &dyn Read, to| read.last(&[0], &[to]).unwrap().map(|(key, _)| key[0]);
        assert_eq!([2, 3, 6, 9].map(|to| last(&action, to)), [Some(1), Some(1), Some(5), Some(6)]);
        assert_eq!([1, 2, 9].map(|to| last(&batch, to)), [None, Some(1), Some(6)]);
        let any = [1, 2, 4, 5].map(|key| action.any(&[key], &[key + 1]).unwrap());
        assert_eq!(any, [true, false, false, true]);
        assert_eq!(action.get(&[2]).unwrap(), None);
        assert_eq!(action.get(&[5]).unwrap(), Some(Slice::from([5])));

        let mut both = action.scan(&[0], &[9]);
        assert_eq!(both.next_back().unwrap().unwrap().0, [6]);
        assert_eq!(both.next().unwrap().unwrap().0, [1]);
        assert_eq!(numbers(both), [3, 5]);
    }
}

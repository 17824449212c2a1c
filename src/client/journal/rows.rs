//! Typed access to the journal's tables.

use std::collections::HashMap;
use std::hash::Hash;
use std::ops::{Deref, RangeInclusive};
use std::sync::atomic::Ordering::Release;

use bincode::{Decode, Encode};

use super::{Journal, Table, Word};
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::{decode_unbounded, encode_unbounded};
use okapifs_runtime::system::shared_table::{Key, SharedTable};

pub trait Row: Encode + Decode<()> {
    type Key: RowKey;
    const TABLE: Table;
}

/// A key, which is stored as two numbers. Keys with the same first number form a *group*.
pub trait RowKey: Copy + Eq + Hash {
    fn to_numbers(self) -> (u64, u64);
    fn from_numbers(numbers: (u64, u64)) -> Self;
}

macro_rules! row_key {
    ($type:ty, $key:pat => $to:expr, $numbers:pat => $from:expr) => {
        impl RowKey for $type {
            fn to_numbers(self) -> (u64, u64) {
                let $key = self;
                $to
            }

            fn from_numbers($numbers: (u64, u64)) -> Self {
                $from
            }
        }
    };
}
row_key!((), () => (0, 0), _ => ());
row_key!(u64, number => (number, 0), (number, _) => number);
row_key!(Ino, Self(number) => (number, 0), (number, _) => Self(number));
row_key!((u64, u64), numbers => numbers, numbers => numbers);

/// All tables, during a [`Journal::update`].
pub struct Rows(pub(super) SharedTable);

impl Rows {
    pub(crate) fn get<R: Row>(&self, key: R::Key) -> Option<R> {
        self.0.get(stored::<R>(key)).map(decoded)
    }

    pub fn put<R: Row>(&mut self, key: R::Key, row: &R) {
        self.0.put(stored::<R>(key), &[&encode_unbounded(row)]);
    }

    pub fn remove<R: Row>(&mut self, key: R::Key) {
        self.0.remove(stored::<R>(key));
    }

    /// Changes a row, if it exists.
    pub(crate) fn change<R: Row>(&mut self, key: R::Key, change: impl FnOnce(&mut R)) {
        if let Some(mut row) = self.get::<R>(key) {
            change(&mut row);
            self.put(key, &row);
        }
    }

    pub(crate) fn all<R: Row>(&self) -> impl Iterator<Item = (R::Key, R)> {
        let rows = self.0.range(groups(R::TABLE, 0..=u64::MAX));
        rows.map(|(key, row)| (R::Key::from_numbers((key.1, key.2)), decoded(row)))
    }

    /// Returns the rows of one group, each with the second number of its key.
    pub(crate) fn group<R: Row<Key = (u64, u64)>>(
        &self,
        number: u64,
    ) -> impl Iterator<Item = (u64, R)> {
        self.0.range(groups(R::TABLE, number..=number)).map(|(key, row)| (key.2, decoded(row)))
    }

    pub(super) fn has_any(&self, table: Table) -> bool {
        self.0.range(groups(table, 0..=u64::MAX)).next().is_some()
    }

    /// Tells the sentinel that a change may be unsaved from now on.
    pub(crate) fn note_unsaved(&self) {
        self.0.memory().word(Word::MayHaveUnsaved as usize).store(1, Release);
    }

    pub fn remove_groups(&mut self, table: Table, numbers: RangeInclusive<u64>) {
        let keys: Vec<Key> = self.0.range(groups(table, numbers)).map(|(key, _)| key).collect();
        keys.into_iter().for_each(|key| self.0.remove(key));
    }
}

pub(super) fn groups(table: Table, numbers: RangeInclusive<u64>) -> RangeInclusive<Key> {
    (table as u32, *numbers.start(), 0)..=(table as u32, *numbers.end(), u64::MAX)
}

pub(super) fn stored<R: Row>(key: R::Key) -> Key {
    let (group, number) = key.to_numbers();
    (R::TABLE as u32, group, number)
}

pub(super) fn decoded<R: Row>(row: &[u8]) -> R {
    decode_unbounded(row).expect("a program with the same format has written the row")
}

/// A map in memory that records each change in the journal.
pub struct JournaledMap<R: Row> {
    map: HashMap<R::Key, R>,
    journal: Journal,
}

impl<R: Row + Clone + PartialEq> JournaledMap<R> {
    pub fn new(journal: &Journal) -> Self {
        Self { map: HashMap::new(), journal: journal.clone() }
    }

    /// Replaces the entries with the rows that an earlier process has recorded.
    pub fn inherit(&mut self) {
        self.map = self.journal.all().into_iter().collect();
    }

    pub fn insert(&mut self, key: R::Key, row: R) {
        if self.map.get(&key) != Some(&row) {
            self.journal.put(key, &row);
            self.map.insert(key, row);
        }
    }

    pub fn remove(&mut self, key: R::Key) -> Option<R> {
        self.map.remove(&key).inspect(|_| self.journal.remove::<R>(key))
    }

    pub fn clear(&mut self) {
        self.journal.update(|rows| rows.remove_groups(R::TABLE, 0..=u64::MAX));
        self.map.clear();
    }

    /// Changes an entry, if it exists.
    pub fn change<T>(&mut self, key: R::Key, change: impl FnOnce(&mut R) -> T) -> Option<T> {
        let row = self.map.get_mut(&key)?;
        let (before, outcome) = (row.clone(), change(row));
        if *row != before {
            self.journal.put(key, row);
        }
        Some(outcome)
    }
}

impl<R: Row> Deref for JournaledMap<R> {
    type Target = HashMap<R::Key, R>;

    fn deref(&self) -> &Self::Target {
        &self.map
    }
}

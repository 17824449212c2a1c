//! The index of shards and their locations. It exists only in memory, and is built only by the scan
//! at start-up.
//!
//! # Invariants
//!
//! * The record of a packed shard is exactly as long as its image.
//! * A shard is marked as [`Condition::Deleting`] before it is removed, and is not replaced in
//!   between.
//! * `used_bytes` is the total length of all images.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::types::ShardHash;
use crate::types::limits::BLOCK;
use crate::wire::shards::ShardId;

/// A shard that is here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    /// Identity of its content.
    pub(super) hash: ShardHash,
    /// Where its image lies.
    pub(super) place: Place,
    /// Bytes of the whole image.
    pub(super) image_bytes: u32,
    /// Bytes of the image before the data.
    pub(super) head_bytes: u32,
    pub(super) condition: Condition,
}

/// Where an image lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// The image has a file of its own, named after it.
    File,
    Pack(Record),
}

/// A place in a pack.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Record {
    /// Number of the segment.
    pub(super) segment: u32,
    /// Where in it, in bytes.
    pub(super) offset: u32,
    /// Bytes.
    pub(super) length: u32,
}

/// How a shard is.
///
/// ```text
/// Whole ──found damaged──▶ Damaged ──put again, or read well──▶ Whole
///   └────────deleted───────────┴──▶ Deleting ──durably──▶ (no entry)
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// The shard is as it was put, as far as is known.
    Whole,
    /// Some of the shard is not what was written. It is read block-wise all the same: most of it may be good.
    Damaged,
    /// Being deleted: as good as gone, but not durably yet.
    Deleting,
}

/// The list of shards.
#[derive(Default)]
pub(super) struct Index {
    shards: BTreeMap<ShardId, Entry>,
    used_bytes: u64,
}

impl Entry {
    /// Blocks of data.
    pub(super) fn blocks(&self) -> u32 {
        (self.image_bytes - self.head_bytes) / BLOCK
    }
}

impl Index {
    /// The shard, unless it is being deleted.
    pub(super) fn get(&self, id: ShardId) -> Option<Entry> {
        let entry = self.shards.get(&id)?;
        (entry.condition != Condition::Deleting).then_some(*entry)
    }

    /// The shard, being deleted or not.
    pub(super) fn get_any(&self, id: ShardId) -> Option<Entry> {
        self.shards.get(&id).copied()
    }

    /// Notes a shard; gives back what was noted before.
    pub(super) fn insert(&mut self, id: ShardId, entry: Entry) -> Option<Entry> {
        if let Place::Pack(record) = entry.place {
            assert_eq!(record.length, entry.image_bytes, "a record must be as long as its image");
        }
        self.used_bytes += u64::from(entry.image_bytes);
        let before = self.shards.insert(id, entry);
        if let Some(old) = before {
            assert_ne!(old.condition, Condition::Deleting, "a put must not undo a deletion");
            self.subtract(old);
        }
        before
    }

    /// Forgets a shard.
    pub(super) fn remove(&mut self, id: ShardId) {
        if let Some(old) = self.shards.remove(&id) {
            assert_eq!(old.condition, Condition::Deleting, "only a deletion may remove a shard");
            self.subtract(old);
        }
    }

    fn subtract(&mut self, entry: Entry) {
        let left = self.used_bytes.checked_sub(u64::from(entry.image_bytes));
        self.used_bytes = left.expect("the used bytes include every image");
    }

    /// Changes how a shard is, if it is still the one that was looked at. Says whether it was, and how it was.
    pub(super) fn mark(&mut self, id: ShardId, seen: Entry, to: Condition) -> Option<Condition> {
        let entry = self.shards.get_mut(&id)?;
        let is_same = entry.place == seen.place && entry.condition != Condition::Deleting;
        is_same.then(|| std::mem::replace(&mut entry.condition, to))
    }

    /// The first shard from `from` on that is whole as far as is known.
    pub(super) fn next_whole(&self, from: ShardId) -> Option<(ShardId, Entry)> {
        let mut rest = self.shards.range(from..);
        let next = rest.find(|(_, entry)| entry.condition == Condition::Whole);
        next.map(|(id, entry)| (*id, *entry))
    }

    /// Bytes of all images.
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// How many shards there are.
    pub(super) fn len(&self) -> usize {
        self.shards.len()
    }

    /// The last shard.
    pub(super) fn last(&self) -> Option<ShardId> {
        self.shards.last_key_value().map(|(id, _)| *id)
    }

    /// Returns at most `limit` shards from `from` on, and the shard where the rest begins. A damaged
    /// shard has the zero hash.
    pub(super) fn list(
        &self,
        from: ShardId,
        limit: usize,
    ) -> (Vec<(ShardId, ShardHash)>, Option<ShardId>) {
        let mut rest = self.shards.range((Bound::Included(from), Bound::Unbounded));
        let portion = rest.by_ref().take(limit);
        let listed = portion
            .filter_map(|(id, entry)| match entry.condition {
                Condition::Whole => Some((*id, entry.hash)),
                Condition::Damaged => Some((*id, ShardHash::default())),
                Condition::Deleting => None,
            })
            .collect();
        (listed, rest.next().map(|(id, _)| *id))
    }
}

//! The index of shards and their locations. It exists only in memory, and the scan builds it.
//!
//! # Invariants
//!
//! * The record of a packed shard is exactly as long as its image.
//! * A shard is marked as [`Condition::Deleting`] before it is removed, and is not replaced in
//!   between. Only the scan removes a shard that is still [`Condition::Unread`].
//! * `used_bytes` is the total length of all images whose heads are known.

use super::sorted::{Keyed, Sorted};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ShardHash, ShardIndex, StripeId};
use okapifs_protocol::wire::shards::ShardId;

/// The index entry of a stored shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    /// The hash that identifies the shard's content.
    pub(super) hash: ShardHash,
    pub(super) place: Place,
    /// The length of the whole image.
    pub(super) image_bytes: u32,
    /// The length of the head, which precedes the data.
    pub(super) head_bytes: u32,
    pub(super) condition: Condition,
}

/// The location of an image on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// The image has a file of its own, named after it.
    File {
        inode: u64,
    },
    Pack(Record),
}

/// The location of an image in a pack segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Record {
    /// The segment's number.
    pub(super) segment: u32,
    /// The image's offset in the segment, in bytes.
    pub(super) offset: u32,
    /// The image's length in bytes.
    pub(super) length: u32,
}

/// The state of a stored shard.
///
/// ```text
/// Unread ──▶ Whole ──found damaged──▶ Damaged ──put again, or verified───▶ Whole
///              └────────deleted───────────┴──▶ Deleting ──durably──▶ (no entry)
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// The scan has seen the file's name, but not yet its head.
    Unread,
    /// The shard has no known damage.
    Whole,
    /// Part of the shard is corrupt. Its blocks are still served, because most of them may be
    /// intact.
    Damaged,
    /// The shard counts as deleted, but the deletion is not durable yet.
    Deleting,
}

/// The list of shards.
#[derive(Default)]
pub(super) struct Index {
    shards: Sorted<Slot>,
    used_bytes: u64,
    /// The part of `used_bytes` that is in packs.
    packed_bytes: u64,
    /// The number of shards that have a file of their own, and a known length.
    files: u64,
    pub(super) unsaved: Unsaved,
}

/// The changes to large shards that the cache of heads does not have yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Unsaved {
    pub(super) shards: u64,
    /// A shard was found damaged, or is no longer damaged.
    pub(super) has_damage: bool,
}

/// An ID and its [`Entry`], without padding.
#[derive(Clone, Copy)]
struct Slot {
    stripe: StripeId,
    index: ShardIndex,
    hash: ShardHash,
    /// A file's inode number, or a record's segment in the upper half and its offset in the lower.
    location: u64,
    is_packed: bool,
    image_blocks: u16,
    head_blocks: u16,
    condition: Condition,
}

const _: () = assert!(size_of::<Slot>() == 40, "a server keeps millions of slots");

impl Entry {
    /// Returns the entry for a file of which only the name is known.
    pub(super) fn unread(place: Place) -> Self {
        let (hash, condition) = (ShardHash::default(), Condition::Unread);
        Self { hash, place, image_bytes: 0, head_bytes: 0, condition }
    }

    /// Returns the number of data blocks.
    pub(super) fn blocks(&self) -> u32 {
        (self.image_bytes - self.head_bytes) / BLOCK
    }

    pub(super) fn is_file(&self) -> bool {
        matches!(self.place, Place::File { .. })
    }

    /// Returns true if the entry describes a shard that can be read.
    pub(super) fn is_readable(&self) -> bool {
        matches!(self.condition, Condition::Whole | Condition::Damaged)
    }
}

impl Index {
    /// Returns a shard, unless it is unread or being deleted.
    pub(super) fn get(&self, id: ShardId) -> Option<Entry> {
        self.get_any(id).filter(Entry::is_readable)
    }

    /// Returns a shard in any condition.
    pub(super) fn get_any(&self, id: ShardId) -> Option<Entry> {
        self.shards.get(id).map(Slot::entry)
    }

    /// Returns the shards from `from` on in ascending order, in any condition.
    pub(super) fn iter_from(&self, from: ShardId) -> impl Iterator<Item = (ShardId, Entry)> {
        self.shards.iter_from(from).map(|slot| (slot.key(), slot.entry()))
    }

    /// Returns the shard at this position in ascending order, in any condition.
    pub(super) fn nth(&self, position: usize) -> Option<(ShardId, Entry)> {
        self.shards.nth(position).map(|slot| (slot.key(), slot.entry()))
    }

    /// Adds a shard, and returns the entry that it replaces.
    pub(super) fn insert(&mut self, id: ShardId, entry: Entry) -> Option<Entry> {
        let before = self.replace(id, entry);
        self.unsaved.shards += u64::from(entry.is_file() && entry.is_readable());
        self.unsaved.has_damage |=
            before.is_some_and(|old| old.is_file() && old.condition == Condition::Damaged);
        before
    }

    /// Applies an entry of the cache, if the scan has seen that file under that name.
    pub(super) fn insert_cached(&mut self, id: ShardId, entry: Entry) {
        if self.get_any(id) == Some(Entry::unread(entry.place)) {
            self.replace(id, entry);
        } else {
            self.unsaved.shards += 1;
        }
    }

    /// Makes all large shards unread again.
    pub(super) fn forget_heads(&mut self) {
        let mut from = ShardId::default();
        let is_known = |(_, entry): &(ShardId, Entry)| entry.is_file() && entry.is_readable();
        loop {
            let Some((id, entry)) = self.iter_from(from).find(is_known) else { return };
            self.replace(id, Entry::unread(entry.place));
            from = id;
        }
    }

    fn replace(&mut self, id: ShardId, entry: Entry) -> Option<Entry> {
        if let Place::Pack(record) = entry.place {
            assert_eq!(record.length, entry.image_bytes, "a record must be as long as its image");
            self.packed_bytes += u64::from(record.length);
        }
        self.files += u64::from(entry.is_file() && entry.image_bytes > 0);
        self.used_bytes += u64::from(entry.image_bytes);
        let before = self.shards.insert(Slot::new(id, entry)).as_ref().map(Slot::entry);
        if let Some(old) = before {
            assert_ne!(old.condition, Condition::Deleting, "a put must not undo a deletion");
            self.subtract(old);
        }
        before
    }

    pub(super) fn remove(&mut self, id: ShardId) {
        if let Some(old) = self.shards.remove(id).as_ref().map(Slot::entry) {
            assert!(!old.is_readable(), "only a deletion or the scan may remove a shard");
            self.unsaved.shards += u64::from(old.is_file());
            self.subtract(old);
        }
    }

    fn subtract(&mut self, entry: Entry) {
        self.files -= u64::from(entry.is_file() && entry.image_bytes > 0);
        let left = self.used_bytes.checked_sub(u64::from(entry.image_bytes));
        self.used_bytes = left.expect("the used bytes include every image");
        if let Place::Pack(record) = entry.place {
            self.packed_bytes -= u64::from(record.length);
        }
    }

    /// Changes a shard's condition and returns the previous one, unless the shard has moved or is
    /// being deleted since it was `seen`.
    pub(super) fn mark(&mut self, id: ShardId, seen: Entry, to: Condition) -> Option<Condition> {
        let entry = self.get(id).filter(|entry| entry.place == seen.place)?;
        self.shards.insert(Slot::new(id, Entry { condition: to, ..entry }));
        self.unsaved.has_damage |=
            entry.is_file() && to != entry.condition && to != Condition::Deleting;
        Some(entry.condition)
    }

    /// Returns the first shard at or after `from` that has no known damage.
    pub(super) fn next_whole(&self, from: ShardId) -> Option<(ShardId, Entry)> {
        self.iter_from(from).find(|(_, entry)| entry.condition == Condition::Whole)
    }

    /// Returns the total length of all images.
    pub(super) fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    pub(super) fn packed_bytes(&self) -> u64 {
        self.packed_bytes
    }

    /// Returns the mean length of the shards that have a file of their own, if there are any.
    pub(super) fn mean_file_bytes(&self) -> Option<u64> {
        (self.used_bytes - self.packed_bytes).checked_div(self.files)
    }

    pub(super) fn len(&self) -> usize {
        self.shards.len()
    }

    /// Returns the highest shard ID.
    pub(super) fn last(&self) -> Option<ShardId> {
        self.shards.last().map(Slot::key)
    }

    /// Returns at most `limit` shards from `from` on, and the shard where the rest begins. A
    /// damaged shard has the zero hash, and so has one whose deletion is unfinished.
    pub(super) fn list(
        &self,
        from: ShardId,
        limit: usize,
    ) -> (Vec<(ShardId, ShardHash)>, Option<ShardId>) {
        let mut rest = self.iter_from(from);
        let portion = rest.by_ref().take(limit);
        let listed = portion
            .map(|(id, entry)| match entry.condition {
                Condition::Whole => (id, entry.hash),
                Condition::Damaged | Condition::Deleting => (id, ShardHash::default()),
                Condition::Unread => unreachable!("a server must not list during its scan"),
            })
            .collect();
        (listed, rest.next().map(|(id, _)| id))
    }
}

impl Slot {
    fn new(ShardId { stripe, index }: ShardId, entry: Entry) -> Self {
        let blocks =
            |bytes: u32| u16::try_from(bytes / BLOCK).expect("a header limits its lengths");
        let location = match entry.place {
            Place::File { inode } => inode,
            Place::Pack(record) => u64::from(record.segment) << 32 | u64::from(record.offset),
        };
        Self {
            stripe,
            index,
            hash: entry.hash,
            location,
            is_packed: !entry.is_file(),
            image_blocks: blocks(entry.image_bytes),
            head_blocks: blocks(entry.head_bytes),
            condition: entry.condition,
        }
    }

    fn entry(&self) -> Entry {
        let Self { hash, location, condition, .. } = *self;
        let image_bytes = u32::from(self.image_blocks) * BLOCK;
        let place = if self.is_packed {
            let (segment, offset) = ((location >> 32) as u32, location as u32);
            Place::Pack(Record { segment, offset, length: image_bytes })
        } else {
            Place::File { inode: location }
        };
        let head_bytes = u32::from(self.head_blocks) * BLOCK;
        Entry { hash, place, image_bytes, head_bytes, condition }
    }
}

impl Keyed for Slot {
    type Key = ShardId;

    fn key(&self) -> ShardId {
        ShardId { stripe: self.stripe, index: self.index }
    }
}

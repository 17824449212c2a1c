//! The cache of heads, which lets a server start without opening each large shard.
//!
//! A hard disk needs nine hours to read the heads of five million shards. So the server saves its
//! index entries for them in the file `heads`, and the next scan loads that file instead.
//!
//! ```text
//! ┌───────┬───────┬─ ─ ─┐
//! │ piece │ piece │     │    the shards ascend by ID
//! └───────┴───────┴─ ─ ─┘
//! piece: "OKAPIHD1", length u32, CRC32C u32 of the body, body (an encoded `Piece`)
//! ```
//!
//! The cache is never an authority. It may be stale after a power cut, after a run of an older
//! release, or in a restored disk image, so the scan uses an entry only for a file that the
//! directory lists with the same inode number. A missing, damaged or foreign cache costs only time.
//!
//! Packed shards are never cached. They are deleted in place and segment numbers are reused, so a
//! stale offset could make a deletion punch a hole in a live shard.

use std::io;
use std::sync::Arc;

use bincode::{Decode, Encode};

use super::Store;
use super::index::{Condition, Entry, Place, Unsaved};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{ClusterId, ShardHash};
use okapifs_protocol::wire::scan::ScanStage;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::disk::{Access, Disk, DiskFile};
use okapifs_runtime::knob;

pub const PATH: &str = "heads";
const TEMPORARY: &str = "heads.tmp";
const MAGIC: [u8; 8] = *b"OKAPIHD1";
const FRAME_BYTES: usize = MAGIC.len() + 8;
/// The most shards in one piece. (Tests fill several.)
fn piece_shards() -> usize {
    super::small_in_tests(8192, 8)
}
/// An encoded [`CachedHead`] is shorter than this.
const HEAD_BYTES_MAX: u64 = 48;
const BODY_BYTES_MAX: u32 = 1 << 20;
/// The cache is saved when one in this many shards is unsaved, but not for fewer than the minimum.
const UNSAVED_ONE_IN: u64 = 100;
const UNSAVED_MIN: u64 = 1000;

#[derive(Debug, Encode, Decode)]
pub(super) struct Piece {
    cluster: ClusterId,
    heads: Vec<CachedHead>,
}

#[derive(Debug, Encode, Decode)]
struct CachedHead {
    id: ShardId,
    inode: u64,
    hash: ShardHash,
    image_blocks: u16,
    head_blocks: u16,
    is_damaged: bool,
}

/// Reads the cache, one piece at a time.
pub(super) struct Reader {
    file: Arc<dyn DiskFile>,
    cluster: ClusterId,
    pub(super) offset: u64,
    pub(super) length: u64,
}

impl Reader {
    pub(super) fn open(disk: &dyn Disk, cluster: ClusterId) -> io::Result<Self> {
        let file = disk.open(PATH, Access::Cached)?;
        Ok(Self { length: file.length()?, file, cluster, offset: 0 })
    }

    /// Returns the entries of the next piece.
    pub(super) fn read(&mut self) -> io::Result<Vec<(ShardId, Entry)>> {
        let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
        let frame = self.file.read(self.offset, FRAME_BYTES)?;
        let number = |at: usize| u32::from_le_bytes(frame[at..at + 4].try_into().expect("4 bytes"));
        let (length, crc) = (number(MAGIC.len()), number(MAGIC.len() + 4));
        if !frame.starts_with(&MAGIC) || length > BODY_BYTES_MAX {
            return Err(invalid("it is damaged, or from a later release"));
        }
        let body = self.file.read(self.offset + FRAME_BYTES as u64, length as usize)?;
        let is_intact = crc_fast::crc32_iscsi(&body) == crc;
        let piece: Option<Piece> = is_intact.then(|| decode(&body).ok()).flatten();
        let piece = piece.ok_or_else(|| invalid("it is damaged"))?;
        if piece.cluster != self.cluster {
            return Err(invalid("it belongs to another cluster"));
        }
        self.offset += (FRAME_BYTES + body.len()) as u64;
        Ok(piece.heads.iter().filter_map(CachedHead::entry).collect())
    }
}

impl Store {
    /// Returns true if enough changes are unsaved to justify rewriting the cache.
    pub(crate) fn are_heads_due(&self) -> bool {
        let index = self.index.read();
        let limit = (index.len() as u64 / UNSAVED_ONE_IN).max(knob(UNSAVED_MIN, 2));
        index.unsaved.has_damage || index.unsaved.shards >= limit
    }

    /// Like [`Self::save_heads`], but only logs a failure.
    pub(crate) fn try_saving_heads(&self) {
        if let Err(error) = self.save_heads() {
            log::warn!(
                "the cache of heads cannot be saved, so the next start takes longer: {error}"
            );
        }
    }

    /// Replaces the cache, unless it is up to date or the scan has not checked it yet. Only one
    /// thread may call this.
    pub(super) fn save_heads(&self) -> io::Result<()> {
        if self.scan_stage().is_some_and(|stage| stage < ScanStage::Heads) {
            return Ok(());
        }
        let unsaved = std::mem::take(&mut self.index.write().unsaved);
        if unsaved == Unsaved::default() && !self.lacks_heads() {
            return Ok(());
        }
        self.write_heads().inspect_err(|_| {
            if let Err(error) = self.disk.remove(TEMPORARY) {
                log::debug!("{TEMPORARY} cannot be removed: {error}");
            }
            let newer = &mut self.index.write().unsaved;
            newer.shards += unsaved.shards;
            newer.has_damage |= unsaved.has_damage;
        })
    }

    /// Returns true if the cache was deleted although there are large shards.
    fn lacks_heads(&self) -> bool {
        self.disk.open(PATH, Access::Cached).is_err()
            && self.index.read().iter_from(ShardId::default()).any(|(_, entry)| entry.is_file())
    }

    fn write_heads(&self) -> io::Result<()> {
        let file = self.disk.create(TEMPORARY, Access::Cached)?;
        // The cache must not take the space that the server keeps free for deletions.
        let bytes = (self.count() as u64 + 1) * HEAD_BYTES_MAX;
        self.capacity.preallocate(&*self.disk, &*file, bytes)?;
        let (mut next, mut offset) = (Some(ShardId::default()), 0);
        while let Some(from) = next {
            let index = self.index.read();
            let mut rest = index.iter_from(from);
            let heads = rest.by_ref().take(piece_shards()).filter_map(CachedHead::new).collect();
            next = rest.next().map(|(id, _)| id);
            drop(rest);
            drop(index);
            let piece = framed(&encode(&Piece { cluster: self.cluster, heads }));
            file.write(offset, &piece)?;
            offset += piece.len() as u64;
        }
        file.set_length(offset)?;
        file.sync()?;
        self.disk.rename(TEMPORARY, PATH)?;
        self.disk.sync_dir("")
    }
}

pub(super) fn framed(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).expect("a piece is short");
    [&MAGIC[..], &length.to_le_bytes(), &crc_fast::crc32_iscsi(body).to_le_bytes(), body].concat()
}

impl CachedHead {
    fn new((id, entry): (ShardId, Entry)) -> Option<Self> {
        let Place::File { inode } = entry.place else { return None };
        entry.is_readable().then_some(Self {
            id,
            inode,
            hash: entry.hash,
            image_blocks: u16::try_from(entry.image_bytes / BLOCK).ok()?,
            head_blocks: u16::try_from(entry.head_bytes / BLOCK).ok()?,
            is_damaged: entry.condition == Condition::Damaged,
        })
    }

    /// Returns `None` if the lengths make no sense.
    fn entry(&self) -> Option<(ShardId, Entry)> {
        let entry = Entry {
            hash: self.hash,
            place: Place::File { inode: self.inode },
            image_bytes: u32::from(self.image_blocks) * BLOCK,
            head_bytes: u32::from(self.head_blocks) * BLOCK,
            condition: if self.is_damaged { Condition::Damaged } else { Condition::Whole },
        };
        (self.head_blocks < self.image_blocks).then_some((self.id, entry))
    }
}

//! The format of a pack segment, which holds many small shards in one file.
//!
//! ```text
//! ┌────────┬─────────┬─────────┬─────────┬─ ─ ─┬──────┐
//! │ header │ image   │ dead    │ image   │zeros│ seal │     everything begins on a 4 KiB block
//! └────────┴─────────┴─────────┴─────────┴─ ─ ─┴──────┘
//! header: "OKAPIPAK", version u16, 6 zeros, cluster u128, number u32, CRC32C u32 of these, zeros
//! seal:   "OKAPIEND", version u16, 6 zeros, cluster u128, number u32, CRC32C u32 of these, zeros
//! ```
//!
//! A segment is append-only, and only the process that created it appends to it. When it is full,
//! or is found at a later start, it is *sealed*. Everything before the seal was already synced when
//! the seal was written, so the scan of a sealed segment reads only headers. Without a seal, the
//! machine may have crashed while images were being written, which can even leave a header without
//! its data. The scan then checks every block, and marks torn images as dead.
//!
//! Images begin on block boundaries, so a damaged image does not affect the others: the scan
//! advances block by block until it finds a valid header. (A damaged image could contain the bytes
//! of a file that is itself a shard of this cluster. The scan takes those bytes for a shard. It is
//! an exact copy, which the monitors will identify as garbage.) After an *unreadable* header,
//! the outer image may well be intact, so the scan flags the images that could lie inside it.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::index::Record;
use okapifs_protocol::codec::shard::{BadShard, DEAD_MARK, Head, Header};
use okapifs_protocol::types::ClusterId;
use okapifs_protocol::types::limits::BLOCK;
use okapifs_runtime::disk::{DiskFile, is_damage, is_full};
use okapifs_runtime::is_small;

/// First bytes of a segment.
pub(crate) const MAGIC: [u8; 8] = *b"OKAPIPAK";
const SEAL: [u8; 8] = *b"OKAPIEND";
const VERSION: u16 = 1;
const CRC_AT: usize = 36;
/// How much the scan reads at a time while it goes block by block.
const WINDOW: u64 = 1 << 20;

/// The result of scanning a segment.
#[derive(Default)]
pub(crate) struct Contents {
    /// True if the segment ends with a seal.
    pub(crate) is_sealed: bool,
    /// True if a part could not be read, so the segment may have more images, or a seal.
    pub(super) is_partly_unread: bool,
    /// The segment's images, in file order.
    pub(crate) images: Vec<Image>,
    /// Non-zero byte ranges between the images, left by a crash or by damage.
    pub(crate) debris: Vec<Range<u64>>,
}

/// An image in a segment.
pub(crate) struct Image {
    /// The image's offset in the segment, in bytes.
    pub(crate) offset: u64,
    /// The fixed part of the image's head.
    pub(crate) header: Header,
    pub(crate) state: ImageState,
    /// True if this may be user data inside a small shard whose header could not be read.
    pub(super) may_be_embedded: bool,
}

/// The condition of an image in a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ImageState {
    /// Deleted.
    Dead,
    /// The head is intact, and so is the data if it was checked.
    Whole(Box<Head>),
    /// The header is intact, but the tables are damaged, or the image is truncated or unreadable.
    BadHead(BadShard),
    /// The head is intact, but the listed data blocks are damaged.
    BadBlocks(Box<Head>, Vec<u32>),
}

impl Image {
    /// Returns the image's location, given the number of its segment.
    pub(super) fn record(&self, segment: u32) -> Record {
        Record {
            segment,
            offset: u32::try_from(self.offset).expect("segments are short"),
            length: self.header.image_bytes(),
        }
    }
}

/// The first block of a segment.
pub(super) fn header(cluster: ClusterId, number: u32) -> Vec<u8> {
    end_block(MAGIC, cluster, number)
}

/// The last block of a full segment.
pub(super) fn seal(cluster: ClusterId, number: u32) -> Vec<u8> {
    end_block(SEAL, cluster, number)
}

/// Appends the seal to a segment.
pub(super) fn write_seal(file: &dyn DiskFile, cluster: ClusterId, number: u32) -> io::Result<()> {
    let end = file.length()? / u64::from(BLOCK) * u64::from(BLOCK);
    file.write(end, &seal(cluster, number))
}

/// Returns the cluster in a segment's first block, or `None` if `block` is not a valid header.
pub(crate) fn parse_header(block: &[u8]) -> Option<ClusterId> {
    let cluster = u128::from_le_bytes(block.get(16..32)?.try_into().ok()?);
    is_end_block(block, MAGIC).then_some(ClusterId(cluster))
}

/// Durably marks the images at these locations as dead.
pub(super) fn kill(file: &dyn DiskFile, records: &[Record]) -> io::Result<()> {
    for record in records {
        file.write(record.offset.into(), &DEAD_MARK)?;
    }
    file.sync()
}

/// Like [`kill`], but punches the images out if there is no space for their marks. A filesystem
/// that copies on write, such as btrfs, cannot overwrite a single byte once it is full.
pub(super) fn kill_or_erase(file: &dyn DiskFile, records: &[Record]) -> io::Result<()> {
    match kill(file, records) {
        Err(error) if is_full(&error) => {
            records.iter().try_for_each(|it| file.punch(it.offset.into(), it.length.into()))?;
            file.sync()
        }
        killed => killed,
    }
}

/// Whether a segment ends with its seal.
pub(super) fn is_sealed(file: &dyn DiskFile) -> io::Result<bool> {
    let block = u64::from(BLOCK);
    let Some(last) = (file.length()? / block).checked_sub(1) else { return Ok(false) };
    Ok(is_end_block(&file.read(last * block, BLOCK as usize)?, SEAL))
}

/// Scans a segment. The data blocks are checked only if `deep` is true or the segment is unsealed.
pub(crate) fn scan(file: &dyn DiskFile, deep: bool) -> io::Result<Contents> {
    let block = u64::from(BLOCK);
    let mut contents = Contents::default();
    match is_sealed(file) {
        Err(error) if is_damage(&error) => contents.is_partly_unread = true,
        is_sealed => contents.is_sealed = is_sealed?,
    }
    let mut end = file.length()? / block * block;
    if contents.is_sealed {
        end -= block;
    }
    let deep = deep || !contents.is_sealed;
    let mut blocks = Blocks::new(file, end);
    let (mut at, mut unread_at) = (0, None);
    while let Some(next) = blocks.skip_hole(at) {
        at = next;
        let Some(bytes) = blocks.at(at)? else {
            contents.is_partly_unread = true;
            contents.add_debris(at);
            unread_at = Some(at);
            at += block;
            continue;
        };
        let may_be_embedded = unread_at.is_some_and(|unread| is_small(at - unread));
        match Header::parse(&bytes) {
            Ok(header) if at + u64::from(header.image_bytes()) <= end => {
                let state = match examine(&blocks, at, &header, deep) {
                    Err(error) if is_damage(&error) => {
                        contents.is_partly_unread = true;
                        ImageState::BadHead(BadShard::Unreadable)
                    }
                    state => state?,
                };
                contents.images.push(Image { offset: at, header, state, may_be_embedded });
                at += u64::from(header.image_bytes());
            }
            parsed => {
                let is_header = at == 0 && is_end_block(&bytes, MAGIC);
                if !is_header && bytes.iter().any(|byte| *byte != 0) {
                    contents.add_debris(at);
                }
                if let Ok(header) = parsed
                    && !header.dead
                {
                    let (have, need) = (end - at, u64::from(header.image_bytes()));
                    let state = ImageState::BadHead(BadShard::CutOff { have, need });
                    contents.images.push(Image { offset: at, header, state, may_be_embedded });
                }
                at += block;
            }
        }
    }
    Ok(contents)
}

fn examine(file: &Blocks<'_>, at: u64, header: &Header, deep: bool) -> io::Result<ImageState> {
    if header.dead {
        return Ok(ImageState::Dead);
    }
    let head_bytes = header.head_bytes();
    let head = match Head::parse(&file.read(at, head_bytes as usize)?) {
        Ok(head) => Box::new(head),
        Err(error) => return Ok(ImageState::BadHead(error)),
    };
    if deep {
        let data = file.read(at + u64::from(head_bytes), header.shard_bytes as usize)?;
        let damaged = head.damaged_blocks(0, &data);
        if !damaged.is_empty() {
            return Ok(ImageState::BadBlocks(head, damaged));
        }
    }
    Ok(ImageState::Whole(head))
}

impl Contents {
    fn add_debris(&mut self, at: u64) {
        let block = u64::from(BLOCK);
        match self.debris.last_mut() {
            Some(range) if range.end == at => range.end += block,
            _ => self.debris.push(at..at + block),
        }
    }
}

/// Reads single blocks in ascending order, with read-ahead.
struct Blocks<'a> {
    file: &'a dyn DiskFile,
    end: u64,
    from: u64,
    window: Bytes,
    /// Where the next hole begins. Deleted images are holes, and may be most of a segment.
    hole: u64,
}

impl<'a> Blocks<'a> {
    fn new(file: &'a dyn DiskFile, end: u64) -> Self {
        Self { file, end, from: 0, window: Bytes::new(), hole: 0 }
    }

    /// Returns the first block from `at` on that is not in a hole.
    fn skip_hole(&mut self, mut at: u64) -> Option<u64> {
        let block = u64::from(BLOCK);
        if (self.hole..self.end).contains(&at) {
            let data = self.file.next_data(at);
            at = data.start.min(self.end) / block * block;
            self.hole = data.end.min(self.end).next_multiple_of(block).max(at + block);
        }
        (at < self.end).then_some(at)
    }

    /// Reads bytes at or after the current block, from the read-ahead if it has them.
    fn read(&self, at: u64, length: usize) -> io::Result<Bytes> {
        let start = (at - self.from) as usize;
        match start + length <= self.window.len() {
            true => Ok(self.window.slice(start..start + length)),
            false => self.file.read(at, length),
        }
    }

    /// Returns the block at offset `at`, or `None` if the disk can no longer read it.
    fn at(&mut self, at: u64) -> io::Result<Option<Bytes>> {
        let block = u64::from(BLOCK);
        if at < self.from || at + block > self.from + self.window.len() as u64 {
            let read = |length: u64| self.file.read(at, length as usize);
            let window = match read(WINDOW.min(self.hole - at)) {
                Err(error) if is_damage(&error) => read(block),
                window => window,
            };
            self.window = match window {
                Err(error) if is_damage(&error) => return Ok(None),
                window => window?,
            };
            self.from = at;
        }
        let from = (at - self.from) as usize;
        Ok(Some(self.window.slice(from..from + BLOCK as usize)))
    }
}

fn end_block(magic: [u8; 8], cluster: ClusterId, number: u32) -> Vec<u8> {
    let mut block = Vec::with_capacity(BLOCK as usize);
    block.extend(magic);
    block.extend(VERSION.to_le_bytes());
    block.extend([0; 6]);
    block.extend(cluster.0.to_le_bytes());
    block.extend(number.to_le_bytes());
    let crc = crc_fast::crc32_iscsi(&block);
    block.extend(crc.to_le_bytes());
    block.resize(BLOCK as usize, 0);
    block
}

fn is_end_block(block: &[u8], magic: [u8; 8]) -> bool {
    block.len() >= CRC_AT + 4
        && block.starts_with(&magic)
        && crc_fast::crc32_iscsi(&block[..CRC_AT]).to_le_bytes() == block[CRC_AT..CRC_AT + 4]
}

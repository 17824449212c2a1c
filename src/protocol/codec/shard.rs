//! The shard image format, which is identical in a put request and on the server's disk.
//!
//! Shards are self-describing. Even if the monitors and the cluster's identity are lost, a
//! directory of shards shows which bytes of which files they hold, whether they are intact, and how
//! to combine them to decode the data. For this purpose a *head* precedes the data. All its numbers
//! are little-endian:
//!
//! ```text
//!   0   8  magic "OKAPISHD" ("OKAPIDED" once the shard was deleted from a pack segment)
//!   8   2  version, 1
//!  10   1  index of the shard: data shards 0..k, parity k..k+m
//!  11   1  k      12  1  m      13  1  codec, 1; 2 if sealed      14  2  zero
//!  16  16  cluster
//!  32   8  stripe
//!  40   4  incarnation of the cluster
//!  44   4  bytes of the stripe's payload
//!  48   4  bytes of this shard's data
//!  52   4  number of pieces
//!  56  16  hash: the first 128 bits of SHA-256 over bytes 0..56, the seal, the pieces and the checksums
//!  72   4  zero
//!  76   4  CRC32C of bytes 8..76
//!  80  32  only if sealed: volume u64, birth of its key u64, salt
//!   .      pieces, 24 bytes each: inode u64, file offset u64, stripe offset u32, length u32.
//!          The inode's top bit is set if the piece existed only in snapshots when it was written
//!   .      checksums, 4 bytes per data block (see `checksum`)
//!   .      zeros up to a whole block
//!   .      the shard's data, whole blocks
//! ```
//!
//! The fields that determine the image's length come first and have their own CRC, so a scan needs
//! to read only one block to find the next image. The CRC excludes the magic. Overwriting the magic
//! with [`DEAD_MARK`] (eight bytes, a write that disks never tear) therefore deletes a shard, and a
//! scan can still skip over it. The hash covers the checksums, which cover the blocks, so two
//! images with the same hash are the same shard.

#[cfg(test)]
mod tests;

use bytes::Bytes;
use ring::digest;

use super::buffers::Buffer;
use super::fields::{u32_at, u64_at};
use super::{checksum, erasure};
use crate::types::limits::{BLOCK, STRIPE_BYTES_MAX, STRIPE_PIECES_MAX};
use crate::types::sealed::{self, PAYLOAD_BYTES_MAX};
use crate::types::{
    ClusterId, Codec, Incarnation, Ino, KeyId, OpSeq, Seal, ShardHash, ShardIndex, StripeId,
    StripePiece, VolumeId, Width,
};

/// The length of a head's fixed part, in bytes.
pub const HEADER_BYTES: usize = 80;
/// The length in bytes of a head with the maximum number of pieces and checksums.
pub const HEAD_BYTES_MAX: usize = (HEADER_BYTES
    + SEAL_BYTES
    + STRIPE_PIECES_MAX * PIECE_BYTES
    + (PAYLOAD_BYTES_MAX / BLOCK) as usize * 4)
    .next_multiple_of(BLOCK as usize);
/// The marker that overwrites an image's first bytes to delete the image in place.
pub const DEAD_MARK: [u8; 8] = *b"OKAPIDED";

const MAGIC: [u8; 8] = *b"OKAPISHD";
const VERSION: u16 = 1;
const REED_SOLOMON: u8 = 1;
const SEALED: u8 = 2;
const SEAL_BYTES: usize = 32;
const PIECE_BYTES: usize = 24;
const HASHED: usize = 56;
const CRC_AT: usize = 76;

/// Shared zeros for padding the last shards of any stripe. The k data shards exceed the payload by
/// at most one block each.
static ZEROS: [u8; BLOCK as usize * (crate::types::limits::DATA_SHARDS_MAX as usize + 1)] =
    [0; BLOCK as usize * (crate::types::limits::DATA_SHARDS_MAX as usize + 1)];

/// The identifying fields that all shards of a stripe share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StripeIdent {
    /// The cluster that the stripe belongs to.
    pub cluster: ClusterId,
    /// The cluster's incarnation.
    pub incarnation: Incarnation,
    /// The stripe's ID.
    pub stripe: StripeId,
    /// The numbers of data and parity shards.
    pub width: Width,
}

/// A shard that is ready to be put. Its image is `head` followed by all parts of `data`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardImage {
    /// The hash that identifies the shard's content.
    pub hash: ShardHash,
    /// Header, pieces and checksums, padded to whole blocks.
    pub head: Bytes,
    /// The shard's data, in parts of whole blocks. The parts are slices of the payload where
    /// possible.
    pub data: Vec<Bytes>,
}

impl ShardImage {
    /// Copies the image into one contiguous buffer.
    pub fn bytes(&self) -> Bytes {
        let parts = std::iter::once(&self.head).chain(&self.data);
        parts.map(|part| &part[..]).collect::<Vec<_>>().concat().into()
    }
}

/// The fixed part of a head.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The stripe's ID, width and cluster.
    pub ident: StripeIdent,
    /// The shard's position in the stripe.
    pub index: ShardIndex,
    /// True if the payload is encrypted, in which case a seal follows the header.
    pub is_sealed: bool,
    /// The length of the stripe's payload, in bytes.
    pub stripe_length: u32,
    /// The length of this shard's data, in bytes.
    pub shard_bytes: u32,
    /// The number of pieces that the head lists.
    pub pieces: u32,
    /// The hash that identifies the shard's content.
    pub hash: ShardHash,
    /// True if the image was deleted in place.
    pub dead: bool,
}

/// The part of a shard image that precedes the data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Head {
    /// The fixed part.
    pub header: Header,
    /// The payload's encoding, including its seal if it is encrypted.
    pub codec: Codec,
    /// The pieces of files that the stripe holds. Every shard lists all of them.
    pub pieces: Vec<StripePiece>,
    /// One checksum for each block of this shard's data.
    pub checksums: Vec<u32>,
}

/// The reason why some bytes are not a complete, intact shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadShard {
    /// The magic number is wrong.
    #[error("this is not an OkapiFS shard: its magic number is wrong")]
    NotAShard,
    /// The image is truncated.
    #[error("the shard is truncated: it has {have} of {need} bytes")]
    CutOff {
        /// The actual length, in bytes.
        have: u64,
        /// The required length, in bytes.
        need: u64,
    },
    /// The shard has a newer format version.
    #[error("the shard has format version {0}, which this okapifs does not know")]
    Version(u16),
    /// The header does not match its CRC.
    #[error("the shard's header is damaged: its checksum is wrong")]
    Header,
    /// The CRC is correct, but the fields are inconsistent.
    #[error("the shard's header contradicts itself: {0}")]
    Nonsense(&'static str),
    /// The pieces or the checksums do not match the hash.
    #[error("the shard's list of pieces or its table of checksums is damaged")]
    Table,
    /// The disk cannot read the shard.
    #[error("the disk can no longer read the shard")]
    Unreadable,
}

/// Builds all shards of a stripe. `payload` must have 1 to [`PAYLOAD_BYTES_MAX`] bytes. It is not
/// copied, except for a partly filled last block.
///
/// # Panics
///
/// If the payload, the width or the number of pieces is out of range. The caller must pack stripes
/// within those limits.
pub fn build(
    ident: StripeIdent,
    codec: Codec,
    payload: &Bytes,
    pieces: &[StripePiece],
) -> Vec<ShardImage> {
    let length = u32::try_from(payload.len()).expect("a payload within the limit");
    assert!((1..=PAYLOAD_BYTES_MAX).contains(&length) && ident.width.is_valid());
    assert!(pieces.len() <= STRIPE_PIECES_MAX);
    let mut sums = Vec::new();
    contents(ident.width, payload)
        .into_iter()
        .enumerate()
        .map(|(index, data)| {
            // Mirrors have identical blocks, so their CRCs are computed once and then bound to each
            // location.
            if index == 0 || ident.width.data > 1 {
                sums = data.iter().flat_map(|part| checksum::unbound(part)).collect();
            }
            let index = ShardIndex(u8::try_from(index).expect("at most 40 shards"));
            let (head, hash) = draw_head(ident, codec, index, length, pieces, &sums);
            ShardImage { hash, head, data }
        })
        .collect()
}

/// Computes the image of parity shard `index` from the images of all data shards, in their order.
/// Returns `None` unless the result has this hash.
pub fn derive(index: ShardIndex, hash: ShardHash, sources: &[Bytes]) -> Option<Bytes> {
    let Head { header, codec, pieces, .. } = Head::parse(sources.first()?).ok()?;
    let (width, start) = (header.ident.width, header.head_bytes() as usize);
    let which = index.0.checked_sub(width.data).filter(|which| *which < width.parity)?;
    let length = header.image_bytes() as usize;
    if sources.len() != usize::from(width.data) || sources.iter().any(|it| it.len() != length) {
        return None;
    }
    let data = Vec::from_iter(sources.iter().map(|image| &image[start..]));
    let mut image = Buffer::new(length);
    erasure::encode_one(width, which.into(), &data, &mut image[start..]);
    let sums = Vec::from_iter(checksum::unbound(&image[start..]));
    let (head, made) = draw_head(header.ident, codec, index, header.stripe_length, &pieces, &sums);
    image[..start].copy_from_slice(&head);
    (made == hash).then(|| image.freeze())
}

/// Returns the data of every shard, with the parity shards last.
fn contents(width: Width, payload: &Bytes) -> Vec<Vec<Bytes>> {
    let shard_bytes = width.shard_bytes(payload.len() as u32) as usize;
    let mut shards: Vec<Vec<Bytes>> = (0..usize::from(width.data))
        .map(|index| data_shard(payload, index * shard_bytes, shard_bytes))
        .collect();
    if width.data == 1 {
        let copies = vec![shards[0].clone(); width.parity.into()];
        shards.extend(copies);
    } else {
        let parity = erasure::encode(width, payload);
        shards.extend(parity.into_iter().map(|shard| vec![shard]));
    }
    shards
}

/// Returns `length` bytes of the payload at offset `from`, padded with zeros. Whole blocks are
/// slices of the payload, a partial last block is copied, and the rest comes from `ZEROS`.
fn data_shard(payload: &Bytes, from: usize, length: usize) -> Vec<Bytes> {
    const BLOCK_BYTES: usize = BLOCK as usize;
    let from = from.min(payload.len());
    let real = payload.slice(from..(from + length).min(payload.len()));
    let whole = real.len() - real.len() % BLOCK_BYTES;
    let mut parts = Vec::with_capacity(3);
    if whole > 0 {
        parts.push(real.slice(..whole));
    }
    if whole < real.len() {
        let mut block = vec![0; BLOCK_BYTES];
        block[..real.len() - whole].copy_from_slice(&real[whole..]);
        parts.push(Bytes::from(block));
    }
    let zeros = length - real.len().next_multiple_of(BLOCK_BYTES);
    if zeros > 0 {
        parts.push(Bytes::from_static(&ZEROS[..zeros]));
    }
    parts
}

fn draw_head(
    ident: StripeIdent,
    codec: Codec,
    index: ShardIndex,
    length: u32,
    pieces: &[StripePiece],
    sums: &[u32],
) -> (Bytes, ShardHash) {
    let (code, seal_bytes) = codec.seal().map_or((REED_SOLOMON, 0), |_| (SEALED, SEAL_BYTES));
    let used = HEADER_BYTES + seal_bytes + pieces.len() * PIECE_BYTES + sums.len() * 4;
    let mut head = Vec::with_capacity(used.next_multiple_of(BLOCK as usize));
    head.extend(MAGIC);
    head.extend(VERSION.to_le_bytes());
    head.extend([index.0, ident.width.data, ident.width.parity, code, 0, 0]);
    head.extend(ident.cluster.0.to_le_bytes());
    head.extend(ident.stripe.0.to_le_bytes());
    head.extend(ident.incarnation.0.to_le_bytes());
    head.extend(length.to_le_bytes());
    head.extend(ident.width.shard_bytes(length).to_le_bytes());
    head.extend((pieces.len() as u32).to_le_bytes());
    head.resize(HEADER_BYTES, 0);
    if let Codec::Sealed(Seal { key, salt }) = codec {
        head.extend(key.volume.0.to_le_bytes());
        head.extend(key.birth.0.to_le_bytes());
        head.extend(salt);
    }
    for piece in pieces {
        head.extend(piece.ino.0.to_le_bytes());
        head.extend(piece.file_offset.to_le_bytes());
        head.extend(piece.stripe_offset.to_le_bytes());
        head.extend(piece.length.to_le_bytes());
    }
    for (block, sum) in (0..).zip(sums) {
        head.extend((sum ^ checksum::place(ident.stripe, index, block)).to_le_bytes());
    }
    let hash = hash(&head[..HASHED], &head[HEADER_BYTES..]);
    head[HASHED..HASHED + 16].copy_from_slice(&hash.0);
    let crc = crc_fast::crc32_iscsi(&head[MAGIC.len()..CRC_AT]);
    head[CRC_AT..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    head.resize(used.next_multiple_of(BLOCK as usize), 0);
    (Bytes::from(head), hash)
}

fn hash(fixed: &[u8], tables: &[u8]) -> ShardHash {
    let mut context = digest::Context::new(&digest::SHA256);
    context.update(fixed);
    context.update(tables);
    let digest = context.finish();
    ShardHash(digest.as_ref()[..16].try_into().expect("SHA-256 has 32 bytes"))
}

impl Header {
    /// Parses the first [`HEADER_BYTES`] bytes of an image, and ignores any further bytes.
    pub fn parse(bytes: &[u8]) -> Result<Self, BadShard> {
        let dead = bytes.starts_with(&DEAD_MARK);
        if !dead && !bytes.starts_with(&MAGIC) {
            return Err(BadShard::NotAShard);
        }
        let Some(bytes) = bytes.first_chunk::<HEADER_BYTES>() else {
            let (have, need) = (bytes.len() as u64, HEADER_BYTES as u64);
            return Err(BadShard::CutOff { have, need });
        };
        if crc_fast::crc32_iscsi(&bytes[MAGIC.len()..CRC_AT]) != u32_at(bytes, CRC_AT) {
            return Err(BadShard::Header);
        }
        let version = u16::from_le_bytes([bytes[8], bytes[9]]);
        if version != VERSION {
            return Err(BadShard::Version(version));
        }
        if !matches!(bytes[13], REED_SOLOMON | SEALED) {
            return Err(BadShard::Nonsense("its code is unknown"));
        }
        let header = Self {
            ident: StripeIdent {
                cluster: ClusterId(u128::from_le_bytes(
                    bytes[16..32].try_into().expect("sixteen bytes"),
                )),
                incarnation: Incarnation(u32_at(bytes, 40)),
                stripe: StripeId(u64_at(bytes, 32)),
                width: Width { data: bytes[11], parity: bytes[12] },
            },
            index: ShardIndex(bytes[10]),
            is_sealed: bytes[13] == SEALED,
            stripe_length: u32_at(bytes, 44),
            shard_bytes: u32_at(bytes, 48),
            pieces: u32_at(bytes, 52),
            hash: ShardHash(bytes[56..72].try_into().expect("sixteen bytes")),
            dead,
        };
        header.check().map_err(BadShard::Nonsense)?;
        Ok(header)
    }

    /// Checks the header's invariants. The error describes the first one that is violated.
    fn check(&self) -> Result<(), &'static str> {
        let width = self.ident.width;
        let is_bounded = width.is_valid() && (1..=STRIPE_BYTES_MAX).contains(&self.content_bytes());
        let rules = [
            (is_bounded, "its width or its stripe's length is beyond the limits"),
            (usize::from(self.index.0) < width.total(), "its index is beyond its width"),
            (
                is_bounded && self.shard_bytes == width.shard_bytes(self.stripe_length),
                "its length does not fit its stripe's",
            ),
            (self.pieces as usize <= STRIPE_PIECES_MAX, "it has too many pieces"),
        ];
        let broken = rules.iter().find(|(holds, _)| !holds);
        broken.map_or(Ok(()), |(_, rule)| Err(rule))
    }

    /// Returns the number of payload bytes that pieces can occupy.
    pub fn content_bytes(&self) -> u32 {
        if self.is_sealed { sealed::content_bytes(self.stripe_length) } else { self.stripe_length }
    }

    /// Returns the offset of the list of pieces in the image.
    fn pieces_at(&self) -> usize {
        HEADER_BYTES + if self.is_sealed { SEAL_BYTES } else { 0 }
    }

    /// Returns the number of data blocks.
    pub fn blocks(&self) -> u32 {
        self.shard_bytes / BLOCK
    }

    /// Returns the length of the head in bytes, padded to whole blocks.
    pub fn head_bytes(&self) -> u32 {
        let used = self.pieces_at() as u32 + self.pieces * PIECE_BYTES as u32 + self.blocks() * 4;
        used.next_multiple_of(BLOCK)
    }

    /// Returns the length of the whole image in bytes.
    pub fn image_bytes(&self) -> u32 {
        self.head_bytes() + self.shard_bytes
    }
}

impl Head {
    /// Parses and verifies the head at the start of `bytes`, and ignores any further bytes.
    pub fn parse(bytes: &[u8]) -> Result<Self, BadShard> {
        let header = Header::parse(bytes)?;
        let need = header.head_bytes() as usize;
        if bytes.len() < need {
            let (have, need) = (bytes.len() as u64, need as u64);
            return Err(BadShard::CutOff { have, need });
        }
        let (pieces, rest) =
            bytes[header.pieces_at()..need].split_at(header.pieces as usize * PIECE_BYTES);
        let (sums, padding) = rest.split_at(header.blocks() as usize * 4);
        let tables = &bytes[HEADER_BYTES..need - padding.len()];
        let whole = hash(&bytes[..HASHED], tables) == header.hash;
        if !whole || padding.iter().any(|byte| *byte != 0) {
            return Err(BadShard::Table);
        }
        let pieces: Vec<StripePiece> = pieces.as_chunks().0.iter().map(piece).collect();
        if !pieces.iter().all(|piece| is_inside(piece, header.content_bytes())) {
            return Err(BadShard::Nonsense("a piece lies outside its stripe"));
        }
        Ok(Self {
            header,
            codec: if header.is_sealed { Codec::Sealed(seal(tables)) } else { Codec::ReedSolomon },
            pieces,
            checksums: sums.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect(),
        })
    }

    /// Returns the numbers of the damaged blocks in `data`, which begins with block `first`.
    pub fn damaged_blocks(&self, first: u32, data: &[u8]) -> Vec<u32> {
        let expected = self.checksums.get(first as usize..).unwrap_or_default();
        checksum::damaged_blocks(self.header.ident.stripe, self.header.index, first, data, expected)
    }
}

fn seal(bytes: &[u8]) -> Seal {
    let key = KeyId { volume: VolumeId(u64_at(bytes, 0)), birth: OpSeq(u64_at(bytes, 8)) };
    Seal { key, salt: bytes[16..SEAL_BYTES].try_into().expect("sixteen bytes") }
}

fn piece(bytes: &[u8; PIECE_BYTES]) -> StripePiece {
    StripePiece {
        ino: Ino(u64_at(bytes, 0)),
        file_offset: u64_at(bytes, 8),
        stripe_offset: u32_at(bytes, 16),
        length: u32_at(bytes, 20),
    }
}

fn is_inside(piece: &StripePiece, stripe_length: u32) -> bool {
    let end = u64::from(piece.stripe_offset) + u64::from(piece.length);
    piece.stripe_offset.is_multiple_of(BLOCK) && piece.length > 0 && end <= u64::from(stripe_length)
}

//! Builds the heads of shards that contain only zeros.
//!
//! [`shard::build`] computes parity and checksums over all of a stripe's data, which would take
//! most of the benchmark's time. All blocks of zeros have the same CRC, so their heads can be
//! written directly, in the format that [`shard`] documents.

use anyhow::ensure;
use okapifs_protocol::codec::shard::{self, StripeIdent};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{Codec, ShardHash, StripePiece};
use ring::digest;

/// Returns the head and the hash of each shard of a stripe of `length` zeros.
pub(crate) fn of_zeros(
    ident: StripeIdent,
    length: u32,
    pieces: &[StripePiece],
) -> Vec<(Vec<u8>, ShardHash)> {
    let shards = ident.width.data + ident.width.parity;
    (0..shards).map(|index| head(ident, index, length, pieces)).collect()
}

/// Fails unless [`of_zeros`] agrees with the program's own encoder.
pub(crate) fn verify(
    ident: StripeIdent,
    length: u32,
    pieces: &[StripePiece],
) -> anyhow::Result<()> {
    let real = shard::build(ident, Codec::ReedSolomon, &vec![0; length as usize].into(), pieces);
    let real = Vec::from_iter(real.iter().map(|image| (image.head.to_vec(), image.hash)));
    ensure!(
        real == of_zeros(ident, length, pieces),
        "the shard format has changed: adapt heads.rs"
    );
    Ok(())
}

fn head(
    ident: StripeIdent,
    index: u8,
    length: u32,
    pieces: &[StripePiece],
) -> (Vec<u8>, ShardHash) {
    let StripeIdent { cluster, incarnation, stripe, width } = ident;
    let shard_bytes = width.shard_bytes(length);
    let mut fixed = b"OKAPISHD".to_vec();
    fixed.extend([1, 0, index, width.data, width.parity, 1, 0, 0]);
    fixed.extend(cluster.0.to_le_bytes());
    fixed.extend(stripe.0.to_le_bytes());
    for number in [incarnation.0, length, shard_bytes, pieces.len() as u32] {
        fixed.extend(number.to_le_bytes());
    }

    let mut tables = Vec::new();
    for piece in pieces {
        tables.extend(piece.ino.0.to_le_bytes());
        tables.extend(piece.file_offset.to_le_bytes());
        tables.extend(piece.stripe_offset.to_le_bytes());
        tables.extend(piece.length.to_le_bytes());
    }
    let zeros = crc_fast::crc32_iscsi(&[0; BLOCK as usize]);
    for block in 0..shard_bytes / BLOCK {
        tables.extend_from_slice(&(zeros ^ place(stripe.0, index, block)).to_le_bytes());
    }

    let digest = digest::digest(&digest::SHA256, &[&fixed[..], &tables].concat());
    let hash = ShardHash(digest.as_ref()[..16].try_into().expect("SHA-256 has 32 bytes"));
    fixed.extend(hash.0);
    fixed.extend([0; 4]);
    let crc = crc_fast::crc32_iscsi(&fixed[8..]).to_le_bytes();
    let used = fixed.len() + crc.len() + tables.len();
    let padding = vec![0; used.next_multiple_of(BLOCK as usize) - used];
    ([&fixed[..], &crc, &tables, &padding].concat(), hash)
}

/// Returns the value that binds a block's checksum to its place.
fn place(stripe: u64, index: u8, block: u32) -> u32 {
    let position = u64::from(index) << 32 | u64::from(block);
    let mut x = stripe.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(position);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^= x >> 31;
    (x >> 32) as u32 ^ x as u32
}

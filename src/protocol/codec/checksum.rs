//! Block checksums: CRC32C bound to the block's location.
//!
//! A plain CRC shows that a block is intact, but not that it is the right block. A misdirected disk
//! write, or a bug that reads from the wrong place, returns an intact block of other data. So the
//! checksum is the CRC32C of the bytes, XORed with a value derived from (stripe, index, block).
//! This is part of the on-disk *format*. For blocks of one size it detects exactly the same errors
//! as a CRC seeded with that value, and the CRC of a mirrored block is computed only once for all
//! copies.

use std::sync::LazyLock;

use crc_fast::CrcParams;

use crate::types::limits::BLOCK;
use crate::types::{ShardIndex, StripeId};

/// Checksum of block number `block` of a shard. `data` is the whole block, [`BLOCK`] bytes.
pub(crate) fn block(stripe: StripeId, index: ShardIndex, block: u32, data: &[u8]) -> u32 {
    crc32c(data) ^ place(stripe, index, block)
}

/// Returns the numbers of the blocks that do not match their checksums. `data` begins with block
/// `first`, and has one block for each element of `checksums`.
pub fn damaged_blocks(
    stripe: StripeId,
    index: ShardIndex,
    first: u32,
    data: &[u8],
    checksums: &[u32],
) -> Vec<u32> {
    data.chunks(BLOCK as usize)
        .zip(checksums)
        .zip(first..)
        .filter(|((data, expected), number)| block(stripe, index, *number, data) != **expected)
        .map(|(_, number)| number)
        .collect()
}

/// Returns the CRC32C of each block of `data`, not yet bound to a location.
pub(super) fn unbound(data: &[u8]) -> impl Iterator<Item = u32> {
    data.chunks(BLOCK as usize).map(crc32c)
}

/// Returns the CRC32C of any bytes.
///
/// The library's fastest function is always inlined, so a debug build compiles it unoptimized, and
/// tests would spend a tenth of their time in it. The general function is optimized in every build.
pub fn crc32c(data: &[u8]) -> u32 {
    static CRC32C: LazyLock<CrcParams> = LazyLock::new(|| {
        CrcParams::new("CRC32C", 32, 0x1edc_6f41, 0xffff_ffff, true, 0xffff_ffff, 0xe306_9283)
    });
    if cfg!(debug_assertions) {
        return crc_fast::checksum_with_params(*CRC32C, data) as u32;
    }
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if let Some(crc) = super::crc_instruction::crc32c(data) {
        return crc;
    }
    crc_fast::crc32_iscsi(data)
}

/// Returns the value that binds a checksum to its location: the splitmix64 finalizer over the three
/// numbers, folded to 32 bits. This is part of the on-disk *format*.
pub(super) fn place(stripe: StripeId, index: ShardIndex, block: u32) -> u32 {
    let mut x = stripe
        .0
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .wrapping_add(u64::from(index.0) << 32 | u64::from(block));
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^= x >> 31;
    (x >> 32) as u32 ^ (x & 0xffff_ffff) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_checksums_match_their_pinned_values() {
        // CRC32C's standard check value, and then checksums that must never change because they are
        // stored on users' disks.
        assert_eq!(crc_fast::crc32_iscsi(b"123456789"), 0xe306_9283);
        let zeros = [0; BLOCK as usize];
        let of = |stripe, index, number| block(StripeId(stripe), ShardIndex(index), number, &zeros);
        assert_eq!(of(0, 0, 0), crc_fast::crc32_iscsi(&zeros));
        assert_eq!(of(1, 2, 3), 0x09b8_04c4);
    }

    #[test]
    fn debug_and_release_builds_compute_the_same_checksums() {
        let data = crate::codec::tests::Random(1).bytes(BLOCK as usize);
        for length in (0..300).chain([data.len() - 1, data.len()]) {
            assert_eq!(crc32c(&data[..length]), crc_fast::crc32_iscsi(&data[..length]), "{length}");
        }
    }

    #[test]
    fn a_block_in_another_place_has_another_checksum() {
        let data = [7; BLOCK as usize];
        let mut seen = std::collections::HashSet::new();
        for stripe in 0..20 {
            for index in 0..5 {
                for number in 0..50 {
                    let sum = block(StripeId(stripe), ShardIndex(index), number, &data);
                    assert!(seen.insert(sum), "{stripe}, {index}, {number}");
                }
            }
        }
    }
}

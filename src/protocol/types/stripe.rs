//! Stripes and extents, which describe where a file's data is stored.
//!
//! A file is a list of [`Extent`]s, and each extent is a range of a stripe. A stripe consists of k
//! data shards and m parity shards, each on a different server. A stripe belongs to the client that
//! wrote it, not to a file, so it may hold pieces of thousands of small files (Zebra, Hartman &
//! Ousterhout 1993).

use std::fmt;

use bincode::{Decode, Encode};
use data_encoding::HEXLOWER;

use super::{Ino, OpSeq, Seal, ServerId, StripeId, limits, sealed};

/// How many data and parity shards a stripe has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode)]
pub struct Width {
    /// Data shards (k'), 1..=[`limits::DATA_SHARDS_MAX`].
    pub data: u8,
    /// Parity shards (m), 0..=[`limits::PARITY_SHARDS_MAX`].
    pub parity: u8,
}

/// How the parity of a stripe is computed (*format*).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode)]
pub enum Codec {
    /// k' = 1: every parity shard is a copy. m = 1: XOR. Else systematic Reed-Solomon over GF(2^8)
    /// (Vandermonde, as the crate `reed-solomon-erasure` 6 builds it).
    ReedSolomon,
    /// Like `ReedSolomon`, but the payload is encrypted (see [`sealed`]).
    Sealed(Seal),
}

impl Codec {
    /// Returns the key id and the salt, if the payload is encrypted.
    pub fn seal(self) -> Option<Seal> {
        match self {
            Self::ReedSolomon => None,
            Self::Sealed(seal) => Some(seal),
        }
    }
}

/// Identity of a shard's content: the first 128 bits of SHA-256 over its header and checksum table,
/// which in turn bind every block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash, Encode, Decode)]
pub struct ShardHash(pub [u8; 16]);

/// The location and hash of one shard of a stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ShardPlace {
    /// The server that holds it.
    pub server: ServerId,
    /// The hash that the stored shard must have.
    pub hash: ShardHash,
}

/// All that is needed to read a stripe.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StripeRecord {
    pub id: StripeId,
    /// The numbers of data and parity shards. `shards` has `width.total()` elements.
    pub width: Width,
    /// How parity was computed.
    pub codec: Codec,
    /// The payload's length in bytes: 1..=[`limits::STRIPE_BYTES_MAX`], plus any encryption tags.
    /// It excludes the padding to whole shards.
    pub length: u32,
    /// The shards' locations, by shard index.
    pub shards: Vec<ShardPlace>,
}

/// A range of a file that a writer has put in a stripe. Every shard's header also lists the pieces,
/// as a hint for recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StripePiece {
    /// The file. The number is [marked](Ino::past) if only snapshots held this data when it was
    /// written.
    pub ino: Ino,
    /// The offset in the file, a multiple of [`limits::BLOCK`].
    pub file_offset: u64,
    /// The offset in the stripe's payload, a multiple of [`limits::BLOCK`].
    pub stripe_offset: u32,
    /// The length in bytes. It is a multiple of [`limits::BLOCK`], unless the piece reached the end
    /// of the file when it was written.
    pub length: u32,
}

/// One entry of a file's map: `length` bytes at `offset` of the file are at `stripe_offset` of
/// `stripe`. A file's extents are disjoint. A range without an extent is a hole, and reads as
/// zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Extent {
    /// The offset in the file, a multiple of [`limits::BLOCK`].
    pub offset: u64,
    /// The length in bytes, 1..=[`limits::STRIPE_BYTES_MAX`].
    pub length: u32,
    pub stripe: StripeId,
    /// The offset in the stripe's payload, a multiple of [`limits::BLOCK`].
    pub stripe_offset: u32,
    /// The command that wrote this extent.
    pub birth: OpSeq,
}

impl Width {
    /// Data and parity shards together.
    pub fn total(self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// Returns true if both shard counts are within their limits.
    pub fn is_valid(self) -> bool {
        (1..=limits::DATA_SHARDS_MAX).contains(&self.data)
            && self.parity <= limits::PARITY_SHARDS_MAX
    }

    /// Bytes of each shard of a stripe with `length` bytes of payload: equal for all its shards, a
    /// multiple of [`limits::BLOCK`]. Data shard i holds the payload's bytes [i·s, (i+1)·s), zeros
    /// after its end.
    pub fn shard_bytes(self, length: u32) -> u32 {
        length.div_ceil(u32::from(self.data)).next_multiple_of(limits::BLOCK)
    }
}

impl StripeRecord {
    /// Returns the payload's length without encryption tags, which is the part that can hold
    /// pieces.
    pub fn content_bytes(&self) -> u32 {
        self.codec.seal().map_or(self.length, |_| sealed::content_bytes(self.length))
    }
}

impl Extent {
    /// Returns the file offset just after this extent.
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.length)
    }
}

impl fmt::Display for Width {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl fmt::Display for ShardHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for ShardHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ShardHash({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_whole_blocks_and_hold_the_payload() {
        for data in 1..=limits::DATA_SHARDS_MAX {
            let width = Width { data, parity: 1 };
            for length in [1, 4095, 4096, 4097, 100_000, limits::STRIPE_BYTES_MAX] {
                let shard = width.shard_bytes(length);
                assert_eq!(shard % limits::BLOCK, 0);
                assert!(u64::from(shard) * u64::from(data) >= u64::from(length));
            }
        }
    }
}

//! Encodes stripes as shards with parity and checksums, and decodes them.
//!
//! Everything here is a pure function, except the buffer pool ([`buffers`]). [`erasure`] computes
//! parity and reconstructs lost data. [`checksum`] protects each block. [`shard`] defines the shard
//! image, which is identical on the wire and on disk. [`rebuild`](mod@rebuild) rebuilds a lost
//! shard.

pub mod buffers;
pub mod checksum;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod crc_instruction;
pub mod erasure;
pub mod fields;
pub mod galois;
pub mod rebuild;
pub mod shard;
pub mod threshold;

#[cfg(any(test, feature = "testing"))]
pub mod tests {
    /// Seeded bytes for tests (splitmix64).
    pub struct Random(pub u64);

    impl Random {
        pub fn u64(&mut self) -> u64 {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut x = self.0;
            x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            x ^ (x >> 31)
        }

        pub fn bytes(&mut self, length: usize) -> Vec<u8> {
            let words = (0..length.div_ceil(8)).map(|_| self.u64().to_le_bytes());
            let mut bytes = Vec::from_iter(words).into_flattened();
            bytes.truncate(length);
            bytes
        }
    }
}

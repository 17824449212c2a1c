//! The interface to a random number generator, and its system implementation.

/// A source of random bytes. Tests use [`SeededRandom`](super::sim::SeededRandom).
pub trait Random: Send + Sync + 'static {
    /// Fills `bytes`.
    fn fill(&self, bytes: &mut [u8]);

    /// 64 random bits.
    fn u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// A number in `0..end`. The bias is negligible for the small ranges that tests use.
    #[cfg(any(test, feature = "testing"))]
    fn below(&self, end: u64) -> u64 {
        self.u64() % end
    }

    /// 128 random bits, which is enough for an ID that must be unique.
    fn u128(&self) -> u128 {
        let mut bytes = [0; 16];
        self.fill(&mut bytes);
        u128::from_le_bytes(bytes)
    }
}

/// The operating system's generator: good enough for secrets.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemRandom;

impl Random for SystemRandom {
    /// # Panics
    ///
    /// Panics if the system cannot provide random bytes, because no secure operation is possible
    /// without them.
    fn fill(&self, bytes: &mut [u8]) {
        okapifs_protocol::crypto::random::fill(bytes);
    }
}

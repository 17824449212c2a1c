//! A mount's memory budget, from which all its large limits are derived.
//!
//! | use | share of the budget | limit at the default |
//! |---|---|---|
//! | unsaved data, which the journal copies and the erasure code extends | half | 256 MiB of data |
//! | inodes that the kernel knows, and cached metadata | about a third | 180,000 and 220,000 |
//! | cached blocks | 7.5 % | 96 MiB |
//! | extent maps | 5 % | 262,144 extents |
//! | checksums of mappable pages | 3 % | enough for 8 to 16 GiB of pages |
//!
//! Patches of mapped pages can briefly take another fifth, while a file passes to another mount.
//!
//! A larger budget raises only the limits on kernel inodes, extents and checksums. More unsaved data
//! would make an fsync slower, the kernel's page cache is the better place for blocks, and each
//! cached inode is a lease in the leader's memory.

use crate::metadata_cache::INODES_MAX;
use okapifs_runtime::knob;

/// The memory that a mount may use for its buffers and caches, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryBudget(u64);

impl MemoryBudget {
    /// Less would not hold one stripe of unsaved data and the read-ahead of one stream.
    pub const MIN: Self = Self(128 << 20);
    const DEFAULT: Self = Self(1280 << 20);

    /// Returns `None` for less than [`Self::MIN`].
    pub fn new(bytes: u64) -> Option<Self> {
        (bytes >= Self::MIN.0).then_some(Self(bytes))
    }

    /// Returns the budget for a machine or cgroup with this much memory. The other half is left to
    /// the kernel and to other programs.
    pub fn within(available_bytes: u64) -> Self {
        Self((available_bytes / 2).clamp(Self::MIN.0, Self::DEFAULT.0))
    }

    pub fn bytes(self) -> u64 {
        self.0
    }

    /// The limit on bytes that are dirty or in flight.
    pub(crate) fn unsaved_bytes(self) -> u64 {
        self.capped(256 << 20)
    }

    pub(crate) fn block_cache_bytes(self) -> u64 {
        self.capped(96 << 20)
    }

    pub(crate) fn cached_inodes(self) -> usize {
        self.capped(INODES_MAX as u64) as usize
    }

    pub fn kernel_inodes(self) -> usize {
        self.scaled(180_000) as usize
    }

    /// The limit on the extents in the maps of all files.
    pub(crate) fn extents(self) -> usize {
        knob(self.scaled(1 << 18) as usize, 4)
    }

    /// The limit on the groups of page checksums that were changed lately. Each covers 256 KiB.
    pub(crate) fn checksum_groups(self) -> usize {
        knob(self.scaled(1 << 15) as usize, 1)
    }

    /// The number of patches above which the kernel's write-back waits for their merge.
    pub(crate) fn patches(self) -> usize {
        knob(self.capped(1 << 14) as usize, 4)
    }

    fn capped(self, at_default: u64) -> u64 {
        self.scaled(at_default).min(at_default)
    }

    fn scaled(self, at_default: u64) -> u64 {
        let scaled = u128::from(at_default) * u128::from(self.0) / u128::from(Self::DEFAULT.0);
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::DEFAULT
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;

    #[test]
    fn a_small_machine_gets_half_of_its_memory_but_enough_for_a_stripe() {
        let within = |mib: u64| MemoryBudget::within(mib << 20).bytes() >> 20;
        assert_eq!([0, 256, 1024, 1 << 20].map(within), [128, 128, 512, 1280]);
        assert!(MemoryBudget::MIN.unsaved_bytes() / 2 > u64::from(STRIPE_BYTES_MAX));
        assert_eq!(MemoryBudget::new((128 << 20) - 1), None);
    }

    #[test]
    fn a_large_budget_raises_only_the_limits_that_gain_from_it() {
        let (usual, huge) = (MemoryBudget::default(), MemoryBudget::new(u64::MAX).unwrap());
        let capped =
            |of: MemoryBudget| (of.unsaved_bytes(), of.block_cache_bytes(), of.cached_inodes());
        assert_eq!(capped(usual), (256 << 20, 96 << 20, INODES_MAX));
        assert_eq!(capped(huge), capped(usual));
        assert!(huge.kernel_inodes() > usual.kernel_inodes() && huge.extents() > usual.extents());
    }
}

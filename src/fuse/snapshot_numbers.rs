//! 32-bit inode numbers for the contents of `.snapshot`, on a mount with `inode32`.
//!
//! The client identifies an inode in a snapshot by a 64-bit hash. Truncating the hash would give two
//! files the same number, so numbers are handed out in sequence from a reserved range instead.

use bincode::{Decode, Encode};

use std::collections::HashMap;
use std::ops::RangeInclusive;

use crate::env::random::{Random, SystemRandom};
use crate::types::Ino;

/// The last sixteenth of the 32-bit numbers.
pub(super) const RESERVED: RangeInclusive<u64> = 0xf000_0000..=0xffff_ffff;

/// This many of the latest numbers stay assigned even if the kernel has forgotten their inodes.
const KEPT: u64 = 250_000;

/// The numbers that are assigned.
#[derive(Clone, Encode, Decode)]
pub(super) struct SnapshotNumbers {
    /// Part of their file handles, because the numbers mean something else on every mount.
    pub(super) generation: u64,
    numbers: HashMap<Ino, u64>,
    /// The inode that has each number, and the value of `issued` when it got the number.
    inodes: HashMap<u64, (Ino, u64)>,
    issued: u64,
    /// The value of `issued` at the last [`Self::shrink`].
    shrunk: u64,
}

impl Default for SnapshotNumbers {
    fn default() -> Self {
        // The kernel keeps 32 bits of a generation.
        let generation = 1 + SystemRandom.u64() % u64::from(u32::MAX);
        Self { generation, numbers: HashMap::new(), inodes: HashMap::new(), issued: 0, shrunk: 0 }
    }
}

impl SnapshotNumbers {
    /// The number of an inode, which is assigned on first use.
    pub(super) fn number(&mut self, ino: Ino) -> u64 {
        if let Some(number) = self.numbers.get(&ino) {
            return *number;
        }
        loop {
            let number = RESERVED.start() + self.issued % (RESERVED.end() - RESERVED.start() + 1);
            self.issued += 1;
            if !self.inodes.contains_key(&number) {
                self.inodes.insert(number, (ino, self.issued));
                self.numbers.insert(ino, number);
                return number;
            }
        }
    }

    /// The inode that has a number.
    pub(super) fn ino(&self, number: u64) -> Option<Ino> {
        self.inodes.get(&number).map(|(ino, _)| *ino)
    }

    /// Drops old numbers that are not in use, once enough new ones have been assigned.
    pub(super) fn shrink(&mut self, is_in_use: impl Fn(u64) -> bool) {
        if self.issued < self.shrunk + KEPT {
            return;
        }
        self.shrunk = self.issued;
        self.inodes.retain(|number, (_, at)| *at + KEPT > self.issued || is_in_use(*number));
        self.numbers.retain(|_, number| self.inodes.contains_key(number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_use_survive_shrinking_and_wrapping() {
        let mut numbers = SnapshotNumbers::default();
        let (used, unused) = (numbers.number(Ino(1)), numbers.number(Ino(2)));
        numbers.shrink(|_| false);
        assert_eq!(numbers.number(Ino(2)), unused);
        numbers.issued = RESERVED.end() - RESERVED.start();
        let last = numbers.number(Ino(3));
        numbers.shrink(|number| number == used);
        assert_eq!(last, *RESERVED.end());
        assert_eq!(
            [used, unused, last].map(|n| numbers.ino(n)),
            [Some(Ino(1)), None, Some(Ino(3))]
        );
        assert_eq!(numbers.number(Ino(4)), unused, "the number in use is skipped");
    }
}

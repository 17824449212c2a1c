//! 32-bit inode numbers for the contents of `.snapshot`, on a mount with `inode32`.
//!
//! The client identifies an inode in a snapshot by a 64-bit hash. Truncating the hash would give
//! two files the same number, so numbers are handed out in sequence from a reserved range instead.

use bincode::{Decode, Encode};

use std::collections::HashMap;
use std::ops::RangeInclusive;

use okapifs_client::journal::{Journal, JournaledMap, tables};
use okapifs_protocol::types::Ino;
use okapifs_runtime::random::{Random, SystemRandom};

/// The last sixteenth of the 32-bit numbers.
pub(super) const RESERVED: RangeInclusive<u64> = 0xf000_0000..=0xffff_ffff;

/// This many of the latest numbers stay assigned even if the kernel has forgotten their inodes.
const KEPT: u64 = 250_000;

/// The inode that has a number, and the value of `issued` when it got the number.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
struct Assigned(Ino, u64);

#[derive(Debug, Encode, Decode)]
struct Generation(u64);

tables! {
    SnapshotNumbers: u64 => Assigned,
    SnapshotGeneration: () => Generation,
}

/// The numbers that are assigned.
pub(super) struct SnapshotNumbers {
    /// Part of their file handles, because the numbers mean something else on every mount.
    pub(super) generation: u64,
    numbers: HashMap<Ino, u64>,
    inodes: JournaledMap<Assigned>,
    issued: u64,
    /// The value of `issued` at the last [`Self::shrink`].
    shrunk: u64,
}

impl SnapshotNumbers {
    /// Continues with the numbers in the journal, if there are any.
    pub(super) fn new(journal: &Journal) -> Self {
        // The kernel keeps 32 bits of a generation.
        let random = || Generation(1 + SystemRandom.u64() % u64::from(u32::MAX));
        let generation = journal.get(()).unwrap_or_else(random);
        journal.put((), &generation);
        let mut inodes = JournaledMap::<Assigned>::new(journal);
        inodes.inherit();
        let numbers = inodes.iter().map(|(number, Assigned(ino, _))| (*ino, *number)).collect();
        let issued = inodes.values().map(|Assigned(_, at)| *at).max().unwrap_or(0);
        Self { generation: generation.0, numbers, inodes, issued, shrunk: 0 }
    }

    /// The number of an inode, which is assigned on first use.
    pub(super) fn number(&mut self, ino: Ino) -> u64 {
        if let Some(number) = self.numbers.get(&ino) {
            return *number;
        }
        loop {
            let number = RESERVED.start() + self.issued % (RESERVED.end() - RESERVED.start() + 1);
            self.issued += 1;
            if !self.inodes.contains_key(&number) {
                self.inodes.insert(number, Assigned(ino, self.issued));
                self.numbers.insert(ino, number);
                return number;
            }
        }
    }

    /// The inode that has a number.
    pub(super) fn ino(&self, number: u64) -> Option<Ino> {
        self.inodes.get(&number).map(|Assigned(ino, _)| *ino)
    }

    /// Drops old numbers that are not in use, once enough new ones have been assigned.
    pub(super) fn shrink(&mut self, is_in_use: impl Fn(u64) -> bool) {
        if self.issued < self.shrunk + KEPT {
            return;
        }
        self.shrunk = self.issued;
        let is_old =
            |number: u64| self.inodes[&number].1 + KEPT <= self.issued && !is_in_use(number);
        let old = Vec::from_iter(self.numbers.extract_if(|_, number| is_old(*number)));
        old.into_iter().for_each(|(_, number)| _ = self.inodes.remove(number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_use_survive_shrinking_and_wrapping() {
        let mut numbers = SnapshotNumbers::new(&Journal::default());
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

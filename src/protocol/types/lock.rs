//! Types for flock(2) and fcntl(2) locks, and the range arithmetic that monitors and clients must
//! perform identically.
//!
//! A program that locks bytes 0-99 for writing and then unlocks 40-49 holds two locks. A program
//! that locks 0-9 and 10-19 holds one. [`HeldRanges`] is the set of ranges that one owner holds in
//! one file, and [`HeldRanges::set`] splits, merges, upgrades and downgrades them as fcntl(2)
//! specifies. The monitors keep these sets in the replicated state and use them to decide lock
//! requests. The client mirrors the locks of its own programs, so that it knows which to release
//! when a program closes the file.

use bincode::{Decode, Encode};

use super::{Ino, LockOwner, SessionId};

/// Linux's two kinds of file locks. They do not interact, as on a local filesystem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode)]
pub enum LockKind {
    /// An fcntl(2) byte-range lock. A process loses its locks when it closes any descriptor of the
    /// file.
    Posix,
    /// A flock(2) lock, which covers the whole file and belongs to an open file.
    Flock,
}

/// Whether other owners may lock the same bytes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode)]
pub enum LockMode {
    /// Other owners may hold shared locks.
    Shared,
    /// No other owner may hold a lock.
    Exclusive,
}

/// An inclusive range of bytes in a file, up to [`LockRange::LAST`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode)]
pub struct LockRange {
    /// The first byte.
    pub start: u64,
    /// The last byte. [`LockRange::LAST`] means the end of the file, however much it grows.
    pub end: u64,
}

/// A program's request to lock or unlock a range of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LockRequest {
    pub ino: Ino,
    pub kind: LockKind,
    /// The lock's owner within the session.
    pub owner: LockOwner,
    /// The process id on the owner's host.
    pub pid: u32,
    /// The bytes to lock or unlock.
    pub range: LockRange,
    /// The lock mode; `None` unlocks.
    pub mode: Option<LockMode>,
}

/// A lock that blocks a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Conflict {
    pub session: SessionId,
    pub owner: LockOwner,
    /// The process id on the owner's host.
    pub pid: u32,
    /// The locked bytes.
    pub range: LockRange,
    pub mode: LockMode,
}

/// The locks of one kind that one owner holds on one file: ascending, disjoint, and merged where
/// they can be.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct HeldRanges(Vec<(LockRange, LockMode)>);

impl LockRange {
    /// The last byte that can be locked (`OFFSET_MAX` of Linux).
    pub const LAST: u64 = i64::MAX as u64;

    /// The whole file.
    pub const WHOLE: Self = Self { start: 0, end: Self::LAST };

    /// Returns true if the range is valid. A range from another process may not be.
    pub fn is_sound(self) -> bool {
        self.start <= self.end && self.end <= Self::LAST
    }

    /// Returns true if the two ranges have a byte in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    /// Returns the intersection of the two ranges.
    pub fn shared(self, other: Self) -> Option<Self> {
        let shared = Self { start: self.start.max(other.start), end: self.end.min(other.end) };
        (shared.start <= shared.end).then_some(shared)
    }

    /// Returns the parts of this range before and after `other`.
    fn outside(self, other: Self) -> impl Iterator<Item = Self> {
        let before =
            other.start.checked_sub(1).map(|last| Self { end: self.end.min(last), ..self });
        let behind = Self { start: self.start.max(other.end.saturating_add(1)), ..self };
        [before, Some(behind)].into_iter().flatten().filter(|part| part.start <= part.end)
    }
}

impl LockMode {
    /// Returns true if two owners cannot lock the same byte in these modes.
    pub fn excludes(self, other: Self) -> bool {
        self == Self::Exclusive || other == Self::Exclusive
    }

    /// Returns true if this mode is at least as strong as `other`.
    pub fn includes(self, other: Self) -> bool {
        self == Self::Exclusive || other == Self::Shared
    }
}

impl LockRequest {
    /// Returns true if this request conflicts with another owner's request.
    pub fn excludes(&self, other: &Self) -> bool {
        let modes = self.mode.zip(other.mode);
        self.ino == other.ino
            && self.kind == other.kind
            && self.range.overlaps(other.range)
            && modes.is_some_and(|(ours, theirs)| ours.excludes(theirs))
    }
}

impl HeldRanges {
    /// Locks a range, replacing any existing locks within it, or unlocks it if `mode` is `None`.
    pub fn set(&mut self, range: LockRange, mode: Option<LockMode>) {
        let mut parts: Vec<_> = mode.map(|mode| (range, mode)).into_iter().collect();
        // Only the locks that overlap or adjoin the range can change.
        let first = self.0.partition_point(|(held, _)| held.end < range.start.saturating_sub(1));
        let count =
            self.0[first..].partition_point(|(it, _)| it.start.saturating_sub(1) <= range.end);
        let behind = self.0.split_off(first + count);
        for (held, mode) in self.0.drain(first..) {
            parts.extend(held.outside(range).map(|part| (part, mode)));
        }
        parts.sort_unstable_by_key(|(part, _)| part.start);
        for (part, mode) in parts {
            match self.0.last_mut() {
                Some((last, last_mode)) if *last_mode == mode && last.end + 1 == part.start => {
                    last.end = part.end;
                }
                _ => self.0.push((part, mode)),
            }
        }
        self.0.extend(behind);
    }

    /// Returns the locked parts of `range`, in ascending order.
    pub fn within(&self, range: LockRange) -> impl Iterator<Item = (LockRange, LockMode)> {
        let first = self.0.partition_point(|(held, _)| held.end < range.start);
        let parts = self.0[first..].iter();
        parts.map_while(move |(held, mode)| held.shared(range).map(|part| (part, *mode)))
    }

    /// Returns the locked parts that a request would release or downgrade.
    pub fn ended_by(
        &self,
        range: LockRange,
        mode: Option<LockMode>,
    ) -> impl Iterator<Item = (LockRange, LockMode)> {
        self.within(range).filter(move |(_, held)| mode.is_none_or(|mode| !mode.includes(*held)))
    }

    /// Returns the first lock that prevents another owner from locking `range` in `mode`.
    pub fn against(&self, range: LockRange, mode: LockMode) -> Option<(LockRange, LockMode)> {
        let first = self.0.partition_point(|(held, _)| held.end < range.start);
        let parts = self.0[first..].iter().take_while(|(held, _)| held.start <= range.end);
        parts.copied().find(|(_, held)| held.excludes(mode))
    }

    /// Returns true if all of `range` is already locked in `mode`, or unlocked if `mode` is `None`.
    pub fn is(&self, range: LockRange, mode: Option<LockMode>) -> bool {
        let mut within = self.within(range);
        match mode {
            None => within.next().is_none(),
            Some(mode) => within.next() == Some((range, mode)),
        }
    }

    /// How many locks there are.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether nothing is held.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 24;

    /// SplitMix64 (Steele, Lea & Flood 2014).
    struct Random(u64);

    impl Random {
        fn below(&mut self, n: u64) -> u64 {
            self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = self.0;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            (z ^ (z >> 31)) % n
        }
    }

    fn range(start: u64, end: u64) -> LockRange {
        LockRange { start, end }
    }

    /// A model of `HeldRanges` that stores the mode of each byte.
    type Bytes = [Option<LockMode>; BYTES as usize];

    fn bytes_of(held: &HeldRanges) -> Bytes {
        std::array::from_fn(|at| {
            let at = at as u64;
            held.within(range(at, at)).next().map(|(_, mode)| mode)
        })
    }

    fn assert_sound(held: &HeldRanges) {
        for pair in held.0.windows(2) {
            let ((one, mode), (next, next_mode)) = (pair[0], pair[1]);
            assert!(one.end < next.start, "{held:?}");
            assert!(one.end + 1 < next.start || mode != next_mode, "not merged: {held:?}");
        }
        assert!(held.0.iter().all(|(range, _)| range.is_sound()), "{held:?}");
    }

    #[test]
    fn held_ranges_match_a_per_byte_model() {
        for seed in 0..300 {
            let mut random = Random(seed);
            let (mut held, mut bytes): (_, Bytes) = (HeldRanges::default(), [None; 24]);
            for _ in 0..60 {
                let (a, b) = (random.below(BYTES), random.below(BYTES));
                let at = range(a.min(b), a.max(b));
                let modes = [None, Some(LockMode::Shared), Some(LockMode::Exclusive)];
                let mode = modes[random.below(3) as usize];
                let slice = at.start as usize..=at.end as usize;
                assert_eq!(
                    held.is(at, mode),
                    bytes[slice.clone()].iter().all(|byte| *byte == mode),
                    "seed {seed}"
                );
                let wanted = mode.unwrap_or(LockMode::Shared);
                let blocks = |byte: &Option<LockMode>| byte.is_some_and(|by| by.excludes(wanted));
                assert_eq!(
                    held.against(at, wanted).is_some(),
                    bytes[slice.clone()].iter().any(blocks),
                    "seed {seed}"
                );
                held.set(at, mode);
                bytes[slice].fill(mode);
                assert_eq!(bytes_of(&held), bytes, "seed {seed}");
                assert_sound(&held);
            }
        }
    }

    #[test]
    fn the_last_byte_can_be_locked() {
        let mut held = HeldRanges::default();
        held.set(LockRange::WHOLE, Some(LockMode::Exclusive));
        held.set(range(LockRange::LAST, LockRange::LAST), Some(LockMode::Shared));
        assert_eq!(held.count(), 2);
        held.set(range(7, 7), None);
        assert_eq!(held.count(), 3);
        held.set(range(0, LockRange::LAST), None);
        assert!(held.is_empty());
        assert!(!range(0, LockRange::LAST + 1).is_sound() && !range(5, 4).is_sound());
    }
}

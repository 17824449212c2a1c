//! A history of the locks that this mount has recently released or lost.
//!
//! Data may stay in the write buffer after its program has released the lock under which it was
//! written. A replay needs to know those locks too, not only the ones that programs still hold.

use std::collections::HashMap;
use std::time::Duration;

use bincode::{Decode, Encode};

use okapifs_protocol::types::{HeldRanges, Ino, LockKind, LockMode, LockRange, SessionId};

/// The history is not pruned while it has fewer files.
const PRUNED_FROM: usize = 1024;
/// A file with this many distinct locks also causes pruning, which leaves at most half of them.
const LOCKS_MAX: usize = 256;

/// A lock without its owner.
pub(crate) type PlainLock = (LockKind, LockRange, LockMode);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct WasHeld {
    pub(crate) session: SessionId,
    /// When a lock on the file was last released, or lost.
    pub(crate) until: Duration,
}

/// The distinct locks on one file, each with the time at which it last ended.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(crate) struct EndedLocks(Vec<(PlainLock, Duration)>);

#[derive(Debug, Default)]
pub(crate) struct LockHistory {
    files: HashMap<Ino, (WasHeld, EndedLocks)>,
    /// The number of files that the last pruning left.
    kept: usize,
}

impl LockHistory {
    pub(crate) fn restore(&mut self, ino: Ino, held: WasHeld, locks: EndedLocks) {
        self.files.insert(ino, (held, locks));
    }

    /// Records that these locks end, and returns all the file's ended locks.
    pub(crate) fn ended(
        &mut self,
        ino: Ino,
        held: WasHeld,
        locks: &[PlainLock],
    ) -> &mut EndedLocks {
        let (latest, ended) = self.files.entry(ino).or_insert((held, EndedLocks::default()));
        *latest = held;
        ended.add(locks, held.until);
        ended
    }

    /// Returns the files that had a lock which ended at or after `time`.
    pub(crate) fn since(
        &self,
        time: Duration,
    ) -> impl Iterator<Item = (Ino, WasHeld, &EndedLocks)> {
        let recent = self.files.iter().filter(move |(_, (held, _))| held.until >= time);
        recent.map(|(ino, (held, locks))| (*ino, *held, locks))
    }

    /// Returns true if the history has doubled since it was last pruned.
    pub(crate) fn is_long(&self) -> bool {
        self.files.len() >= PRUNED_FROM.max(2 * self.kept)
    }

    /// Forgets the files whose locks ended before the oldest unsaved change was made, and returns
    /// them.
    pub(crate) fn prune(&mut self, oldest_unsaved: Duration) -> Vec<Ino> {
        let pruned = self.files.extract_if(|_, (held, _)| held.until < oldest_unsaved);
        let pruned = pruned.map(|(ino, _)| ino).collect();
        self.kept = self.files.len();
        pruned
    }
}

impl EndedLocks {
    /// Adds locks that end at this time.
    pub(crate) fn add(&mut self, locks: &[PlainLock], until: Duration) {
        self.0.retain(|(lock, _)| !locks.contains(lock));
        self.0.extend(locks.iter().map(|lock| (*lock, until)));
    }

    pub(crate) fn times(&mut self) -> impl Iterator<Item = &mut Duration> {
        self.0.iter_mut().map(|(_, until)| until)
    }

    pub(crate) fn since(&self, time: Duration) -> impl Iterator<Item = (PlainLock, Duration)> {
        self.0.iter().copied().filter(move |(_, until)| *until >= time)
    }

    pub(crate) fn is_long(&self) -> bool {
        self.0.len() >= LOCKS_MAX
    }

    /// Forgets the locks that ended before the oldest unsaved change was made. If too many remain,
    /// they are replaced by fewer that cover them.
    pub(crate) fn prune(&mut self, oldest_unsaved: Duration) {
        self.0.retain(|(_, until)| *until >= oldest_unsaved);
        if self.0.len() > LOCKS_MAX / 2 {
            // Exclusive locks come last, so that they replace shared ones.
            self.0.sort_by_key(|((.., mode), _)| *mode == LockMode::Exclusive);
            self.0 = [LockKind::Posix, LockKind::Flock].map(|kind| self.merged(kind)).concat();
        }
    }

    fn merged(&self, kind: LockKind) -> Vec<(PlainLock, Duration)> {
        let (mut ranges, mut strongest, mut latest) = (HeldRanges::default(), None, Duration::ZERO);
        for &((_, range, mode), until) in self.0.iter().filter(|((it, ..), _)| *it == kind) {
            ranges.set(range, Some(mode));
            (strongest, latest) = (Some(mode), latest.max(until));
        }
        if ranges.count() > LOCKS_MAX / 4 {
            let parts = Vec::from_iter(ranges.within(LockRange::WHOLE).map(|(range, _)| range));
            let (start, end) = (parts[0].start, parts[parts.len() - 1].end);
            ranges.set(LockRange { start, end }, strongest);
        }
        ranges.within(LockRange::WHOLE).map(|(range, mode)| ((kind, range, mode), latest)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockMode::{Exclusive, Shared};

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn until(seconds: u64) -> WasHeld {
        WasHeld { session: SessionId(1), until: at(seconds) }
    }

    fn bytes(start: u64, end: u64, mode: LockMode) -> PlainLock {
        (LockKind::Posix, LockRange { start, end }, mode)
    }

    #[test]
    fn pruning_keeps_the_locks_under_which_unsaved_data_was_written() {
        let mut history = LockHistory::default();
        for number in 0..PRUNED_FROM as u64 {
            assert!(!history.is_long());
            history.ended(Ino(number), until(number), &[bytes(0, 0, Shared)]);
        }
        assert!(history.is_long());
        history.prune(at(1000));
        assert!(!history.is_long());
        assert_eq!([at(0), at(1020)].map(|time| history.since(time).count()), [24, 4]);
    }

    #[test]
    fn each_distinct_lock_has_its_own_time() {
        let (mut history, shared) = (LockHistory::default(), bytes(0, 9, Shared));
        history.ended(Ino(1), until(1), &[shared, bytes(0, 9, Exclusive)]);
        let ended = history.ended(Ino(1), until(2), &[shared]);
        assert_eq!(ended.since(at(1)).count(), 2);
        assert_eq!(Vec::from_iter(ended.since(at(2))), [(shared, at(2))]);
    }

    #[test]
    fn many_locks_are_replaced_by_a_few_that_cover_them() {
        let pruned = |stride: u64| {
            let shared = (0..300).map(|n| (bytes(n * stride, n * stride, Shared), at(n)));
            let exclusive = [(bytes(10, 10, Exclusive), at(10))];
            let mut ended = EndedLocks(exclusive.into_iter().chain(shared).collect());
            ended.prune(at(10));
            ended.0
        };
        let neighbours = [bytes(10, 10, Exclusive), bytes(11, 299, Shared)];
        assert_eq!(pruned(1), neighbours.map(|lock| (lock, at(299))));
        assert_eq!(pruned(2), [(bytes(10, 598, Exclusive), at(299))]);
    }
}

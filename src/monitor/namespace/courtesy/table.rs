//! The content of one file's courtesy record, and the rules by which it changes.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use okapifs_protocol::types::{
    HeldRanges, LockKind, LockMode, LockRange, LockRequest, OpSeq, SessionId, Timestamp,
};

/// Ordinary locking leaves at most this many ranges of one kind in an entry, because every unlock
/// rewrites the record.
const RANGES_MAX: usize = 64;

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct CourtesyTable(pub(super) BTreeMap<SessionId, EndedLocks>);

/// One session's entry: the locks that it has had, and that no other session has taken since.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(super) struct EndedLocks {
    ranges: BTreeMap<LockKind, HeldRanges>,
    stage: Stage,
    /// The action that last changed the entry. Other sessions' locks do not count.
    pub(super) changed: OpSeq,
    /// The time of that action.
    pub(super) time: Timestamp,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(super) enum Stage {
    /// The entry expires with age.
    #[default]
    Released,
    /// The session has reclaimed locks, and has released none since. The entry does not expire,
    /// because it is the only record of these locks once the file is freed.
    Reclaimed,
    /// Another session removed the file's last name while this one held an exclusive lock. The
    /// holder may be cut off already, so the entry stays empty when that lock ends. The entry
    /// expires with age, because the removal then has nothing to do with an outage.
    Broken,
}

impl CourtesyTable {
    /// Cuts a lock that `session` was granted out of the other entries. Returns true if any of them
    /// has changed.
    pub(super) fn cut(&mut self, session: SessionId, lock: &LockRequest) -> bool {
        let Some(mode) = lock.mode else { return false };
        let left = (mode == LockMode::Shared).then_some(mode);
        let mut has_changed = false;
        let others = self.0.iter_mut().filter(|(other, _)| **other != session);
        for ranges in others.filter_map(|(_, entry)| entry.ranges.get_mut(&lock.kind)) {
            while let Some((whole, _)) = ranges.against(lock.range, mode) {
                // Each split adds up to two ranges, so an idle entry could grow without a limit.
                let part = whole.shared(lock.range).filter(|_| ranges.count() + 2 <= RANGES_MAX);
                ranges.set(part.unwrap_or(whole), left);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Removes the entries that mean the same as no entry.
    pub(super) fn prune(&mut self) {
        self.0.retain(|_, entry| {
            entry.ranges.retain(|_, ranges| !ranges.is_empty());
            !entry.ranges.is_empty() || entry.stage == Stage::Broken
        });
    }

    /// Returns true if there are entries, and exactly the broken ones are empty.
    pub(crate) fn is_sound(&self) -> bool {
        let is_sound = |it: &EndedLocks| it.ranges.is_empty() == (it.stage == Stage::Broken);
        !self.0.is_empty() && self.0.values().all(is_sound)
    }
}

impl EndedLocks {
    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    /// Enters another stage, unless the entry is broken.
    pub(super) fn enter(&mut self, stage: Stage) {
        if self.stage != Stage::Broken {
            self.stage = stage;
        }
        if stage == Stage::Broken {
            self.ranges.clear();
        }
    }

    /// Adds a lock that has ended. The stronger mode wins.
    pub(super) fn join(&mut self, kind: LockKind, (range, mode): (LockRange, LockMode)) {
        if self.stage == Stage::Broken {
            return;
        }
        let ranges = self.ranges.entry(kind).or_default();
        let stronger = Vec::from_iter(ranges.within(range).filter(|(_, it)| !mode.includes(*it)));
        for (range, mode) in [(range, mode)].into_iter().chain(stronger) {
            ranges.set(range, Some(mode));
        }
    }

    /// Adds every lock that a mount could have granted under a delegation.
    pub(super) fn join_delegation(&mut self) {
        for kind in [LockKind::Posix, LockKind::Flock] {
            self.join(kind, (LockRange::WHOLE, LockMode::Exclusive));
        }
    }

    /// Adds the entry of an earlier session of the same mount.
    pub(super) fn inherit(&mut self, earlier: &Self) {
        self.enter(earlier.stage);
        for (kind, ranges) in &earlier.ranges {
            ranges.within(LockRange::WHOLE).for_each(|lock| self.join(*kind, lock));
        }
    }

    /// Replaces too many ranges with the whole file, or with nothing if other sessions hold locks.
    pub(super) fn simplify(&mut self, is_alone: bool) {
        for ranges in self.ranges.values_mut().filter(|ranges| ranges.count() > RANGES_MAX) {
            ranges.set(LockRange::WHOLE, is_alone.then_some(LockMode::Exclusive));
        }
    }

    /// Returns true if the entry has every byte of a lock, in at least its mode.
    pub(super) fn covers(&self, lock: &LockRequest) -> bool {
        let bytes = |range: LockRange| range.end - range.start + 1;
        let parts = self.ranges.get(&lock.kind).into_iter().flat_map(|it| it.within(lock.range));
        let strong = parts.filter(|(_, had)| lock.mode.is_some_and(|mode| had.includes(mode)));
        strong.map(|(part, _)| bytes(part)).sum::<u64>() == bytes(lock.range)
    }
}

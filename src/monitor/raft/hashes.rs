//! Detects diverged members by comparing state hashes at the same log index.
//!
//! Each member keeps a running hash of all changes ever made to its state, and updates it with
//! every entry that it applies. Members that have applied the same entries have the same hash,
//! unless one of them computed a different result because of a bug, a flipped bit in memory or a
//! store that was tampered with. Such a monitor would give wrong answers, and more of them the
//! longer it ran.
//!
//! So about once a second the leader's heartbeats ask all members for their hash at one entry
//! ([`Comparison`]). The majority's hash is taken as correct. A member with a different hash is
//! told so and stops, even if it is the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use super::elections::View;
use crate::store::Batch;
use okapifs_protocol::wire::peers::StateHash;

/// How many entries' hashes are kept.
const HASHES_KEPT: usize = 1 << 14;
/// How long one comparison is open.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the state hash after `batch`, given the hash before it.
pub(super) fn chain(before: u64, batch: &Batch) -> u64 {
    let mut hash = Xxh3::with_seed(before);
    let mut field = |bytes: &[u8]| {
        hash.update(&(bytes.len() as u64).to_le_bytes());
        hash.update(bytes);
    };
    for (key, value) in batch {
        field(key);
        match value {
            Some(value) => field(value),
            // A removal is hashed as a fixed marker.
            None => field(&[0xff; 3]),
        }
    }
    hash.digest()
}

/// The hashes after the latest entries.
#[derive(Default)]
pub(super) struct Hashes(Mutex<VecDeque<StateHash>>);

impl Hashes {
    /// Records an entry's hash. A gap in the indexes means that the whole state was replaced, so
    /// the older hashes are dropped.
    pub(super) fn push(&self, at: StateHash) {
        let mut kept = self.0.lock();
        if kept.back().is_some_and(|last| last.index + 1 != at.index) {
            kept.clear();
        }
        if kept.len() == HASHES_KEPT {
            kept.pop_front();
        }
        kept.push_back(at);
    }

    /// Returns the hash at `index`, if that entry was applied recently.
    pub(super) fn at(&self, index: u64) -> Option<StateHash> {
        let kept = self.0.lock();
        let first = kept.front()?.index;
        kept.get(usize::try_from(index.checked_sub(first)?).ok()?).copied()
    }

    /// Returns the hash at the last applied entry.
    pub(super) fn last(&self) -> Option<StateHash> {
        self.0.lock().back().copied()
    }
}

/// A leader's comparison of all members at one entry.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    open: Option<Open>,
    majority_hash: Option<StateHash>,
}

#[derive(Debug)]
struct Open {
    index: u64,
    since: Duration,
    hashes: BTreeMap<u64, u64>,
}

impl Comparison {
    /// Returns the index at which members should report their hash. Starts a new comparison at
    /// `mine` once the previous one has expired.
    pub(super) fn question(
        &mut self,
        now: Duration,
        me: u64,
        mine: Option<StateHash>,
    ) -> Option<u64> {
        let is_over = self.open.as_ref().is_none_or(|open| now >= open.since + COMPARE_INTERVAL);
        if is_over && let Some(StateHash { index, hash }) = mine {
            self.open = Some(Open { index, since: now, hashes: BTreeMap::from([(me, hash)]) });
        }
        self.open.as_ref().map(|open| open.index)
    }

    /// Records the hash that a member has reported.
    pub(super) fn answered(&mut self, from: u64, theirs: StateHash, view: &View) {
        let Some(open) = self.open.as_mut().filter(|open| open.index == theirs.index) else {
            return;
        };
        open.hashes.insert(from, theirs.hash);
        let same = open.hashes.iter().filter(|(_, hash)| **hash == theirs.hash);
        let members: BTreeSet<u64> = same.map(|(id, _)| *id).collect();
        if view.is_majority(&members) {
            self.majority_hash = Some(theirs);
        }
    }

    /// Returns the most recent hash on which a majority agreed.
    pub(super) fn majority_hash(&self) -> Option<StateHash> {
        self.majority_hash
    }
}

/// Returns the error message of a member that stops because its state has diverged.
pub(super) fn differs(index: u64) -> String {
    format!(
        "its state at entry {index} differs from the majority's: this monitor's disk or memory is damaged, or it runs a different okapifs. Remove it from the group, and add it again with an empty directory"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, hash: u64) -> StateHash {
        StateHash { index, hash }
    }

    #[test]
    fn every_difference_changes_the_hash() {
        let batch = |pairs: &[(&str, Option<&str>)]| -> Batch {
            pairs.iter().map(|(key, value)| ((*key).into(), value.map(Into::into))).collect()
        };
        let batches = [
            batch(&[]),
            batch(&[("a", Some("b"))]),
            batch(&[("a", Some("c"))]),
            batch(&[("a", Some(""))]),
            batch(&[("a", None)]),
            batch(&[("ab", Some(""))]),
            batch(&[("a", Some("b")), ("c", None)]),
        ];
        let hashes: BTreeSet<u64> = batches.iter().map(|batch| chain(1, batch)).collect();
        assert_eq!(hashes.len(), batches.len());
        assert_ne!(chain(1, &batches[1]), chain(2, &batches[1]));
    }

    #[test]
    fn the_latest_hashes_are_kept_and_forgotten_when_the_state_is_replaced() {
        let hashes = Hashes::default();
        for index in 5..5 + HASHES_KEPT as u64 + 3 {
            hashes.push(at(index, index * 7));
        }
        assert_eq!(hashes.at(7), None);
        assert_eq!(hashes.at(8), Some(at(8, 56)));
        assert_eq!(hashes.at(1 << 40), None);
        hashes.push(at(1 << 41, 1));
        assert_eq!(hashes.at(8), None);
        assert_eq!(hashes.last(), Some(at(1 << 41, 1)));
    }

    #[test]
    fn the_majority_hash_wins_even_against_the_leader() {
        let view = View { leads: true, voters: vec![[1, 2, 3].into()], ..View::default() };
        let mut comparison = Comparison::default();
        let now = Duration::from_secs(5);
        assert_eq!(comparison.question(now, 1, None), None);
        assert_eq!(comparison.question(now, 1, Some(at(9, 90))), Some(9));
        assert_eq!(comparison.question(now, 1, Some(at(10, 91))), Some(9), "still open");
        comparison.answered(2, at(8, 80), &view);
        comparison.answered(2, at(9, 99), &view);
        assert_eq!(comparison.majority_hash(), None, "one against one");
        comparison.answered(3, at(9, 99), &view);
        assert_eq!(comparison.majority_hash(), Some(at(9, 99)));
        assert_eq!(comparison.question(now + COMPARE_INTERVAL, 1, Some(at(12, 1))), Some(12));
    }
}

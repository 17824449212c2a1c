//! A history of the files on which this mount has recently held locks.
//!
//! Data may stay in the write buffer after its program has released the lock under which it was
//! written. A replay needs to know those locks too, not only the ones that ended with the session.

use std::collections::HashMap;
use std::time::Duration;

use bincode::{Decode, Encode};

use crate::types::{Ino, SessionId};

/// The history is not pruned while it has fewer entries.
const PRUNED_FROM: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct WasHeld {
    pub(crate) session: SessionId,
    /// When a lock on the file was last released, or lost.
    pub(crate) until: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct LockHistory {
    files: HashMap<Ino, WasHeld>,
    /// The number of entries that the last pruning left.
    kept: usize,
}

impl LockHistory {
    pub(crate) fn ended(&mut self, ino: Ino, session: SessionId, now: Duration) {
        self.files.insert(ino, WasHeld { session, until: now });
    }

    /// Returns the files that had a lock which ended at or after `time`.
    pub(crate) fn since(&self, time: Duration) -> Vec<(Ino, WasHeld)> {
        let recent = self.files.iter().filter(|(_, held)| held.until >= time);
        recent.map(|(ino, held)| (*ino, *held)).collect()
    }

    /// Returns true if the history has doubled since it was last pruned.
    pub(crate) fn is_long(&self) -> bool {
        self.files.len() >= PRUNED_FROM.max(2 * self.kept)
    }

    /// Forgets the locks that ended before the oldest unsaved change was made, and returns
    /// their files.
    pub(crate) fn prune(&mut self, oldest_unsaved: Duration) -> Vec<Ino> {
        let pruned = self.files.extract_if(|_, held| held.until < oldest_unsaved);
        let pruned = pruned.map(|(ino, _)| ino).collect();
        self.kept = self.files.len();
        pruned
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_keeps_the_locks_under_which_unsaved_data_was_written() {
        let (mut history, at) = (LockHistory::default(), Duration::from_secs);
        for number in 0..PRUNED_FROM as u64 {
            assert!(!history.is_long());
            history.ended(Ino(number), SessionId(1), at(number));
        }
        assert!(history.is_long());
        history.prune(at(1000));
        assert!(!history.is_long());
        assert_eq!([at(0), at(1020)].map(|time| history.since(time).len()), [24, 4]);
    }
}

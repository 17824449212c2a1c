//! Tracks which snapshots are being read. Thinning skips them, so that a long copy can finish.

use std::collections::HashMap;
use std::time::Duration;

use okapifs_protocol::wire::queries::{OPEN_SNAPSHOT_INTERVAL, Query, SnapshotId};

/// A snapshot is kept for this long after a read, because a restore may search other snapshots
/// before it returns to this one.
const KEPT: Duration = Duration::from_secs(600);

pub(crate) struct SnapshotReads {
    /// The time by which every mount has told this leader which snapshots it has open.
    known_at: Duration,
    latest: HashMap<SnapshotId, Duration>,
}

impl SnapshotReads {
    pub(crate) fn new(now: Duration) -> Self {
        Self { known_at: now + 2 * OPEN_SNAPSHOT_INTERVAL, latest: HashMap::new() }
    }

    /// Records an answered query. Attribute queries do not count, or `ls .snapshot` would keep
    /// every snapshot.
    pub(crate) fn note(&mut self, query: &Query, now: Duration) {
        match query {
            Query::AsOf { snapshot, query }
                if matches!(**query, Query::Map { .. } | Query::ReadDir { .. }) =>
            {
                self.latest.insert(*snapshot, now);
            }
            Query::Survey(step) => {
                self.latest.extend(step.survey.snapshots().into_iter().map(|read| (read, now)));
            }
            _ => {}
        }
    }

    /// Returns a predicate that is true for the snapshots that may be in use.
    pub(crate) fn at(&mut self, now: Duration) -> impl Fn(SnapshotId) -> bool + use<> {
        self.latest.retain(|_, read| now < *read + KEPT);
        let (is_unknown, read) = (now < self.known_at, self.latest.clone());
        move |snapshot| is_unknown || read.contains_key(&snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{Ino, OpSeq, VolumeId};

    #[test]
    fn reading_a_snapshots_data_keeps_it_but_reading_attributes_does_not() {
        let at = Duration::from_secs;
        let both = [1, 2].map(|op| SnapshotId { volume: VolumeId::ROOT, op: OpSeq(op) });
        let as_of = |snapshot, query| Query::AsOf { snapshot, query: Box::new(query) };
        let (mut reads, ino) = (SnapshotReads::new(at(0)), Ino(7));
        reads.note(&as_of(both[0], Query::Map { ino, offset: 0, length: 1, known: None }), at(9));
        reads.note(&as_of(both[1], Query::Attr { ino }), at(9));
        assert_eq!(both.map(reads.at(at(119))), [true, true], "a new leader cannot know");
        assert_eq!(both.map(reads.at(at(608))), [true, false]);
        assert_eq!(both.map(reads.at(at(609))), [false, false]);
    }
}

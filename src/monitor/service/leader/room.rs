//! Refuses changes that grow the metadata when the monitors' disks are nearly full.
//!
//! Each monitor reserves part of its disk ([`crate::raft::room`]), and tells the leader
//! when only the reserve is left. A change is safe once a majority has stored it. So changes that
//! grow the metadata are allowed while a majority of the voters has space, and fail with ENOSPC
//! otherwise. All other changes are still allowed, because deleting frees space. The exception is a
//! protected volume, where deleting only adds to the data that its snapshots keep.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::namespace::query;
use crate::raft::Group;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{DiskRoom, Errno, MonitorId};
use okapifs_protocol::wire::mutations::Op;

/// A voter that has been silent for this long does not count towards the majority.
const VOTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true if changes that grow the metadata must be refused. `me` is the leader.
pub(crate) fn is_short(me: MonitorId, group: &Group) -> bool {
    lacks_majority(me, group, VOTER_TIMEOUT)
}

/// Returns true if the shortage would last even if all absent voters returned. Only such a shortage
/// may cost history.
pub(crate) fn is_short_with_all(me: MonitorId, group: &Group) -> bool {
    lacks_majority(me, group, Duration::MAX)
}

fn lacks_majority(me: MonitorId, group: &Group, timeout: Duration) -> bool {
    let room = |id: &MonitorId| match group.heard.get(id) {
        _ if *id == me => group.room,
        Some(heard) => heard.room,
        // A newly elected leader has not heard from every monitor yet.
        None => DiskRoom::Enough,
    };
    let counts = |id: &&MonitorId| {
        let silent = group.heard.get(id).is_some_and(|heard| heard.silent >= timeout);
        room(id) == DiskRoom::Enough && (**id == me || !silent)
    };
    let is_majority = |set: &BTreeSet<MonitorId>| 2 * set.iter().filter(counts).count() > set.len();
    let somebody_is_low = group.voters.iter().flatten().any(|id| room(id) != DiskRoom::Enough);
    somebody_is_low && !group.voters.iter().all(is_majority)
}

/// Returns the error with which an operation is refused while the monitors are short of space.
pub(crate) fn refusal(read: &dyn Read, op: &Op) -> Result<Option<Errno>, StoreError> {
    // A mount that gets no delegation of a directory asks for each change instead.
    let errno = if op.wanted_directory().is_some() { Errno::Busy } else { Errno::NoSpace };
    Ok((op.properties().grows || query::adds_to_protected(read, op)?).then_some(errno))
}

#[cfg(test)]
mod tests {
    use DiskRoom::{Enough, Full, Reserve};

    use super::*;
    use crate::raft::heartbeats::Heard;

    /// Builds a group of voters numbered from 1, led by monitor 1. `others` gives each follower's
    /// seconds of silence and its disk space.
    fn group(mine: DiskRoom, others: &[(u64, DiskRoom)]) -> Group {
        let ids = (2..).map(MonitorId);
        let heard = |(id, (silent, room)): (MonitorId, &(u64, DiskRoom))| {
            (
                id,
                Heard {
                    applied: 1,
                    behind: Duration::ZERO,
                    silent: Duration::from_secs(*silent),
                    room: *room,
                },
            )
        };
        Group {
            voters: vec![(1..=others.len() as u64 + 1).map(MonitorId).collect()],
            heard: ids.zip(others).map(heard).collect(),
            room: mine,
            ..Group::default()
        }
    }

    fn short(mine: DiskRoom, others: &[(u64, DiskRoom)]) -> bool {
        is_short(MonitorId(1), &group(mine, others))
    }

    #[test]
    fn metadata_grows_only_if_a_majority_has_free_space() {
        assert!(!short(Enough, &[]));
        assert!(short(Reserve, &[]));
        assert!(!short(Enough, &[(0, Reserve), (0, Enough)]), "one of three may run out");
        assert!(!short(Enough, &[(0, Full), (0, Enough)]));
        assert!(short(Enough, &[(0, Reserve), (0, Full)]), "followers count as the leader does");
        assert!(short(Reserve, &[(0, Reserve), (0, Enough)]));
        assert!(!short(Enough, &[(0, Reserve), (0, Full), (0, Enough), (0, Enough)]));
    }

    #[test]
    fn the_free_space_of_a_silent_monitor_does_not_count() {
        assert!(short(Enough, &[(0, Reserve), (9, Enough)]), "the one that is left runs out");
        assert!(!short(Enough, &[(0, Enough), (9, Reserve)]));
        assert!(!short(Enough, &[(9, Enough), (9, Enough)]), "that is no matter of room");
        let mut begins = group(Enough, &[(0, Reserve), (0, Enough)]);
        begins.heard.remove(&MonitorId(3));
        assert!(!is_short(MonitorId(1), &begins), "not heard of yet");
    }

    #[test]
    fn a_shortage_that_a_return_would_end_costs_no_history() {
        let lasts = |others| is_short_with_all(MonitorId(1), &group(Enough, others));
        assert!(!lasts(&[(0, Reserve), (900, Enough)]));
        assert!(lasts(&[(0, Reserve), (900, Reserve)]));
    }

    #[test]
    fn a_change_of_voters_needs_both_majorities() {
        let mut changing = group(Enough, &[(0, Reserve), (0, Enough)]);
        changing.voters.push([1, 2].map(MonitorId).into());
        assert!(is_short(MonitorId(1), &changing));
    }
}

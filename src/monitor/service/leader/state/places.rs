//! Tracks the servers whose metadata backups can be the second place for a sole voter's changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use okapifs_protocol::types::{OpSeq, ServerId};

/// A place that has been silent for this long is down.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(1);

/// How well a server's directory would survive the loss of the monitor's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Distance {
    SameDisk,
    OtherDisk,
    OtherMachine,
}

/// Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Places {
    places: BTreeMap<ServerId, Place>,
    /// The servers that have asked this leader about their backups.
    asked: BTreeSet<ServerId>,
}

#[derive(Debug)]
struct Place {
    distance: Distance,
    /// The latest state that the backup has on its disk.
    state: OpSeq,
    /// When the server begins to be silent. That is in the future while it waits for the leader.
    silent_from: Duration,
}

impl Place {
    fn is_up(&self, now: Duration) -> bool {
        now < self.silent_from + SILENCE_MAX
    }
}

impl Places {
    /// Counts on a server that has not reported to this leader yet, for as long as it needs to
    /// find the leader.
    pub(crate) fn presume(&mut self, server: ServerId, distance: Distance, now: Duration) {
        self.heard(server, distance, OpSeq(0), now + SILENCE_MAX);
    }

    /// Returns true for a server's first request to this leader, which may wait for the others.
    pub(crate) fn note_request(&mut self, server: ServerId) -> bool {
        let is_first = self.asked.insert(server);
        if let Some(place) = self.places.get_mut(&server).filter(|_| is_first) {
            place.silent_from += SILENCE_MAX;
        }
        is_first
    }

    /// Returns true while a presumed place may still send its first request.
    pub(crate) fn awaits_requests(&self, now: Duration) -> bool {
        self.places.iter().any(|(server, place)| !self.asked.contains(server) && place.is_up(now))
    }

    /// Records that a server has a complete backup of `state`.
    pub(crate) fn heard(
        &mut self,
        server: ServerId,
        distance: Distance,
        state: OpSeq,
        silent_from: Duration,
    ) {
        match distance {
            Distance::SameDisk => self.forget(server),
            _ => drop(self.places.insert(server, Place { distance, state, silent_from })),
        }
    }

    pub(crate) fn forget(&mut self, server: ServerId) {
        self.places.remove(&server);
    }

    /// Returns the latest state that the farthest places have, or `None` if all places are down.
    pub(crate) fn state(&self, now: Duration) -> Option<OpSeq> {
        let live = self.places.values().filter(|place| place.is_up(now));
        live.map(|place| (place.distance, place.state)).max().map(|(_, state)| state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_machine_counts_until_it_is_silent_and_then_another_disk() {
        let (mut places, at) = (Places::default(), Duration::from_millis);
        places.heard(ServerId(1), Distance::SameDisk, OpSeq(9), at(5000));
        assert_eq!(places.state(at(0)), None);
        places.heard(ServerId(2), Distance::OtherDisk, OpSeq(8), at(500));
        places.heard(ServerId(3), Distance::OtherMachine, OpSeq(7), at(0));
        let states = [999, 1000, 1500].map(|now| places.state(at(now)));
        assert_eq!(states, [Some(OpSeq(7)), Some(OpSeq(8)), None]);
    }
}

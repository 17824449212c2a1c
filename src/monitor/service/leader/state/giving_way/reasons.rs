//! Decides whether a shortage on the servers is a reason to drop history.
//!
//! Dropped history is gone for good, but many shortages pass: a server reboots, shards are being
//! moved, or another program uses the disk for a while. So there are only two reasons: the shortage
//! is real, or a writer would otherwise fail.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{Shortage, Situation};
use okapifs_protocol::types::{StorageClass, VolumeEntry, scale};

/// Growth explains a shortage only if it is at most this old.
const GROWTH_WINDOW: Duration = Duration::from_secs(300);
/// A shortage that no growth explains is real once it has lasted this long.
const LASTING: Duration = Duration::from_secs(3600);
/// A writer first waits this long for the space that background work is making.
const WRITERS_PATIENCE: Duration = Duration::from_secs(20);

/// The state of the servers of a class in which space is short.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Circumstances {
    /// True if all servers take data, no shards are being moved between them, and the shortage
    /// affects volumes of every parity.
    pub(crate) is_settled: bool,
    pub(crate) writer: Option<Writer>,
    pub(crate) allowance: Allowance,
    /// The raw bytes that the servers are about to delete.
    pub(crate) garbage_bytes: u64,
    /// True if janitors are freeing the dead parts of stripes, or shards move to emptier servers.
    pub(crate) is_making_space: bool,
}

/// A mount that waits for space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Writer {
    pub(crate) since: Duration,
    pub(crate) asked_at: Duration,
    /// The raw bytes to free for it.
    pub(crate) bytes: u64,
}

/// The most history that may be dropped now, if there is a reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Allowance {
    Nothing,
    /// Deleting has freed nothing, but a waiting writer may test whether that has changed.
    OneStep,
    #[default]
    Round,
}

/// Why history may be dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reason {
    Real,
    Waiting(Writer),
}

/// The recent growth and the age of each shortage.
#[derive(Debug, Default)]
pub(crate) struct Reasons {
    /// The raw bytes by which the volumes of a class have grown, oldest first.
    growth: VecDeque<(Duration, StorageClass, u64)>,
    /// The free raw bytes of each class, oldest first.
    free: VecDeque<(Duration, BTreeMap<StorageClass, u64>)>,
    /// The time since which each shortage has existed on settled servers.
    settled_since: BTreeMap<Shortage, Duration>,
}

impl Reasons {
    /// Records that a volume has grown by `bytes` of user data.
    pub(super) fn grown(&mut self, volume: &VolumeEntry, bytes: u64, now: Duration) {
        let raw = bytes.saturating_mul(volume.width.total() as u64) / u64::from(volume.width.data);
        self.growth.push_back((now, volume.class, raw));
    }

    /// Records the free raw bytes of each class. This must go on while there is no shortage.
    pub(crate) fn note_free(&mut self, free: BTreeMap<StorageClass, u64>, now: Duration) {
        // Earlier writes do not explain the shortage in a class that a volume has just been given.
        if self.free.back().is_some_and(|(_, last)| last.keys().ne(free.keys())) {
            self.growth.clear();
        }
        self.free.retain(|(then, _)| now < *then + scale::time(GROWTH_WINDOW));
        self.free.push_back((now, free));
    }

    /// Returns by how much the free space of a class has fallen from its recent peak.
    fn fall(&self, class: StorageClass) -> u64 {
        let free = || self.free.iter().filter_map(|(_, free)| free.get(&class).copied());
        free().max().unwrap_or(0) - free().next_back().unwrap_or(0)
    }

    /// Forgets the growth that explains these raw bytes of dropped history. Otherwise one small
    /// write could justify any number of rounds while another program fills the disks.
    pub(super) fn dropped(&mut self, class: StorageClass, bytes: u64) {
        let mut left = bytes.div_ceil(2);
        for (.., growth) in self.growth.iter_mut().filter(|(_, of, _)| of.overlaps(class)) {
            let used = left.min(*growth);
            (*growth, left) = (*growth - used, left - used);
        }
    }

    /// Forgets old growth, and notes which shortages last.
    pub(super) fn observe(&mut self, situation: &Situation<'_>) {
        let (now, window) = (situation.now, scale::time(GROWTH_WINDOW));
        self.growth.retain(|(then, ..)| now < *then + window);
        let shortages = situation.shortages.keys();
        let settled = shortages.filter(|one| situation.circumstances(**one).is_settled);
        let since = |one: &Shortage| (*one, self.settled_since.get(one).copied().unwrap_or(now));
        self.settled_since = settled.map(since).collect();
    }

    /// Returns the reason to drop history for one of the present shortages, if there is any.
    pub(super) fn find(&self, situation: &Situation<'_>, shortage: Shortage) -> Option<Reason> {
        let Some(class) = shortage.class() else { return Some(Reason::Real) };
        let growth = self.growth.iter().filter(|(_, of, _)| of.overlaps(class));
        let growth: u64 = growth.map(|(.., bytes)| bytes).sum();
        let is_real = self.settled_since.get(&shortage).is_some_and(|since| {
            growth >= situation.shortages[&shortage].max(self.fall(class)).div_ceil(2)
                || situation.now >= *since + scale::time(LASTING)
        });
        let Circumstances { allowance, is_making_space, .. } = situation.circumstances(shortage);
        let would_fail =
            |writer: &Writer| !is_making_space || situation.now >= writer.since + WRITERS_PATIENCE;
        match allowance {
            Allowance::Nothing => None,
            Allowance::Round if is_real => Some(Reason::Real),
            Allowance::Round | Allowance::OneStep => {
                situation.writer(shortage).filter(would_fail).map(Reason::Waiting)
            }
        }
    }
}

//! Judges from the servers' status whether dropping history can relieve a shortage.
//!
//! The planner ([`giving_way`](super::super::giving_way)) and the writers that wait for space get
//! their answers from the same facts, so a writer waits only for history that will be dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::retaining::{Gauge, Reading};
use super::{Contact, Disk, Server, Servers};
use crate::service::leader::state::giving_way::{Allowance, Circumstances, Shortage, Writer};
use okapifs_protocol::types::space::{raw_room, severe_bytes};
use okapifs_protocol::types::{
    ServerDuty, ServerId, ServerState, StorageClass, VolumeEntry, VolumeId, Weight, scale,
};
use okapifs_protocol::wire::metadata::Absence;

/// A writer counts as waiting for this long after it has asked for space.
const WRITER_TIMEOUT: Duration = Duration::from_secs(5);
/// The deletions, on all servers together, that are needed to tell whether deleting frees space.
const SAMPLE_BYTES: u64 = 16 << 20;
/// The verdicts on the servers that follow from one drop are at most this far apart.
const VERDICT_SPREAD: Duration = Duration::from_secs(10);
/// Some filesystems free the space of deleted files this much later.
const LATE_FREEING: Duration = Duration::from_secs(60);
/// While deleting frees nothing, waiting writers get one snapshot at this interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);

/// The leader's record of history sizes, deletions and waiting writers.
#[derive(Debug, Default)]
pub(super) struct Relief {
    /// The bytes of user data that dropping each volume's history would free.
    yielding: BTreeMap<VolumeId, u64>,
    /// The bytes of user data in the [reserve](super::reserve), by the class of their volumes.
    pub(super) spared: BTreeMap<StorageClass, u64>,
    /// When the writers that wait in each class first and last asked for space.
    asked: BTreeMap<StorageClass, Range<Duration>>,
    dropped_at: Option<Duration>,
    pub(super) gauges: BTreeMap<ServerId, Gauge>,
}

impl Servers {
    /// Records how many bytes each volume's history could free.
    pub(crate) fn histories_hold(&mut self, bytes: BTreeMap<VolumeId, u64>) {
        self.relief.yielding = bytes;
    }

    /// Records that history was dropped to make space.
    pub(crate) fn history_dropped(&mut self, now: Duration) {
        self.relief.dropped_at = Some(now);
    }

    /// Returns the bytes of user data that the histories hold on the servers of this class.
    pub(super) fn yielding(&self, class: StorageClass) -> u64 {
        let volumes = self.volumes.iter().filter(|volume| volume.class.overlaps(class));
        volumes.filter_map(|volume| self.relief.yielding.get(&volume.id)).sum()
    }

    /// Records that a mount has no space for a write. Returns true if it should wait, because a
    /// server reboots, history will be dropped, or its space has yet to appear.
    pub(crate) fn writer_waits(&mut self, volume: VolumeId, now: Duration) -> bool {
        let found = self.volumes.iter().find(|entry| entry.id == volume);
        let Some(kind) = found.map(VolumeEntry::room_kind) else { return false };
        let (class, is_surveyed) = (kind.class, !self.relief.yielding.is_empty());
        if !is_surveyed || !self.knows_all(class) || !self.awaited_for_space(kind).is_empty() {
            self.relief.asked.remove(&class);
            return true;
        }
        // A writer does not wait if its volume has too few servers, because space would not help.
        if self.volumes_waiting(&[]).any(|waiting| waiting == volume) {
            return false;
        }
        // A mount may miss a server before the leader does. Its question must not count later.
        if !self.shortages(&BTreeMap::new()).contains_key(&Shortage::Severe(class)) {
            return false;
        }
        // A domain has at most one copy of the history, which may be too little to make any space.
        if self.yielding(class) < self.overdraft_of_domain(kind) {
            return self.may_free_late(class, now);
        }
        let since = self.waiting(class, now).map_or(now, |asked| asked.start);
        self.relief.asked.insert(class, since..now);
        match self.allowance(class, now) {
            Allowance::OneStep | Allowance::Round if self.yielding(class) > 0 => true,
            _ => self.may_free_late(class, now),
        }
    }

    fn may_free_late(&self, class: StorageClass, now: Duration) -> bool {
        self.retaining(class).any(|(_, since)| now < since + LATE_FREEING)
    }

    fn waiting(&self, class: StorageClass, now: Duration) -> Option<&Range<Duration>> {
        self.relief.asked.get(&class).filter(|asked| now < asked.end + WRITER_TIMEOUT)
    }

    /// Describes a class for the planner. `garbage` has the bytes that each server is about to
    /// delete. The caller adds what it knows about background work.
    pub(crate) fn circumstances(
        &self,
        class: StorageClass,
        garbage: &BTreeMap<ServerId, u64>,
        now: Duration,
    ) -> Circumstances {
        let garbage_bytes = self.of_class(class).filter_map(|it| garbage.get(&it.entry.id)).sum();
        let kinds = self.room_kinds().into_iter().filter(|kind| kind.class == class);
        let overdraft = kinds.map(|kind| self.overdraft(kind)).max().unwrap_or(0);
        let bytes = (severe_bytes() + overdraft).saturating_sub(garbage_bytes);
        let writer = |asked: &Range<_>| Writer { since: asked.start, asked_at: asked.end, bytes };
        let is_well = |server: &Server| {
            server.standing().is_writable()
                && server.entry.is_for_data()
                && self.doubt(server.entry.id).is_none()
        };
        Circumstances {
            is_settled: self.of_class(class).all(|server| server.has_left(now) || is_well(server))
                && self.is_short_for_all(class),
            writer: self.waiting(class, now).map(writer),
            allowance: self.allowance(class, now),
            garbage_bytes,
            is_making_space: false,
        }
    }

    fn allowance(&self, class: StorageClass, now: Duration) -> Allowance {
        let is_long_ago = |last| now >= last + scale::time(RETRY_INTERVAL);
        if !self.knows_all(class) {
            Allowance::Nothing
        } else if !self.frees_nothing(class) {
            Allowance::Round
        } else if self.relief.dropped_at.is_none_or(is_long_ago) {
            Allowance::OneStep
        } else {
            Allowance::Nothing
        }
    }

    /// Returns true if each server of the class has sent this leader a heartbeat, or is down.
    pub(super) fn knows_all(&self, class: StorageClass) -> bool {
        self.of_class(class)
            .all(|it| it.contact != Contact::Unheard || it.entry.state == ServerState::Down)
    }

    /// Records what a server has deleted, and how its capacity has changed.
    pub(crate) fn deleted(&mut self, id: ServerId, reading: Reading, now: Duration) {
        // The reading of a scanning server is ignored, because it does not know its capacity yet.
        if self.servers.get(&id).is_some_and(|server| server.disk != Disk::Scanning) {
            let sample_bytes = scale::bytes(SAMPLE_BYTES) / self.servers.len() as u64;
            self.relief.gauges.entry(id).or_default().note(reading, sample_bytes, now);
        }
    }

    /// Returns true if space is short in this class and deleting shards would not help, because the
    /// servers that limit the free space retain deleted shards.
    pub(crate) fn frees_nothing(&self, class: StorageClass) -> bool {
        let retaining = BTreeMap::from_iter(self.retaining(class));
        let Some(&noticed) = retaining.values().min() else { return false };
        // Servers that delete too little to be judged are assumed to be like the majority.
        let is_usual = 2 * retaining.len() > self.of_class(class).count();
        let retains = |id: &ServerId| {
            let freed_at = self.relief.gauges.get(id).and_then(|gauge| gauge.freed_at);
            retaining.contains_key(id)
                || (is_usual && freed_at.is_none_or(|at| at + VERDICT_SPREAD < noticed))
        };
        let after_deleting = |server: &Server| match retains(&server.entry.id) {
            true => server.usage.room_bytes(),
            false => server.usage.open_bytes(),
        };
        let counts =
            |server: &Server| class.takes(server.entry.class) && server.standing().is_writable();
        let gains_nothing = |copies| {
            let present = self.sum_by_domain(counts, |server| server.usage.room_bytes());
            raw_room(self.sum_by_domain(counts, after_deleting), copies)
                <= raw_room(present, copies)
        };
        self.shortages(&BTreeMap::new()).keys().any(|one| one.class() == Some(class))
            && (self.room_kinds().iter())
                .any(|kind| kind.class == class && gains_nothing(kind.copies.into()))
    }

    /// Returns the names of the servers because of which [`Self::frees_nothing`] holds.
    pub(crate) fn freeing_nothing(&self) -> BTreeSet<String> {
        let kinds = self.room_kinds().into_iter().filter(|kind| self.frees_nothing(kind.class));
        let retaining = kinds.flat_map(|kind| self.retaining(kind.class));
        retaining.map(|(id, _)| self.servers[&id].name.clone()).collect()
    }

    /// Returns the servers that retain deleted shards, each with the time when that was noticed.
    fn retaining(&self, class: StorageClass) -> impl Iterator<Item = (ServerId, Duration)> {
        let ids = self.of_class(class).map(|server| server.entry.id);
        ids.filter_map(|id| Some((id, self.relief.gauges.get(&id)?.retains_since()?)))
    }

    fn of_class(&self, class: StorageClass) -> impl Iterator<Item = &Server> {
        self.servers.values().filter(move |server| class.takes(server.entry.class))
    }
}

impl Server {
    /// Returns true if the server's space is gone for good, and it has no shards to hand over.
    fn has_left(&self, now: Duration) -> bool {
        let is_dead = self.entry.state == ServerState::Down
            && now >= self.grace_end()
            && !self.is_drain_excused();
        let is_usage_known = self.contact != Contact::Unheard && self.disk != Disk::Scanning;
        let is_done = is_dead || (is_usage_known && self.usage.used_bytes == 0);
        let is_leaving = self.entry.duty == ServerDuty::Drain || self.entry.weight == Weight(0);
        self.absence == Some(Absence::Lost) || (is_leaving && is_done)
    }
}

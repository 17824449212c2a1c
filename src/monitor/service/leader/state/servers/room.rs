//! Computes how much more data fits on the servers.
//!
//! Free space on a single server is useless by itself, because a stripe's shards must be in several
//! failure domains. So the result always covers all servers together, and applies to one volume,
//! with its class, parity and minimum number of copies.

use std::collections::{BTreeMap, BTreeSet};

use super::domains::totals;
use super::{Server, Servers};
use crate::namespace::query::Fullness;
use crate::service::leader::state::giving_way::Shortage;
use okapifs_protocol::types::space::{low_threshold, raw_room, severe_threshold, user_room};
use okapifs_protocol::types::{RoomKind, ServerId, StorageClass, VolumeEntry, VolumeId, Width};
use okapifs_protocol::wire::servers::Usage;

/// Files are defragmented only while more than the capacity divided by this is free.
const CRAMPED_PART: u64 = 4;

impl Servers {
    /// Returns the combinations of class and number of copies that the volumes need space for.
    pub(crate) fn room_kinds(&self) -> BTreeSet<RoomKind> {
        self.volumes.iter().map(VolumeEntry::room_kind).collect()
    }

    /// Returns how many raw bytes of new data of this kind fit. Each byte goes into several
    /// domains, so free space in one is useless without free space in others. A server that is down
    /// or cannot write contributes nothing, unless writes wait for it.
    pub(crate) fn raw_room(&self, kind: RoomKind) -> u64 {
        raw_room(self.rooms_for(kind, &[]), usize::from(kind.copies))
    }

    /// Returns the used and free space on a volume's servers, in bytes of user data.
    pub(crate) fn fullness(&self, volume: &VolumeEntry) -> Fullness {
        let taken = self.servers.values().filter(|server| volume.class.takes(server.entry.class));
        let used: u64 = taken.map(|server| server.usage.used_bytes).sum();
        let used_bytes = user_bytes(used, volume.width);
        // Writers wait for a reboot, so programs that check `df` first must not give up either.
        let free_bytes = user_room(self.rooms_for(volume.room_kind(), &[]), volume)
            .max(user_room(self.rooms_after_reboots(volume.class), volume));
        let yielding = match self.frees_nothing(volume.class) {
            true => 0,
            false => self.yielding(volume.class).min(used_bytes),
        };
        let fast = self
            .servers
            .values()
            .filter(|it| it.entry.is_fast() && volume.class == StorageClass::NONE);
        let fast_bytes = user_bytes(fast.map(|server| server.usage.used_bytes).sum(), volume.width);
        Fullness {
            used_bytes: (used_bytes + fast_bytes - yielding)
                .saturating_sub(self.spared(volume.class)),
            free_bytes: free_bytes + yielding,
        }
    }

    /// Returns true if space is low for any kind of new data.
    pub(crate) fn is_short(&self) -> bool {
        !self.shortages(&BTreeMap::new()).is_empty()
    }

    /// Returns the volumes whose servers have too little free space for defragmentation.
    pub(crate) fn cramped_volumes(&self) -> BTreeSet<VolumeId> {
        let mut cramped = self.room_kinds();
        cramped.retain(|RoomKind { class, copies }| {
            let counts =
                |server: &Server| class.takes(server.entry.class) && server.standing().is_heard();
            let of = |bytes| raw_room(self.rooms(counts, bytes), usize::from(*copies));
            of(Usage::room_bytes) <= of(|usage| usage.capacity_bytes) / CRAMPED_PART
        });
        let volumes = self.volumes.iter().filter(|volume| cramped.contains(&volume.room_kind()));
        volumes.map(|volume| volume.id).collect()
    }

    /// Returns the shortages on the servers. Each comes with the raw bytes that will still be
    /// missing when the servers have deleted their `garbage`.
    pub(crate) fn shortages(&self, garbage: &BTreeMap<ServerId, u64>) -> BTreeMap<Shortage, u64> {
        self.shortages_of(self.room_kinds(), garbage)
    }

    /// Returns true if space is low for every volume of this class, whatever its parity.
    pub(super) fn is_short_for_all(&self, class: StorageClass) -> bool {
        let mut kinds = self.room_kinds().into_iter().filter(|kind| kind.class == class);
        kinds.all(|kind| !self.shortages_of([kind].into(), &BTreeMap::new()).is_empty())
    }

    /// Returns the free raw bytes of each class, for its volumes with the least parity.
    pub(crate) fn free_by_class(&self) -> BTreeMap<StorageClass, u64> {
        // A class is omitted until its servers have reported, because older usage may be long stale.
        let known = self.room_kinds().into_iter().rev().filter(|kind| self.knows_all(kind.class));
        known.map(|kind| (kind.class, self.raw_room(kind))).collect()
    }

    fn shortages_of(
        &self,
        kinds: BTreeSet<RoomKind>,
        garbage: &BTreeMap<ServerId, u64>,
    ) -> BTreeMap<Shortage, u64> {
        let mut shortages = BTreeMap::new();
        for RoomKind { class, copies } in kinds {
            // Only servers that have reported count, because older usage may be long stale.
            let counts = |server: &Server| {
                class.takes(server.entry.class) && server.standing().is_writable()
            };
            let of = |bytes| raw_room(self.rooms(counts, bytes), usize::from(copies));
            let (capacity, room) = (of(|usage| usage.capacity_bytes), of(Usage::room_bytes));
            let counted = self.servers.values().filter(|server| counts(server));
            let coming: u64 = counted.filter_map(|server| garbage.get(&server.entry.id)).sum();
            for (shortage, enough) in [
                (Shortage::Low(class), low_threshold(capacity)),
                (Shortage::Severe(class), severe_threshold(capacity)),
            ] {
                if capacity > 0 && room < enough {
                    let missing: &mut u64 = shortages.entry(shortage).or_default();
                    let overdraft = self.overdraft(RoomKind { class, copies });
                    *missing = (enough - room + overdraft).saturating_sub(coming).max(*missing);
                }
            }
        }
        shortages
    }

    /// Estimates the raw bytes that must be deleted before any new data of this kind fits, because
    /// rebuilt shards or other programs have used the servers' reserves.
    pub(super) fn overdraft(&self, kind: RoomKind) -> u64 {
        // Deletions are spread over all domains, although a write needs only the emptiest ones.
        let domains = self.rooms(|server| kind.class.takes(server.entry.class), Usage::room_bytes);
        self.overdraft_of_domain(kind) * domains.len() as u64
    }

    /// Returns the part of [`Self::overdraft`] in the fullest domain that a write needs.
    pub(super) fn overdraft_of_domain(&self, kind: RoomKind) -> u64 {
        let counts = |server: &Server| {
            kind.class.takes(server.entry.class) && server.standing().is_writable()
        };
        let rooms = self.rooms(counts, Usage::room_bytes);
        let excess =
            self.rooms(counts, |usage| usage.used_bytes.saturating_sub(usage.open_bytes()));
        let of_domain = |(room, excess)| if room > 0 { 0 } else { excess };
        let mut domains = Vec::from_iter(rooms.into_iter().zip(excess).map(of_domain));
        domains.sort_unstable();
        domains.into_iter().take(kind.copies.into()).next_back().unwrap_or(0)
    }

    /// Returns the free space in each domain that data of this kind may go to.
    pub(super) fn rooms_for(&self, kind: RoomKind, without: &[ServerId]) -> Vec<u64> {
        let is_taken = |server: &Server| kind.class.takes(server.entry.class);
        let is_present = |server: &Server| {
            server.standing().offers_space() && !without.contains(&server.entry.id)
        };
        let mut rooms =
            self.sum_by_domain(|it| is_taken(it) && is_present(it), Server::writers_room);
        if rooms.len() < usize::from(kind.copies) {
            rooms = self.sum_by_domain(is_taken, Server::writers_room);
        }
        if rooms.is_empty() {
            // All servers of the class are out of service. They are not full, so writes must wait.
            let servers = self.servers.values().filter(|server| is_taken(server));
            rooms.extend(servers.map(Server::writers_room).max());
        }
        rooms
    }

    /// Sums `bytes` for each domain, over the servers that satisfy `counts`.
    pub(super) fn rooms(
        &self,
        counts: impl Fn(&Server) -> bool,
        bytes: fn(Usage) -> u64,
    ) -> Vec<u64> {
        self.sum_by_domain(counts, |server| bytes(server.usage))
    }

    /// Like [`Self::rooms`], for an amount that depends on more than a server's usage.
    pub(super) fn sum_by_domain(
        &self,
        counts: impl Fn(&Server) -> bool,
        bytes: impl Fn(&Server) -> u64,
    ) -> Vec<u64> {
        totals(self.servers.values().filter(|it| it.entry.is_for_data() && counts(it)), bytes)
    }
}

/// Converts raw bytes to bytes of user data, by deducting the parity.
fn user_bytes(raw: u64, width: Width) -> u64 {
    let share = u128::from(raw) * u128::from(width.data) / (width.total() as u128).max(1);
    u64::try_from(share).unwrap_or(u64::MAX)
}

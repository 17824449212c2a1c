//! Computes how much more data fits on the servers.
//!
//! Free space on a single server is useless by itself, because a stripe's shards must be in several
//! failure domains. So the result always covers all servers together, and applies to one volume,
//! with its class, parity and minimum number of copies.

use std::collections::{BTreeMap, BTreeSet};

use super::{Server, Servers};
use crate::monitor::namespace::query::Fullness;
use crate::monitor::service::leader::state::giving_way::Shortage;
use crate::types::limits::STRIPE_BYTES_MAX;
use crate::types::{RoomKind, ServerId, ServerState, StorageClass, VolumeEntry, VolumeId, Width};
use crate::wire::servers::Usage;

/// Space is low when less than the capacity divided by this is free.
const LOW_PART: u64 = 8;
/// A shortage is severe when less than the capacity divided by this, or than `SEVERE_BYTES`, is
/// free.
const SEVERE_PART: u64 = 32;
const SEVERE_BYTES: u64 = 16 * STRIPE_BYTES_MAX as u64;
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
        self.raw_room_without(kind, &[])
    }

    /// Returns the volumes that would have no free space without these servers and those that are
    /// absent already. A volume that is full even with all its servers is not among them.
    pub(crate) fn volumes_full(&self, without: &[ServerId]) -> impl Iterator<Item = VolumeId> {
        let is_full = |volume: &&VolumeEntry| {
            let kind = volume.room_kind();
            if self.raw_room(kind) > 0 {
                return self.raw_room_without(kind, without) == 0;
            }
            let all = self.rooms(|server| kind.class.takes(server.entry.class), Usage::room_bytes);
            // Lent servers are expected to be absent at times.
            kind.class != StorageClass::LENT && raw_room(all, usize::from(kind.copies)) > 0
        };
        self.volumes.iter().filter(is_full).map(|volume| volume.id)
    }

    fn raw_room_without(&self, kind: RoomKind, without: &[ServerId]) -> u64 {
        raw_room(self.rooms_for(kind, without), usize::from(kind.copies))
    }

    /// Returns the used and free space on a volume's servers, in bytes of user data.
    pub(crate) fn fullness(&self, volume: &VolumeEntry) -> Fullness {
        let taken = self.servers.values().filter(|server| volume.class.takes(server.entry.class));
        let used: u64 = taken.map(|server| server.usage.used_bytes).sum();
        let used_bytes = user_bytes(used, volume.width);
        let free_bytes = user_room(self.rooms_for(volume.room_kind(), &[]), volume);
        let yielding = self.yielding(volume.class).min(used_bytes);
        let fast = self
            .servers
            .values()
            .filter(|it| it.entry.is_fast() && volume.class == StorageClass::NONE);
        let fast_bytes = user_bytes(fast.map(|server| server.usage.used_bytes).sum(), volume.width);
        Fullness {
            used_bytes: used_bytes + fast_bytes - yielding,
            free_bytes: free_bytes + yielding,
        }
    }

    /// Returns the bytes of user data that histories could free for this class.
    fn yielding(&self, class: StorageClass) -> u64 {
        let volumes = self.volumes.iter().filter(|volume| volume.class.overlaps(class));
        volumes.filter_map(|volume| self.yielding.get(&volume.id)).sum()
    }

    /// Records how many bytes each volume's history could free.
    pub(crate) fn histories_hold(&mut self, bytes: BTreeMap<VolumeId, u64>) {
        self.yielding = bytes;
    }

    /// Returns true if history is being dropped to free space for this volume.
    pub(crate) fn has_history_to_give(&self, volume: VolumeId) -> bool {
        let Some(entry) = self.volumes.iter().find(|entry| entry.id == volume) else {
            return false;
        };
        let is_severe = |shortage: &Shortage| matches!(shortage, Shortage::Severe(class) if class.overlaps(entry.class));
        self.yielding(entry.class) > 0 && self.shortages(&BTreeMap::new()).keys().any(is_severe)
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
                |server: &Server| class.takes(server.entry.class) && server.is_up_and_heard();
            let of = |bytes| raw_room(self.rooms(counts, bytes), usize::from(*copies));
            of(Usage::room_bytes) <= of(|usage| usage.capacity_bytes) / CRAMPED_PART
        });
        let volumes = self.volumes.iter().filter(|volume| cramped.contains(&volume.room_kind()));
        volumes.map(|volume| volume.id).collect()
    }

    /// Returns the shortages on the servers. Each comes with the raw bytes that will still be
    /// missing when the servers have deleted their `garbage`.
    pub(crate) fn shortages(&self, garbage: &BTreeMap<ServerId, u64>) -> BTreeMap<Shortage, u64> {
        let mut shortages = BTreeMap::new();
        for RoomKind { class, copies } in self.room_kinds() {
            // Usage that a server reported to an earlier leader may be long out of date.
            let counts =
                |server: &Server| class.takes(server.entry.class) && server.is_up_and_heard();
            let of = |bytes| raw_room(self.rooms(counts, bytes), usize::from(copies));
            let (capacity, room) = (of(|usage| usage.capacity_bytes), of(Usage::room_bytes));
            let counted = self.servers.values().filter(|server| counts(server));
            let coming: u64 = counted.filter_map(|server| garbage.get(&server.entry.id)).sum();
            for (shortage, enough) in [
                (Shortage::Low(class), capacity / LOW_PART),
                (Shortage::Severe(class), SEVERE_BYTES.max(capacity / SEVERE_PART)),
            ] {
                if capacity > 0 && room < enough {
                    let missing: &mut u64 = shortages.entry(shortage).or_default();
                    *missing = (enough - room).saturating_sub(coming).max(*missing);
                }
            }
        }
        shortages
    }

    /// Returns the free space in each domain that data of this kind may go to.
    fn rooms_for(&self, kind: RoomKind, without: &[ServerId]) -> Vec<u64> {
        let is_taken = |server: &Server| kind.class.takes(server.entry.class);
        let is_present = |server: &Server| {
            // Writers wait for a scan to end, so they must not be told that there is no space.
            let will_write = server.trouble.is_none() || server.is_scanning();
            let is_well = server.entry.state != ServerState::Down && will_write;
            is_well && !without.contains(&server.entry.id)
        };
        let mut rooms =
            self.rooms(|server| is_taken(server) && is_present(server), Usage::room_bytes);
        if rooms.len() < usize::from(kind.copies) {
            rooms = self.rooms(is_taken, Usage::room_bytes);
        }
        if rooms.is_empty() {
            // All servers of the class are out of service. They are not full, so writes must wait.
            let servers = self.servers.values().filter(|server| is_taken(server));
            rooms.extend(servers.map(|server| server.usage.room_bytes()).max());
        }
        rooms
    }

    /// Sums `bytes` for each domain, over the servers that satisfy `counts`.
    fn rooms(&self, counts: impl Fn(&Server) -> bool, bytes: fn(Usage) -> u64) -> Vec<u64> {
        let mut rooms: BTreeMap<&str, u64> = BTreeMap::new();
        let is_for_data = |server: &&Server| server.entry.is_for_data() && counts(server);
        for server in self.servers.values().filter(is_for_data) {
            *rooms.entry(&server.entry.domain).or_default() += bytes(server.usage);
        }
        rooms.into_values().collect()
    }
}

/// Returns how many raw bytes fit into domains with this much free space, if each byte is stored in
/// `copies` of them. The largest domains can be filled only as far as the rest can hold the other
/// copies.
fn raw_room(mut rooms: Vec<u64>, copies: usize) -> u64 {
    rooms.sort_unstable();
    let copies = copies.min(rooms.len());
    let without = |largest: usize| {
        let rest: u64 = rooms[..rooms.len() - largest].iter().sum();
        rest.saturating_mul(copies as u64) / (copies - largest) as u64
    };
    (0..copies).map(without).min().unwrap_or(0)
}

/// Returns how much of a volume's user data fits into domains with this much free space. Stripes
/// are as wide as the domains allow, and get narrower as domains fill up.
fn user_room(mut rooms: Vec<u64>, volume: &VolumeEntry) -> u64 {
    let mut sum = 0;
    loop {
        rooms.retain(|room| *room > 0);
        let Some(width) = volume.stripe_width(rooms.len(), u32::MAX) else { return sum };
        let shards = width.total() as u64;
        let stripes = raw_room(rooms.clone(), width.total()) / shards;
        if stripes == 0 {
            return sum;
        }
        sum += stripes * u64::from(width.data);
        rooms.iter_mut().for_each(|room| *room = room.saturating_sub(stripes));
    }
}

/// Converts raw bytes to bytes of user data, by deducting the parity.
fn user_bytes(raw: u64, width: Width) -> u64 {
    let share = u128::from(raw) * u128::from(width.data) / (width.total() as u128).max(1);
    u64::try_from(share).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{VolumeId, VolumePolicy};

    #[test]
    fn room_that_only_one_domain_has_is_none() {
        assert_eq!(raw_room(vec![10, 10, 10], 2), 30);
        assert_eq!(raw_room(vec![0, 50, 10], 2), 20, "each byte of the 10 has its copy in the 50");
        assert_eq!(raw_room(vec![0, 0, 50], 2), 0);
        assert_eq!(raw_room(vec![20, 20, 90, 90], 3), 120);
        assert_eq!(raw_room(vec![50], 2), 50, "as many copies as there are domains");
        assert_eq!(raw_room(vec![], 2), 0);
    }

    #[test]
    fn usable_capacity_depends_on_the_domains_with_free_space() {
        let fits = |data, parity, rooms: &[u64]| {
            let policy = VolumePolicy::of_width(Width { data, parity });
            user_room(rooms.to_vec(), &VolumeEntry::new(VolumeId::ROOT, &policy))
        };
        assert_eq!(fits(2, 1, &[60, 60, 60]), 120);
        assert_eq!(fits(2, 1, &[60, 60]), 60, "two copies, for want of a third domain");
        assert_eq!(fits(2, 1, &[60, 60, 10]), 20 + 50, "2+1 until the small one is full");
        assert_eq!(fits(2, 1, &[60, 0, 0]), 0);
        assert_eq!(fits(2, 1, &[60, 60, 60, 60]), 160);
        assert_eq!(fits(4, 2, &[60, 60, 60]), 60);
        assert_eq!(fits(3, 0, &[60, 30, 0]), 90);
    }
}

//! The arithmetic of free space: how much fits into unequal failure domains, and when space is
//! short. Capacities and thresholds are raw bytes, which include parity.

use std::collections::BTreeMap;
use std::time::Duration;

use super::limits::STRIPE_BYTES_MAX;
use super::{VolumeEntry, scale};

/// Returns the free space below which history older than a day gives way.
pub fn low_threshold(capacity: u64) -> u64 {
    capacity / 8
}

/// Returns the free space below which all history gives way.
pub fn severe_threshold(capacity: u64) -> u64 {
    severe_bytes().max(capacity / 32)
}

/// Returns the smallest severe threshold, which is also the space freed for a waiting writer.
pub fn severe_bytes() -> u64 {
    scale::bytes(16 * STRIPE_BYTES_MAX as u64)
}

/// Returns the free space that background work leaves to writers.
pub fn floor(capacity: u64) -> u64 {
    2 * severe_threshold(capacity)
}

/// Returns true if replacing a disk may reduce the writers' space from `kept` to `left`. A new disk
/// of the same size leaves about as much as there was before it came, which may be nothing. Half
/// of the floor is the severe threshold, so a smaller disk does not cost recent history.
pub fn suffices_after_replacement(left: u64, kept: u64) -> bool {
    left + scale::bytes(STRIPE_BYTES_MAX.into()) >= kept / 2
}

/// Returns for how long an absent server is assumed to be rebooting.
pub fn reboot_grace() -> Duration {
    scale::time(Duration::from_secs(15 * 60))
}

/// Totals the bytes of servers for each failure domain.
pub fn by_domain<'a>(servers: impl Iterator<Item = (&'a str, u64)>) -> BTreeMap<&'a str, u64> {
    let mut totals = BTreeMap::new();
    servers.for_each(|(domain, bytes)| *totals.entry(domain).or_default() += bytes);
    totals
}

/// Returns how many raw bytes fit into domains with this much free space, if each byte is stored in
/// `copies` of them. The largest domains can be filled only as far as the rest can hold the other
/// copies.
pub fn raw_room(mut rooms: Vec<u64>, copies: usize) -> u64 {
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
pub fn user_room(mut rooms: Vec<u64>, volume: &VolumeEntry) -> u64 {
    let mut sum = 0;
    // Writes lower their parity for lack of domains, but never for lack of space.
    let copies = usize::from(volume.room_kind().copies).min(rooms.len());
    loop {
        rooms.retain(|room| *room > 0);
        let width = volume.stripe_width(rooms.len(), u32::MAX);
        let Some(width) = width.filter(|_| rooms.len() >= copies) else { return sum };
        let shards = width.total() as u64;
        let stripes = raw_room(rooms.clone(), width.total()) / shards;
        if stripes == 0 {
            return sum;
        }
        sum += stripes * u64::from(width.data);
        rooms.iter_mut().for_each(|room| *room = room.saturating_sub(stripes));
    }
}

/// Returns `whole * part / of`, without overflow.
pub fn share(whole: u64, part: u64, of: u64) -> u64 {
    let share = u128::from(whole) * u128::from(part) / u128::from(of.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{VolumeId, VolumePolicy, Width};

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
        assert_eq!(fits(4, 2, &[60, 60, 10]), 10);
        assert_eq!(fits(3, 0, &[60, 30, 0]), 90);
    }
}

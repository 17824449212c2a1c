//! Says how much disk space unequal machines waste, and which of them need another disk.
//!
//! A stripe has each shard in another failure domain. When the small domains are full, stripes get
//! narrower and end as plain copies. The rest of the largest domain then stays empty. This follows
//! from the capacities alone, so the advice appears long before the cluster is full.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::Admin;
use okapifs_protocol::types::space::by_domain;
use okapifs_protocol::types::space::raw_room;
use okapifs_protocol::types::{
    DiskRoom, ServerDuty, ServerState, StorageClass, VolumeEntry, Weight, Width,
};
use okapifs_protocol::wire::admin::{ServerStatus, Status, listed};
use okapifs_text::print;

/// The advice appears if more than the capacity divided by this is affected.
const AFFECTED_PART: u64 = 20;
/// A domain needs no disk if it lacks less than the largest one's capacity divided by this.
const NEGLIGIBLE_PART: u64 = 100;

/// The advice for the volumes of one class and width, as docs/reference/json.md describes it.
#[derive(Debug, Serialize)]
pub struct Unequal {
    unusable_bytes: u64,
    /// The disk space that can hold only copies, or narrower stripes than the others.
    narrow_bytes: u64,
    /// The disk space to add to each failure domain, after which none is wasted.
    add_bytes: BTreeMap<String, u64>,
    pub text: String,
}

impl Unequal {
    pub async fn all(admin: &Admin, status: &Status) -> anyhow::Result<Vec<Self>> {
        // Monitors that are short of space may answer nothing but the status.
        if status.monitors.iter().any(|monitor| monitor.room != DiskRoom::Enough) {
            return Ok(Vec::new());
        }
        let (mut volumes, mut seen) = (admin.placement().await?.volumes, BTreeSet::new());
        volumes.retain(|volume| seen.insert((volume.room_kind(), volume.width.data)));
        Ok(volumes.iter().filter_map(|volume| Self::of(&status.servers, volume)).collect())
    }

    fn of(servers: &[ServerStatus], volume: &VolumeEntry) -> Option<Self> {
        if volume.class == StorageClass::LENT {
            return None;
        }
        let domains = capacities(servers, volume.class)?;
        let width = volume.stripe_width(domains.len(), u32::MAX).filter(|it| it.parity > 0)?;
        let sizes = Vec::from_iter(domains.iter().map(|(bytes, _)| *bytes));
        let (total, shards) = (sizes.iter().sum::<u64>(), width.total() as u64);
        let wide_bytes = raw_room(sizes.clone(), width.total());
        if total - wide_bytes <= total / AFFECTED_PART {
            return None;
        }
        // Writing ends when too few domains are left for the parity. None holds more than this.
        let filled = sizes[sizes.len() - 1 - usize::from(width.parity)].max(wide_bytes / shards);
        let unusable_bytes = sizes.iter().map(|bytes| bytes.saturating_sub(filled)).sum();
        let narrow_bytes = (total - wide_bytes).saturating_sub(unusable_bytes);

        // Nothing is wasted once the largest domain holds one shard of every stripe.
        let largest = *sizes.last()?;
        let mut missing = largest.saturating_mul(shards) - total;
        let mut add_bytes = BTreeMap::new();
        for (bytes, domain) in domains {
            let added = missing.min(largest - bytes);
            missing -= added;
            if added > largest / NEGLIGIBLE_PART {
                add_bytes.insert(domain.to_owned(), added);
            }
        }
        let figures = Self { unusable_bytes, narrow_bytes, add_bytes, text: String::new() };
        Some(Self { text: figures.sentence(volume.class, width), ..figures })
    }

    fn sentence(&self, class: StorageClass, Width { data, parity }: Width) -> String {
        let narrow = match data {
            2 => "can hold only copies instead of parity",
            _ => "can hold only narrower stripes or copies",
        };
        let effects = [(self.unusable_bytes, "is unusable"), (self.narrow_bytes, narrow)];
        let effects = effects.into_iter().filter(|(bytes, _)| *bytes > 0);
        let effects = effects
            .map(|(bytes, effect)| format!("{} of disk space {effect}", print::bytes(bytes)));
        let disks = self.add_bytes.iter();
        let disks = disks.map(|(domain, bytes)| format!("{} to {domain}", print::bytes(*bytes)));
        let (of_class, set_class) = class.name().map_or_else(Default::default, |name| {
            (format!(" in class {name}"), format!(", then okapifs server class SERVER {name}"))
        });
        format!(
            "the machines are unequal{of_class}: with {data}+{parity}, {}; to use it all, add {} (okapifs server add --disk DIR{set_class})",
            listed(&Vec::from_iter(effects)),
            listed(&Vec::from_iter(disks)),
        )
    }
}

/// Returns the capacity of each failure domain for a class, smallest first. Returns `None` while a
/// server is down, failing or scanning, because its capacity is then uncertain.
fn capacities(servers: &[ServerStatus], class: StorageClass) -> Option<Vec<(u64, &str)>> {
    let staying = servers.iter().filter(|it| it.duty != ServerDuty::Drain && it.weight > Weight(0));
    let taken = staying.filter(|server| class.takes(server.storage_class()));
    if taken.clone().any(|server| server.state == ServerState::Down || server.trouble.is_some()) {
        return None;
    }
    let domains = by_domain(taken.map(|server| (&*server.domain, server.capacity_bytes)));
    let mut domains = Vec::from_iter(domains.into_iter().map(|(domain, bytes)| (bytes, domain)));
    domains.sort_unstable();
    Some(domains)
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{VolumeId, VolumePolicy};
    use okapifs_protocol::wire::machines::samples::server;

    fn servers(gib: &[u64]) -> Vec<ServerStatus> {
        let sized = |(host, gib): (u8, &u64)| ServerStatus {
            capacity_bytes: gib << 30,
            ..server("server", host)
        };
        (1..).zip(gib).map(sized).collect()
    }

    fn advice(servers: &[ServerStatus], data: u8, parity: u8) -> Option<Unequal> {
        let policy = VolumePolicy::of_width(Width { data, parity });
        Unequal::of(servers, &VolumeEntry::new(VolumeId::ROOT, &policy))
    }

    #[test]
    fn adding_the_advised_disks_ends_the_waste() {
        for (gib, data, parity, wasted) in [
            (&[3, 6, 9][..], 2, 1, (3, 6)),
            (&[1, 8, 8], 2, 1, (0, 14)),
            (&[2, 2, 2, 9], 2, 1, (6, 0)),
            (&[2, 8], 2, 1, (6, 0)),
            (&[1, 2, 8, 9], 2, 2, (13, 3)),
        ] {
            let mut servers = servers(gib);
            let found = advice(&servers, data, parity).unwrap();
            assert_eq!((found.unusable_bytes >> 30, found.narrow_bytes >> 30), wasted, "{gib:?}");
            for (domain, capacity_bytes) in found.add_bytes {
                servers.push(ServerStatus { domain, capacity_bytes, ..server("new", 9) });
            }
            assert!(advice(&servers, data, parity).is_none(), "{gib:?}");
        }
    }

    #[test]
    fn harmless_differences_and_reboots_cause_no_advice() {
        for gib in [&[][..], &[5], &[100, 101, 104], &[4, 4, 8, 8]] {
            assert!(advice(&servers(gib), 2, 1).is_none(), "{gib:?}");
        }
        assert!(advice(&servers(&[1, 5, 9]), 2, 0).is_none());
        let mut servers = servers(&[4, 4, 8, 8]);
        servers[0].duty = ServerDuty::Maintenance;
        assert!(advice(&servers, 2, 1).is_none());
        servers[0].state = ServerState::Down;
        assert!(advice(&servers, 2, 1).is_none());
        servers[0].duty = ServerDuty::Drain;
        assert!(advice(&servers, 2, 1).unwrap().text.contains("add 4.0 GiB to host2 ("));
    }
}

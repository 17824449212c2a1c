//! Estimates the free space after some work, from the usage of the servers and the volumes.
//!
//! It reads no stripe, so it assumes that each volume's data is spread like all other data.

use std::collections::BTreeMap;

use super::Work;
use okapifs_protocol::types::space::{
    by_domain, floor, raw_room, share, suffices_after_replacement, user_room,
};
use okapifs_protocol::types::{
    ServerDuty, StorageClass, VolumeChanges, VolumeEntry, VolumeId, VolumePolicy, Weight,
};
use okapifs_protocol::wire::admin::ServerStatus;
use okapifs_protocol::wire::servers::Usage;

/// A volume with its bytes of file data.
pub(super) struct Stored {
    pub(super) entry: VolumeEntry,
    pub(super) path: String,
    pub(super) bytes: u64,
}

/// The space on one volume's servers. All amounts except `free_bytes` include parity.
pub(super) struct Estimate {
    pub(super) path: String,
    pub(super) class: StorageClass,
    pub(super) capacity: u64,
    pub(super) room_now: u64,
    pub(super) room_left: u64,
    /// The additional space with which the work would finish without pausing.
    pub(super) missing: u64,
    /// The file data that fits into `room_left`.
    pub(super) free_bytes: u64,
}

/// Returns the estimates for the volumes that the work affects. If several need the same kind of
/// space, the largest stands for all.
pub(super) fn all(servers: &[ServerStatus], volumes: &[Stored], work: Work<'_>) -> Vec<Estimate> {
    let cluster = Cluster { servers, volumes };
    let mut after = servers.to_vec();
    match work {
        Work::Servers(names, changes) => {
            for server in after.iter_mut().filter(|server| names.contains(&server.name)) {
                server.duty = changes.duty.unwrap_or(server.duty);
                server.weight = changes.weight.unwrap_or(server.weight);
                server.class = changes.class.unwrap_or(server.storage_class()).name();
            }
            let affected = cluster.volumes_on(&after, names);
            affected.into_iter().map(|volume| cluster.moving(volume, &after)).collect()
        }
        Work::Arrival { server: name, domain } => {
            for server in after.iter_mut().filter(|server| server.name == name) {
                (server.domain, server.shards_left) = (domain.to_owned(), None);
            }
            let affected = cluster.volumes_on(&after, &[name.to_owned()]);
            affected.into_iter().map(|volume| cluster.rebalancing(volume, &after)).collect()
        }
        Work::Rewrite(id, changes) => Vec::from_iter(cluster.rewriting(id, &changes)),
        Work::Write(id, bytes) => {
            Vec::from_iter(cluster.volume(id).map(|it| cluster.writing(it, servers, bytes)))
        }
    }
}

/// The cluster before the work.
struct Cluster<'a> {
    servers: &'a [ServerStatus],
    volumes: &'a [Stored],
}

/// The servers of one failure domain that take a volume's data.
#[derive(Default)]
struct Domain {
    capacity: u64,
    used: u64,
    open: u64,
    room: u64,
}

impl Cluster<'_> {
    fn volume(&self, id: VolumeId) -> Option<&Stored> {
        self.volumes.iter().find(|volume| volume.entry.id == id)
    }

    fn volumes_on(&self, after: &[ServerStatus], names: &[String]) -> Vec<&Stored> {
        let named = || self.servers.iter().chain(after).filter(|it| names.contains(&it.name));
        let mut largest = BTreeMap::new();
        for volume in self.volumes.iter().filter(|it| named().any(|server| it.is_on(server))) {
            let known = largest.entry(volume.entry.room_kind()).or_insert(volume);
            if volume.bytes > known.bytes {
                *known = volume;
            }
        }
        largest.into_values().collect()
    }

    /// Moves the data off all servers that are drained, lost, or no longer of the volume's class.
    fn moving(&self, volume: &Stored, after: &[ServerStatus]) -> Estimate {
        let leaving = self.servers.iter().zip(after);
        let leaving = leaving.filter(|(old, new)| {
            volume.is_on(old)
                && old.shards_left != Some(0)
                && (is_leaving(new) || !volume.is_on(new))
        });
        let are_replaced = leaving.clone().all(|(old, _)| has_replacement(volume, old, after));
        let mut bytes = leaving.map(|(old, _)| old.used_bytes).sum();
        if volume.entry.class != StorageClass::NONE {
            // The data of volumes without a class can go elsewhere, or stay.
            let own = self.raw_bytes(|class| class == volume.entry.class);
            bytes = share(bytes, own, self.used_bytes(volume).max(own));
        }
        let domains = domains(volume, after);
        let most = self.most_per_domain(volume, domains.len());
        let limits = domains.iter().map(|it| it.room.min(most.saturating_sub(it.used)));
        let (taken, unplaced) = spread(bytes, limits.collect());
        let left = domains.iter().zip(taken).map(|(domain, taken)| domain.room - taken);
        let estimate = self.estimate(volume, &domains, left.collect());
        let kept = floor(estimate.capacity).min(volume.raw_room(rooms(&domains)));
        let is_exempt = are_replaced && suffices_after_replacement(estimate.room_left, kept);
        let has_to_pause = !is_exempt && (unplaced > 0 || estimate.room_left < kept);
        let missing = unplaced + floor(estimate.capacity).saturating_sub(estimate.room_left);
        Estimate { missing: if has_to_pause { missing } else { 0 }, ..estimate }
    }

    /// Redistributes all data, unless that would leave less space.
    fn rebalancing(&self, volume: &Stored, after: &[ServerStatus]) -> Estimate {
        let domains = domains(volume, after);
        let most = self.most_per_domain(volume, domains.len());
        let limits = domains.iter().map(|domain| domain.open.min(most)).collect();
        let (taken, _) = spread(domains.iter().map(|domain| domain.used).sum(), limits);
        let even = domains.iter().zip(taken).map(|(domain, taken)| domain.open - taken).collect();
        let left = std::cmp::max_by_key(even, rooms(&domains), |it| volume.raw_room(it.clone()));
        self.estimate(volume, &domains, left)
    }

    /// Returns `None` for a volume or for settings that the monitors will refuse.
    fn rewriting(&self, id: VolumeId, changes: &VolumeChanges) -> Option<Estimate> {
        let old = self.volume(id)?;
        let VolumeEntry { width, min_copies, class, .. } = old.entry;
        let policy = VolumePolicy { min_copies, class, ..VolumePolicy::of_width(width) };
        let entry = VolumeEntry::new(id, &policy.changed(changes).ok()?);
        let new = Stored { entry, path: old.path.clone(), bytes: old.bytes };
        if (entry.width, entry.class) == (width, class) {
            return Some(self.writing(&new, self.servers, 0));
        }
        let all = self.raw_bytes(|other| other.overlaps(class));
        let used = self.servers.iter().filter(|it| it.is_lent() == (class == StorageClass::LENT));
        let used: u64 = used.map(|server| server.used_bytes).sum();
        let (own, around) = (share(used, old.raw_bytes(), all), self.used_bytes(old));
        let mut emptied = self.servers.to_vec();
        for server in emptied.iter_mut().filter(|server| old.is_on(server)) {
            server.used_bytes -= share(server.used_bytes, own.min(around), around);
        }
        // Clones count in a volume's size, but take no space.
        let estimate = self.writing(&new, &emptied, share(old.bytes, used.min(all), all));
        // More parity or another class can make free space unusable, even without any data.
        Some(Estimate { room_now: old.raw_room(rooms(&domains(old, self.servers))), ..estimate })
    }

    /// Writes file data to these servers.
    fn writing(&self, volume: &Stored, servers: &[ServerStatus], bytes: u64) -> Estimate {
        let domains = domains(volume, servers);
        let fits = user_room(rooms(&domains), &volume.entry);
        let left = domains.iter().map(|it| it.room - share(it.room, bytes.min(fits), fits));
        let estimate = self.estimate(volume, &domains, left.collect());
        let (floor, unplaced) = (floor(estimate.capacity), bytes.saturating_sub(fits));
        let has_to_pause = unplaced > 0 || estimate.room_left < floor.min(estimate.room_now);
        let missing = volume.with_parity(unplaced) + floor.saturating_sub(estimate.room_left);
        Estimate { missing: if has_to_pause { missing } else { 0 }, ..estimate }
    }

    fn estimate(&self, volume: &Stored, after: &[Domain], left: Vec<u64>) -> Estimate {
        Estimate {
            path: volume.path.clone(),
            class: volume.entry.class,
            capacity: volume.raw_room(after.iter().map(|domain| domain.capacity).collect()),
            room_now: volume.raw_room(rooms(&domains(volume, self.servers))),
            room_left: volume.raw_room(left.clone()),
            missing: 0,
            free_bytes: user_room(left, &volume.entry),
        }
    }

    /// Returns the bytes that a domain holds when it has a shard of every stripe.
    fn most_per_domain(&self, volume: &Stored, domains_after: usize) -> u64 {
        let shards = volume.entry.width.total().min(domains_after).max(1);
        let fullest = domains(volume, self.servers).iter().map(|domain| domain.used).max();
        self.used_bytes(volume).div_ceil(shards as u64).max(fullest.unwrap_or(0))
    }

    /// Returns the bytes that all volumes together have on this volume's servers.
    fn used_bytes(&self, volume: &Stored) -> u64 {
        let servers =
            self.servers.iter().filter(|it| volume.is_on(it) && it.shards_left != Some(0));
        servers.map(|server| server.used_bytes).sum()
    }

    fn raw_bytes(&self, counts: impl Fn(StorageClass) -> bool) -> u64 {
        self.volumes.iter().filter(|it| counts(it.entry.class)).map(Stored::raw_bytes).sum()
    }
}

impl Stored {
    fn is_on(&self, server: &ServerStatus) -> bool {
        let class = self.entry.class;
        class.takes(server.storage_class()) || server.is_fast() && class == StorageClass::NONE
    }

    fn raw_bytes(&self) -> u64 {
        self.with_parity(self.bytes)
    }

    fn with_parity(&self, bytes: u64) -> u64 {
        share(bytes, self.entry.width.total() as u64, self.entry.width.data.into())
    }

    fn raw_room(&self, rooms: Vec<u64>) -> u64 {
        raw_room(rooms, self.entry.room_kind().copies.into())
    }
}

fn usage(server: &ServerStatus) -> Usage {
    Usage { used_bytes: server.used_bytes, capacity_bytes: server.capacity_bytes }
}

/// Returns true if one other disk in a server's failure domain can take all its data.
fn has_replacement(volume: &Stored, old: &ServerStatus, servers: &[ServerStatus]) -> bool {
    staying(volume, servers).any(|new| {
        new.domain == old.domain && new.used_bytes + old.used_bytes <= usage(new).refused_bytes()
    })
}

fn is_leaving(server: &ServerStatus) -> bool {
    server.duty == ServerDuty::Drain || server.shards_left.is_some()
}

/// Servers that are only down or in maintenance count, because the work outlasts their absence.
fn staying<'a>(
    volume: &Stored,
    servers: &'a [ServerStatus],
) -> impl Iterator<Item = &'a ServerStatus> {
    let class = volume.entry.class;
    servers.iter().filter(move |it| {
        !is_leaving(it) && it.weight > Weight(0) && class.takes(it.storage_class())
    })
}

fn domains(volume: &Stored, servers: &[ServerStatus]) -> Vec<Domain> {
    let total = |bytes: fn(Usage) -> u64| {
        by_domain(staying(volume, servers).map(|it| (&*it.domain, bytes(usage(it))))).into_values()
    };
    let stored = total(|it| it.capacity_bytes).zip(total(|it| it.used_bytes));
    let free = total(Usage::open_bytes).zip(total(Usage::room_bytes));
    let domain = |((capacity, used), (open, room))| Domain { capacity, used, open, room };
    stored.zip(free).map(domain).collect()
}

fn rooms(domains: &[Domain]) -> Vec<u64> {
    domains.iter().map(|domain| domain.room).collect()
}

/// Divides `bytes` in proportion to `limits`. Also returns the bytes that exceed them.
fn spread(bytes: u64, limits: Vec<u64>) -> (Vec<u64>, u64) {
    let sum = limits.iter().sum();
    let taken = limits.into_iter().map(|limit| share(limit, bytes.min(sum), sum));
    (taken.collect(), bytes.saturating_sub(sum))
}

//! Counts the failure domains that can take new data, and totals their space.

use std::collections::{BTreeMap, BTreeSet};

use super::{Server, Servers};
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::space::by_domain;
use okapifs_protocol::types::{ServerEntry, ServerId, StorageClass, VolumeEntry, VolumeId, scale};

/// The free space that a server needs to receive rewritten stripes. If it refused a shard for lack
/// of space, the other servers would have stored theirs in vain.
const ROOM_BYTES: u64 = 2 * STRIPE_BYTES_MAX as u64;

impl Servers {
    /// Returns the volumes for which too few servers accept data, not counting the servers in
    /// `without`.
    pub(crate) fn volumes_waiting(&self, without: &[ServerId]) -> impl Iterator<Item = VolumeId> {
        self.volumes_lacking(|id, server| {
            !without.contains(&id) && server.standing().may_be_writable()
        })
    }

    /// Like [`Self::volumes_waiting`], but for the time when all scans have ended.
    pub(crate) fn volumes_waiting_after_scans(
        &self,
        without: &[ServerId],
    ) -> impl Iterator<Item = VolumeId> {
        self.volumes_lacking(|id, server| {
            !without.contains(&id) && server.standing().offers_space()
        })
    }

    fn volumes_lacking(
        &self,
        takes_data: impl Fn(ServerId, &Server) -> bool,
    ) -> impl Iterator<Item = VolumeId> {
        let up = self.domains(takes_data);
        let waits = move |volume: &&VolumeEntry| !volume.takes_writes(up[&volume.class]);
        self.volumes.iter().filter(waits).map(|volume| volume.id)
    }

    /// Counts, for each class that a volume uses, the failure domains with a server that is up, can
    /// write and has free space. Rewritten stripes can rely on that many domains.
    pub(crate) fn domains_with_room(&self) -> BTreeMap<StorageClass, usize> {
        self.domains(|_, server| {
            server.standing().may_be_writable()
                && server.usage.room_bytes() >= scale::bytes(ROOM_BYTES)
        })
    }

    /// Counts, for each class that a volume uses, the failure domains with a server that accepts
    /// data and satisfies `counts`.
    pub(super) fn domains(
        &self,
        counts: impl Fn(ServerId, &Server) -> bool,
    ) -> BTreeMap<StorageClass, usize> {
        let up = self.servers.iter();
        let up = up.filter(|(id, server)| server.entry.takes_data() && counts(**id, server));
        let up: Vec<&ServerEntry> = up.map(|(_, server)| &server.entry).collect();
        let count = |class: StorageClass| {
            let taken = up.iter().filter(|server| class.takes(server.class));
            let domains: BTreeSet<&str> = taken.map(|server| server.domain.as_str()).collect();
            (class, domains.len())
        };
        let classes: BTreeSet<StorageClass> =
            self.volumes.iter().map(|entry| entry.class).collect();
        classes.into_iter().map(count).collect()
    }
}

/// Totals `bytes` over these servers, for each domain in the order of their names.
pub(super) fn totals<'a>(
    servers: impl Iterator<Item = &'a Server>,
    bytes: impl Fn(&Server) -> u64,
) -> Vec<u64> {
    by_domain(servers.map(|server| (&*server.entry.domain, bytes(server)))).into_values().collect()
}

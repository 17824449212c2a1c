//! Decides whether writers that lack space should wait for an absent server.
//!
//! If one of three machines is full and another reboots, no stripe can be placed, although the
//! cluster may be almost empty. Neither ENOSPC nor dropping history is right for a shortage that
//! ends by itself. So writers wait, until the server has been out of service for [`reboot_grace`].
//! Maintenance counts as such an absence. A new leader starts to count again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::domains::totals;
use super::full::full_bytes;
use super::{Contact, Disk, Server, Servers, Standing};
use okapifs_protocol::types::space::{raw_room, reboot_grace};
use okapifs_protocol::types::{
    RoomKind, ServerDuty, ServerId, StorageClass, VolumeEntry, VolumeId, Weight,
};

/// Mounts may still ask for space this long after a server has returned.
const NOTICE_TIME: Duration = Duration::from_secs(5);
/// How long writers wait for a running server whose disk refuses writes.
const DISK_ERROR_GRACE: Duration = Duration::from_secs(30);

/// When each server was first and last seen out of service. An entry outlasts the server's
/// registrations, so that a server that keeps crashing does not get a new grace each time.
pub(super) type Downtimes = BTreeMap<ServerId, Range<Duration>>;

impl Servers {
    pub(super) fn track_downtimes(&mut self, now: Duration) {
        for (id, _) in self.servers.iter().filter(|(_, server)| !server.is_in_service()) {
            self.downtimes.entry(*id).or_insert(now..now).end = now;
        }
        self.downtimes.retain(|_, downtime| now < downtime.end + NOTICE_TIME);
    }

    /// Returns the names of the servers whose return will make more space of this kind.
    pub(crate) fn awaited_for_space(&self, kind: RoomKind) -> Vec<String> {
        let is_present = |server: &Server| {
            server.is_in_service() && !self.downtimes.contains_key(&server.entry.id)
        };
        let present = |server: &Server| if is_present(server) { server.writers_room() } else { 0 };
        let hoped_for = |server: &Server| match server.contact {
            // All of its space may be free, because its usage dates from its registration.
            Contact::Unheard => server.usage.open_bytes(),
            Contact::Heard { .. } => server.writers_room(),
        };
        let without = raw_room(totals(self.expected(kind.class), present), kind.copies.into());
        let with = raw_room(totals(self.expected(kind.class), hoped_for), kind.copies.into());
        if with < without + full_bytes() {
            return Vec::new();
        }
        let awaited = self.expected(kind.class).filter(|server| !is_present(server));
        awaited.map(|server| server.name.clone()).collect()
    }

    /// Returns the volumes whose writers wait for space to be freed, or for an absent server because
    /// the others are full. Accepted data waits for such a server even after its grace.
    pub(crate) fn volumes_awaiting_space(&self, now: Duration) -> impl Iterator<Item = VolumeId> {
        let (roomy, writable) =
            (self.domains_with_room(), self.domains(|_, it| it.standing().is_writable()));
        let waits = move |volume: &&VolumeEntry| {
            let RoomKind { class, copies } = volume.room_kind();
            let is_absent = |server: &Server| {
                let stays =
                    class.takes(server.entry.class) && server.entry.duty != ServerDuty::Drain;
                stays && self.downtimes.contains_key(&server.entry.id)
            };
            let is_tight = roomy[&class] < writable[&class].min(copies.into());
            (is_tight && self.servers.values().any(is_absent))
                || self.circumstances(class, &BTreeMap::new(), now).writer.is_some()
        };
        self.volumes.iter().filter(waits).map(|volume| volume.id)
    }

    /// Returns the free space that each domain will have when its servers have returned.
    pub(super) fn rooms_after_reboots(&self, class: StorageClass) -> Vec<u64> {
        totals(self.expected(class), Server::writers_room)
    }

    /// Returns the servers of a class that take new data now, or are expected to soon.
    fn expected(&self, class: StorageClass) -> impl Iterator<Item = &Server> {
        self.servers.values().filter(move |server| {
            let downtime = self.downtimes.get(&server.entry.id);
            let downtime = downtime.map_or(Duration::ZERO, |it| it.end.saturating_sub(it.start));
            let is_wanted = class.takes(server.entry.class) && server.entry.weight > Weight(0);
            is_wanted && (server.is_in_service() || downtime < server.writers_patience())
        })
    }
}

impl Server {
    fn is_in_service(&self) -> bool {
        self.standing().is_writable() && self.entry.duty == ServerDuty::Serve
    }

    /// Returns how long writers wait for this server while it is out of service.
    fn writers_patience(&self) -> Duration {
        match (self.entry.duty, self.standing()) {
            _ if self.is_gone() => Duration::ZERO,
            (ServerDuty::Drain, _) => Duration::ZERO,
            (ServerDuty::Serve, Standing::Up(Disk::Scanning)) => Duration::MAX,
            _ if self.disk == Disk::Failing => DISK_ERROR_GRACE,
            _ => reboot_grace(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{ANY, EPOCH, ONE, on, record, volumes};
    use super::*;
    use okapifs_protocol::wire::metadata::Absence;
    use okapifs_runtime::fixtures::at;

    /// Returns servers with these capacities in GiB, each in its own domain.
    fn with_capacities(gib: [u64; 3]) -> Servers {
        let mut servers = Servers::new(volumes(), 1);
        for (id, gib) in (1..).zip(gib) {
            let mut record = record(EPOCH);
            (record.info.domain, record.info.usage.capacity_bytes) = (id.to_string(), gib << 30);
            servers.known(ServerId(id), &record, at(0));
            servers.says_deletes(ServerId(id), true);
        }
        servers
    }

    fn waits(servers: &mut Servers, second: u64) -> bool {
        servers.track_downtimes(at(second));
        !servers.awaited_for_space(ANY).is_empty()
    }

    #[test]
    fn the_wait_depends_on_why_the_server_is_absent() {
        let seconds = |change: fn(&mut Servers)| {
            let mut servers = with_capacities([1, 1, 0]);
            servers.disconnected(ONE, EPOCH);
            change(&mut servers);
            (0..2000).take_while(|second| waits(&mut servers, *second)).count()
        };
        assert_eq!(seconds(|_| ()), 900);
        assert_eq!(seconds(|it| it.troubled(ONE, Some("EIO".to_owned()))), 30);
        assert_eq!(seconds(|it| it.set(ONE, on(ServerDuty::Drain))), 0);
        assert_eq!(seconds(|it| it.given_up(ONE, EPOCH)), 0);
        assert_eq!(seconds(|it| it.told_absent(ONE, Absence::Lost)), 0);
        assert_eq!(seconds(|it| it.told_absent(ONE, Absence::disk_failure("EIO"))), 0);
    }

    #[test]
    fn maintenance_gets_the_grace_and_mounts_get_time_to_notice_its_end() {
        let mut servers = with_capacities([1, 1, 0]);
        servers.set(ONE, on(ServerDuty::Maintenance));
        assert!(waits(&mut servers, 0) && waits(&mut servers, 899) && !waits(&mut servers, 900));
        servers.set(ONE, on(ServerDuty::Serve));
        assert!(waits(&mut servers, 904) && !waits(&mut servers, 905));
    }

    #[test]
    fn a_new_leader_awaits_a_server_that_was_full_when_it_registered() {
        let (mut servers, mut record) = (with_capacities([1, 1, 0]), record(EPOCH));
        (record.info.usage.used_bytes, record.info.usage.capacity_bytes) = (1 << 30, 1 << 30);
        servers.known(ONE, &record, at(0));
        assert!(waits(&mut servers, 0));
    }

    #[test]
    fn a_server_whose_return_makes_no_space_is_not_awaited() {
        for gib in [[0, 1, 0], [1, 0, 0]] {
            let mut servers = with_capacities(gib);
            servers.disconnected(ONE, EPOCH);
            assert!(!waits(&mut servers, 0), "{gib:?}");
        }
    }
}

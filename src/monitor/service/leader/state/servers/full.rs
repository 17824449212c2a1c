//! Tells a volume that is really full from one that is full only while servers are absent.

use super::domains::totals;
use super::{Server, Servers};
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::space::raw_room;
use okapifs_protocol::types::{
    RoomKind, ServerDuty, ServerId, StorageClass, VolumeId, Weight, scale,
};

/// Returns the free space below which a server or a volume is full, because another stripe may not
/// fit.
pub(crate) fn full_bytes() -> u64 {
    scale::bytes(STRIPE_BYTES_MAX.into())
}

impl Servers {
    /// Returns true if new data of this kind would not fit without these servers.
    pub(crate) fn is_full(&self, kind: RoomKind, without: &[ServerId]) -> bool {
        raw_room(self.rooms_for(kind, without), kind.copies.into()) < full_bytes()
    }

    /// Returns the volumes that would have no free space without these servers and those that are
    /// absent already. A volume that is full even with all its servers is not among them.
    pub(crate) fn volumes_full(&self, without: &[ServerId]) -> impl Iterator<Item = VolumeId> {
        let mut kinds = self.room_kinds();
        kinds.retain(|&kind| match self.is_full(kind, &[]) {
            // Lent servers are expected to be absent at times.
            true => kind.class != StorageClass::LENT && self.fits_with_all(kind),
            false => self.is_full(kind, without),
        });
        let full = self.volumes.iter().filter(move |volume| kinds.contains(&volume.room_kind()));
        full.map(|volume| volume.id)
    }

    /// Returns true if new data would fit if all servers were up and out of maintenance.
    fn fits_with_all(&self, kind: RoomKind) -> bool {
        let staying = self.servers.values().filter(|Server { entry, .. }| {
            let stays = entry.duty != ServerDuty::Drain && entry.weight > Weight(0);
            stays && kind.class.takes(entry.class)
        });
        raw_room(totals(staying, Server::writers_room), kind.copies.into()) >= full_bytes()
    }
}

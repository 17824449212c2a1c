//! Keeps a part of the capacity from writers, for the spared snapshots of the last day.
//!
//! Writers do not get the part of the reserve that no snapshot uses. So removing a file on a full
//! cluster makes room even if the history keeps the file: its data then counts towards the reserve.

use std::collections::BTreeMap;

use super::{Server, Servers};
use crate::namespace::query::{Footprint, HistoryBudget, WHOLE_BUDGET};
use okapifs_protocol::types::space::{share, user_room};
use okapifs_protocol::types::{StorageClass, VolumeEntry, VolumeId};

/// The reserve is the capacity divided by this. That is less than the threshold of a severe
/// shortage, so all other history has given way before a writer is refused.
const RESERVE_PART: u64 = 50;

impl Servers {
    /// Returns the size of the reserve for each volume.
    pub(crate) fn history_budgets(&self) -> BTreeMap<VolumeId, HistoryBudget> {
        let budget = |volume: &VolumeEntry| {
            let is_taken = |server: &Server| volume.class.takes(server.entry.class);
            let reserves = self.rooms(is_taken, |usage| usage.capacity_bytes / RESERVE_PART);
            (volume.id, HistoryBudget { class: volume.class, bytes: user_room(reserves, volume) })
        };
        self.volumes.iter().map(budget).collect()
    }

    /// Records how much of the reserve the histories use.
    pub(crate) fn reserve_for_history(&mut self, footprints: &[Footprint]) {
        let mut used = BTreeMap::<StorageClass, (u64, u64)>::new();
        for footprint in footprints {
            let found = self.volumes.binary_search_by_key(&footprint.volume, |volume| volume.id);
            if let (Ok(index), Some((bytes, share))) = (found, footprint.spared) {
                let sum = used.entry(self.volumes[index].class).or_default();
                *sum = (sum.0 + bytes, sum.1 + share);
            }
        }
        for server in self.servers.values_mut() {
            let users = used.iter().filter(|(class, _)| class.takes(server.entry.class));
            let unused = users.map(|(_, (_, share))| WHOLE_BUDGET.saturating_sub(*share));
            server.unused_reserve = unused.max().unwrap_or(0);
        }
        self.relief.spared = used.into_iter().map(|(class, (bytes, _))| (class, bytes)).collect();
    }

    /// Returns the bytes of user data in the reserve on the servers of this class.
    pub(super) fn spared(&self, class: StorageClass) -> u64 {
        self.relief.spared.iter().filter(|(of, _)| of.overlaps(class)).map(|(_, bytes)| bytes).sum()
    }
}

impl Server {
    /// Returns the free space that writers may use.
    pub(super) fn writers_room(&self) -> u64 {
        let reserve = self.usage.capacity_bytes / RESERVE_PART;
        self.usage.room_bytes().saturating_sub(share(reserve, self.unused_reserve, WHOLE_BUDGET))
    }
}

//! Computes the space that the janitor's rewrites may use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Server, Servers};
use crate::namespace::query::Budget;
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::space::{by_domain, floor, raw_room};
use okapifs_protocol::types::{RoomKind, ServerId, StorageClass, VolumeEntry, VolumeId, scale};
use okapifs_protocol::wire::servers::Usage;

/// Any portion fits into this much free space. A budget ignores more, so that it seldom changes.
const AMPLE_BYTES: u64 = 3 * STRIPE_BYTES_MAX as u64;

impl Servers {
    /// Returns the budgets of the volumes whose rewrites must cost no space. The servers may have
    /// stored `unreported` bytes since their last heartbeats.
    pub(crate) fn budgets(
        &self,
        unreported: &BTreeMap<ServerId, u64>,
    ) -> BTreeMap<VolumeId, Budget> {
        let (with_room, cramped) = (self.domains_with_room(), self.cramped_volumes());
        let mut budgets = BTreeMap::new();
        for kind in self.room_kinds() {
            let budget = self.budget(kind, unreported);
            let is_full = with_room[&kind.class] < budget.free.len().min(kind.copies.into());
            let is_short =
                is_full || self.lacking_for_rewrite(kind.class, unreported.values().sum()) > 0;
            for volume in self.volumes.iter().filter(|volume| volume.room_kind() == kind) {
                if is_short || (budget.freeing.is_empty() && cramped.contains(&volume.id)) {
                    budgets.insert(volume.id, budget.clone());
                }
            }
        }
        budgets
    }

    /// Returns how many raw bytes below the floor this `growth` would leave any volume of a class.
    pub(crate) fn lacking_for_rewrite(&self, class: StorageClass, growth: u64) -> u64 {
        let lacking = |kind: RoomKind| {
            let of = |bytes| {
                raw_room(self.rooms(|it| it.takes_rewrites(kind), bytes), kind.copies.into())
            };
            (floor(of(|usage| usage.capacity_bytes)) + growth).saturating_sub(of(Usage::room_bytes))
        };
        let kinds = self.room_kinds().into_iter().filter(|kind| kind.class == class);
        kinds.map(lacking).max().unwrap_or(0)
    }

    /// Returns the servers of the fullest domain for each kind of data that has little space, and
    /// cannot use all of it because the domains are unequal.
    pub(crate) fn bottlenecks(&self) -> BTreeMap<RoomKind, BTreeSet<ServerId>> {
        let bottleneck = |kind: RoomKind| {
            let writable = self.servers.values().filter(|server| server.takes_rewrites(kind));
            let rooms =
                by_domain(writable.clone().map(|it| (&*it.entry.domain, it.usage.room_bytes())));
            let (fullest, _) = rooms.iter().min_by_key(|(_, room)| **room)?;
            let servers = writable.filter(|it| it.entry.domain == *fullest).map(|it| it.entry.id);
            let usable = raw_room(rooms.values().copied().collect(), kind.copies.into());
            (rooms.values().sum::<u64>() > usable).then(|| (kind, servers.collect()))
        };
        let cramped = self.cramped_volumes();
        let volumes = self.volumes.iter().filter(|volume| cramped.contains(&volume.id));
        let kinds = BTreeSet::from_iter(volumes.map(VolumeEntry::room_kind));
        kinds.into_iter().filter_map(bottleneck).collect()
    }

    fn budget(&self, kind: RoomKind, unreported: &BTreeMap<ServerId, u64>) -> Budget {
        let writable = || self.servers.values().filter(|server| server.takes_rewrites(kind));
        let mut free: BTreeMap<&str, u64> = BTreeMap::new();
        for Server { entry, usage, .. } in writable() {
            let stored = unreported.get(&entry.id).copied().unwrap_or(0);
            let own = usage.free_bytes().saturating_sub(stored).min(scale::bytes(AMPLE_BYTES));
            let most = free.entry(&entry.domain).or_default();
            *most = own.max(*most);
        }
        let deleting_helps = !self.frees_nothing(kind.class);
        let freeing = writable().filter(|server| deleting_helps && server.may_be_deleting());
        Budget {
            free: free.into_values().collect(),
            freeing: Arc::new(freeing.map(|server| server.entry.id).collect()),
        }
    }
}

impl Server {
    fn takes_rewrites(&self, kind: RoomKind) -> bool {
        kind.class.takes(self.entry.class)
            && self.entry.is_for_data()
            && self.standing().may_be_writable()
    }
}

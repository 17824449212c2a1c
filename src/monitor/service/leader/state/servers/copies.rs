//! Decides which surplus copies of shards may be deleted.
//!
//! After a shard has moved, its old copy must be deleted, and so must any copy on a server that the
//! stripe's record does not name. That is safe as long as the shard really is where the record
//! says. After the monitors were restored from an older backup, it may not be: a shard that has
//! moved since the backup is on a server that the record does not name, and that copy is the only
//! one. So the delete order is held back until the named server has confirmed, since it last
//! registered, that it has the shard. If the named server lacks the shard, it rebuilds it from the
//! other shards, provided that there are enough.
//!
//! If the named server cannot rebuild the shard, because it is away, is full or accepts no data,
//! the shard must move. The surplus copy may block that move, because a shard is never moved to a
//! server that has a pending order to delete it. So the copy is deleted if enough other shards
//! remain without it.

use super::{Contact, Inventory, Server, Servers};
use crate::service::leader::state::rebuild::has_space_to_rebuild;
use okapifs_protocol::types::{ServerId, ServerState, ShardIndex, StripeRecord};
use okapifs_protocol::wire::shards::ShardId;

/// The maximum number of deletion orders that are examined and sent for one heartbeat.
pub(crate) const ORDERS_MAX: usize = 4096;

impl Servers {
    /// Returns the shard after which to continue reading a server's deletion orders.
    pub(crate) fn held_up_to(&self, id: ServerId) -> Option<ShardId> {
        self.servers.get(&id)?.held_up_to
    }

    /// Returns the shards among a server's next deletion orders that may be deleted now. Each order
    /// comes with its stripe's record, if the stripe is live.
    pub(crate) fn may_delete(
        &mut self,
        id: ServerId,
        orders: &[(ShardId, Option<StripeRecord>)],
    ) -> Vec<ShardId> {
        let may_go = |(shard, stripe): &&(ShardId, Option<StripeRecord>)| {
            stripe.as_ref().is_none_or(|stripe| self.is_standby(stripe, *shard))
        };
        let free: Vec<ShardId> = orders.iter().filter(may_go).map(|(shard, _)| *shard).collect();
        if let Some(server) = self.servers.get_mut(&id) {
            if orders.len() < ORDERS_MAX {
                server.held_up_to = None;
            } else if free.is_empty() {
                // Skip the orders that are held back, so that they do not block later ones.
                server.held_up_to = orders.last().map(|(shard, _)| *shard);
            }
        }
        free
    }

    /// Returns true if this copy of a shard, which the stripe's record places elsewhere, is not
    /// needed.
    fn is_standby(&self, stripe: &StripeRecord, copy: ShardId) -> bool {
        let has = |index: ShardIndex| {
            let place = &stripe.shards[usize::from(index.0)];
            self.has(place.server, ShardId { index, ..copy })
        };
        // A shard whose index the stripe does not have is never read.
        let Some(place) = stripe.shards.get(usize::from(copy.index.0)) else { return true };
        let must_move = self.servers.get(&place.server).is_none_or(|named| {
            let is_lost = named.missing.contains(&copy);
            let bytes = stripe.width.shard_bytes(stripe.length).into();
            !named.takes_shards() || (is_lost && !has_space_to_rebuild(named.usage, bytes))
        });
        let indexes = (0..).map(ShardIndex).take(stripe.shards.len());
        has(copy.index)
            || (must_move
                && indexes.filter(|index| has(*index)).count() >= usize::from(stripe.width.data))
    }

    /// Returns true if a server's listing has confirmed a shard that it should have.
    fn has(&self, id: ServerId, shard: ShardId) -> bool {
        self.servers.get(&id).is_some_and(|server| {
            server.entry.state != ServerState::Down
                && matches!(server.inventory, Inventory::Complete { .. })
                && !server.missing.contains(&shard)
        })
    }

    /// Records whether a server obeys deletion orders. Returns true if it must be told that an
    /// administrator has allowed it to delete.
    pub(crate) fn says_deletes(&mut self, id: ServerId, deletes: bool) -> bool {
        let Some(server) = self.servers.get_mut(&id) else { return false };
        server.contact = Contact::Heard { deletes };
        server.allow_deleting &= !deletes;
        server.allow_deleting
    }

    /// Arranges to tell a server that it may delete shards. Returns whether it has confirmed that
    /// it does, or `None` if it is not up and cannot be told.
    pub(crate) fn allow_deleting(&mut self, id: ServerId) -> Option<bool> {
        let up = |server: &&mut Server| server.standing().is_up();
        let server = self.servers.get_mut(&id).filter(up)?;
        let deletes = server.is_deleting();
        server.allow_deleting = !deletes;
        Some(deletes)
    }

    /// Returns true unless the server is known to refuse deletion orders.
    pub(crate) fn deletes(&self, id: ServerId) -> bool {
        self.servers.get(&id).is_none_or(Server::may_be_deleting)
    }

    /// Returns the servers that are up and obey deletion orders.
    pub(crate) fn deleting(&self) -> Vec<ServerId> {
        let deletes = |server: &&Server| server.standing().can_delete() && server.is_deleting();
        self.servers.values().filter(deletes).map(|server| server.entry.id).collect()
    }
}

impl Server {
    /// Returns true if the server has confirmed that it obeys deletion orders.
    pub(super) fn is_deleting(&self) -> bool {
        self.contact == Contact::Heard { deletes: true }
    }

    /// Returns true unless the server has reported that it refuses deletion orders.
    pub(super) fn may_be_deleting(&self) -> bool {
        self.contact != Contact::Heard { deletes: false }
    }
}

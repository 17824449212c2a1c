//! Records the servers' listings, and the shards that each server lacks.

use std::collections::BTreeSet;
use std::time::Duration;

use super::inventory::{Cause, Inventory};
use super::{Outdated, Server, Servers};
use crate::namespace::query::{LostShards, Outage};
use okapifs_protocol::types::{Epoch, ServerId, ServerState, ShardIndex, StripeId, StripeRecord};
use okapifs_protocol::wire::servers::Listing;
use okapifs_protocol::wire::shards::ShardId;

impl Servers {
    /// Records the result of comparing a portion of a server's listing with the metadata. `missing`
    /// has the shards in `from..to` that the server should have but lacks. A listing from an
    /// earlier epoch is ignored.
    pub(crate) fn listed(
        &mut self,
        id: ServerId,
        epoch: Epoch,
        from: ShardId,
        to: ShardId,
        missing: impl IntoIterator<Item = ShardId>,
        now: Duration,
    ) {
        let (known, missing) = (self.lost_between(id, from, to), BTreeSet::from_iter(missing));
        let server = self.servers.get_mut(&id).filter(|server| server.entry.epoch == epoch);
        let Some(server) = server else { return };
        known.difference(&missing).for_each(|found| server.missing.remove(found));
        // A shard that is readable again may be the source that a rebuild has lacked.
        if missing != known {
            self.revisions.bump(Outdated::Losses);
        }
        if !missing.is_subset(&known) {
            server.last_loss = self.revisions.losses;
        }
        for shard in missing {
            server.missing.insert(shard);
        }
        server.note_listed(from, to, now);
    }

    /// Returns the servers that are up but have not yet listed their shards.
    pub(crate) fn unlisted(&self) -> impl Iterator<Item = ServerId> {
        let unlisted = |server: &Server| {
            matches!(server.inventory.cause(), Some(Cause::Registered | Cause::NewLeader))
                && server.standing().is_up()
        };
        self.servers.iter().filter(move |(_, server)| unlisted(server)).map(|(id, _)| *id)
    }

    /// Returns the servers that are assumed to have their shards, but have not yet listed them for
    /// this leader.
    pub(crate) fn presumed(&self) -> BTreeSet<ServerId> {
        let absent = self.absent();
        self.unlisted().filter(|id| !absent.contains(id)).collect()
    }

    /// Asks all servers to list these ranges of stripe IDs, which can no longer be committed. Each
    /// shard in them is now either committed or garbage.
    pub(crate) fn closed(&mut self, ids: &[Listing]) {
        for server in self.servers.values_mut() {
            ids.iter().for_each(|ids| server.closed.add(*ids));
        }
    }

    /// Asks a server to list its shards of one stripe.
    pub(crate) fn list_again(&mut self, id: ServerId, stripe: StripeId) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.closed.add(Listing { from: stripe, to: StripeId(stripe.0 + 1) });
        }
    }

    /// Adds a new stripe to its servers' usage. They report it only with their next heartbeats, and
    /// its space must not be granted to clients meanwhile.
    pub(crate) fn committed(&mut self, stripe: &StripeRecord) {
        let bytes = stripe.width.shard_bytes(stripe.length);
        for (place, index) in stripe.shards.iter().zip((0..).map(ShardIndex)) {
            if let Some(server) = self.servers.get_mut(&place.server) {
                server.usage.used_bytes += u64::from(bytes);
                // A loss that was reported before the commit matters only now.
                if server.missing.contains(&ShardId { stripe: stripe.id, index }) {
                    self.revisions.bump(Outdated::Losses);
                    server.last_loss = self.revisions.losses;
                }
            }
        }
    }

    /// Records that these shards are no longer missing, unless the server has registered again
    /// since.
    pub(crate) fn restored(&mut self, id: ServerId, epoch: Epoch, shards: &[ShardId]) {
        let known = self.servers.get_mut(&id).filter(|server| server.entry.epoch == epoch);
        let Some(server) = known else { return };
        for shard in shards {
            server.missing.remove(shard);
        }
    }

    /// Returns the shards that are missing from their servers.
    pub(crate) fn lost(&self) -> LostShards {
        self.lost_by(|_| true)
    }

    /// Returns the shards that are missing from servers that are not down.
    pub(crate) fn to_restore(&self) -> LostShards {
        self.lost_by(|server| server.entry.state != ServerState::Down)
    }

    fn lost_by(&self, counts: impl Fn(&Server) -> bool) -> LostShards {
        let servers = self.servers.values().filter(|server| counts(server));
        servers.map(|server| (server.entry.id, server.missing.clone())).collect()
    }

    /// Returns the outage that consists of these servers and the shards that the others have lost.
    pub(crate) fn outage(&self, servers: BTreeSet<ServerId>) -> Outage {
        let is_other = |server: &Server| !servers.contains(&server.entry.id);
        let others = self.servers.values().filter(|server| is_other(server));
        let last_loss = others.map(|server| server.last_loss).max().unwrap_or(0);
        Outage { lost: self.lost_by(is_other), last_loss, servers }
    }

    /// Returns the shards in `shards` that a server has lost.
    pub(crate) fn lost_among(&self, id: ServerId, shards: &[ShardId]) -> Vec<ShardId> {
        let is_lost = |shard: &ShardId| {
            self.servers.get(&id).is_some_and(|server| server.missing.contains(shard))
        };
        shards.iter().copied().filter(is_lost).collect()
    }

    /// Returns the shards in `from..to` that a server has lost.
    pub(crate) fn lost_between(
        &self,
        id: ServerId,
        from: ShardId,
        to: ShardId,
    ) -> BTreeSet<ShardId> {
        let lost = self.servers.get(&id).into_iter().flat_map(|it| it.missing.starting_at(from));
        lost.take_while(|shard| *shard < to).collect()
    }

    /// Whether any server has lost that shard.
    pub(crate) fn is_lost(&self, shard: ShardId) -> bool {
        self.servers.values().any(|server| server.missing.contains(&shard))
    }
}

impl Server {
    /// Records that the server has listed the shards in `from..to`. The last stripe may be
    /// incomplete.
    fn note_listed(&mut self, from: ShardId, to: ShardId, now: Duration) {
        match &mut self.inventory {
            Inventory::Partial { up_to, .. } if from > *up_to => {}
            Inventory::Partial { up_to, .. } if to < Listing::ALL.end() => *up_to = to.max(*up_to),
            Inventory::Partial { .. } => self.inventory = Inventory::Complete { at: now },
            Inventory::Complete { .. } => self.closed.listed(from.stripe, to.stripe),
        }
        self.advanced = self.inventory.cause().map(|_| now);
    }
}

//! Selects the deletion orders that go into the reply to a server's heartbeat.
//!
//! An order passes three gates. A surplus copy must not be the only one (`state::servers`). The
//! order must be released (`state::deletions`), unless it is urgent. And the metadata backups must
//! have the command that gave it (`state::backups`).

use std::sync::atomic::Ordering;

use crate::namespace::command::Action;
use crate::namespace::query;
use crate::service::leader::Leadership;
use crate::service::leader::admin::health;
use crate::service::leader::state::deletions::Order;
use crate::service::leader::state::servers::ORDERS_MAX;
use okapifs_protocol::types::{OpSeq, ServerId, ShardIndex, StripeId};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::servers::Usage;
use okapifs_protocol::wire::shards::ShardId;

/// A shard that a server is ordered to delete.
struct Doomed {
    shard: ShardId,
    /// The command that gave the order.
    by: OpSeq,
    /// True if the shard's stripe is live. Such an order is urgent: it may block a move, or a move
    /// may have been made to free its space.
    is_copy: bool,
}

impl Leadership {
    /// Returns the shards that a server must delete now. Also returns the latest command that
    /// ordered one of these deletions.
    pub(super) async fn to_delete(
        &self,
        server: ServerId,
        usage: Usage,
        deletes_all: bool,
    ) -> Result<(Vec<ShardId>, Option<OpSeq>), Refusal> {
        if deletes_all {
            self.record_end_of_sparing(server).await?;
        }
        let mut doomed = self.doomed_on(server, deletes_all)?;
        let is_short = health::is_nearly_full(usage);
        if !is_short && !self.deletes.load(Ordering::Relaxed) {
            let released = self.release(server, &doomed)?;
            doomed.retain(|one| one.is_copy || one.by <= released);
        }
        let mut latest = None;
        if !doomed.is_empty() {
            let (now, backups) = (self.clock.monotonic(), &mut self.state.lock().backups);
            doomed.retain(|one| backups.may_delete(one.by, is_short, now));
            latest = doomed.iter().map(|one| one.by).max();
        }
        Ok((doomed.iter().map(|one| one.shard).collect(), latest))
    }

    /// Keeps moves from replacing a server's orders, before the first of them is sent.
    async fn record_end_of_sparing(&self, server: ServerId) -> Result<(), Refusal> {
        if query::spared_below(&*self.store, server)? > StripeId(0)
            && let Some(mut description) = query::description(&*self.store, server)?
            && let Some(following) = &mut description.following
        {
            following.spares = false;
            self.submit(Action::DescribeServer { server, description }).await?;
        }
        Ok(())
    }

    /// Reads a server's next orders, without those for copies that may still be needed.
    fn doomed_on(&self, server: ServerId, deletes_all: bool) -> Result<Vec<Doomed>, Refusal> {
        let mut after = self.state.lock().servers.held_up_to(server);
        // The orders for shards that the server spares must not hold up those for newer shards.
        if !deletes_all && let Some(recovery) = query::recovery(&*self.store)? {
            let stripe = StripeId(recovery.signed.notice.first_stripe().0 - 1);
            after = after.max(Some(ShardId { stripe, index: ShardIndex(u8::MAX) }));
        }
        let orders = query::reap_list(&*self.store, server, after, ORDERS_MAX)?;
        let unneeded = self.state.lock().servers.may_delete(server, &orders);
        let mut doomed = Vec::new();
        for (shard, live) in orders {
            if unneeded.binary_search(&shard).is_ok()
                && let Some(by) = query::ordered_by(&*self.store, server, shard)?
            {
                doomed.push(Doomed { shard, by, is_copy: live.is_some() });
            }
        }
        Ok(doomed)
    }

    /// Releases the waiting orders if that is due. Returns the latest command whose orders are
    /// released.
    fn release(&self, server: ServerId, doomed: &[Doomed]) -> Result<OpSeq, Refusal> {
        let released = self.state.lock().deletions.released();
        let mut waiting = Vec::new();
        for one in doomed.iter().filter(|one| !one.is_copy && one.by > released) {
            let bytes = query::shard_bytes(&*self.store, one.shard.stripe)?;
            waiting.push(Order { by: one.by, bytes });
        }
        let (state, now) = (query::op_seq(&*self.store)?, self.clock.monotonic());
        let deletions = &mut self.state.lock().deletions;
        deletions.note(server, &waiting, state, now);
        Ok(deletions.released())
    }
}

//! Moves shards between servers.
//!
//! When a server is lost or drained, its shards are rebuilt on other servers from the remaining
//! shards, or copied. Until a move completes, the new copy is on a server that the stripe does not
//! list, so it would look like garbage. A move is therefore recorded before any data is sent:
//!
//! ```text
//!   begin    Z names the destination              its copy is no longer garbage
//!              … the server stores the shard durably and reports that …
//!   finish   S and R are updated, Z is deleted    the old copy must be deleted (G)
//!   cancel   Z is deleted                         the new copy, if any, must be deleted (G)
//! ```
//!
//! A deletion order stays until the server confirms it. While it exists, the same shard is not
//! moved to that server, because the order could delete the new copy instead of the old one. So no
//! order, however late it arrives, can delete a shard that the stripe lists.
//!
//! After a recovery, a server spares older shards, possibly for days, and their orders are
//! withheld. A move replaces such an order, because no leader can have sent it: a leader first
//! records in the log that the server no longer spares. If that record comes first, the move is
//! refused. If the move comes first, the order is gone before it can be sent.

use super::command::ShardMove;
use super::inodes::At;
use super::keys;
use super::level::follows;
use super::records::{DeadShard, Move, Server, Shard, Stripe};
use super::txn::{Txn, exists, get};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Epoch, ServerId, StripeId, StripeRecord};
use okapifs_protocol::wire::shards::ShardId;

/// Begins these moves, skipping any that are not valid in the current state.
pub(super) fn begin(txn: &mut Txn<'_>, at: At, moves: &[ShardMove]) -> Result<(), StoreError> {
    for &ShardMove { shard, to } in moves {
        if may_begin(txn, shard, to)? {
            if exists(txn, &keys::dead_shard(to, shard))? {
                txn.delete(&keys::dead_shard(to, shard));
            }
            txn.put(&keys::shard_move(shard), &Move { to, birth: at.op });
        }
    }
    Ok(())
}

fn may_begin(read: &dyn Read, shard: ShardId, to: ServerId) -> Result<bool, StoreError> {
    let Some(stripe) = living(read, shard)? else { return Ok(false) };
    let Some(server) = get(read, &keys::server(to))? else { return Ok(false) };
    let is_busy = stripe.record.shards[usize::from(shard.index.0)].server == to
        || exists(read, &keys::shard_move(shard))?
        || (exists(read, &keys::dead_shard(to, shard))? && shard.stripe >= spared_below(read, to)?);
    Ok(!is_busy && fits(read, &stripe.record, shard, &server.info.domain)?)
}

/// Returns the stripe below which a server's deletion orders are withheld, so that a move may
/// replace them. It is stripe 0 if the state does not prove that for any order.
pub(crate) fn spared_below(read: &dyn Read, server: ServerId) -> Result<StripeId, StoreError> {
    if let Some(notice) = get(read, &keys::recovery())?.map(|recovery| recovery.signed.notice)
        && follows(read, Rule::WithheldOrders)?
        && let Some(described) = get(read, &keys::described(server))?
        && described.description.following.is_some_and(|it| it.recovery == notice.id && it.spares)
    {
        return Ok(notice.first_stripe());
    }
    Ok(StripeId(0))
}

/// Completes the moves of shards that a server has stored at that epoch.
pub(super) fn finish(
    txn: &mut Txn<'_>,
    at: At,
    (server, epoch): (ServerId, Epoch),
    shards: &[ShardId],
) -> Result<(), StoreError> {
    let Some(record) = get(txn, &keys::server(server))?.filter(|known| known.epoch == epoch) else {
        // The server may have lost its disk since then, so it will be asked again.
        return Ok(());
    };
    for &shard in shards {
        if get(txn, &keys::shard_move(shard))?.is_some_and(|is| is.to == server) {
            switch(txn, at, shard, (server, &record))?;
        }
    }
    Ok(())
}

/// Points the stripe at the shard's new server, unless another of its shards has moved into the
/// same failure domain in the meantime.
fn switch(
    txn: &mut Txn<'_>,
    at: At,
    shard: ShardId,
    (server, record): (ServerId, &Server),
) -> Result<(), StoreError> {
    let living = living(txn, shard)?;
    let Some(mut stripe) = living else { return cancel_one(txn, at, shard) };
    if !fits(txn, &stripe.record, shard, &record.info.domain)? {
        return cancel_one(txn, at, shard);
    }
    let (id, index, birth) = (shard.stripe, shard.index, at.op);
    let place = &mut stripe.record.shards[usize::from(index.0)];
    let before = std::mem::replace(&mut place.server, server);
    stripe.birth = birth;
    txn.delete(&keys::shard_move(shard));
    txn.delete(&keys::shard(before, id));
    txn.put(&keys::shard(server, id), &Shard { index, thin: stripe.thin, birth });
    txn.put(&keys::stripe(id), &stripe);
    delete_copy(txn, at, before, shard);
    Ok(())
}

/// Cancels the moves of these shards.
pub(super) fn cancel(txn: &mut Txn<'_>, at: At, shards: &[ShardId]) -> Result<(), StoreError> {
    shards.iter().try_for_each(|shard| cancel_one(txn, at, *shard))
}

/// Cancels the move of a shard, if there is one.
pub(super) fn cancel_one(txn: &mut Txn<'_>, at: At, shard: ShardId) -> Result<(), StoreError> {
    let key = keys::shard_move(shard);
    if let Some(Move { to, .. }) = get(txn, &key)? {
        txn.delete(&key);
        delete_copy(txn, at, to, shard);
    }
    Ok(())
}

/// Orders a server to delete shards of live stripes that do not list that server. A writer leaves
/// such copies behind when it ends up storing a shard elsewhere.
pub(super) fn surplus(
    txn: &mut Txn<'_>,
    at: At,
    server: ServerId,
    shards: &[ShardId],
) -> Result<(), StoreError> {
    for &shard in shards {
        if is_surplus(txn, server, shard)? {
            delete_copy(txn, at, server, shard);
        }
    }
    Ok(())
}

/// Returns true if the shard belongs to a live stripe, the server should not have it, and its
/// deletion has not been ordered yet.
pub(super) fn is_surplus(
    read: &dyn Read,
    server: ServerId,
    shard: ShardId,
) -> Result<bool, StoreError> {
    let Some(stripe) = get(read, &keys::stripe(shard.stripe))?.filter(Stripe::is_live) else {
        return Ok(false);
    };
    let place = stripe.record.shards.get(usize::from(shard.index.0));
    let is_named = place.is_some_and(|place| place.server == server);
    Ok(!is_named && has_no_pending_order(read, server, shard)?)
}

/// Returns true if the shard is neither being moved to the server nor about to be deleted there.
pub(super) fn has_no_pending_order(
    read: &dyn Read,
    server: ServerId,
    shard: ShardId,
) -> Result<bool, StoreError> {
    let comes = get(read, &keys::shard_move(shard))?.is_some_and(|is| is.to == server);
    Ok(!comes && !exists(read, &keys::dead_shard(server, shard))?)
}

fn delete_copy(txn: &mut Txn<'_>, at: At, server: ServerId, shard: ShardId) {
    txn.put(&keys::dead_shard(server, shard), &DeadShard { of_dead: false, birth: at.op });
}

fn living(read: &dyn Read, shard: ShardId) -> Result<Option<Stripe>, StoreError> {
    let stripe = get(read, &keys::stripe(shard.stripe))?.filter(Stripe::is_live);
    Ok(stripe.filter(|stripe| usize::from(shard.index.0) < stripe.record.shards.len()))
}

/// Returns true if no other shard of the stripe is in that failure domain.
fn fits(
    read: &dyn Read,
    stripe: &StripeRecord,
    shard: ShardId,
    domain: &str,
) -> Result<bool, StoreError> {
    for (index, place) in stripe.shards.iter().enumerate() {
        let is_other = index != usize::from(shard.index.0);
        if is_other
            && get(read, &keys::server(place.server))?.is_some_and(|it| it.info.domain == domain)
        {
            return Ok(false);
        }
    }
    Ok(true)
}

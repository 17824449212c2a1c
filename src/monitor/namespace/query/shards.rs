//! Compares the shards that a server has with the shards that it should have.
//!
//! A shard that no record refers to is not necessarily garbage, because its commit may be in
//! flight. It becomes garbage once its stripe can never be committed, which is when the range that
//! contains its id is closed. A copy of a shard is surplus if the stripe lists another server for
//! that shard. The copy becomes garbage only once the monitors have ordered its deletion, because
//! until then a move could make it the needed copy (see [`moves`](super::super::moves)).

use std::collections::{BTreeMap, BTreeSet};

use super::super::keys::{self, IdKind};
use super::super::moves::{has_no_pending_order, is_surplus};
use super::super::records::{Range, Stripe};
use super::super::stripes::{open_range, ranges_of};
use super::super::txn::{exists, get, scan};
use super::{op_seq, stripe};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{OpSeq, ServerId, SessionId, ShardHash, StripeId, StripeRecord};
use okapifs_protocol::wire::shards::ShardId;

/// Maximum number of shards compared per call.
const COMPARED_MAX: usize = 4096;

/// Returns at most `limit` shards after `after` that a server must delete. If a shard's stripe is
/// live and places it elsewhere, the stripe's record is included.
pub fn reap_list(
    read: &dyn Read,
    server: ServerId,
    after: Option<ShardId>,
    limit: usize,
) -> Result<Vec<(ShardId, Option<StripeRecord>)>, StoreError> {
    let span = match after {
        Some(after) => keys::dead_shards_from(server, after),
        None => keys::dead_shards(server),
    };
    scan(read, &span)
        .filter(|found| found.as_ref().map_or(true, |((_, shard), _)| Some(*shard) > after))
        .take(limit)
        .map(|found| {
            let ((_, shard), dead) = found?;
            let living = if dead.of_dead { None } else { stripe(read, shard.stripe)? };
            Ok((shard, living))
        })
        .collect()
}

/// Returns the command that ordered a server to delete a shard, if that order still stands.
pub(crate) fn ordered_by(
    read: &dyn Read,
    server: ServerId,
    shard: ShardId,
) -> Result<Option<OpSeq>, StoreError> {
    Ok(get(read, &keys::dead_shard(server, shard))?.map(|order| order.birth))
}

/// Returns true if any removed data has yet to be freed, or to be deleted by one of these servers.
pub(crate) fn is_deleting(read: &dyn Read, servers: &[ServerId]) -> Result<bool, StoreError> {
    if !super::doomed(read, 1)?.is_empty() || !super::to_sweep(read)?.is_empty() {
        return Ok(true);
    }
    for server in servers {
        if !reap_list(read, *server, None, 1)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns how many bytes of dead stripes each of these servers is about to delete. A long list of
/// orders is counted only in part.
pub(crate) fn bytes_to_delete(
    read: &dyn Read,
    servers: &[ServerId],
) -> Result<BTreeMap<ServerId, u64>, StoreError> {
    let mut bytes = BTreeMap::new();
    for &server in servers {
        for found in scan(read, &keys::dead_shards(server)).take(COMPARED_MAX) {
            let ((_, shard), _) = found?;
            *bytes.entry(server).or_default() += shard_bytes(read, shard.stripe)?;
        }
    }
    Ok(bytes)
}

/// Returns the size of each shard of a live or dead stripe, or 0 if the stripe has no record.
pub(crate) fn shard_bytes(read: &dyn Read, stripe: StripeId) -> Result<u64, StoreError> {
    let record = get(read, &keys::stripe(stripe))?.map(|stripe| stripe.record);
    Ok(record.map_or(0, |record| record.width.shard_bytes(record.length).into()))
}

/// Returns true if no session can commit a stripe with that id any more. An id that was never
/// leased is not closed; a server that has seen a later state may know such an id.
pub(crate) fn range_closed(read: &dyn Read, stripe: StripeId) -> Result<bool, StoreError> {
    Ok(stripe < next_stripe(read)? && open_range(read, stripe)?.is_none())
}

/// Returns the first stripe id that has never been leased.
pub(crate) fn next_stripe(read: &dyn Read) -> Result<StripeId, StoreError> {
    Ok(StripeId(get(read, &keys::next_id(IdKind::Stripes))?.map_or(0, |counter| counter.value)))
}

/// Returns the leased ranges of stripe ids: the first id of each, and the first that can still be
/// committed.
pub fn open_stripes(read: &dyn Read) -> Result<BTreeMap<StripeId, StripeId>, StoreError> {
    let ranges = scan(read, &keys::ranges(IdKind::Stripes));
    let open =
        |((_, start), range): ((IdKind, u64), Range)| (StripeId(start), StripeId(range.open_from));
    ranges.map(|found| found.map(open)).collect()
}

/// Returns the stripe ids leased to a session, as ascending half-open ranges. Some of the ids may
/// already be closed.
pub(crate) fn leased_stripes(
    read: &dyn Read,
    session: SessionId,
) -> Result<Vec<(StripeId, StripeId)>, StoreError> {
    let mut spans: Vec<(StripeId, StripeId)> = Vec::new();
    for (start, _) in ranges_of(read, session, IdKind::Stripes)? {
        let (from, to) = (StripeId(start), StripeId(start + IdKind::Stripes.range()));
        match spans.last_mut() {
            Some(last) if last.1 == from => last.1 = to,
            _ => spans.push((from, to)),
        }
    }
    Ok(spans)
}

/// Returns those of a server's shards that can never be needed: their stripe is dead, or can no
/// longer be committed. Shards whose deletion has already been ordered are omitted.
pub fn garbage(
    read: &dyn Read,
    server: ServerId,
    present: &[(ShardId, ShardHash)],
) -> Result<Vec<ShardId>, StoreError> {
    let mut garbage = Vec::new();
    for &(shard, _) in present {
        if is_garbage(read, server, shard, get(read, &keys::stripe(shard.stripe))?.as_ref())? {
            garbage.push(shard);
        }
    }
    Ok(garbage)
}

fn is_garbage(
    read: &dyn Read,
    server: ServerId,
    shard: ShardId,
    stripe: Option<&Stripe>,
) -> Result<bool, StoreError> {
    // A dead stripe has orders only for the places that it named, not for stray copies.
    let is_unneeded = match stripe {
        Some(stripe) => !stripe.is_live(),
        None => range_closed(read, shard.stripe)?,
    };
    Ok(is_unneeded && !exists(read, &keys::dead_shard(server, shard))?)
}

/// Returns true if a live stripe has this shard on that server.
pub(crate) fn is_placed_on(
    read: &dyn Read,
    server: ServerId,
    shard: ShardId,
) -> Result<bool, StoreError> {
    let record = get(read, &keys::shard(server, shard.stripe))?;
    Ok(record.is_some_and(|record| record.index == shard.index))
}

/// Returns those of a server's shards that live stripes place elsewhere.
pub fn surplus(
    read: &dyn Read,
    server: ServerId,
    present: &[(ShardId, ShardHash)],
) -> Result<Vec<ShardId>, StoreError> {
    let mut surplus = Vec::new();
    for &(shard, _) in present {
        if is_surplus(read, server, shard)? {
            surplus.push(shard);
        }
    }
    Ok(surplus)
}

/// Returns the shards in `from <= shard < to` that a server should have, but that are absent from
/// `present` or have the wrong hash. Also returns how far the comparison got, because a server that
/// has lost its disk lacks more shards than fit in one reply. Shards committed after `as_of` are
/// ignored, because `present` may predate them.
pub fn missing(
    read: &dyn Read,
    server: ServerId,
    (from, to): (ShardId, ShardId),
    as_of: OpSeq,
    present: &[(ShardId, ShardHash)],
) -> Result<(Vec<ShardId>, ShardId), StoreError> {
    let Comparison { missing, to, .. } = compare(read, server, (from, to), as_of, present)?;
    Ok((missing, to))
}

/// The differences between a portion of a server's listing and the state.
#[derive(Debug)]
pub(crate) struct Comparison {
    /// How far the comparison got.
    pub(crate) to: ShardId,
    pub(crate) missing: Vec<ShardId>,
    pub(crate) garbage: Vec<ShardId>,
    pub(crate) surplus: Vec<ShardId>,
}

/// Finds the shards that are [`missing`], [`garbage`] or [`surplus`] together, with one read of a
/// stripe for each shard that is present.
pub(crate) fn compare(
    read: &dyn Read,
    server: ServerId,
    (from, to): (ShardId, ShardId),
    as_of: OpSeq,
    present: &[(ShardId, ShardHash)],
) -> Result<Comparison, StoreError> {
    let (mut missing, to) = expected(read, server, (from, to), as_of)?;
    let (mut garbage, mut surplus) = (Vec::new(), Vec::new());
    // A state that is older than one that the server has seen may have forgotten live stripes.
    let may_delete = op_seq(read)? >= as_of;
    for &(shard, hash) in present.iter().filter(|(shard, _)| *shard < to) {
        let stripe = get(read, &keys::stripe(shard.stripe))?;
        let live = stripe.as_ref().filter(|stripe| stripe.is_live());
        let place = live.and_then(|live| live.record.shards.get(usize::from(shard.index.0)));
        if let Some(place) = place.filter(|place| place.server == server) {
            if place.hash == hash {
                missing.remove(&shard);
            }
        } else if may_delete && live.is_some() {
            surplus.extend(has_no_pending_order(read, server, shard)?.then_some(shard));
        } else if may_delete && is_garbage(read, server, shard, stripe.as_ref())? {
            garbage.push(shard);
        }
    }
    Ok(Comparison { to, missing: missing.into_iter().collect(), garbage, surplus })
}

/// Returns the shards in `from..to` that a server has had to hold since `as_of`, and the end of the
/// range that they cover.
fn expected(
    read: &dyn Read,
    server: ServerId,
    (from, to): (ShardId, ShardId),
    as_of: OpSeq,
) -> Result<(BTreeSet<ShardId>, ShardId), StoreError> {
    let mut expected = BTreeSet::new();
    for (count, found) in scan(read, &keys::shards_from(server, from.stripe)).enumerate() {
        let ((_, stripe), record) = found?;
        let shard = ShardId { stripe, index: record.index };
        if shard >= to || count >= COMPARED_MAX {
            return Ok((expected, shard.min(to)));
        }
        if shard >= from && record.birth <= as_of {
            expected.insert(shard);
        }
    }
    Ok((expected, to))
}

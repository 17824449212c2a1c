//! The simulator's checks that no rewrite lowers parity, and that no data moves up. They judge the
//! changed records, so they do not depend on the code that chooses and accepts rewrites.

use super::super::keys::{self, Keyed};
use super::super::query::{op_seq, servers};
use super::super::records::{Piece, Stripe};
use super::super::txn::{get, parse};
use crate::store::{Batch, Read, StoreError};
use okapifs_protocol::types::{ShardPlace, StorageClass, StripeRecord};

/// Describes an extent that `batch` moves to a stripe with less parity than it had, and than its
/// volume has. Lent volumes are exempt, because their servers may leave.
pub fn lost_parity(before: &dyn Read, batch: &Batch) -> Result<Option<String>, StoreError> {
    for (extent, old, new) in rewritten(before, batch)? {
        if let Some(policy) = get(before, &keys::volume(old.volume))?.map(|it| it.policy)
            && policy.class != StorageClass::LENT
            && new.width.parity < old.record.width.parity.min(policy.width.parity)
        {
            let (old, new) = (old.record.width, new.width);
            return Ok(Some(format!("{extent} was rewritten from {old} to {new}")));
        }
    }
    Ok(None)
}

/// Describes a shard that `batch` moves to a fast server, or an extent that it rewrites to fast
/// servers although it was not entirely on them.
pub fn moved_up(before: &dyn Read, batch: &Batch) -> Result<Option<String>, StoreError> {
    let stripes = written::<Stripe>(batch)?;
    let mut fast = if stripes.is_empty() { Vec::new() } else { servers(before)? };
    fast.retain(|(_, server)| server.class == StorageClass::FAST);
    if fast.is_empty() {
        return Ok(None);
    }
    let is_fast = |place: &ShardPlace| fast.iter().any(|(id, _)| *id == place.server);
    for (id, new) in stripes {
        if let Some(old) = get(before, &keys::stripe(id))?
            && new.record.shards.iter().any(|it| is_fast(it) && !old.record.shards.contains(it))
        {
            return Ok(Some(format!("a shard of stripe {id} has moved to a fast server")));
        }
    }
    let risen = rewritten(before, batch)?.into_iter().find(|(_, old, new)| {
        new.shards.iter().any(is_fast) && !old.record.shards.iter().all(is_fast)
    });
    Ok(risen.map(|(extent, ..)| format!("{extent} was rewritten to fast servers")))
}

/// Names the extents that `batch` rewrites, each with its old and its new stripe.
fn rewritten(
    before: &dyn Read,
    batch: &Batch,
) -> Result<Vec<(String, Stripe, StripeRecord)>, StoreError> {
    let (stripes, mut found) = (written::<Stripe>(batch)?, Vec::new());
    for ((ino, offset), piece) in written::<Piece>(batch)? {
        if let Some((id, new)) = stripes.iter().find(|(id, _)| *id == piece.stripe)
            && piece.birth <= op_seq(before)?
            && get(before, &keys::stripe(*id))?.is_none()
            && let Some(replaced) = get(before, &keys::piece(ino, offset))?
            && let Some(old) = get(before, &keys::stripe(replaced.stripe))?
        {
            found.push((format!("inode {ino} at {offset}"), old, new.record.clone()));
        }
    }
    Ok(found)
}

fn written<R: Keyed>(batch: &Batch) -> Result<Vec<(R::Id, R)>, StoreError> {
    let changes = batch.iter().filter(|(key, _)| key.starts_with(R::TAG.as_bytes()));
    changes.filter_map(|(key, value)| Some(parse(&(key.clone(), value.clone()?)))).collect()
}

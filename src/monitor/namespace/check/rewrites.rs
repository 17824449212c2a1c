//! The simulator's check that no rewrite lowers parity. It judges the changed records, so it does
//! not depend on the code that chooses and accepts rewrites.

use super::super::keys::{self, Keyed};
use super::super::query::op_seq;
use super::super::records::{Piece, Stripe};
use super::super::txn::{get, parse};
use crate::monitor::store::{Batch, Read, StoreError};
use crate::types::StorageClass;

/// Describes an extent that `batch` moves to a stripe with less parity than it had, and than its
/// volume has. Lent volumes are exempt, because their servers may leave.
pub(crate) fn lost_parity(before: &dyn Read, batch: &Batch) -> Result<Option<String>, StoreError> {
    let stripes = written::<Stripe>(batch)?;
    for ((ino, offset), piece) in written::<Piece>(batch)? {
        if let Some((id, new)) = stripes.iter().find(|(id, _)| *id == piece.stripe)
            && piece.birth <= op_seq(before)?
            && get(before, &keys::stripe(*id))?.is_none()
            && let Some(replaced) = get(before, &keys::piece(ino, offset))?
            && let Some(old) = get(before, &keys::stripe(replaced.stripe))?
            && let Some(policy) = get(before, &keys::volume(old.volume))?.map(|it| it.policy)
            && policy.class != StorageClass::LENT
            && new.record.width.parity < old.record.width.parity.min(policy.width.parity)
        {
            let (old, new) = (old.record.width, new.record.width);
            return Ok(Some(format!("inode {ino} at {offset} was rewritten from {old} to {new}")));
        }
    }
    Ok(None)
}

fn written<R: Keyed>(batch: &Batch) -> Result<Vec<(R::Id, R)>, StoreError> {
    let changes = batch.iter().filter(|(key, _)| key.starts_with(R::TAG.as_bytes()));
    changes.filter_map(|(key, value)| Some(parse(&(key.clone(), value.clone()?)))).collect()
}

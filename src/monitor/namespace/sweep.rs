//! Frees the records that only deleted snapshots have kept, in bounded steps.

use std::collections::BTreeSet;

use super::command::Outcome;
use super::extents::touched_by_cut;
use super::history::{extent_of, is_kept};
use super::inodes::At;
use super::keys::{self, Keyed};
use super::records::{Inode, Old, Snapshot};
use super::stripes::References;
use super::txn::{Txn, get, parse, scan};
use super::{gates, holdings, orphans, usage};
use crate::store::{Read, Slice, StoreError};
use okapifs_protocol::types::{OpSeq, StripeId, VolumeId};

/// Maximum number of records that one step of a sweep examines.
const LOOK: usize = 512;
/// The number of records that one step may change. It is small because client requests wait for the
/// step, and its records are far apart in the store.
const SWEPT_PER_STEP: usize = 256;

/// Returns the volumes with deleted snapshots. Each needs an
/// [`Action::Sweep`](super::command::Action::Sweep) repeatedly until it is done.
pub(crate) fn to_sweep(read: &dyn Read) -> Result<Vec<VolumeId>, StoreError> {
    let mut volumes = Vec::new();
    for found in scan(read, &keys::all::<Snapshot>()) {
        let ((volume, _), snapshot) = found?;
        if snapshot.deleted && volumes.last() != Some(&volume) {
            volumes.push(volume);
        }
    }
    Ok(volumes)
}

/// Frees some of the records that only deleted snapshots of a volume showed.
///
/// A record is shown by the snapshots between its birth and its death. So it can be freed if it
/// died between a deleted snapshot and the next remaining one, and was born after the previous
/// remaining one.
pub(super) fn sweep(txn: &mut Txn<'_>, at: At, volume: VolumeId) -> Result<Outcome, StoreError> {
    let known: Vec<(OpSeq, Snapshot)> = scan(txn, &keys::snapshots(volume))
        .map(|found| found.map(|((_, op), snapshot)| (op, snapshot)))
        .collect::<Result<_, _>>()?;
    let Some(first) = known.iter().position(|(_, snapshot)| snapshot.deleted) else {
        return Ok(Outcome::Done);
    };
    let (standing, rest) = known.split_at(first);
    let shown_by_one_before = |birth| standing.last().is_some_and(|(op, _)| birth <= *op);
    let deleted = rest.iter().take_while(|(_, snapshot)| snapshot.deleted).count();
    let up_to = rest.get(deleted).map_or(OpSeq(u64::MAX), |(op, _)| *op);

    let (from, snapshot) = &rest[0];
    let span = keys::deads(volume, *from, up_to).after(&snapshot.swept);
    let mut dead = Vec::new();
    let (mut stripes, mut touched, mut swept) = (BTreeSet::new(), 0, None);
    for (looked, found) in scan(txn, &span).enumerate() {
        let ((_, died, key, birth), _) = found?;
        if touched > SWEPT_PER_STEP || looked == LOOK {
            swept = Some(keys::dead(volume, died, &key, birth));
            break;
        }
        if !shown_by_one_before(birth) {
            touched += 3 + touched_by_freeing(txn, &mut stripes, &key, birth)?;
            dead.push((died, key, birth));
        }
    }
    let mut references = References::default();
    for (died, key, birth) in dead {
        txn.delete(&keys::dead(volume, died, &key, birth));
        free(txn, at, volume, &mut references, (&key, birth))?;
    }
    references.settle(txn, at)?;
    if let Some(swept) = swept {
        let snapshot = Snapshot { swept: swept.bytes().to_vec(), ..snapshot.clone() };
        txn.put(&keys::snapshot(volume, *from), &snapshot);
        return Ok(Outcome::Partly);
    }
    for (op, _) in &rest[..deleted] {
        txn.delete(&keys::snapshot(volume, *op));
        gates::release(txn, keys::snapshot(volume, *op).bytes())?;
        holdings::hand_down(txn, volume, *op, standing)?;
    }
    let is_more = rest[deleted..].iter().any(|(_, snapshot)| snapshot.deleted);
    Ok(if is_more { Outcome::Partly } else { Outcome::Done })
}

fn touched_by_freeing(
    read: &dyn Read,
    stripes: &mut BTreeSet<StripeId>,
    key: &Slice,
    birth: OpSeq,
) -> Result<usize, StoreError> {
    let Some(old) = get(read, &keys::old(key, birth))? else { return Ok(0) };
    match extent_of(key, &old)? {
        Some((_, extent)) => touched_by_cut(read, stripes, &extent),
        None => Ok(0),
    }
}

/// Releases a record that no snapshot of the volume shows any more.
fn free(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    references: &mut References,
    (key, birth): (&Slice, OpSeq),
) -> Result<(), StoreError> {
    let place = keys::old(key, birth);
    let Some(old) = get(txn, &place)? else { return Ok(()) };
    if old.holders > 1 {
        txn.put(&place, &Old { holders: old.holders - 1, ..old });
        return Ok(());
    }
    txn.delete(&place);
    gates::release(txn, key)?;
    if let Some((ino, extent)) = extent_of(key, &old)? {
        references.take_kept(ino, &extent);
        let bytes = u64::from(extent.length);
        usage::change(txn, volume.past(), |usage| {
            usage.bytes = usage.bytes.saturating_sub(bytes);
        })?;
    }
    if key.starts_with(Inode::TAG.as_bytes()) {
        let (ino, _) = parse::<Inode>(&(key.clone(), Slice::new(&old.value)))?;
        let is_shelved = get(txn, &keys::inode(ino))?.is_some_and(|inode| inode.volume.is_past());
        if is_shelved && !is_kept(txn, ino)? {
            orphans::doom(txn, at, ino);
        }
    }
    Ok(())
}

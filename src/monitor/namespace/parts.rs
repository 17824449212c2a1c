//! Named snapshots that cover nested volumes.
//!
//! Each volume keeps its own old records, so each nested volume gets a snapshot of its own at the
//! same position in the log: a [part](PART). A part is shown under its snapshot's name, but does not
//! reserve that name in its volume. It is deleted with its named snapshot, or with its volume.

use std::collections::HashSet;

use super::command::Outcome;
use super::inodes::At;
use super::keys;
use super::records::{Snapshot, Volume};
use super::snapshots::{self, VOLUMES_MAX};
use super::txn::{Txn, get, take};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::wire::queries::{PART, SnapshotEntry, SnapshotId};

/// Returns a refusal if one command cannot add a part to each of these volumes.
pub(super) fn too_many(volumes: &[VolumeId]) -> Option<Outcome> {
    (volumes.len() > VOLUMES_MAX).then(|| {
        Outcome::Refused(format!(
            "that volume contains more than {VOLUMES_MAX} volumes: add --no-nested, and take their snapshots separately"
        ))
    })
}

/// Adds the parts of the named snapshot that this action has created.
pub(super) fn add(
    txn: &mut Txn<'_>,
    at: At,
    whole: VolumeId,
    volumes: &[VolumeId],
) -> Result<(), StoreError> {
    for &volume in volumes.iter().filter(|volume| **volume != whole) {
        let id = SnapshotId { volume, op: snapshots::before(at) };
        snapshots::insert(txn, at, id, format!("{PART}{}", whole.0))?;
    }
    Ok(())
}

/// Returns a volume's snapshots and parts, oldest first. A part has the name of its named snapshot,
/// unless a snapshot of this volume or a later part has that name.
pub(super) fn as_shown(
    read: &dyn Read,
    volume: VolumeId,
) -> Result<Vec<SnapshotEntry>, StoreError> {
    let all: Vec<_> = snapshots::standing(read, volume).collect::<Result<_, _>>()?;
    let mut taken: HashSet<String> = all.iter().map(|(_, it)| it.name.clone()).collect();
    let mut shown = Vec::new();
    for (op, snapshot) in all.into_iter().rev() {
        let whole = snapshot.part_of().map(|whole| get(read, &keys::snapshot(whole, op)));
        let whole = whole.transpose()?.flatten().filter(|it| taken.insert(it.name.clone()));
        let name = whole.map_or(snapshot.name, |whole| whole.name);
        shown.push(SnapshotEntry { id: SnapshotId { volume, op }, name, time: snapshot.time });
    }
    shown.reverse();
    Ok(shown)
}

/// Deletes the parts of a named snapshot, wherever their volumes have been moved since.
pub(super) fn delete(txn: &mut Txn<'_>, whole: SnapshotId) -> Result<(), StoreError> {
    for (volume, _) in take(txn, &keys::all::<Volume>(), usize::MAX)? {
        let key = keys::snapshot(volume, whole.op);
        if let Some(part) = get(txn, &key)?.filter(|it| it.part_of() == Some(whole.volume)) {
            txn.put(&key, &Snapshot { deleted: true, ..part });
        }
    }
    Ok(())
}

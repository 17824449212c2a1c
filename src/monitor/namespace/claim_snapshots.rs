//! The snapshots that the CSI driver creates for VolumeSnapshots and clones.
//!
//! Each is an ordinary named snapshot, with a record of the volume's size at that time. The record
//! outlives the snapshot, so that the slower of two controllers cannot create it again.

use super::command::Outcome;
use super::inodes::At;
use super::records::{Claim, ClaimSnapshot};
use super::txn::{Txn, exists, get, scan, take};
use super::{keys, query, retention, snapshots, usage};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_protocol::wire::claims::{SNAPSHOT_PREFIX, Snapshot, Source, Stage, VolumeSize};

/// Snapshots count towards no quota, so each volume may have only this many.
const SNAPSHOTS_MAX: usize = 64;
/// A deleted snapshot's name is refused for at least this many seconds.
const NAME_KEPT_S: u64 = 24 * 3600;
/// How many other records a deletion checks for expiry.
const CHECKED: usize = 2 * SNAPSHOTS_MAX;

/// Finds a named snapshot. One that an administrator has created gets the volume's present size.
pub(crate) fn find(
    read: &dyn Read,
    volume: VolumeId,
    name: &str,
) -> Result<Option<Snapshot>, StoreError> {
    let found = snapshots::named(read, volume, name)?.filter(|(_, it)| it.is_named());
    let Some((_, snapshot)) = found else { return Ok(None) };
    let size = match get(read, &keys::claim_snapshot(volume, name))? {
        Some(ClaimSnapshot { size, deleted: None }) => size,
        _ => present_size(read, volume)?,
    };
    Ok(Some(Snapshot { time: snapshot.time, size }))
}

/// Reads no history of a volume without such snapshots, because controllers keep listing volumes.
pub(super) fn has_any(read: &dyn Read, volume: VolumeId) -> Result<bool, StoreError> {
    Ok(!take(read, &keys::claim_snapshots(volume, ""), 1)?.is_empty() && count(read, volume)? > 0)
}

fn count(read: &dyn Read, volume: VolumeId) -> Result<usize, StoreError> {
    snapshots::standing(read, volume)
        .map(|found| Ok(usize::from(found?.1.name.starts_with(SNAPSHOT_PREFIX))))
        .sum()
}

pub(super) fn create(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    name: &str,
) -> Result<Outcome, StoreError> {
    let key = keys::claim_snapshot(volume, name);
    let why = if let Some(why) = foreign_name(name) {
        why
    } else if snapshots::named(txn, volume, name)?.is_some() {
        return Ok(Outcome::Done);
    } else if exists(txn, &key)? {
        format!("the snapshot {name} was deleted: create a new VolumeSnapshot")
    } else if get(txn, &keys::claim(volume))?.is_some_and(|it| it.stage != Stage::Permanent) {
        "the source claim is still being provisioned: wait until it is ready".to_owned()
    } else if count(txn, volume)? >= SNAPSHOTS_MAX {
        format!("a claim can have {SNAPSHOTS_MAX} snapshots: delete some of its VolumeSnapshots")
    } else if query::volumes_under(txn, volume.directory())?.len() > 1 {
        "the source claim contains another volume, which would appear empty: ask an administrator to remove that volume".to_owned()
    } else {
        let created = retention::create(txn, at, volume.directory(), name)?;
        if created == Outcome::Done {
            txn.put(&key, &ClaimSnapshot { size: present_size(txn, volume)?, deleted: None });
        }
        return Ok(created);
    };
    Ok(Outcome::Refused(why))
}

/// Deletes a snapshot. Its name is refused from now on, even if it was never created.
pub(super) fn delete(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    name: &str,
) -> Result<Outcome, StoreError> {
    if let Some(why) = foreign_name(name) {
        return Ok(Outcome::Refused(why));
    }
    for found in scan(txn, &keys::all::<Claim>()) {
        if let Stage::Unfilled(source) = found?.1.stage
            && (source.directory, source.snapshot.as_str()) == (volume.directory(), name)
        {
            return Ok(Outcome::Refused("a new claim is still being copied from this snapshot: wait until it is bound, or delete it".to_owned()));
        }
    }
    if snapshots::named(txn, volume, name)?.is_some()
        && let refused @ Outcome::Refused(_) = retention::delete(txn, volume.directory(), name)?
    {
        return Ok(refused);
    }
    // The names are random, so each deletion checks a different sample.
    for ((_, other), record) in take(txn, &keys::claim_snapshots(volume, name), CHECKED)? {
        if record.deleted.is_some_and(|it| at.time.seconds.abs_diff(it.seconds) > NAME_KEPT_S) {
            txn.delete(&keys::claim_snapshot(volume, &other));
        }
    }
    let record = ClaimSnapshot { size: VolumeSize::default(), deleted: Some(at.time) };
    txn.put(&keys::claim_snapshot(volume, name), &record);
    Ok(Outcome::Done)
}

/// Deletes the temporary snapshot from which `clone` is being copied, if there is one.
pub(super) fn release_source(txn: &mut Txn<'_>, clone: VolumeId) -> Result<(), StoreError> {
    let stage = get(txn, &keys::claim(clone))?.map(|claim| claim.stage);
    if let Some(Stage::Unfilled(Source { directory, snapshot, is_temporary: true, .. })) = stage {
        // This is refused only if an administrator has deleted the snapshot already.
        retention::delete(txn, directory, &snapshot)?;
        txn.delete(&keys::claim_snapshot(VolumeId::of(directory), &snapshot));
    }
    Ok(())
}

/// Removes the records of a volume that is being deleted.
pub(super) fn forget_all(txn: &mut Txn<'_>, volume: VolumeId) -> Result<(), StoreError> {
    for ((_, name), _) in take(txn, &keys::claim_snapshots(volume, ""), usize::MAX)? {
        txn.delete(&keys::claim_snapshot(volume, &name));
    }
    Ok(())
}

fn present_size(read: &dyn Read, volume: VolumeId) -> Result<VolumeSize, StoreError> {
    let quota = get(read, &keys::volume(volume))?.and_then(|it| it.policy.bytes_max);
    let used_bytes = usage::of(read, volume)?.bytes;
    Ok(VolumeSize { used_bytes, restore_bytes: used_bytes.max(quota.unwrap_or(0)) })
}

fn foreign_name(name: &str) -> Option<String> {
    (!name.starts_with(SNAPSHOT_PREFIX) || name.len() > NAME_MAX).then(|| format!(
        "the driver manages only snapshots whose names begin with {SNAPSHOT_PREFIX}: set deletionPolicy to Retain, and use `okapifs snapshot`"
    ))
}

//! Enforces the file quotas of volumes.
//!
//! An inode is checked when it is created. A deferred creation has already succeeded for its
//! program and cannot be refused, so its mount reserves inodes in advance (`UI`), as it does
//! [bytes](super::quota). Reserved inodes count against the quota. Near the limit none are
//! reserved, and all creations are synchronous.

use super::fail::Fail;
use super::inodes::{At, directory};
use super::quota::AHEAD_PART;
use super::records::InodeReservation;
use super::txn::{Txn, get, scan, take};
use super::{keys, usage};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Errno, Ino, SessionId, VolumeId};
use okapifs_protocol::wire::mutations::Reply;

/// The bounds of one reservation. A smaller one would not be worth its request.
const RESERVED_MIN: u64 = 4;
const RESERVED_MAX: u64 = 1024;

/// Returns a volume's file quota.
pub(super) fn limit(read: &dyn Read, volume: VolumeId) -> Result<Option<u64>, StoreError> {
    Ok(get(read, &keys::volume(volume))?.and_then(|volume| volume.policy.files_max))
}

/// Fails with [`Errno::OverQuota`] unless the volume may get another inode.
pub(super) fn check(read: &dyn Read, volume: VolumeId) -> Result<(), Fail> {
    if left(read, volume)? > 0 { Ok(()) } else { Err(Errno::OverQuota.into()) }
}

/// Adds to a session's reservation in a directory's volume.
pub(super) fn reserve(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    dir: Ino,
) -> Result<Reply, Fail> {
    let volume = directory(txn, dir)?.volume;
    let added = (left(txn, volume)? / AHEAD_PART).min(RESERVED_MAX);
    if added < RESERVED_MIN {
        return Ok(Reply::InodesReserved(0));
    }
    let key = keys::inode_reservation(volume, session);
    let inodes = get(txn, &key)?.map_or(0, |reservation| reservation.inodes) + added;
    txn.put(&key, &InodeReservation { inodes, birth: at.op });
    Ok(Reply::InodesReserved(added))
}

/// Deducts a deferred creation from the session's reservation, if it has one.
pub(super) fn use_reserved(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    volume: VolumeId,
) -> Result<(), StoreError> {
    let key = keys::inode_reservation(volume, session);
    match get(txn, &key)?.map(|reservation| reservation.inodes.saturating_sub(1)) {
        None => {}
        Some(0) => txn.delete(&key),
        Some(inodes) => txn.put(&key, &InodeReservation { inodes, birth: at.op }),
    }
    Ok(())
}

/// Drops all reservations of a session. There are few, because mounts keep them only briefly.
pub(super) fn release(txn: &mut Txn<'_>, session: SessionId) -> Result<(), StoreError> {
    for ((volume, holder), _) in take(txn, &keys::all::<InodeReservation>(), usize::MAX)? {
        if holder == session {
            txn.delete(&keys::inode_reservation(volume, session));
        }
    }
    Ok(())
}

/// Returns the number of inodes that are neither used nor reserved.
fn left(read: &dyn Read, volume: VolumeId) -> Result<u64, StoreError> {
    let Some(most) = limit(read, volume)? else { return Ok(u64::MAX) };
    let mut taken = usage::of(read, volume)?.inodes;
    for found in scan(read, &keys::inode_reservations(volume)) {
        taken += found?.1.inodes;
    }
    Ok(most.saturating_sub(taken))
}

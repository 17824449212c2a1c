//! Enforces the byte quotas of volumes.
//!
//! Programs write into their client's buffer, and a full volume must be reported by `write` instead
//! of going unnoticed after `close`. So a client **reserves** space before it buffers data, and its
//! commits are deducted from the reservation. `U` stores the sum of the reservations (`UR`), and
//!
//! ```text
//!   bytes stored + bytes reserved ≤ quota
//! ```
//!
//! holds after every command that increases either term. It may not hold after an administrator
//! lowers the quota, or after an *overdraft* for the write-back of mapped pages. While plenty of
//! space is left, a client gets somewhat more than it asked for, so a stream needs few commands.
//! Near the limit it gets no extra, so the first client to ask can use the last byte. A client that
//! reserves but does not write withholds at most a 16th of the remaining space from others, until
//! it returns the reservation a second or two later.
//!
//! Overwriting stored bytes adds nothing and needs no reservation, so files on a full volume can
//! still be modified.

use super::fail::Fail;
use super::inodes::At;
use super::keys;
use super::records::{Reservation, Volume};
use super::txn::{Txn, get, take};
use super::usage;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Errno, SessionId, VolumeId};
use okapifs_protocol::wire::mutations::{Reply, Reserve};

/// A client gets at most 1/`AHEAD_PART` of the space that remains after its request as an advance.
pub(super) const AHEAD_PART: u64 = 16;

/// Clients learn of a new quota at their next renewal. Data that they buffered without a
/// reservation is accepted for this many seconds, so that writes from before the quota are not
/// lost.
const GRACE_S: i64 = 30;

/// Sets a session's total reservation. If there is not enough space, the session keeps its previous
/// reservation, unless it `overdraws`.
pub(super) fn reserve(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    wanted: &Reserve,
    overdraws: bool,
) -> Result<Reply, Fail> {
    let Reserve { volume, bytes, ahead } = *wanted;
    let policy = get(txn, &keys::volume(volume))?.ok_or(Errno::Stale)?.policy;
    let had = reserved(txn, session, volume)?;
    let Some(most) = policy.bytes_max else {
        set_reserved(txn, at, (session, volume), 0)?;
        return Ok(Reply::Reserved { bytes });
    };
    let usage = usage::of(txn, volume)?;
    let taken = usage.bytes.saturating_add(usage.reserved.saturating_sub(had));
    let room = most.saturating_sub(taken);
    let granted = match room.checked_sub(bytes) {
        Some(left) => bytes + ahead.min(left / AHEAD_PART),
        None if overdraws => bytes,
        None => had.min(bytes),
    };
    set_reserved(txn, at, (session, volume), granted)?;
    Ok(Reply::Reserved { bytes: granted })
}

/// Returns the byte limit that applies to a commit, or `None` if the volume has no quota.
pub(super) fn limit(read: &dyn Read, at: At, volume: VolumeId) -> Result<Option<u64>, StoreError> {
    let Some(Volume { policy, limited, .. }) = get(read, &keys::volume(volume))? else {
        return Ok(None);
    };
    let is_new = at.time.seconds < limited.seconds.saturating_add(GRACE_S);
    Ok(policy.bytes_max.map(|most| if is_new { u64::MAX } else { most }))
}

/// Deducts `growth` bytes from a session's reservation before they are stored in a volume with the
/// limit `most`. Returns true if they may be stored.
pub(super) fn charge(
    txn: &mut Txn<'_>,
    at: At,
    (session, volume): (SessionId, VolumeId),
    most: u64,
    growth: u64,
) -> Result<bool, StoreError> {
    let had = reserved(txn, session, volume)?;
    let covered = had.min(growth);
    if covered < growth {
        let usage = usage::of(txn, volume)?;
        let taken = usage.bytes.saturating_add(usage.reserved);
        if taken.saturating_add(growth - covered) > most {
            return Ok(false);
        }
    }
    set_reserved(txn, at, (session, volume), had - covered)?;
    Ok(true)
}

/// Fails with [`Errno::OverQuota`] if the stored and reserved bytes exceed the quota. The new bytes
/// must already be counted in the usage.
pub(super) fn check_bytes(read: &dyn Read, volume: VolumeId) -> Result<(), Fail> {
    let policy = get(read, &keys::volume(volume))?.map(|volume| volume.policy);
    if let Some(most) = policy.and_then(|policy| policy.bytes_max) {
        let usage = usage::of(read, volume)?;
        if usage.bytes.saturating_add(usage.reserved) > most {
            return Err(Errno::OverQuota.into());
        }
    }
    Ok(())
}

/// Releases at most `limit` reservations of an ended session. Returns true if none are left.
pub(super) fn release(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    limit: usize,
) -> Result<bool, StoreError> {
    let found = take(txn, &keys::reservations(session), limit)?;
    for ((_, volume), _) in &found {
        set_reserved(txn, at, (session, *volume), 0)?;
    }
    Ok(found.len() < limit)
}

fn reserved(read: &dyn Read, session: SessionId, volume: VolumeId) -> Result<u64, StoreError> {
    let reservation = get(read, &keys::reservation(session, volume))?;
    Ok(reservation.map_or(0, |reservation| reservation.bytes))
}

fn set_reserved(
    txn: &mut Txn<'_>,
    at: At,
    (session, volume): (SessionId, VolumeId),
    bytes: u64,
) -> Result<(), StoreError> {
    let key = keys::reservation(session, volume);
    let had = reserved(txn, session, volume)?;
    if bytes == had {
        return Ok(());
    }
    match bytes {
        0 => txn.delete(&key),
        _ => txn.put(&key, &Reservation { bytes, birth: at.op }),
    }
    usage::change(txn, volume, |usage| {
        usage.reserved = usage.reserved.saturating_sub(had).saturating_add(bytes);
    })
}

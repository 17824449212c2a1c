//! Holds, which give one mount at a time the volume of a Kubernetes claim.
//!
//! ```text
//!          a mount opens a session with the next generation,
//!          or the last holder with its own unless it was recalled
//!   free ─────────────────────────────────────────────────────────► held
//!        ◄───────────── its last session is closed or evicted ─────
//! ```
//!
//! A holder's mount shows only this volume, and opens every session through [`open_session`]. A
//! closed session can change nothing, and a former holder gets no new one. So none of its writes
//! can land after the next holder has started. Mounts without a hold are not affected.
//!
//! Fencing one volume inside a shared mount would be weaker: the kernel's dirty pages outlive a
//! pod, and a replay that skips one volume's changes must also skip the later changes of others.

use super::command::Outcome;
use super::inodes::At;
use super::records::HoldRecord;
use super::txn::{Txn, exists, get};
use super::{containers, keys, sessions};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{SessionId, VolumeId};
use okapifs_protocol::wire::claims::{Hold, Holder};
use okapifs_protocol::wire::metadata::ClientInfo;

pub(crate) fn latest(read: &dyn Read, volume: VolumeId) -> Result<Option<HoldRecord>, StoreError> {
    get(read, &keys::hold(volume))
}

/// Returns the generation of the latest hold, and its holder unless the hold is free.
pub(super) fn state(
    read: &dyn Read,
    volume: VolumeId,
) -> Result<(u64, Option<Holder>), StoreError> {
    let Some(HoldRecord { hold, is_recallable, .. }) = latest(read, volume)? else {
        return Ok((0, None));
    };
    let is_held = !open_sessions(read, volume)?.is_empty();
    Ok((hold.generation, is_held.then_some(Holder { node: hold.node, is_recallable })))
}

/// Returns the holder's sessions. One that is being closed counts until its locks are gone.
pub(crate) fn open_sessions(
    read: &dyn Read,
    volume: VolumeId,
) -> Result<Vec<SessionId>, StoreError> {
    let mut open = Vec::new();
    for session in latest(read, volume)?.into_iter().flat_map(|record| record.sessions) {
        open.extend(exists(read, &keys::session(session))?.then_some(session));
    }
    Ok(open)
}

pub(super) fn open_session(
    txn: &mut Txn<'_>,
    at: At,
    (owner, client, nonce): (&str, &ClientInfo, u128),
    hold: &Hold,
) -> Result<Outcome, StoreError> {
    let volume = VolumeId::of(hold.directory);
    let sessions = open_sessions(txn, volume)?;
    let mut record = match latest(txn, volume)? {
        Some(own) if own.hold == *hold && !own.is_recalled => HoldRecord { sessions, ..own },
        other => {
            let is_next = hold.generation == other.map_or(0, |it| it.hold.generation) + 1;
            if !is_next || !sessions.is_empty() || !exists(txn, &keys::claim(volume))? {
                return Ok(Outcome::Held(vec![hold.directory]));
            }
            if let Err(why) = containers::may_use(txn, owner, hold.directory)? {
                return Ok(Outcome::Refused(why));
            }
            HoldRecord { hold: hold.clone(), sessions, is_recallable: false, is_recalled: false }
        }
    };
    let opened = sessions::open(txn, at, owner, client, nonce)?;
    if let Outcome::Session(session) = opened
        && !record.sessions.contains(&session)
    {
        record.sessions.push(session);
        txn.put(&keys::hold(volume), &record);
    }
    Ok(opened)
}

/// Changes the hold of this generation, unless it was recalled.
pub(super) fn update(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    generation: u64,
    change: impl FnOnce(&mut HoldRecord),
) -> Result<(), StoreError> {
    let is_current = |it: &HoldRecord| it.hold.generation == generation && !it.is_recalled;
    if let Some(mut record) = latest(txn, volume)?.filter(is_current) {
        change(&mut record);
        txn.put(&keys::hold(volume), &record);
    }
    Ok(())
}

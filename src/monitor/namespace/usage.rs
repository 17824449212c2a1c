//! The usage counters of a volume.
//!
//! They are exact: every action that creates or frees something updates them in the same command,
//! and the check recounts them. A volume is deleted when all its counters reach zero.

use super::keys;
use super::owner_usage;
use super::records::Usage;
use super::txn::{Txn, exists, get};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::VolumeId;

/// Returns a volume's usage.
pub(super) fn of(read: &dyn Read, volume: VolumeId) -> Result<Usage, StoreError> {
    Ok(get(read, &keys::usage(volume))?.unwrap_or_default())
}

/// Updates a volume's usage. Deletes the volume if it has nothing left, not even its own directory.
pub(super) fn change(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    change: impl FnOnce(&mut Usage),
) -> Result<(), StoreError> {
    let key = keys::usage(volume);
    let mut usage = of(txn, volume)?;
    change(&mut usage);
    if usage == Usage::default() {
        txn.delete(&key);
        txn.delete(&keys::volume(volume));
        owner_usage::volume_deleted(txn, volume)?;
        if exists(txn, &keys::history(volume))? {
            txn.delete(&keys::history(volume));
        }
        if exists(txn, &keys::early_drop(volume))? {
            txn.delete(&keys::early_drop(volume));
        }
        if exists(txn, &keys::container_volume(volume))? {
            txn.delete(&keys::container_volume(volume));
        }
        if exists(txn, &keys::hold(volume))? {
            txn.delete(&keys::hold(volume));
        }
        if exists(txn, &keys::encryption(volume))? {
            txn.delete(&keys::encryption(volume));
        }
    } else {
        txn.put(&key, &usage);
    }
    Ok(())
}

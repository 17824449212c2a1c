//! Tracks which volumes are encrypted.
//!
//! The replicated state contains no keys, and monitors decrypt nothing. They only ensure that no
//! plaintext enters an encrypted volume, and no ciphertext enters a plain one.
//!
//! A volume is encrypted from its first file on or never, because plaintext copies would remain on
//! the disks.

use super::command::Outcome;
use super::fail::Fail;
use super::inodes::{At, path};
use super::level::follows;
use super::records::{Encryption, Master};
use super::txn::{Txn, exists, get, scan};
use super::{keys, usage};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Codec, Errno, Ino, Sealing, VolumeId, limits, sealed};
use okapifs_protocol::wire::mutations::Op;

fn refused(why: &str) -> Outcome {
    Outcome::Refused(why.to_owned())
}

/// Returns the record that identifies the cluster's master key.
pub fn master(read: &dyn Read) -> Result<Option<Master>, StoreError> {
    get(read, &keys::master())
}

/// Returns a volume's encryption record, or `None` for a plain volume.
pub fn encryption(read: &dyn Read, volume: VolumeId) -> Result<Option<Encryption>, StoreError> {
    get(read, &keys::encryption(volume.present()))
}

pub(super) fn all(read: &dyn Read) -> Result<Vec<(VolumeId, Encryption)>, StoreError> {
    scan(read, &keys::all::<Encryption>()).collect()
}

/// Returns the encrypted volumes, without deleted ones whose last records are still being freed.
pub(crate) fn encrypted_volumes(read: &dyn Read) -> Result<Vec<VolumeId>, StoreError> {
    let mut volumes = Vec::new();
    for (volume, _) in all(read)? {
        volumes.extend(path(read, volume.directory())?.map(|_| volume));
    }
    Ok(volumes)
}

/// Returns true if no encrypted volume is left. The root cannot be deleted, so it only has to be
/// empty.
pub(crate) fn may_replace_master(read: &dyn Read) -> Result<bool, StoreError> {
    let is_unused = match encrypted_volumes(read)?[..] {
        [] => true,
        [VolumeId::ROOT] => is_empty(read, VolumeId::ROOT)?,
        _ => false,
    };
    Ok(is_unused && follows(read, Rule::NewMasterKey)?)
}

/// Returns true if a volume has no files, and its history has no data.
fn is_empty(read: &dyn Read, volume: VolumeId) -> Result<bool, StoreError> {
    let used = usage::of(read, volume)?;
    // Its entries may be other volumes.
    let top = get(read, &keys::inode(volume.directory()))?;
    Ok(top.is_some_and(|dir| dir.size == 0) && used.inodes <= 1 && used.stripes == 0)
}

pub(super) fn seals_names(read: &dyn Read, volume: VolumeId) -> Result<bool, StoreError> {
    Ok(encryption(read, volume)?.is_some_and(|is| is.sealing == Sealing::ContentsAndNames))
}

/// Returns true if the inode exists and its volume encrypts names.
pub(super) fn seals_names_in(read: &dyn Read, dir: Ino) -> Result<bool, StoreError> {
    get(read, &keys::inode(dir))?.map_or(Ok(false), |dir| seals_names(read, dir.volume))
}

pub(super) fn set_master(
    txn: &mut Txn<'_>,
    at: At,
    fingerprint: u128,
    is_saved: bool,
) -> Result<Outcome, StoreError> {
    let is_saved = match master(txn)? {
        Some(master) if master.fingerprint == fingerprint => is_saved || master.is_saved,
        None if !is_saved => false,
        Some(_) if !is_saved && may_replace_master(txn)? => {
            // Mounts cache keys by their birth, so the root's new key needs a new one.
            if encryption(txn, VolumeId::ROOT)?.is_some() {
                new_key(txn, at, VolumeId::ROOT)?;
            }
            false
        }
        _ => {
            return Ok(refused(
                "that is not the key of this cluster: give the file that `okapifs key save` has written here",
            ));
        }
    };
    txn.put(&keys::master(), &Master { fingerprint, is_saved });
    super::recovery::key_is_loaded(txn)?;
    Ok(Outcome::Done)
}

/// Gives an empty volume its first key. A refusal changes nothing.
pub(super) fn begin(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    sealing: Sealing,
) -> Result<Outcome, StoreError> {
    if !master(txn)?.is_some_and(|master| master.is_saved) {
        return Ok(refused(
            "the master key is not saved yet, and would be lost with the monitors: `okapifs key save FILE`",
        ));
    }
    txn.put(&keys::encryption(volume), &Encryption { sealing, newest: at.op, old_stripes: 0 });
    Ok(Outcome::Done)
}

pub(super) fn encrypt(txn: &mut Txn<'_>, at: At, volume: VolumeId) -> Result<Outcome, StoreError> {
    if !exists(txn, &keys::volume(volume))? {
        return Ok(refused(
            "that directory is not a volume: `okapifs volume create --encrypt` creates one",
        ));
    }
    if encryption(txn, volume)?.is_some() {
        return Ok(Outcome::Done);
    }
    if !is_empty(txn, volume)? {
        return Ok(refused(
            "the volume or its history has files: make a new one with `okapifs volume create --encrypt`, and move them there",
        ));
    }
    begin(txn, at, volume, Sealing::Contents)
}

pub(super) fn new_key(txn: &mut Txn<'_>, at: At, volume: VolumeId) -> Result<Outcome, StoreError> {
    let Some(was) = encryption(txn, volume)? else {
        return Ok(refused(
            "that directory is not an encrypted volume: `okapifs volume list` shows them",
        ));
    };
    let old_stripes = usage::of(txn, volume)?.stripes;
    txn.put(&keys::encryption(volume), &Encryption { newest: at.op, old_stripes, ..was });
    Ok(Outcome::Done)
}

/// Refuses a stripe that is not encrypted as its volume requires. The writer then queries the
/// volume again and rewrites the data. Old keys are accepted, because otherwise data would be lost
/// if keys were rotated faster than stripes are committed.
pub(super) fn check_stripe(read: &dyn Read, volume: VolumeId, codec: Codec) -> Result<(), Fail> {
    match (encryption(read, volume)?, codec.seal()) {
        (None, None) => Ok(()),
        (Some(is), Some(seal)) if seal.key.volume == volume && seal.key.birth <= is.newest => {
            Ok(())
        }
        _ => Err(Errno::Stale.into()),
    }
}

/// Updates the count of stripes with old keys when a stripe is created (1) or dies (-1).
pub(super) fn count_stripe(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    codec: Codec,
    by: i64,
) -> Result<(), StoreError> {
    if let Some(seal) = codec.seal()
        && let Some(was) = encryption(txn, volume)?.filter(|is| is.newest != seal.key.birth)
    {
        let old_stripes = was.old_stripes.saturating_add_signed(by);
        txn.put(&keys::encryption(volume), &Encryption { old_stripes, ..was });
    }
    Ok(())
}

/// Refuses a new name that does not match its directory's form of names, encrypted or plain.
pub(super) fn check_name(read: &dyn Read, dir: Ino, name: &[u8]) -> Result<(), Fail> {
    match seals_names_in(read, dir)? {
        true if !sealed::is_name(name) => Err(Errno::Stale.into()),
        false if name.len() > limits::NAME_MAX => Err(Errno::NameTooLong.into()),
        _ => Ok(()),
    }
}

/// Returns true if the operation has a plaintext name for a directory whose names are encrypted.
pub(crate) fn has_plaintext_name(read: &dyn Read, op: &Op) -> Result<bool, StoreError> {
    let mut names = op.names();
    for deferred in op.deferred_ops() {
        names.extend(deferred.names().filter_map(|name| Some((deferred.parent()?, name))));
    }
    names.retain(|(_, name)| !sealed::is_name(name));
    names.dedup_by_key(|(dir, _)| *dir);
    for (dir, _) in names {
        if seals_names_in(read, dir)? {
            return Ok(true);
        }
    }
    Ok(false)
}

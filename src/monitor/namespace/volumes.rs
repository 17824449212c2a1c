//! Volumes: directories with their own storage policy.
//!
//! Every inode stores its volume, which it inherits from its directory at creation, so finding the
//! policy needs no walk up the tree. This is why only an empty directory can become a volume, and
//! why files cannot be moved between volumes but must be copied (`EXDEV`). A volume's own directory
//! counts as part of it, and the volume exists as long as any of its inodes does. Removing the
//! directory therefore removes the volume once its last open file is closed (see [`usage`]).

use super::command::Outcome;
use super::encryption;
use super::history;
use super::inodes::{At, touch};
use super::keys;
use super::protection;
use super::records::{History, Server, Volume};
use super::txn::{Txn, get, scan};
use super::usage;
use crate::store::StoreError;
use okapifs_protocol::types::{
    Ino, Sealing, StorageClass, Timestamp, VolumeChanges, VolumeId, VolumePolicy,
};
use okapifs_protocol::wire::retention::Weakening;

/// Turns an empty directory into a volume. It inherits the policy (except quotas), history and
/// encryption of the enclosing volume, with `changes` applied.
pub(super) fn create(
    txn: &mut Txn<'_>,
    at: At,
    directory: Ino,
    changes: &VolumeChanges,
    sealing: Option<Sealing>,
) -> Result<Outcome, StoreError> {
    let refused = |why: &str| Ok(Outcome::Refused(why.to_owned()));
    let found = get(txn, &keys::inode(directory))?;
    let Some(mut inode) = found.filter(|inode| inode.is_directory() && inode.nlink > 0) else {
        return refused("that is not a directory of this cluster: name one on a mount of it");
    };
    let (id, around) = (VolumeId::of(directory), inode.volume);
    if around == id {
        return refused("that directory is a volume already: `okapifs volume set` changes it");
    }
    if inode.size > 0 {
        return refused(
            "only an empty directory can be made a volume: create a new one, and move the files into it",
        );
    }
    let inherited = get(txn, &keys::volume(around))?
        .ok_or_else(|| StoreError(format!("inode {directory} belongs to no volume")))?;
    if let Some(why) = unmet(txn, changes)? {
        return Ok(Outcome::Refused(why));
    }
    let unlimited = VolumePolicy { bytes_max: None, files_max: None, ..inherited.policy };
    let policy = match unlimited.changed(changes) {
        Ok(policy) => policy,
        Err(why) => return Ok(Outcome::Refused(why)),
    };
    // Its path would be encrypted, so it could not be shown.
    if encryption::seals_names(txn, around)? {
        return refused(
            "a volume with encrypted names cannot contain other volumes: create this one outside it",
        );
    }
    if let Some(sealing) = sealing.or(encryption::encryption(txn, around)?.map(|is| is.sealing))
        && let refused @ Outcome::Refused(_) = encryption::begin(txn, at, id, sealing)?
    {
        return Ok(refused);
    }
    // The quota needs no grace period, because nothing has been written to the volume yet.
    let limited = Timestamp::default();
    txn.put(&keys::volume(id), &Volume { policy, limited, birth: at.op });
    if let Some(history) = get(txn, &keys::history(around))? {
        txn.put(&keys::history(id), &History { birth: at.op, ..history });
    }
    // Snapshots of the enclosing volume must keep showing the directory as it was.
    history::keep_inodes(txn, at, [directory])?;
    inode.volume = id;
    touch(&mut inode, at);
    txn.put(&keys::inode(directory), &inode);
    usage::change(txn, around, |usage| usage.inodes = usage.inodes.saturating_sub(1))?;
    usage::change(txn, id, |usage| usage.inodes += 1)?;
    Ok(Outcome::Done)
}

/// Returns an explanation if no server has the requested class.
fn unmet(txn: &Txn<'_>, changes: &VolumeChanges) -> Result<Option<String>, StoreError> {
    let Some(class) = changes.class else { return Ok(None) };
    for found in scan(txn, &keys::all::<Server>()) {
        if class.takes(found?.1.class) {
            return Ok(None);
        }
    }
    Ok(match class {
        StorageClass::NONE => None,
        StorageClass::LENT => {
            Some("no computer lends space yet: run `okapifs lend SIZE` on some first".to_owned())
        }
        _ => Some(format!(
            "no server is of class {class}: `okapifs server class SERVER {class}` makes it one"
        )),
    })
}

/// Changes a volume's policy. New data follows it immediately, and existing data is converted
/// gradually ([`compaction`]).
///
/// [`compaction`]: super::query::find_compaction
pub(super) fn set(
    txn: &mut Txn<'_>,
    at: At,
    directory: Ino,
    changes: &VolumeChanges,
) -> Result<Outcome, StoreError> {
    let key = keys::volume(VolumeId::of(directory));
    let Some(Volume { policy, limited, .. }) = get(txn, &key)? else {
        return Ok(Outcome::Refused(
            "that directory is not a volume: `okapifs volume list` shows them, `okapifs volume create` creates one"
                .to_owned(),
        ));
    };
    if let Some(why) = unmet(txn, changes)? {
        return Ok(Outcome::Refused(why));
    }
    let volume = VolumeId::of(directory);
    let mut changed = match policy.changed(changes) {
        Ok(changed) => changed,
        Err(why) => return Ok(Outcome::Refused(why)),
    };
    if let Some(why) = protection::refuses_class(txn, volume, (policy.class, changed.class))? {
        return Ok(Outcome::Refused(why));
    }
    match changes.parity {
        Some(parity) if parity >= policy.width.parity => {
            protection::cancel(txn, at, volume, Weakening::Parity(parity))?;
        }
        Some(parity) if protection::defer(txn, at, volume, Weakening::Parity(parity))? => {
            // A policy that is valid with less parity is also valid with more.
            let rest = VolumeChanges { parity: None, ..*changes };
            changed = policy.changed(&rest).map_err(StoreError)?;
        }
        _ => {}
    }
    let limited = if policy.bytes_max.is_none() { at.time } else { limited };
    txn.put(&key, &Volume { policy: changed, limited, birth: at.op });
    Ok(Outcome::Done)
}

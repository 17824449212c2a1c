//! Preserves the old versions of records that snapshots show.
//!
//! A snapshot is a position in the log. Every record stores its `birth`, the action that wrote it.
//! A snapshot shows the records that were born by then, so creating one costs nothing. Afterwards,
//! a record that is changed or removed is kept if the latest snapshot of its volume shows it:
//!
//! ```text
//! op 5    a block is written          P/f/0 (birth 5)
//! op 9    a snapshot                  N/vol/9
//! op 12   it is overwritten           P/f/0 (birth 12)   H/P/f/0/5 (died 12)   L/vol/12/P/f/0/5
//! later   the snapshot is deleted     a sweep from L/vol/9 on frees what it alone has kept
//! ```
//!
//! [`keep`] preserves names, inodes and extended attributes by comparing an operation's changes
//! with the previous state. Extents are preserved by the code that cuts them ([`keep_extent`]),
//! because stripes count their references. A file that loses its last name is not taken apart while
//! a snapshot shows it: its inode is retired, and its extents and attributes stay in place
//! ([`shelving`](super::shelving)). Kept data counts against no quota, and is accounted under
//! [`VolumeId::snapshot_view`].
//!
//! [`snapshot_view`](super::snapshot_view) reads the state as a snapshot shows it.
//! [`retention`](super::retention) decides when snapshots are created and deleted, and
//! [`sweep`](super::sweep) frees the records that they kept.

use std::collections::{BTreeMap, btree_map};

use super::inodes::At;
use super::keys::{self, Keyed};
use super::level::follows;
use super::records::{Dead, Entry, Inode, Old, Piece, Record, Snapshot, Xattr};
use super::snapshots::{latest, standing};
use super::txn::{Txn, exists, get, last, parse, scan};
use super::usage;
use crate::migrations::Rule;
use crate::store::{Batch, Read, Slice, StoreError, prefix_end};
use okapifs_protocol::types::{Extent, Ino, OpSeq, VolumeId};

/// Maximum number of kept records that the removal of a volume examines.
const LOOK: usize = 512;

/// Returns true if any snapshot exists, including a deleted one that is not fully swept. Otherwise
/// no record is kept.
pub(crate) fn is_any(read: &dyn Read) -> Result<bool, StoreError> {
    Ok(last(read, &keys::all::<Snapshot>())?.is_some())
}

/// The snapshots of a volume in order, for finding between which two a record was born.
pub(super) struct Ages(Vec<OpSeq>);

impl Ages {
    /// Returns the number of snapshots that were created before `birth`.
    pub(super) fn age(&self, birth: OpSeq) -> usize {
        self.0.partition_point(|snapshot| *snapshot < birth)
    }
}

pub(super) fn ages(read: &dyn Read, volume: VolumeId) -> Result<Ages, StoreError> {
    let ops = standing(read, volume).map(|found| found.map(|(op, _)| op));
    ops.collect::<Result<_, _>>().map(Ages)
}

/// Deletes the snapshots of a volume that is removed. Returns false if the volume must stay: it is
/// protected, has a named snapshot, or a removed file could be restored from its history.
pub(super) fn end(txn: &mut Txn<'_>, volume: VolumeId) -> Result<bool, StoreError> {
    let known: Vec<((VolumeId, OpSeq), Snapshot)> =
        scan(txn, &keys::snapshots(volume)).collect::<Result<_, _>>()?;
    if exists(txn, &keys::protection(volume))? {
        return Ok(false);
    }
    if known.is_empty() {
        return Ok(true);
    }
    let is_asked_for = |snapshot: &Snapshot| !snapshot.deleted && snapshot.is_named();
    if known.iter().any(|(_, snapshot)| is_asked_for(snapshot)) || keeps_files(txn, volume)? {
        return Ok(false);
    }
    for ((_, op), snapshot) in known {
        txn.put(&keys::snapshot(volume, op), &Snapshot { deleted: true, ..snapshot });
    }
    Ok(true)
}

/// Returns true if anything other than directories is kept for a volume, or if there are too many
/// kept records to examine.
fn keeps_files(read: &dyn Read, volume: VolumeId) -> Result<bool, StoreError> {
    let mut oldest = OpSeq(0);
    if follows(read, Rule::SeparateSnapshots)? {
        // Records that only deleted or temporary snapshots show cannot be restored, and a part
        // never keeps its volume.
        let is_ignored = |(_, it): &(OpSeq, Snapshot)| it.is_temporary() || it.part_of().is_some();
        let first = standing(read, volume).find(|found| !found.as_ref().is_ok_and(is_ignored));
        let Some((op, _)) = first.transpose()? else { return Ok(false) };
        oldest = op;
    }
    let all = keys::deads(volume, oldest, OpSeq(u64::MAX));
    for (looked, found) in scan(read, &all).enumerate() {
        let ((_, _, key, birth), _) = found?;
        if looked == LOOK {
            return Ok(true);
        }
        if key.starts_with(Inode::TAG.as_bytes())
            && let Some(old) = get(read, &keys::old(&key, birth))?
            && !Inode::from_bytes(&old.value)?.is_directory()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if a snapshot of the volume shows a current record with this birth.
pub(super) fn shows(read: &dyn Read, volume: VolumeId, birth: OpSeq) -> Result<bool, StoreError> {
    let latest = latest(read, volume)?;
    Ok(latest.is_some_and(|(latest, _)| birth <= latest))
}

/// A record that is about to be changed or removed.
struct Dying {
    key: Slice,
    value: Slice,
    birth: OpSeq,
    /// The volumes in which the record is visible.
    volumes: Vec<VolumeId>,
    /// The bytes of file content that it refers to.
    bytes: u64,
}

/// Keeps the old versions of dying records, for each volume that has a snapshot that shows them.
fn retire(
    txn: &mut Txn<'_>,
    at: At,
    records: impl IntoIterator<Item = Dying>,
) -> Result<(), StoreError> {
    // Cache the latest snapshots, because there are many records but few volumes.
    let mut latests = BTreeMap::new();
    for Dying { key, value, birth, volumes, bytes } in records {
        let mut holders = 0;
        for volume in volumes {
            let latest = match latests.entry(volume) {
                btree_map::Entry::Occupied(known) => *known.get(),
                btree_map::Entry::Vacant(new) => {
                    *new.insert(latest(txn, volume)?.map(|(op, _)| op))
                }
            };
            if Some(birth) <= latest {
                txn.put(&keys::dead(volume, at.op, &key, birth), &Dead { bytes });
                holders += 1;
            }
        }
        if holders > 0 {
            txn.put(&keys::old(&key, birth), &Old { died: at.op, holders, value: value.to_vec() });
        }
    }
    Ok(())
}

/// Returns the changes that preserve the names, inodes and extended attributes that an operation
/// changed or removed. `before` is the state without the operation.
pub(super) fn keep(before: &dyn Read, at: At, changes: &Batch) -> Result<Batch, StoreError> {
    let mut kept = Txn::new(before);
    if is_any(before)? {
        retire(&mut kept, at, seen_of(before, changes.keys().cloned())?)?;
    }
    Ok(kept.into_changes())
}

/// Returns the records under these keys that exist and are of a type that snapshots preserve.
fn seen_of(read: &dyn Read, keys: impl Iterator<Item = Slice>) -> Result<Vec<Dying>, StoreError> {
    keys.filter_map(|key| seen(read, key).transpose()).collect()
}

fn seen(read: &dyn Read, key: Slice) -> Result<Option<Dying>, StoreError> {
    let [is_entry, is_inode, is_xattr] =
        [Entry::TAG, Inode::TAG, Xattr::TAG].map(|tag| key.starts_with(tag.as_bytes()));
    if !is_entry && !is_inode && !is_xattr {
        return Ok(None);
    }
    let Some(value) = read.get(&key)? else { return Ok(None) };
    let pair = (key, value);
    let (birth, volumes) = if is_entry {
        let ((parent, ..), entry) = parse::<Entry>(&pair)?;
        let Some(directory) = get(read, &keys::inode(parent))? else { return Ok(None) };
        // The entries of a volume's directory are visible only in that volume.
        (entry.birth, vec![directory.volume])
    } else if is_xattr {
        let ((ino, _), xattr) = parse::<Xattr>(&pair)?;
        let Some(inode) = get(read, &keys::inode(ino))? else { return Ok(None) };
        (xattr.birth, volumes_of(read, ino, &inode)?)
    } else {
        let (ino, inode) = parse::<Inode>(&pair)?;
        if inode.nlink == 0 {
            return Ok(None);
        }
        (inode.birth, volumes_of(read, ino, &inode)?)
    };
    let (key, value) = pair;
    Ok(Some(Dying { key, value, birth, volumes, bytes: 0 }))
}

/// Returns the volumes in which an inode is visible. A volume's directory is also visible in the
/// enclosing volume.
fn volumes_of(read: &dyn Read, ino: Ino, inode: &Inode) -> Result<Vec<VolumeId>, StoreError> {
    let mut volumes = vec![inode.volume];
    if inode.volume.directory() == ino && ino != Ino::ROOT {
        volumes.extend(get(read, &keys::inode(inode.parent))?.map(|around| around.volume));
    }
    Ok(volumes)
}

/// Preserves inodes immediately, before they change. How much is freed when an inode loses its last
/// name depends on whether it [is kept](is_kept).
pub(super) fn keep_inodes(
    txn: &mut Txn<'_>,
    at: At,
    inos: impl IntoIterator<Item = Ino>,
) -> Result<(), StoreError> {
    if !is_any(txn)? {
        return Ok(());
    }
    let inodes = seen_of(txn, inos.into_iter().map(|ino| keys::inode(ino).stored()))?;
    retire(txn, at, inodes)
}

/// Keeps an extent that a snapshot shows. The data that it refers to stays.
pub(super) fn keep_extent(
    txn: &mut Txn<'_>,
    at: At,
    (ino, volume): (Ino, VolumeId),
    extent: Extent,
) -> Result<(), StoreError> {
    let (key, value) = (keys::piece(ino, extent.offset).stored(), Piece::from(extent).to_bytes());
    let bytes = u64::from(extent.length);
    retire(txn, at, [Dying { key, value, birth: extent.birth, volumes: vec![volume], bytes }])?;
    usage::change(txn, volume.past(), |usage| usage.bytes += bytes)
}

/// Returns true if a snapshot shows this unlinked inode.
pub(super) fn is_kept(read: &dyn Read, ino: Ino) -> Result<bool, StoreError> {
    let key = keys::inode(ino);
    let olds = keys::olds(key.bytes(), &prefix_end(key.bytes()));
    Ok(is_any(read)? && read.any(&olds.from, &olds.to)?)
}

/// Returns the kept extents of a file that begin in `from..to`, in ascending order. Several
/// versions with different births may begin at the same offset.
pub(super) fn kept_extents<'a>(
    read: &'a dyn Read,
    ino: Ino,
    from: u64,
    to: u64,
) -> impl Iterator<Item = Result<Extent, StoreError>> + use<'a> {
    let span = keys::pieces(ino, from, to);
    scan(read, &keys::olds(&span.from, &span.to)).filter_map(|found| {
        let extent = found.and_then(|((key, _), old)| extent_of(&key, &old));
        extent.map(|found| found.map(|(_, extent)| extent)).transpose()
    })
}

/// Returns true if exactly this extent of a file is kept.
pub(super) fn keeps(read: &dyn Read, ino: Ino, extent: &Extent) -> Result<bool, StoreError> {
    let key = keys::piece(ino, extent.offset);
    let Some(old) = get(read, &keys::old(key.bytes(), extent.birth))? else { return Ok(false) };
    Ok(Piece::from_bytes(&old.value)? == Piece::from(*extent))
}

/// Points a kept extent at the new location of its data. The same snapshots still show it.
pub(super) fn move_extent(txn: &mut Txn<'_>, ino: Ino, to: Extent) -> Result<(), StoreError> {
    let key = keys::old(keys::piece(ino, to.offset).bytes(), to.birth);
    if let Some(old) = get(txn, &key)? {
        txn.put(&key, &Old { value: Piece::from(to).to_bytes().to_vec(), ..old });
    }
    Ok(())
}

/// Decodes a kept record as an extent, if it is one.
pub(super) fn extent_of(key: &Slice, old: &Old) -> Result<Option<(Ino, Extent)>, StoreError> {
    if !key.starts_with(Piece::TAG.as_bytes()) {
        return Ok(None);
    }
    let ((ino, offset), piece) = parse::<Piece>(&(key.clone(), Slice::new(&old.value)))?;
    Ok(Some((ino, piece.extent(offset))))
}

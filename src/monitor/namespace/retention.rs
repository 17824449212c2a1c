//! Decides when snapshots are created, and when they may be deleted.
//!
//! Administrators create and delete named snapshots. A volume with a history gets automatic ones
//! before it changes, and [`thinning`] decides which of those are kept. The two
//! kinds ignore each other: a named snapshot never stands in for an automatic one, because it may
//! be deleted a moment later.

use std::collections::{BTreeMap, BTreeSet};

use super::command::Outcome;
use super::inodes::At;
use super::level::follows;
use super::records::{History, Protection, Snapshot};
use super::running_time::Clocks;
use super::snapshots::{self, name_of, named, standing};
use super::txn::{Txn, exists, get, last, scan};
use super::{keys, mirrors, parts, protection, query, thinning};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, OpSeq, VolumeId, limits};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::SnapshotId;
use okapifs_protocol::wire::retention::{Weakening, time_left};

/// Maximum number of named snapshots per volume.
const SNAPSHOTS_MAX: usize = 1_000;

/// Automatic snapshots are at least this many seconds apart.
const MARK_EVERY_S: u64 = 10;

/// Makes a snapshot of the volume with that directory.
pub(super) fn create(
    txn: &mut Txn<'_>,
    at: At,
    directory: Ino,
    name: &str,
) -> Result<Outcome, StoreError> {
    let volume = VolumeId::of(directory);
    if !exists(txn, &keys::volume(volume))? {
        return Ok(Outcome::Refused(
            "that directory is not a volume, and only whole volumes have snapshots: `okapifs volume list` shows them"
                .to_owned(),
        ));
    }
    if let Some(why) = bad_name(name) {
        return Ok(Outcome::Refused(why.to_owned()));
    }
    if named(txn, volume, name)?.is_some() {
        return Ok(Outcome::Refused(format!(
            "there is a snapshot {name} already: take another name"
        )));
    }
    let is_apart = follows(txn, Rule::SeparateSnapshots)?;
    let counts = |found: &Result<(_, Snapshot), StoreError>| {
        !is_apart || found.as_ref().is_ok_and(|(_, one)| !one.deleted && one.is_named())
    };
    if scan(txn, &keys::snapshots(volume)).filter(counts).count() >= SNAPSHOTS_MAX {
        return Ok(Outcome::Refused(format!(
            "that volume has {SNAPSHOTS_MAX} snapshots, and may have no more: delete some first"
        )));
    }
    let op = if is_apart { snapshots::before(at) } else { at.op };
    snapshots::insert(txn, at, SnapshotId { volume, op }, name.to_owned())?;
    Ok(Outcome::Done)
}

/// Like [`create`], and the snapshot also covers the volumes below.
pub(super) fn create_nested(
    txn: &mut Txn<'_>,
    at: At,
    directory: Ino,
    name: &str,
) -> Result<Outcome, StoreError> {
    let volumes = query::volumes_under(txn, directory)?;
    if let Some(refused) = parts::too_many(&volumes) {
        return Ok(refused);
    }
    let created = create(txn, at, directory, name)?;
    if created == Outcome::Done {
        parts::add(txn, at, VolumeId::of(directory), &volumes)?;
    }
    Ok(created)
}

/// Sets for how many days a volume has a history; 0 is none. This also dismisses the warning that
/// history was dropped early.
pub(super) fn set(
    txn: &mut Txn<'_>,
    at: At,
    directory: Ino,
    days: u32,
) -> Result<Outcome, StoreError> {
    let volume = VolumeId::of(directory);
    if !exists(txn, &keys::volume(volume))? {
        return Ok(Outcome::Refused(
            "that directory is not a volume: `okapifs volume list` shows them".to_owned(),
        ));
    }
    if days > 0 {
        protection::cancel(txn, at, volume, Weakening::HistoryOff)?;
        txn.put(&keys::history(volume), &History { days, birth: at.op });
    } else if !exists(txn, &keys::history(volume))?
        || !protection::defer(txn, at, volume, Weakening::HistoryOff)?
    {
        txn.delete(&keys::history(volume));
    }
    if exists(txn, &keys::early_drop(volume))? {
        txn.delete(&keys::early_drop(volume));
    }
    Ok(Outcome::Done)
}

/// Returns true if the operation changes anything that snapshots show, and some volume gets
/// automatic snapshots.
pub(super) fn may_mark(read: &dyn Read, op: &Op) -> Result<bool, StoreError> {
    Ok(op.properties().is_history
        && (last(read, &keys::all::<History>())?.is_some()
            || last(read, &keys::all::<Protection>())?.is_some()))
}

/// Snapshots the state before a change, if the inode is in a volume with a history and the latest
/// snapshot is old enough. So there is a snapshot from just before an accident, and an idle volume
/// costs nothing.
pub(super) fn mark(
    txn: &mut Txn<'_>,
    at: At,
    inos: impl Iterator<Item = Ino>,
) -> Result<(), StoreError> {
    let mut volumes = BTreeSet::new();
    for ino in inos {
        volumes.extend(get(txn, &keys::inode(ino))?.map(|inode| inode.volume.present()));
    }
    volumes.into_iter().try_for_each(|volume| mark_volume(txn, at, volume))
}

fn mark_volume(txn: &mut Txn<'_>, at: At, volume: VolumeId) -> Result<(), StoreError> {
    if protection::make_snapshot_if_due(txn, at, volume)? || !exists(txn, &keys::history(volume))? {
        return Ok(());
    }
    let latest = match follows(txn, Rule::SeparateSnapshots)? {
        true => snapshots::latest_automatic(txn, volume)?,
        false => snapshots::latest(txn, volume)?,
    };
    // The latest snapshot may also be dated in the future, by another leader's clock.
    if latest.is_some_and(|(_, one)| at.time.seconds.abs_diff(one.time.seconds) < MARK_EVERY_S) {
        return Ok(());
    }
    let (op, name) = (snapshots::before(at), name_of(at.time));
    // Without `Rule::SeparateSnapshots`, that state may have a named snapshot.
    if !exists(txn, &keys::snapshot(volume, op))? && named(txn, volume, &name)?.is_none() {
        snapshots::insert(txn, at, SnapshotId { volume, op }, name)?;
    }
    Ok(())
}

/// Returns why a snapshot name is invalid. Snapshot names become directory names, and names that
/// begin with a digit are reserved for automatic snapshots.
fn bad_name(name: &str) -> Option<&'static str> {
    let is_plain = |c: char| !c.is_control() && c != '/';
    if name.len() > limits::NAME_MAX || !name.chars().all(is_plain) {
        return Some("a snapshot's name is a file name: at most 255 bytes, without a slash");
    }
    (!name.starts_with(char::is_alphabetic)).then_some("a snapshot's name begins with a letter")
}

/// Deletes a snapshot. Sweeps later free the records that only it kept.
pub(super) fn delete(txn: &mut Txn<'_>, directory: Ino, name: &str) -> Result<Outcome, StoreError> {
    let volume = VolumeId::of(directory);
    let Some((op, snapshot)) = named(txn, volume, name)? else {
        return Ok(Outcome::Refused(format!(
            "that volume has no snapshot {name}: `okapifs snapshot list` shows them"
        )));
    };
    if let Some(left_s) = get(txn, &keys::protection(volume))?.and_then(|one| one.seconds_left(op))
    {
        return Ok(Outcome::Refused(format!(
            "snapshot {name} is protected for another {}: wait until then, or see `okapifs volume unprotect --help`",
            time_left(left_s)
        )));
    }
    if snapshot.is_named() {
        parts::delete(txn, SnapshotId { volume, op })?;
    }
    txn.put(&keys::snapshot(volume, op), &Snapshot { deleted: true, ..snapshot });
    Ok(Outcome::Done)
}

/// Returns how many days of history a volume keeps; 0 is none.
pub(crate) fn days(read: &dyn Read, volume: VolumeId) -> Result<u32, StoreError> {
    Ok(get(read, &keys::history(volume))?.map_or(0, |history| history.days))
}

/// Returns the time of a volume's oldest automatic snapshot, in seconds since 1970.
pub(crate) fn history_since(read: &dyn Read, volume: VolumeId) -> Result<Option<i64>, StoreError> {
    for found in standing(read, volume) {
        let (_, snapshot) = found?;
        if snapshot.is_automatic() {
            return Ok(Some(snapshot.time.seconds));
        }
    }
    Ok(None)
}

/// Returns the automatic and temporary snapshots that need not be kept any longer, by volume and
/// name.
pub(crate) fn superfluous(
    read: &dyn Read,
    clocks: &Clocks,
    is_read: impl Fn(SnapshotId) -> bool,
) -> Result<Vec<(VolumeId, String)>, StoreError> {
    let mut automatic: BTreeMap<VolumeId, Vec<(OpSeq, Snapshot)>> = BTreeMap::new();
    for found in scan(read, &keys::all::<Snapshot>()) {
        let ((volume, op), snapshot) = found?;
        if !snapshot.deleted && snapshot.is_automatic() {
            automatic.entry(volume).or_default().push((op, snapshot));
        }
    }
    let mut all = mirrors::unused(read, clocks.dates, &is_read)?;
    for (volume, snapshots) in automatic {
        let made: Vec<i64> = snapshots.iter().map(|(_, one)| one.time.seconds).collect();
        let (days, is_protected) = (days(read, volume)?, protection::of_snapshots(read, volume)?);
        let old = match days {
            0 => Vec::from_iter(0..made.len()),
            days => {
                let run_s = |index: usize| clocks.running.since(snapshots[index].0);
                thinning::superfluous(&made, (clocks.dates, run_s), days)
            }
        };
        for (op, snapshot) in old.into_iter().map(|index| &snapshots[index]) {
            if !is_protected(*op) && (days == 0 || !is_read(SnapshotId { volume, op: *op })) {
                all.push((volume, snapshot.name.clone()));
            }
        }
    }
    Ok(all)
}

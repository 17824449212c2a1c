//! The table of snapshots: finds a volume's snapshots, and adds new ones.
//!
//! A snapshot is the state after an action. An automatic one shows the state just before the
//! action that makes it, and a named one does too. Each action thus has a key of
//! its own, and no snapshot can take the place of another.

use super::gates;
use super::inodes::At;
use super::keys;
use super::records::Snapshot;
use super::txn::{Txn, get, last, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{OpSeq, Timestamp, VolumeId};
use okapifs_protocol::wire::mirrors::TEMPORARY;
use okapifs_protocol::wire::queries::{PART, SnapshotId};

impl Snapshot {
    /// Returns true if it belongs to the history.
    pub(super) fn is_automatic(&self) -> bool {
        self.name.starts_with(|c: char| c.is_ascii_digit())
    }

    /// Returns true if `okapifs diff` or `okapifs mirror` made it.
    pub(super) fn is_temporary(&self) -> bool {
        self.name.starts_with(TEMPORARY)
    }

    /// Returns true if an administrator made it. Its name then begins with a letter.
    pub(super) fn is_named(&self) -> bool {
        self.is_permanent() && self.part_of().is_none()
    }

    /// Returns true for a named snapshot and its parts, which never expire or give way.
    pub(super) fn is_permanent(&self) -> bool {
        !self.is_automatic() && !self.is_temporary()
    }

    /// If it is a [part](PART), returns the volume of its named snapshot.
    pub(super) fn part_of(&self) -> Option<VolumeId> {
        self.name.strip_prefix(PART)?.parse().ok().map(VolumeId)
    }
}

/// Maximum number of volumes that one command takes snapshots of.
pub(super) const VOLUMES_MAX: usize = 500;

/// Returns the state just before an action.
pub(super) fn before(at: At) -> OpSeq {
    OpSeq(at.op.0 - 1)
}

/// Adds a snapshot of the state `op`.
pub(super) fn insert(
    txn: &mut Txn<'_>,
    at: At,
    SnapshotId { volume, op }: SnapshotId,
    name: String,
) -> Result<(), StoreError> {
    let snapshot = Snapshot { name, time: at.time, deleted: false, swept: Vec::new() };
    txn.put(&keys::snapshot(volume, op), &snapshot);
    gates::guard_snapshot(txn, at, volume, op)
}

/// Makes an automatic snapshot whatever the clock says. If its name is taken, it gets the name of
/// the next free second.
pub(super) fn create_automatic(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
) -> Result<OpSeq, StoreError> {
    let mut time = at.time;
    while named(txn, volume, &name_of(time))?.is_some() {
        time.seconds += 1;
    }
    insert(txn, at, SnapshotId { volume, op: before(at) }, name_of(time))?;
    Ok(before(at))
}

/// Returns the name of an automatic snapshot, such as `2026-12-21_09.42.10Z`.
pub(super) fn name_of(time: Timestamp) -> String {
    let time = Timestamp { nanos: 0, ..time }.to_string();
    time.replace(' ', "_").replace(':', ".").replace("_UTC", "Z")
}

/// Returns the snapshots of a volume that were not deleted, oldest first.
pub(super) fn standing(
    read: &dyn Read,
    volume: VolumeId,
) -> impl DoubleEndedIterator<Item = Result<(OpSeq, Snapshot), StoreError>> {
    let found = scan(read, &keys::snapshots(volume));
    found
        .map(|found| found.map(|((_, op), snapshot)| (op, snapshot)))
        .filter(|found| found.as_ref().map_or(true, |(_, snapshot)| !snapshot.deleted))
}

/// Returns the latest snapshot of a volume that was not deleted.
pub(super) fn latest(
    read: &dyn Read,
    volume: VolumeId,
) -> Result<Option<(OpSeq, Snapshot)>, StoreError> {
    let latest = last(read, &keys::snapshots(volume))?.map(|((_, op), snapshot)| (op, snapshot));
    match latest {
        Some((_, Snapshot { deleted: true, .. })) => standing(read, volume).next_back().transpose(),
        latest => Ok(latest),
    }
}

/// Returns true if that snapshot exists and was not deleted.
pub(super) fn stands(
    read: &dyn Read,
    SnapshotId { volume, op }: SnapshotId,
) -> Result<bool, StoreError> {
    Ok(get(read, &keys::snapshot(volume, op))?.is_some_and(|snapshot| !snapshot.deleted))
}

pub(super) fn named(
    read: &dyn Read,
    volume: VolumeId,
    name: &str,
) -> Result<Option<(OpSeq, Snapshot)>, StoreError> {
    let is_it = |found: &Result<(OpSeq, Snapshot), StoreError>| {
        found.as_ref().map_or(true, |(_, it)| it.name == name && it.part_of().is_none())
    };
    standing(read, volume).find(is_it).transpose()
}

/// Returns the latest automatic snapshot of a volume that was not deleted.
pub(super) fn latest_automatic(
    read: &dyn Read,
    volume: VolumeId,
) -> Result<Option<(OpSeq, Snapshot)>, StoreError> {
    let is_it = |found: &Result<(OpSeq, Snapshot), StoreError>| {
        found.as_ref().map_or(true, |(_, snapshot)| snapshot.is_automatic())
    };
    match latest(read, volume)? {
        Some((_, named)) if !named.is_automatic() => {
            standing(read, volume).rfind(is_it).transpose()
        }
        latest => Ok(latest),
    }
}

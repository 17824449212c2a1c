//! The records of mirrors, and the temporary snapshots that `diff` and `mirror` read.
//!
//! A record keeps its mirror's base from being thinned out, and lets `status` warn of a mirror that
//! is overdue. The destination holds everything else, so a lost record costs at most one slow run.

use std::collections::BTreeSet;

use super::command::Outcome;
use super::inodes::At;
use super::records::{MirrorRecord, Snapshot};
use super::snapshots::VOLUMES_MAX;
use super::txn::{Txn, scan};
use super::{keys, query, snapshots};
use crate::store::{Read, StoreError};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{Ino, VolumeId, limits};
use okapifs_protocol::wire::mirrors::{Mirror, TEMPORARY, TEXT_BYTES_MAX, TOO_MANY_SNAPSHOTS};
use okapifs_protocol::wire::queries::SnapshotId;
use okapifs_runtime::steady::Aging;

const MIRRORS_MAX: usize = 200;
/// Maximum number of temporary snapshots per volume.
const TEMPORARY_MAX: usize = 1_000;
/// A new temporary snapshot is kept for this many seconds even if nothing uses it.
const UNUSED_S: i64 = 600;

/// Creates a temporary snapshot of a directory's volume and of each volume below it.
pub(super) fn create_snapshots(
    txn: &mut Txn<'_>,
    at: At,
    directory: Ino,
    name: &str,
) -> Result<Outcome, StoreError> {
    let refused = |why: &str| Ok(Outcome::Refused(why.to_owned()));
    if !is_temporary_name(name) {
        return refused("that is not the name of a temporary snapshot");
    }
    let volumes = query::volumes_under(txn, directory)?;
    if volumes.is_empty() {
        return refused("that directory was removed: name another one");
    }
    if volumes.len() > VOLUMES_MAX {
        return refused(&format!(
            "that directory contains more than {VOLUMES_MAX} volumes: name one of its subdirectories"
        ));
    }
    for volume in &volumes {
        let mut temporary: Vec<_> = snapshots::standing(txn, *volume).collect::<Result<_, _>>()?;
        temporary.retain(|(_, snapshot)| snapshot.is_temporary());
        if temporary.len() >= TEMPORARY_MAX || temporary.iter().any(|(_, one)| one.name == name) {
            return refused(TOO_MANY_SNAPSHOTS);
        }
    }
    for volume in volumes {
        let id = SnapshotId { volume, op: snapshots::before(at) };
        snapshots::insert(txn, at, id, name.to_owned())?;
    }
    Ok(Outcome::Done)
}

fn is_temporary_name(name: &str) -> bool {
    let is_plain = |rest: &str| rest.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    name.len() <= limits::NAME_MAX && name.strip_prefix(TEMPORARY).is_some_and(is_plain)
}

/// Adds or replaces a record. Of several disks that take turns at one path, only the latest has a
/// schedule, so that the disk in the drawer is not overdue.
pub(super) fn record(
    txn: &mut Txn<'_>,
    owner: &str,
    mirror: &Mirror,
) -> Result<Outcome, StoreError> {
    let Mirror { id, host, source, destination, bases, trouble, .. } = mirror;
    let is_printable =
        |text: &String| text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control);
    if ![host, source, destination].into_iter().chain(trouble).all(is_printable)
        || bases.len() > 2
        || !bases.iter().all(|name| is_temporary_name(name))
    {
        return Ok(Outcome::Refused(format!(
            "the paths of a mirror may have at most {TEXT_BYTES_MAX} bytes: choose shorter ones"
        )));
    }
    let mut others = all(txn)?;
    others.retain(|other| other.mirror.id != *id);
    if others.len() >= MIRRORS_MAX {
        return Ok(Outcome::Refused(format!(
            "the cluster has {MIRRORS_MAX} mirrors already: remove one with `okapifs mirror --forget ID`"
        )));
    }
    for mut other in others {
        if other.owner == owner && other.mirror.is_at(host, destination) {
            other.mirror.every_s = 0;
            txn.put(&keys::mirror(other.mirror.id), &other);
        }
    }
    txn.put(&keys::mirror(*id), &MirrorRecord { owner: owner.to_owned(), mirror: mirror.clone() });
    Ok(Outcome::Done)
}

/// Returns the records of all mirrors.
pub(crate) fn all(read: &dyn Read) -> Result<Vec<MirrorRecord>, StoreError> {
    let found = scan(read, &keys::all::<MirrorRecord>());
    found.map(|found| found.map(|(_, record)| record)).collect()
}

/// Returns true if the machine that made a mirror is no longer a member.
pub(crate) fn is_abandoned(read: &dyn Read, record: &MirrorRecord) -> Result<bool, StoreError> {
    Ok(query::member(read, Role::Client, &record.owner)?.is_some_and(|member| member.revoked))
}

/// Returns true if a temporary snapshot is so new that its reader may not have begun yet.
pub(super) fn is_new(snapshot: &Snapshot, ages: Aging) -> bool {
    ages.of(snapshot.time.seconds) < UNUSED_S
}

/// Returns the temporary snapshots that are no longer needed, by volume and name.
pub(super) fn unused(
    read: &dyn Read,
    ages: Aging,
    is_read: impl Fn(SnapshotId) -> bool,
) -> Result<Vec<(VolumeId, String)>, StoreError> {
    let bases: BTreeSet<String> =
        all(read)?.into_iter().flat_map(|record| record.mirror.bases).collect();
    let mut unused = Vec::new();
    for found in scan(read, &keys::all::<Snapshot>()) {
        let ((volume, op), snapshot) = found?;
        if snapshot.is_temporary()
            && !snapshot.deleted
            && !bases.contains(&snapshot.name)
            && !is_new(&snapshot, ages)
            && !is_read(SnapshotId { volume, op })
        {
            unused.push((volume, snapshot.name));
        }
    }
    Ok(unused)
}

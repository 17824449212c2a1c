//! Collects the permissions that guard an old version: see [`Gates`].
//!
//! Most of them can be read from the snapshot and from the present. The rest would be forgotten, so
//! a [`Guard`] record keeps them, under the key of the record that it guards:
//!
//! | written when | under the key of | holds |
//! |---|---|---|
//! | a snapshot is made | the snapshot | the directories above the volume |
//! | an inode that a snapshot shows is removed | the inode | the inode and the directories above it |
//! | a name that a snapshot shows loses a later inode | the entry | the same, of that later inode |
//!
//! The third row exists because programs save by renaming: to a user, all the inodes that have had
//! one name are versions of one file. No record is written if everything is open to all users. A
//! record is deleted with the last version that it guards.

use std::collections::HashSet;

use super::fail::Fail;
use super::inodes::{At, live};
use super::keys;
use super::level::follows;
use super::records::{Entry, Guard, Inode, Record};
use super::snapshot_view::Past;
use super::txn::{Txn, exists, get, scan};
use crate::migrations::Rule;
use crate::store::{Read, StoreError, prefix_end};
use okapifs_protocol::types::acl::ACCESS_ACL;
use okapifs_protocol::types::gates::{EXECUTE, READ, User};
use okapifs_protocol::types::{FileKind, Gate, Gates, Ino, OpSeq, VolumeId, limits};
use okapifs_protocol::wire::queries::SnapshotId;

/// A [`Guard`] that would cover more directories, or more bytes of ACLs, admits only the owner.
const GUARD_DEPTH_MAX: usize = 256;
const GUARD_ACL_BYTES_MAX: usize = 8 << 10;

/// Records the directories above a volume, which its new snapshot does not show.
pub(super) fn guard_snapshot(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    op: OpSeq,
) -> Result<(), StoreError> {
    if volume == VolumeId::ROOT || !follows(txn, Rule::Gates)? {
        return Ok(());
    }
    let Some(inode) = get(txn, &keys::inode(volume.directory()))? else { return Ok(()) };
    let guard = guard_of(txn, at, (volume.directory(), &inode), inode.parent)?;
    if !guard.above.is_empty() {
        txn.put(&keys::guard(keys::snapshot(volume, op).bytes()), &guard);
    }
    Ok(())
}

/// Records the permissions of an inode that loses a name, and with `is_last` its existence.
pub(super) fn guard_removal(
    txn: &mut Txn<'_>,
    at: At,
    (parent, name): (Ino, &[u8]),
    ino: Ino,
    is_last: bool,
) -> Result<(), StoreError> {
    if !super::history::is_any(txn)? || !follows(txn, Rule::Gates)? {
        return Ok(());
    }
    let Some(inode) = get(txn, &keys::inode(ino))? else { return Ok(()) };
    let guard = guard_of(txn, at, (ino, &inode), parent)?;
    if guard.above.is_empty() && is_open(&guard) {
        return Ok(());
    }
    let entry = keys::entry(parent, name).stored();
    for key in [entry].into_iter().chain(is_last.then(|| keys::inode(ino).stored())) {
        let place = keys::guard(&key);
        // An unrelated file with the same name must not reopen what an earlier one has closed.
        if has_old_version(txn, &key)?
            && (!is_open(&guard) || get(txn, &place)?.is_none_or(|earlier| is_open(&earlier)))
        {
            txn.put(&place, &guard);
        }
    }
    Ok(())
}

/// Returns true if a user may list every directory from `top` down to the parent of `dir`, and so
/// could find the path of `dir`.
pub(super) fn may_list_way(
    read: &dyn Read,
    user: &User,
    top: Ino,
    dir: Ino,
) -> Result<bool, StoreError> {
    for found in upwards(read, dir).skip(1) {
        let (ino, inode) = found?;
        if !gate(read, ino, &inode)?.admits(user, READ | EXECUTE) {
            return Ok(false);
        }
        if ino == top {
            break;
        }
    }
    Ok(true)
}

fn is_open(guard: &Guard) -> bool {
    guard.itself.is_open_to_all(if guard.is_directory { READ | EXECUTE } else { READ })
}

/// Deletes the guard of a snapshot that is gone, or of a record that has no old versions left.
pub(super) fn release(txn: &mut Txn<'_>, key: &[u8]) -> Result<(), StoreError> {
    let guard = keys::guard(key);
    if exists(txn, &guard)? && !has_old_version(txn, key)? {
        txn.delete(&guard);
    }
    Ok(())
}

/// Returns true if a snapshot keeps an old version of the record with this key.
pub(super) fn has_old_version(read: &dyn Read, key: &[u8]) -> Result<bool, StoreError> {
    for found in scan(read, &keys::olds(key, &prefix_end(key))) {
        if *found?.0.0 == *key {
            return Ok(true);
        }
    }
    Ok(false)
}

fn guard_of(
    read: &dyn Read,
    at: At,
    (ino, inode): (Ino, &Inode),
    parent: Ino,
) -> Result<Guard, StoreError> {
    let itself = gate(read, ino, inode)?;
    let (mut above, mut acl_bytes) = (Vec::new(), 0);
    for (depth, found) in upwards(read, parent).enumerate() {
        let (dir, inode) = found?;
        let gate = gate(read, dir, &inode)?;
        acl_bytes += gate.acl.len();
        if depth == GUARD_DEPTH_MAX || acl_bytes > GUARD_ACL_BYTES_MAX {
            above = vec![Gate { ino: dir, mode: 0o700, acl: Vec::new(), ..itself }];
            break;
        }
        above.extend((!gate.is_open_to_all(EXECUTE)).then_some(gate));
    }
    Ok(Guard { itself, is_directory: inode.is_directory(), above, birth: at.op })
}

fn gate(read: &dyn Read, ino: Ino, inode: &Inode) -> Result<Gate, StoreError> {
    let acl = match inode.xattr_names {
        0 => None,
        _ => get(read, &keys::xattr(ino, ACCESS_ACL))?,
    };
    let acl = acl.map(|xattr| xattr.value).unwrap_or_default();
    Ok(Gate { ino, uid: inode.uid, gid: inode.gid, mode: inode.mode, acl })
}

/// Yields a directory and all directories above it.
fn upwards(read: &dyn Read, dir: Ino) -> impl Iterator<Item = Result<(Ino, Inode), StoreError>> {
    let mut next = Some(dir);
    let step = move || {
        let ino = next.take()?;
        let found = get(read, &keys::inode(ino)).transpose()?;
        next = found.as_ref().ok().map(|inode| inode.parent).filter(|_| ino != Ino::ROOT);
        Some(found.map(|inode| (ino, inode)))
    };
    std::iter::from_fn(step).take(limits::COMMAND_RECORDS_MAX)
}

/// Returns the gates of an inode that a snapshot shows in the directory `dir`.
pub(super) fn of(
    read: &dyn Read,
    snapshot: SnapshotId,
    entered: Ino,
    (dir, ino): (Ino, Ino),
) -> Result<Gates, Fail> {
    let past = Past::new(read, snapshot);
    let path = old_path(&past, snapshot.volume, (dir, ino))?;
    let mut gates = Gates::default();
    // The kernel has checked these. Checking them again would lock out the users of a bind mount or
    // of a subtree mount, who never pass the directories above it.
    let mut walked = HashSet::new();
    for found in upwards(read, entered).skip(1) {
        let (dir, inode) = found?;
        walked.insert(gate(read, dir, &inode)?);
    }
    let above_volume = keys::guard(keys::snapshot(snapshot.volume, snapshot.op).bytes());
    gates.above_then.extend(get(read, &above_volume)?.into_iter().flat_map(|guard| guard.above));

    let mut since = Since { read, snapshot, visited: HashSet::new(), above: Vec::new() };
    let (mut is_inside, mut same_path) = (false, Some(snapshot.volume.directory()));
    // The caller may have come by another of the file's names.
    let is_only_path =
        path.last().is_some_and(|step| step.inode.is_directory() || step.inode.nlink == 1);
    for step in &path {
        let then = gate(&past, step.ino, &step.inode)?;
        is_inside |= step.ino == entered;
        if is_inside && is_only_path || step.ino == ino {
            walked.insert(then);
        } else {
            gates.above_then.push(then);
        }
        let latest = since.latest(step)?;
        gates.owner = latest.as_ref().map_or(step.inode.uid, |gate| gate.uid);
        since.above.append(&mut gates.itself_since);
        gates.itself_since.extend(latest);
        if step.ino != snapshot.volume.directory() {
            gates.itself_since.extend(since.successors(step, &mut same_path)?);
        }
    }
    gates.above_since = since.above;
    gates.itself_since.retain(|gate| !walked.contains(gate));
    gates.itself_since.extend(removers(read, snapshot, &path)?);
    for above in [&mut gates.above_then, &mut gates.above_since] {
        let mut seen = HashSet::new();
        above.retain(|gate| {
            !gate.is_open_to_all(EXECUTE) && !walked.contains(gate) && seen.insert(gate.clone())
        });
    }
    Ok(gates)
}

/// Returns the gate of the users who could have removed the inode at the end of a path, if it is
/// gone. A removal withdraws a file from all others, except in a named snapshot.
fn removers(
    read: &dyn Read,
    snapshot: SnapshotId,
    path: &[Step],
) -> Result<Option<Gate>, StoreError> {
    let [.., dir, last] = path else { return Ok(None) };
    let record = get(read, &keys::snapshot(snapshot.volume, snapshot.op))?;
    if record.is_some_and(|it| it.is_permanent())
        || get(read, &keys::inode(last.ino))?.is_some_and(|inode| inode.nlink > 0)
    {
        return Ok(None);
    }
    Ok(Some(gate(&Past::new(read, snapshot), dir.ino, &dir.inode)?.of_removers()))
}

/// One component of a path in a snapshot.
struct Step {
    parent: Ino,
    ino: Ino,
    inode: Inode,
}

/// Returns the path from the volume's directory down to an inode, both included.
fn old_path(past: &Past<'_>, volume: VolumeId, (dir, ino): (Ino, Ino)) -> Result<Vec<Step>, Fail> {
    let inode = live(past, ino)?;
    let parent = if inode.is_directory() { inode.parent } else { dir };
    let mut path = vec![Step { parent, ino, inode }];
    let mut above = upwards(past, parent);
    while path.last().is_some_and(|step| step.ino != volume.directory())
        && let Some((ino, inode)) = above.next().transpose()?
    {
        path.push(Step { parent: inode.parent, ino, inode });
    }
    path.reverse();
    Ok(path)
}

/// Looks up the later permissions of the components of an old path.
struct Since<'a> {
    read: &'a dyn Read,
    snapshot: SnapshotId,
    /// Present directories that are in `above` already, with all their ancestors.
    visited: HashSet<Ino>,
    above: Vec<Gate>,
}

impl Since<'_> {
    /// Returns the inode's gate as it is now or was at its removal, and notes the directories
    /// above.
    fn latest(&mut self, step: &Step) -> Result<Option<Gate>, StoreError> {
        let key = keys::inode(step.ino);
        let Some(inode) = get(self.read, &key)?.filter(|inode| inode.nlink > 0) else {
            return self.removed(&key, |_| true);
        };
        let has_stayed = inode.parent == step.parent
            || scan(self.read, &keys::link_names_in(step.ino, step.parent)).next().is_some();
        for found in upwards(self.read, if has_stayed { step.parent } else { inode.parent }) {
            let (dir, inode) = found?;
            if dir == step.ino || !self.visited.insert(dir) {
                break;
            }
            self.above.push(gate(self.read, dir, &inode)?);
        }
        gate(self.read, step.ino, &inode).map(Some)
    }

    /// Returns the gates of other inodes that have had the step's name since. `same_path` is the
    /// present directory with the path of the step's parent, and is moved down to the step.
    fn successors(
        &mut self,
        step: &Step,
        same_path: &mut Option<Ino>,
    ) -> Result<Vec<Gate>, StoreError> {
        let mut gates = Vec::new();
        // An inode knows only its first name.
        if step.inode.parent != step.parent {
            return Ok(gates);
        }
        let (read, is_directory) = (self.read, step.inode.is_directory());
        let occupant = |dir: Ino| {
            let entry = get(read, &keys::entry(dir, &step.inode.name))?;
            let is_alike = |entry: &Entry| (entry.kind == FileKind::Directory) == is_directory;
            Ok::<_, StoreError>(entry.filter(is_alike).map(|entry| entry.ino))
        };
        *same_path = same_path.map(occupant).transpose()?.flatten();
        for ino in [occupant(step.parent)?, *same_path].into_iter().flatten() {
            if ino != step.ino
                && let Some(inode) = get(read, &keys::inode(ino))?
            {
                gates.push(gate(read, ino, &inode)?);
            }
        }
        let entry = keys::entry(step.parent, &step.inode.name);
        let is_successor =
            |guard: &Guard| guard.itself.ino != step.ino && guard.is_directory == is_directory;
        gates.extend(self.removed(&entry, is_successor)?);
        Ok(gates)
    }

    /// Reads the guard that a removal after the snapshot has left under a key.
    fn removed<R: Record>(
        &mut self,
        key: &keys::Key<R>,
        applies: impl Fn(&Guard) -> bool,
    ) -> Result<Option<Gate>, StoreError> {
        let guard = get(self.read, &keys::guard(key.bytes()))?;
        Ok(guard.filter(|guard| guard.birth > self.snapshot.op && applies(guard)).map(|guard| {
            self.above.extend(guard.above);
            guard.itself
        }))
    }
}

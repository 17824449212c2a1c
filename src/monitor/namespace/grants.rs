//! Determines which grants, delegations and leases must be recalled before an operation or a query
//! can run.
//!
//! A session that holds a file's exclusive grant (`W`) may have newer data, a newer size and newer
//! times than the monitors. The holder must therefore commit everything and return the grant before
//! another session's operation changes or returns that inode, and before a query about its
//! attributes or map is answered. The service calls this module to find the inodes that a request
//! touches, and recalls those that other sessions hold. `apply` checks again, because a grant may
//! have been taken in the meantime, and then returns [`Outcome::Held`].
//!
//! A directory is delegated in the same way ([`deferred_ops`](super::deferred_ops)).
//! The delegation covers the directory's entries, and every non-directory whose only name is in it.
//! Access to such a file by inode number must recall the delegation too ([`guarded`]).
//!
//! Under shared leases, other clients cache an inode without asking again (see
//! [`leases`](crate::leases)). This module also lists the inodes whose cached state an
//! operation invalidates.
//!
//! [`Outcome::Held`]: super::command::Outcome::Held

use super::inodes;
use super::keys;
use super::level::follows;
use super::records::Grant;
use super::txn::{get, scan, take};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::acl::ACCESS_ACL;
use okapifs_protocol::types::{FileKind, Ino, OpSeq, SessionId, VolumeId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::mutations::{Op, RenameMode};
use okapifs_protocol::wire::queries::Query;

/// Returns the session that holds the exclusive grant of an inode.
pub fn holder(read: &dyn Read, ino: Ino) -> Result<Option<SessionId>, StoreError> {
    Ok(get(read, &keys::grant(ino))?.map(|grant| grant.session))
}

/// Returns the inodes in the list that another session holds, each with its holder.
pub(crate) fn held_by_others(
    read: &dyn Read,
    session: SessionId,
    inos: &[Ino],
) -> Result<Vec<(Ino, SessionId)>, StoreError> {
    let mut held = Vec::new();
    for &ino in inos {
        if let Some(holder) = holder(read, ino)?.filter(|&holder| holder != session) {
            held.push((ino, holder));
        }
    }
    Ok(held)
}

/// Returns the exclusive grants of these inodes, each with the action that issued it.
pub(crate) fn grants_of(read: &dyn Read, inos: &[Ino]) -> Result<Vec<(Ino, OpSeq)>, StoreError> {
    let grant = |ino: &Ino| Ok(get(read, &keys::grant(*ino))?.map(|grant| (*ino, grant.birth)));
    inos.iter().map(grant).filter_map(Result::transpose).collect()
}

/// Returns the exclusive grants on either the files or the directories of a volume, each with the
/// action that issued it.
///
/// # Errors
///
/// Fails if the store fails.
pub(crate) fn grants_in(
    read: &dyn Read,
    volume: VolumeId,
    kind: FileKind,
) -> Result<Vec<(Ino, OpSeq)>, StoreError> {
    grants_where(read, |_, ino| {
        let inode = get(read, &keys::inode(ino))?;
        Ok(inode.is_some_and(|inode| (inode.volume, inode.kind) == (volume, kind)))
    })
}

/// Returns the grants for which `is_meant` accepts the holder and the inode, each with the action
/// that issued it.
pub(crate) fn grants_where(
    read: &dyn Read,
    is_meant: impl Fn(SessionId, Ino) -> Result<bool, StoreError>,
) -> Result<Vec<(Ino, OpSeq)>, StoreError> {
    let mut grants = Vec::new();
    for found in scan(read, &keys::all::<Grant>()) {
        let (ino, grant) = found?;
        if is_meant(grant.session, ino)? {
            grants.push((ino, grant.birth));
        }
    }
    Ok(grants)
}

/// Returns the inodes for which these grants are still outstanding.
///
/// # Errors
///
/// Fails if the store fails.
pub(crate) fn still_held(read: &dyn Read, grants: &[(Ino, OpSeq)]) -> Result<Vec<Ino>, StoreError> {
    let mut held = Vec::new();
    for (ino, birth) in grants {
        if get(read, &keys::grant(*ino))?.is_some_and(|grant| grant.birth == *birth) {
            held.push(*ino);
        }
    }
    Ok(held)
}

/// Returns the inodes whose own content, attributes, grant or locks an operation concerns.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub fn subjects(op: &Op) -> Vec<Ino> {
    match op {
        Op::Create(create) => vec![create.ino],
        Op::Steps(_) | Op::Redo(_) => op.deferred_ops().iter().map(DeferredOp::ino).collect(),
        Op::Hold { dir } | Op::HoldAttrs { dir } | Op::ReserveInodes { dir } => vec![*dir],
        Op::TmpFile(file) => vec![file.ino],
        Op::Link { ino, .. }
        | Op::SetAttr { ino, .. }
        | Op::SetOwner { ino, .. }
        | Op::Accessed { ino, .. }
        | Op::Truncate { ino, .. }
        | Op::Punch { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. }
        | Op::Acquire { ino }
        | Op::Release { ino }
        | Op::HoldLocks { ino }
        | Op::ReturnLocks { ino, .. }
        | Op::Reclaim { ino, .. }
        | Op::SetMd5 { ino, .. } => vec![*ino],
        Op::RedoAttrs(lost) => vec![lost.set.ino],
        Op::Lock(lock) => vec![lock.request.ino],
        Op::Clone(range) | Op::CloneVersion { range, .. } => vec![range.from, range.to],
        Op::CloneAsOf { range, .. } => vec![range.to],
        Op::Commit(commit) => commit.pieces.iter().map(|piece| piece.piece.ino).collect(),
        Op::SetHeld(files) => files.iter().map(|file| file.ino).collect(),
        Op::Relocate(moves) => moves.pieces.iter().map(|moved| moved.piece.ino.present()).collect(),
        Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::Rename(_)
        | Op::Reserve(_)
        | Op::Overdraw(_)
        | Op::ReturnInodes
        | Op::LeaseInodes
        | Op::LeaseStripes { .. }
        | Op::Cancel
        | Op::CloseStripes { .. } => Vec::new(),
    }
}

/// Returns the directories whose entries an operation refers to.
pub fn directories(op: &Op) -> Vec<Ino> {
    let mut parents: Vec<Ino> = op.deferred_ops().iter().filter_map(DeferredOp::parent).collect();
    parents.dedup();
    parents.extend(op.names().into_iter().map(|(dir, _)| dir));
    parents
}

/// Returns the inodes that no other session may hold when the operation is applied.
///
/// Truncate, punch, clone and commit list none: they require the caller's own grant, and without it
/// they fail instead of waiting. A relocation changes nothing of which a holder could have a newer
/// version.
pub(crate) fn touched_by_op(read: &dyn Read, op: &Op) -> Result<Vec<Ino>, StoreError> {
    let mut touched = touched_itself(read, op)?;
    if !matches!(op, Op::Create(_)) && !op.properties().removes_name {
        return guarded(read, touched);
    }
    // The delegation of a directory begins to cover a file when its last name is left there, and
    // the author of this change keeps its lease on the file.
    for ino in removed_by_op(read, op)? {
        if let Some(inode) = get(read, &keys::inode(ino))?
            && !inode.is_directory()
            && inode.nlink == 2
            && follows(read, Rule::WideDelegations)?
        {
            let further = take(read, &keys::link_names(ino), 1)?;
            touched.extend(further.into_iter().map(|((_, parent, _), _)| parent));
            touched.push(inode.parent);
        }
    }
    Ok(touched)
}

/// Returns these inodes, plus the directories whose holders may have changed or removed them.
pub fn guarded(read: &dyn Read, mut inos: Vec<Ino>) -> Result<Vec<Ino>, StoreError> {
    for at in 0..inos.len() {
        let inode = get(read, &keys::inode(inos[at]))?;
        if let Some(inode) = inode.filter(|inode| !inode.is_directory() && inode.nlink == 1)
            && !inos.contains(&inode.parent)
        {
            inos.push(inode.parent);
        }
    }
    Ok(inos)
}

/// Like [`touched_by_op`], but without the directories that [`guarded`] adds.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
fn touched_itself(read: &dyn Read, op: &Op) -> Result<Vec<Ino>, StoreError> {
    match op {
        Op::Create(create) => Ok(vec![create.parent]),
        Op::Redo(redone) => Ok(redone.parent().into_iter().chain(left_by_deferred(op)).collect()),
        Op::RedoAttrs(lost) => Ok(vec![lost.set.ino]),
        Op::Link { ino, parent, .. } => Ok(vec![*ino, *parent]),
        Op::SetAttr { ino, .. }
        | Op::SetOwner { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. }
        | Op::Acquire { ino } => Ok(vec![*ino]),
        Op::Unlink { parent, name } | Op::Rmdir { parent, name } => named(read, &[(*parent, name)]),
        Op::Rename(rename) => {
            named(read, &[(rename.parent, &rename.name), (rename.new_parent, &rename.new_name)])
        }
        Op::Steps(_)
        | Op::Hold { .. }
        | Op::HoldAttrs { .. }
        | Op::TmpFile(_)
        | Op::Accessed { .. }
        | Op::Truncate { .. }
        | Op::Punch { .. }
        | Op::Clone(_)
        | Op::CloneAsOf { .. }
        | Op::CloneVersion { .. }
        | Op::Commit(_)
        | Op::SetHeld(_)
        | Op::Relocate(_)
        | Op::Release { .. }
        | Op::SetMd5 { .. }
        | Op::Reserve(_)
        | Op::Overdraw(_)
        | Op::ReturnInodes
        | Op::ReserveInodes { .. }
        | Op::Lock(_)
        | Op::HoldLocks { .. }
        | Op::ReturnLocks { .. }
        | Op::Reclaim { .. }
        | Op::LeaseInodes
        | Op::LeaseStripes { .. }
        | Op::Cancel
        | Op::CloseStripes { .. } => Ok(Vec::new()),
    }
}

/// Returns the inodes that no other session may hold when the query is answered.
pub(crate) fn touched_by_query(read: &dyn Read, query: &Query) -> Result<Vec<Ino>, StoreError> {
    match query {
        Query::Lookup { parent, name } => named(read, &[(*parent, name)]),
        Query::Attr { ino } | Query::Open { ino, .. } | Query::Map { ino, .. } => {
            guarded(read, vec![*ino])
        }
        Query::Gates { dir, ino, .. } => guarded(read, vec![*dir, *ino]),
        // Entries whose inodes are held are listed without attributes.
        Query::ReadDir { dir, .. } => Ok(vec![*dir]),
        // The access ACL follows the mode, which the holder of a delegation may have changed. The
        // holder of a grant may have too, but only before the file's first commit.
        Query::GetXattr { ino, name } if name == ACCESS_ACL => {
            let inode = get(read, &keys::inode(*ino))?.filter(|inode| inode.xattr_names > 0);
            let Some(inode) = inode else { return Ok(Vec::new()) };
            let mut touched = guarded(read, vec![*ino])?;
            touched.retain(|one| one != ino || inode.is_directory() || inode.size == 0);
            Ok(touched)
        }
        Query::ReadLink { .. }
        | Query::GetXattr { .. }
        | Query::ListXattr { .. }
        | Query::Lock { .. }
        | Query::Space { .. }
        | Query::Snapshots { .. }
        | Query::Freeing { .. }
        | Query::Encrypted
        | Query::Key { .. }
        | Query::Survey(_)
        | Query::Changes { .. }
        | Query::FirstName { .. }
        | Query::AsOf { .. } => Ok(Vec::new()),
    }
}

/// Returns the inodes whose cached state an operation invalidates. No other session may have a
/// shared lease on them when it is applied.
///
/// A session that commits, truncates, punches, clones or sends deferred operations holds the inode
/// exclusively, so no other session has a lease on it. No client has cached an inode that is being
/// created. A lock does not change its file. Leases do not cover the atime, because otherwise each
/// read of a popular file would recall the leases of all its readers.
///
/// Other clients may have a lease on an inode that a deferred operation removes or renames, but
/// that lease covers nothing that the operation changes. They may have the file open under the
/// lease, however, and they report that when they return it.
pub(crate) fn changed_by_op(read: &dyn Read, op: &Op) -> Result<Vec<Ino>, StoreError> {
    if let Op::Steps(_) = op {
        return Ok(left_by_deferred(op).collect());
    }
    if let Some(dir) = op.wanted_directory() {
        return Ok(vec![dir]);
    }
    let mut changed = directories(op);
    changed.extend(touched_itself(read, op)?);
    changed.extend(moved_by_op(read, op)?);
    changed.extend(removed_by_op(read, op)?);
    changed.sort_unstable();
    changed.dedup();
    Ok(changed)
}

/// Returns the inodes that lose a name through the deferred operations in `op`.
fn left_by_deferred(op: &Op) -> impl Iterator<Item = Ino> {
    op.deferred_ops().iter().filter_map(DeferredOp::left).map(|entry| entry.ino)
}

/// Returns the inodes that the operation renames if it succeeds.
pub(crate) fn moved_by_op(read: &dyn Read, op: &Op) -> Result<Vec<Ino>, StoreError> {
    let Op::Rename(rename) = op else { return Ok(Vec::new()) };
    let exchanged =
        (rename.mode == RenameMode::Exchange).then_some((rename.new_parent, &rename.new_name));
    let mut moved = Vec::new();
    for (parent, name) in std::iter::once((rename.parent, &rename.name)).chain(exchanged) {
        moved.extend(inodes::entry(read, parent, name)?.map(|entry| entry.ino));
    }
    Ok(moved)
}

/// Returns true if the operation removes or renames a directory entry.
pub(crate) fn names_anything(op: &Op) -> bool {
    op.properties().removes_name || left_by_deferred(op).next().is_some()
}

/// Returns the inodes that lose a name if the operation succeeds.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(crate) fn removed_by_op(read: &dyn Read, op: &Op) -> Result<Vec<Ino>, StoreError> {
    let (parent, name) = match op {
        Op::Unlink { parent, name } | Op::Rmdir { parent, name } => (*parent, name),
        Op::Rename(rename) if rename.mode.replaces() => (rename.new_parent, &rename.new_name),
        Op::Create(_)
        | Op::TmpFile(_)
        | Op::Link { .. }
        | Op::Rename(_)
        | Op::SetAttr { .. }
        | Op::SetOwner { .. }
        | Op::Accessed { .. }
        | Op::Truncate { .. }
        | Op::Punch { .. }
        | Op::Clone(_)
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. }
        | Op::Commit(_)
        | Op::Relocate(_)
        | Op::Acquire { .. }
        | Op::Release { .. }
        | Op::SetMd5 { .. }
        | Op::Reserve(_)
        | Op::Overdraw(_)
        | Op::Lock(_)
        | Op::LeaseInodes
        | Op::LeaseStripes { .. }
        | Op::CloseStripes { .. }
        | Op::CloneAsOf { .. }
        | Op::SetHeld(_)
        | Op::Steps(_)
        | Op::Redo(_)
        | Op::Hold { .. }
        | Op::Cancel
        | Op::RedoAttrs(_)
        | Op::CloneVersion { .. }
        | Op::HoldLocks { .. }
        | Op::ReturnLocks { .. }
        | Op::Reclaim { .. }
        | Op::ReserveInodes { .. }
        | Op::ReturnInodes
        | Op::HoldAttrs { .. } => {
            return Ok(op.deferred_ops().iter().filter_map(DeferredOp::removed).collect());
        }
    };
    Ok(Vec::from_iter(inodes::entry(read, parent, name)?.map(|entry| entry.ino)))
}

/// Returns the inodes that an operation touches and that other sessions hold.
pub(super) fn held_from(
    read: &dyn Read,
    session: SessionId,
    op: &Op,
) -> Result<Vec<Ino>, StoreError> {
    let touched = touched_by_op(read, op)?;
    let mut held = held_by_others(read, session, &touched)?;
    if !held.is_empty() && !follows(read, Rule::HeldNonDirectories)? {
        // The held inode is a file where a directory was expected. That used to be refused
        // without a look at its grant.
        held.retain(|(ino, _)| !matches!(op, Op::Rmdir { .. }) && !directories(op).contains(ino));
    }
    Ok(held.into_iter().map(|(ino, _)| ino).collect())
}

/// Returns these directories, and the inodes that these names refer to.
fn named(read: &dyn Read, names: &[(Ino, &Vec<u8>)]) -> Result<Vec<Ino>, StoreError> {
    let mut found = Vec::new();
    for (parent, name) in names {
        let entry = inodes::entry(read, *parent, name)?;
        found.push(*parent);
        found.extend(entry.map(|entry| entry.ino));
    }
    Ok(found)
}

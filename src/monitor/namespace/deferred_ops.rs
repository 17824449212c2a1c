//! Applies deferred operations: changes that the holder of a directory's delegation has already
//! acknowledged to programs, and sends later.
//!
//! While a directory is delegated, no other client knows anything about its contents. So nothing
//! can conflict with deferred operations and refuse them, which matters because the calling
//! programs have long since moved on. An inode quota that is set in the meantime does not refuse
//! them either.
//!
//! The deferred operations of a lost session are [replayed](redo) one by one, unless they conflict
//! with another client's changes.

use super::command::Removal;
use super::fail::Fail;
use super::inodes::{At, directory, entry, live};
use super::keys;
use super::records::{Entry, Grant, Inode};
use super::tree::Pinners;
use super::txn::{Txn, get};
use super::{attrs, feed, file_quota, grants, history, level, rename, sessions, tree};
use crate::migrations::Rule;
use okapifs_protocol::types::{Errno, FileKind, Ino, SessionId, Timestamp, limits};
use okapifs_protocol::wire::deferred_ops::{DEFERRED_OPS_MAX, DeferredOp, Named};
use okapifs_protocol::wire::mutations::{Create, Rename, RenameMode, Reply};

/// Once deferred operations have changed this many records, the files that they remove are left for
/// later commands to free, because one file may take half of a command.
const FREED_UP_TO: usize = limits::COMMAND_RECORDS_MAX / 4;

/// Delegates a directory to a session, unless another session holds it. In a volume with a file
/// quota, changes of existing names stay synchronous, because programs may claim jobs with them.
pub(super) fn delegate(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    dir: Ino,
    is_for_names: bool,
) -> Result<Reply, Fail> {
    let Inode { parent, volume, .. } = directory(txn, dir)?;
    let is_taken = grants::holder(txn, dir)?.is_some_and(|holder| holder != session);
    if is_taken || is_for_names && file_quota::limit(txn, volume)?.is_some() {
        return Err(Errno::Busy.into());
    }
    txn.put(&keys::grant(dir), &Grant { session, birth: at.op });
    Ok(Reply::Held { parent })
}

/// Applies deferred operations. Fails with [`Errno::Stale`] if the session does not hold the
/// directory that one of them changes. `removes` lists their removals in order.
pub(super) fn apply(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ops: &[DeferredOp],
    removes: &[Removal],
) -> Result<Reply, Fail> {
    if ops.len() > DEFERRED_OPS_MAX {
        return Err(Errno::Invalid.into());
    }
    // Preserve the inodes for snapshots first, because one operation may change an inode before
    // another removes it.
    history::keep_inodes(txn, at, removes.iter().map(|removal| removal.ino))?;
    let (mut removes, applied) = (removes.iter(), at);
    for op in ops {
        let at = At { time: op.time(), ..at };
        if let Some(parent) = op.parent() {
            check_delegated(txn, session, parent)?;
        }
        match op {
            DeferredOp::Make { create, time } => {
                let parent = tree::directory_for(txn, create)?;
                file_quota::use_reserved(txn, at, session, parent.volume)?;
                sessions::use_inode_number(txn, at, session, create.ino)?;
                tree::make(txn, at, &parent, create, *time)?;
                tree::grant_to_creator(txn, at, session, create);
            }
            DeferredOp::Set(set) => {
                let inode = live(txn, set.ino)?;
                check_delegated(
                    txn,
                    session,
                    if inode.is_directory() { set.ino } else { inode.parent },
                )?;
                attrs::take_over(txn, at, set)?;
            }
            DeferredOp::Remove { entry: name, pin, .. } => {
                let pinned_by = removes.next().map_or(&[][..], |removal| &removal.pinned_by);
                let may_free = txn.touched() < FREED_UP_TO;
                let pinners = Pinners { pinned_by, author: session, may_free };
                let entry = removable(txn, name)?;
                remove(txn, at, (name, &entry), *pin, pinners)?;
            }
            DeferredOp::Rename { entry, new_name, .. } => {
                give_name(txn, at, session, entry, new_name)?;
            }
        }
        feed::record(txn, applied, session, |describer| describer.deferred(op))?;
    }
    Ok(Reply::Done)
}

fn check_delegated(txn: &Txn<'_>, session: SessionId, directory: Ino) -> Result<(), Fail> {
    if grants::holder(txn, directory)? == Some(session) { Ok(()) } else { Err(Errno::Stale.into()) }
}

/// Returns the entry, if that name still refers to that inode.
fn found(txn: &Txn<'_>, Named { parent, name, ino }: &Named) -> Result<Option<Entry>, Fail> {
    Ok(entry(txn, *parent, name)?.filter(|entry| entry.ino == *ino))
}

/// Returns the entry, if that name may be removed.
fn removable(txn: &mut Txn<'_>, name: &Named) -> Result<Entry, Fail> {
    let entry = found(txn, name)?.ok_or(Errno::NotFound)?;
    if entry.kind == FileKind::Directory {
        tree::check_empty(txn, entry.ino)?;
    }
    Ok(entry)
}

/// Removes a name whose inode [was already kept](history::keep_inodes).
fn remove(
    txn: &mut Txn<'_>,
    at: At,
    (name, entry): (&Named, &Entry),
    pin: Option<u64>,
    pinners: Pinners<'_>,
) -> Result<(), Fail> {
    let pinned_by = &[pinners.pinned_by, pin.map(|_| pinners.author).as_slice()].concat();
    let pinners = Pinners { pinned_by, ..pinners };
    tree::remove_kept(txn, at, (name.parent, &name.name), entry, pinners).map(drop)
}

fn give_name(
    txn: &mut Txn<'_>,
    at: At,
    author: SessionId,
    old: &Named,
    new_name: &[u8],
) -> Result<(), Fail> {
    found(txn, old)?.ok_or(Errno::NotFound)?;
    let (parent, name, new_name) = (old.parent, old.name.clone(), new_name.to_vec());
    let rename = Rename { parent, name, new_parent: parent, new_name, mode: RenameMode::NoReplace };
    rename::rename(txn, at, &rename, Pinners { pinned_by: &[], author, may_free: true })?;
    Ok(())
}

/// Replays a deferred operation in a directory that is no longer delegated. It never replaces an
/// entry, and never removes a file that another client has written to since or has open.
pub(super) fn redo(
    txn: &mut Txn<'_>,
    at: At,
    op: &DeferredOp,
    pinners: Pinners<'_>,
) -> Result<Reply, Fail> {
    // Another client may have changed the inode since, and its time must not go backwards.
    let time_of = |txn: &Txn<'_>, ino| -> Result<Timestamp, Fail> {
        let is_latest = get(txn, &keys::inode(ino))?.is_none_or(|inode| inode.ctime < op.time());
        Ok(if is_latest { op.time() } else { at.time })
    };
    let parent = op.parent().ok_or(Errno::Invalid)?;
    let (ctime, at) = (time_of(txn, op.ino())?, At { time: time_of(txn, parent)?, ..at });
    let is_strict = level::follows(txn, Rule::StrictRedo)?;
    match op {
        DeferredOp::Make { create, time } => remake(txn, at, pinners.author, (create, *time))?,
        DeferredOp::Set(_) => unreachable!("it has no parent"),
        DeferredOp::Remove { entry: name, dv, pin, .. } => {
            let inode = get(txn, &keys::inode(name.ino))?;
            match inode.filter(|inode| inode.nlink > 0) {
                Some(inode) if inode.dv != *dv || pinners.are_others() => {
                    return Err(Errno::Busy.into());
                }
                Some(_) => {
                    let entry = removable(txn, name)?;
                    history::keep_inodes(txn, at, [entry.ino])?;
                    remove(txn, at, (name, &entry), *pin, pinners)?;
                }
                None if is_strict => return Err(Errno::NotFound.into()),
                None => {}
            }
        }
        DeferredOp::Rename { entry, new_name, .. } => {
            let renamed = Named { name: new_name.clone(), ..entry.clone() };
            if is_strict || found(txn, &renamed)?.is_none() {
                give_name(txn, at, pinners.author, entry, new_name)?;
                // The former holder compares the ctime to detect whether other clients have touched
                // the inode.
                txn.put(&keys::inode(entry.ino), &Inode { ctime, ..live(txn, entry.ino)? });
            }
        }
    }
    Ok(Reply::Done)
}

fn remake(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    (create, time): (&Create, Timestamp),
) -> Result<(), Fail> {
    // The operation was already applied, but its reply is no longer stored.
    if get(txn, &keys::inode(create.ino))?.is_some_and(|inode| inode.crtime == time) {
        return Ok(());
    }
    let parent = tree::directory_for(txn, create)?;
    file_quota::use_reserved(txn, at, session, parent.volume)?;
    file_quota::check(txn, parent.volume)?;
    let lessee = sessions::former_lessee(txn, session, create.ino)?.unwrap_or(session);
    sessions::use_inode_number(txn, at, lessee, create.ino)?;
    tree::make(txn, at, &parent, create, time)?;
    // Writing continues under the file's grant. If the grant was lost, the client requests it
    // again.
    if lessee == session && !create.wants_delegation() {
        tree::grant_to_creator(txn, at, session, create);
    }
    Ok(())
}

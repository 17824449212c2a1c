//! Orphans: inodes that have no name.
//!
//! When an inode loses its last name, the sessions that have it open pin it. Each has an `O`
//! record, the inode counts them, and it is freed when the last pin is released. A small inode is
//! freed by the command that releases it. Freeing a large one would stall the commands behind it,
//! so it is moved to session 0, where it is unreachable, and the leader frees it in steps
//! ([`free`]).
//!
//! A file can also be created without a name (`O_TMPFILE`). Its creator then pins it in the same
//! way from the start, and may give it a name later ([`link`]).

use super::extents::{RECORDS_PER_STEP, Surgery, more_than};
use super::fail::Fail;
use super::history;
use super::inodes::At;
use super::keys;
use super::locks;
use super::records::{Inode, Orphan};
use super::shelving;
use super::txn::{Txn, exists, get, take};
use super::usage;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Errno, Ino, SessionId};

/// An inode is freed immediately if it has at most this many extents and this many extended
/// attributes.
const FREED_AT_ONCE: usize = 64;

/// Maximum number of extended attributes freed in one step. They have to be read, and may be long.
const XATTRS_PER_STEP: usize = 768;

/// The pseudo-session that holds inodes while they are being freed.
pub(super) const NOBODY: SessionId = SessionId(0);

/// Handles an inode that has lost its last name: pins it for the sessions that have it open, or
/// discards it.
pub(super) fn orphan(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    mut inode: Inode,
    pinned_by: &[SessionId],
    may_free: bool,
) -> Result<(), StoreError> {
    let birth = at.op;
    for &session in pinned_by {
        let key = keys::orphan(session, ino);
        let is_open =
            get(txn, &keys::session(session))?.is_some_and(|session| session.closing.is_none());
        if is_open && !exists(txn, &key)? {
            txn.put(&key, &Orphan { linkable: false, birth });
            inode.pins += 1;
        }
    }
    if inode.pins == 0 {
        return discard(txn, at, ino, inode, may_free);
    }
    txn.put(&keys::inode(ino), &inode);
    Ok(())
}

/// Pins a new nameless inode for its creator.
pub(super) fn begin(
    txn: &mut Txn<'_>,
    at: At,
    creator: SessionId,
    (ino, inode): (Ino, &mut Inode),
    linkable: bool,
) {
    let birth = at.op;
    txn.put(&keys::orphan(creator, ino), &Orphan { linkable, birth });
    inode.nlink = 0;
    inode.pins = 1;
}

/// Gives an inode that was created without a name its first name. Only its creator may do that, and
/// any other orphan can never be linked again.
pub(super) fn link(
    txn: &mut Txn<'_>,
    session: SessionId,
    (ino, inode): (Ino, &mut Inode),
    (parent, name): (Ino, &[u8]),
) -> Result<(), Fail> {
    let key = keys::orphan(session, ino);
    if get(txn, &key)?.is_none_or(|orphan| !orphan.linkable) {
        return Err(Errno::NotFound.into());
    }
    txn.delete(&key);
    inode.pins = 0;
    inode.parent = parent;
    inode.name = name.to_vec();
    Ok(())
}

/// Releases the pin of a session that has closed an orphan.
pub(super) fn unpin(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<(), StoreError> {
    let key = keys::orphan(session, ino);
    if session == NOBODY || !exists(txn, &key)? {
        return Ok(());
    }
    txn.delete(&key);
    let Some(mut inode) = get(txn, &keys::inode(ino))? else {
        return Ok(());
    };
    inode.pins = inode.pins.saturating_sub(1);
    inode.birth = at.op;
    if inode.is_doomed() {
        return discard(txn, at, ino, inode, true);
    }
    txn.put(&keys::inode(ino), &inode);
    Ok(())
}

/// Frees an unreachable inode, immediately if it is small and `may_free` is set.
fn discard(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    inode: Inode,
    may_free: bool,
) -> Result<(), StoreError> {
    // Check first: few deleted files are held, and the store writes a tombstone even for a missing
    // key.
    if exists(txn, &keys::grant(ino))? {
        txn.delete(&keys::grant(ino));
    }
    locks::discard(txn, at, ino)?;
    let is_shown = (inode.stored > 0 || inode.xattr_names > 0) && history::is_kept(txn, ino)?;
    if is_shown {
        if shelving::shelve(txn, ino, inode)? {
            doom(txn, at, ino);
        }
        return Ok(());
    }
    let is_gone = if may_free && is_small(txn, ino, &inode)? {
        // With wide stripes, even a few extents can touch too many records for one step.
        free_step(txn, at, ino, inode)?
    } else {
        txn.put(&keys::inode(ino), &inode);
        false
    };
    if !is_gone {
        doom(txn, at, ino);
    }
    Ok(())
}

/// Queues an inode to be freed in steps.
pub(super) fn doom(txn: &mut Txn<'_>, at: At, ino: Ino) {
    let birth = at.op;
    txn.put(&keys::orphan(NOBODY, ino), &Orphan { linkable: false, birth });
}

fn is_small(read: &dyn Read, ino: Ino, inode: &Inode) -> Result<bool, StoreError> {
    let many_extents = inode.stored > 0 && more_than(read, ino, FREED_AT_ONCE)?;
    // An attribute's name and its NUL are at least two bytes.
    let many_xattrs = inode.xattr_names as usize > 2 * FREED_AT_ONCE
        && take(read, &keys::xattrs(ino), FREED_AT_ONCE + 1)?.len() > FREED_AT_ONCE;
    Ok(!many_extents && !many_xattrs)
}

/// Continues freeing an inode. Returns true if it is gone.
pub(super) fn free(txn: &mut Txn<'_>, at: At, ino: Ino) -> Result<bool, StoreError> {
    if !exists(txn, &keys::orphan(NOBODY, ino))? {
        return Ok(true);
    }
    let is_gone = match get(txn, &keys::inode(ino))? {
        Some(inode) => free_step(txn, at, ino, inode)?,
        None => true,
    };
    if is_gone {
        txn.delete(&keys::orphan(NOBODY, ino));
    }
    Ok(is_gone)
}

/// Returns true if nothing is left to free: the inode is gone, or snapshots show all that remains.
fn free_step(txn: &mut Txn<'_>, at: At, ino: Ino, mut inode: Inode) -> Result<bool, StoreError> {
    inode.birth = at.op;
    if inode.volume.is_past()
        && let Some(life) = shelving::life(txn, ino)?
    {
        let is_apart = shelving::take_apart(txn, at, (ino, &mut inode), life)?;
        txn.put(&keys::inode(ino), &inode);
        return Ok(is_apart);
    }
    if !free_extents(txn, at, ino, &mut inode)? || !free_xattrs(txn, ino, &mut inode)? {
        txn.put(&keys::inode(ino), &inode);
        return Ok(false);
    }
    txn.delete(&keys::inode(ino));
    usage::change(txn, inode.volume, |usage| {
        usage.inodes = usage.inodes.saturating_sub(1);
    })?;
    Ok(true)
}

/// Frees some extents. Returns true if none are left.
fn free_extents(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    inode: &mut Inode,
) -> Result<bool, StoreError> {
    if inode.stored == 0 {
        return Ok(true);
    }
    let mut surgery = Surgery::new(txn, at);
    let left = surgery.cut(ino, inode, 0, u64::MAX, Some(RECORDS_PER_STEP))?;
    surgery.finish()?;
    Ok(left.is_none())
}

/// Frees some extended attributes. Returns true if none are left.
fn free_xattrs(txn: &mut Txn<'_>, ino: Ino, inode: &mut Inode) -> Result<bool, StoreError> {
    if inode.xattr_names == 0 {
        return Ok(true);
    }
    let found = take(txn, &keys::xattrs(ino), XATTRS_PER_STEP)?;
    for ((_, name), _) in &found {
        txn.delete(&keys::xattr(ino, name));
        inode.xattr_names = inode.xattr_names.saturating_sub(name.len() as u32 + 1);
    }
    Ok(found.len() < XATTRS_PER_STEP)
}

//! Inode and name lookups that both operations and queries use.

use super::fail::Fail;
use super::keys;
use super::level::level;
use super::records::{Entry, Inode};
use super::txn::{Txn, get};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::level::LIMITS_LEVEL;
use okapifs_protocol::types::{Errno, FileKind, Ino, OpSeq, Timestamp, limits};
use okapifs_protocol::wire::mutations::is_too_long;

/// The log position and time of an action.
#[derive(Clone, Copy, Debug)]
pub(super) struct At {
    /// Its position in the log, which is the birth of every record that it writes.
    pub(super) op: OpSeq,
    /// The time, by the leader's clock.
    pub(super) time: Timestamp,
}

/// Returns an inode by number.
///
/// Fails with [`Errno::Stale`] if the inode is no longer reachable.
pub(super) fn live(read: &dyn Read, ino: Ino) -> Result<Inode, Fail> {
    match get(read, &keys::inode(ino))? {
        Some(inode) if !inode.is_doomed() => Ok(inode),
        _ => Err(Errno::Stale.into()),
    }
}

/// Returns a regular file by number.
pub(super) fn regular(read: &dyn Read, ino: Ino) -> Result<Inode, Fail> {
    let inode = live(read, ino)?;
    match inode.kind {
        FileKind::Regular => Ok(inode),
        FileKind::Directory => Err(Errno::IsDirectory.into()),
        _ => Err(Errno::Invalid.into()),
    }
}

/// Returns a directory in which names can be looked up and created.
///
/// Fails with [`Errno::NotFound`] if it was removed.
pub(super) fn directory(read: &dyn Read, ino: Ino) -> Result<Inode, Fail> {
    match get(read, &keys::inode(ino))? {
        Some(inode) if !inode.is_directory() => Err(Errno::NotDirectory.into()),
        Some(inode) if inode.nlink > 0 => Ok(inode),
        _ => Err(Errno::NotFound.into()),
    }
}

/// Returns the inode that a directory entry refers to.
///
/// An invariant guarantees that it exists. If it does not, every monitor returns the same I/O
/// error.
pub(super) fn named(read: &dyn Read, ino: Ino) -> Result<Inode, Fail> {
    get(read, &keys::inode(ino))?.ok_or(Fail::Refused(Errno::Io))
}

/// Looks up a name in a directory.
pub(super) fn entry(
    read: &dyn Read,
    parent: Ino,
    name: &[u8],
) -> Result<Option<Entry>, StoreError> {
    if is_too_long(name) {
        // It must not be used as a key either, because the store does not accept long keys.
        return Ok(None);
    }
    get(read, &keys::entry(parent, name))
}

/// Updates a directory's inode after its entries have changed, including its times.
pub(super) fn change_directory(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    change: impl FnOnce(&mut Inode),
) -> Result<(), Fail> {
    let mut inode = named(txn, ino)?;
    change(&mut inode);
    inode.mtime = at.time;
    touch(&mut inode, at);
    txn.put(&keys::inode(ino), &inode);
    Ok(())
}

/// Sets the ctime and birth of an inode whose attributes or content change.
pub(super) fn touch(inode: &mut Inode, at: At) {
    inode.ctime = at.time;
    inode.birth = at.op;
}

/// Returns the most steps of a walk towards the root. The limit ends the walk in a damaged tree.
pub(super) fn depth_max(read: &dyn Read) -> Result<usize, StoreError> {
    Ok(if level(read)? >= LIMITS_LEVEL { 1 << 20 } else { limits::COMMAND_RECORDS_MAX })
}

/// Returns an inode's path from the root, using its first name if it has several. Returns `None` if
/// it has no name.
pub fn path(read: &dyn Read, ino: Ino) -> Result<Option<Vec<u8>>, StoreError> {
    let mut names: Vec<Vec<u8>> = Vec::new();
    let (mut at, depth_max) = (ino, depth_max(read)?);
    while at != Ino::ROOT {
        match get(read, &keys::inode(at))? {
            Some(inode) if inode.nlink > 0 && names.len() < depth_max => {
                names.push(inode.name);
                at = inode.parent;
            }
            _ => return Ok(None),
        }
    }
    names.push(Vec::new());
    names.reverse();
    let path = names.join(&b'/');
    Ok(Some(if path.is_empty() { b"/".to_vec() } else { path }))
}

//! Operations on attributes (except the size) and on extended attributes.
//!
//! The client knows the caller's credentials, so it decides whether a change of owner or a write
//! clears the setuid and setgid bits. It also decides which extended attributes a program may set.
//! This module accepts both decisions unchecked. ACLs are the only extended attributes that it
//! interprets ([`acl`]).

use super::acl;
use super::encryption;
use super::fail::Fail;
use super::inodes::{At, live, touch};
use super::keys;
use super::level::level;
use super::records::{Inode, Xattr};
use super::txn::{Txn, exists, get, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::level::LIMITS_LEVEL;
use okapifs_protocol::types::{Errno, Ino, SessionId, Timestamp, limits, sealed};
use okapifs_protocol::wire::lost_attrs::LostAttrs;
use okapifs_protocol::wire::mutations::{AttrChanges, HeldAttrs, Reply, XattrMode};

/// Maximum size of an inode's list of extended attribute names, as `listxattr` returns it.
const XATTR_LIST_MAX: u32 = 64 << 10;

/// Changes attributes.
pub(super) fn set(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    changes: &AttrChanges,
) -> Result<Reply, Fail> {
    let inode = changed(txn, at, ino, changes)?;
    Ok(write(txn, at, ino, inode))
}

/// Like [`set`], but refuses a file with privileges.
pub(super) fn set_owner(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    changes: &AttrChanges,
) -> Result<Reply, Fail> {
    if has_privileges(txn, ino)? {
        return Err(Errno::Busy.into());
    }
    set(txn, at, ino, changes)
}

/// Returns true if a file has setuid, setgid or capabilities.
pub(super) fn has_privileges(read: &dyn Read, ino: Ino) -> Result<bool, StoreError> {
    const SET_IDS: u16 = 0o6000;
    let Some(inode) = get(read, &keys::inode(ino))? else { return Ok(false) };
    Ok(inode.mode & SET_IDS != 0
        || inode.xattr_names > 0 && exists(read, &keys::xattr(ino, limits::CAPABILITY))?)
}

/// Replays a change of attributes. It keeps its ctime unless another client has touched the inode,
/// so that the next replayed change can tell that too.
pub(super) fn redo(txn: &mut Txn<'_>, at: At, lost: &LostAttrs) -> Result<Reply, Fail> {
    let ino = lost.set.ino;
    let is = live(txn, ino)?.attr(ino);
    let replayed = lost.replayed_over(&is);
    if is.ctime != lost.base.ctime {
        return set(txn, at, ino, &replayed.changes);
    }
    take_over(txn, at, &replayed)?;
    Ok(Reply::Inode(live(txn, ino)?.attr(ino)))
}

/// Applies attributes that a client set locally on files whose grants it holds.
pub(super) fn set_held(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    files: &[HeldAttrs],
) -> Result<Reply, Fail> {
    if files.len() > limits::STRIPE_PIECES_MAX {
        return Err(Errno::Invalid.into());
    }
    for set @ HeldAttrs { ino, .. } in files {
        let is_there = get(txn, &keys::inode(*ino))?.is_some_and(|inode| !inode.is_doomed());
        if is_there && get(txn, &keys::grant(*ino))?.is_some_and(|grant| grant.session == session) {
            take_over(txn, at, set)?;
        }
    }
    Ok(Reply::Done)
}

/// Writes attributes exactly as a client has already reported them to programs.
pub(super) fn take_over(txn: &mut Txn<'_>, at: At, set: &HeldAttrs) -> Result<(), Fail> {
    let mut inode = changed(txn, at, set.ino, &set.changes)?;
    inode.ctime = inode.ctime.max(set.ctime);
    inode.birth = at.op;
    txn.put(&keys::inode(set.ino), &inode);
    Ok(())
}

/// Returns the inode with these changes applied. The caller must write it.
fn changed(txn: &mut Txn<'_>, at: At, ino: Ino, changes: &AttrChanges) -> Result<Inode, Fail> {
    let mut inode = live(txn, ino)?;
    inode.mode = changes.mode.map_or(inode.mode, |mode| mode & 0o7777);
    inode.uid = changes.uid.unwrap_or(inode.uid);
    inode.gid = changes.gid.unwrap_or(inode.gid);
    inode.atime = changes.atime.unwrap_or(inode.atime);
    inode.mtime = changes.mtime.unwrap_or(inode.mtime);
    if changes.mode.is_some() {
        acl::follow_mode(txn, at, (ino, &mut inode))?;
    }
    Ok(inode)
}

/// Records a read: sets only the atime, and only if an update is due. Of many concurrent readers,
/// the first one sets it.
pub(super) fn accessed(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    time: Timestamp,
) -> Result<Reply, Fail> {
    let mut inode = live(txn, ino)?;
    if inode.attr(ino).is_access_due(at.time) {
        // With a slow client clock the atime would precede the last write, so every read would be
        // recorded.
        let is_slow = time <= inode.mtime.max(inode.ctime);
        inode.atime = if is_slow { at.time } else { time.min(at.time) };
        inode.birth = at.op;
        txn.put(&keys::inode(ino), &inode);
    }
    Ok(Reply::Inode(inode.attr(ino)))
}

/// Sets an extended attribute.
pub(super) fn set_xattr(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    (name, value): (&[u8], &[u8]),
    (mode, takes_setgid): (XattrMode, bool),
) -> Result<Reply, Fail> {
    let mut inode = live(txn, ino)?;
    let is_sealed = sealed::covers_xattr(inode.volume, ino, name)
        && encryption::seals_names(txn, inode.volume)?;
    check_xattr(name, value.len().saturating_sub(if is_sealed { sealed::TAG_BYTES } else { 0 }))?;
    let key = keys::xattr(ino, name);
    let is_there = exists(txn, &key)?;
    match mode {
        XattrMode::Create if is_there => return Err(Errno::Exists.into()),
        XattrMode::Replace if !is_there => return Err(Errno::NoAttribute.into()),
        _ => {}
    }
    if inode.xattr_names > 0 && level(txn)? >= LIMITS_LEVEL {
        check_xattr_total(txn, ino, name, value.len())?;
    }
    if acl::follow_list(&mut inode, name, value, takes_setgid)? {
        put_xattr(txn, at, (ino, &mut inode), name, value)?;
    } else {
        drop_xattr(txn, ino, &mut inode, name)?;
    }
    Ok(write(txn, at, ino, inode))
}

/// Fails if an attribute would grow, and take the inode's attributes beyond their total limit.
fn check_xattr_total(read: &dyn Read, ino: Ino, name: &[u8], bytes: usize) -> Result<(), Fail> {
    let old = get(read, &keys::xattr(ino, name))?.map_or(0, |xattr| xattr.value.len());
    let sizes = scan(read, &keys::xattrs(ino)).map(|found| found.map(|(_, it)| it.value.len()));
    if bytes > old && sizes.sum::<Result<usize, _>>()? - old + bytes > limits::XATTR_VALUES_MAX {
        return Err(Errno::NoSpace.into());
    }
    Ok(())
}

/// Stores an extended attribute. The caller must write the inode, which counts the bytes of the
/// names.
pub(super) fn put_xattr(
    txn: &mut Txn<'_>,
    at: At,
    (ino, inode): (Ino, &mut Inode),
    name: &[u8],
    value: &[u8],
) -> Result<(), Fail> {
    let key = keys::xattr(ino, name);
    if !exists(txn, &key)? {
        inode.xattr_names += name.len() as u32 + 1;
        if inode.xattr_names > XATTR_LIST_MAX {
            return Err(Errno::NoSpace.into());
        }
    }
    let xattr = Xattr { value: value.to_vec(), birth: at.op };
    txn.put(&key, &xattr);
    Ok(())
}

/// Removes an extended attribute and returns true if it existed. The caller must write the inode.
fn drop_xattr(
    txn: &mut Txn<'_>,
    ino: Ino,
    inode: &mut Inode,
    name: &[u8],
) -> Result<bool, StoreError> {
    let key = keys::xattr(ino, name);
    let was_there = name.len() <= limits::XATTR_NAME_MAX && exists(txn, &key)?;
    if was_there {
        txn.delete(&key);
        inode.xattr_names = inode.xattr_names.saturating_sub(name.len() as u32 + 1);
    }
    Ok(was_there)
}

/// Checks the limits and returns the same errors as Linux: `ERANGE` for the name, `E2BIG` for the
/// value.
fn check_xattr(name: &[u8], value_bytes: usize) -> Result<(), Errno> {
    if name.is_empty() || name.contains(&0) {
        return Err(Errno::Invalid);
    }
    if name.len() > limits::XATTR_NAME_MAX {
        return Err(Errno::TooSmallBuffer);
    }
    if value_bytes > limits::XATTR_VALUE_MAX {
        return Err(Errno::TooBig);
    }
    Ok(())
}

/// Removes an extended attribute.
pub(super) fn remove_xattr(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    name: &[u8],
) -> Result<Reply, Fail> {
    let mut inode = live(txn, ino)?;
    if !drop_xattr(txn, ino, &mut inode, name)? {
        return Err(Errno::NoAttribute.into());
    }
    Ok(write(txn, at, ino, inode))
}

fn write(txn: &mut Txn<'_>, at: At, ino: Ino, mut inode: Inode) -> Reply {
    touch(&mut inode, at);
    txn.put(&keys::inode(ino), &inode);
    Reply::Inode(inode.attr(ino))
}

//! POSIX ACLs, stored as extended attributes and kept consistent with the mode
//! ([`okapifs_protocol::types::acl`]).

use super::attrs::put_xattr;
use super::fail::Fail;
use super::inodes::At;
use super::keys;
use super::records::Inode;
use super::txn::{Txn, get};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::acl::{ACCESS_ACL, Acl, DEFAULT_ACL, Inherited};
use okapifs_protocol::types::{Errno, Ino};

const SETGID: u16 = 0o2000;

/// Sets the mode of a new inode, and its ACLs if the parent directory has a default ACL.
pub(super) fn inherit(
    txn: &mut Txn<'_>,
    at: At,
    (parent_ino, parent): (Ino, &Inode),
    (ino, inode): (Ino, &mut Inode),
    umask: u16,
) -> Result<(), Fail> {
    let default = list(txn, parent_ino, parent, DEFAULT_ACL)?;
    let Inherited { mode, acls } = Inherited::new(default, inode.kind, inode.mode, umask);
    inode.mode = mode;
    acls.iter().try_for_each(|(name, value)| put_xattr(txn, at, (ino, inode), name, value))
}

/// Updates the inode's access ACL after its mode has changed.
pub(super) fn follow_mode(
    txn: &mut Txn<'_>,
    at: At,
    (ino, inode): (Ino, &mut Inode),
) -> Result<(), Fail> {
    if let Some(mut own) = list(txn, ino, inode, ACCESS_ACL)? {
        own.set_mode(inode.mode);
        put_xattr(txn, at, (ino, inode), ACCESS_ACL, &own.to_bytes())?;
    }
    Ok(())
}

/// Handles an extended attribute that is being set. If it is an access ACL, the mode is updated to
/// match. Returns false if the attribute must not be stored, which is the case for an access ACL
/// that says no more than the mode.
pub(super) fn follow_list(
    inode: &mut Inode,
    name: &[u8],
    value: &[u8],
    takes_setgid: bool,
) -> Result<bool, Errno> {
    let is_own = name == ACCESS_ACL;
    if !is_own && name != DEFAULT_ACL {
        return Ok(true);
    }
    let list = Acl::parse(value).ok_or(Errno::Invalid)?;
    if !is_own {
        return if inode.is_directory() { Ok(true) } else { Err(Errno::AccessDenied) };
    }
    let lost = if takes_setgid { SETGID } else { 0 };
    inode.mode = inode.mode & !(0o777 | lost) | list.mode();
    Ok(list.is_extended())
}

/// Returns the inode's ACL with that name, if it has one.
fn list(read: &dyn Read, ino: Ino, inode: &Inode, name: &[u8]) -> Result<Option<Acl>, StoreError> {
    if inode.xattr_names == 0 {
        return Ok(None);
    }
    let xattr = get(read, &keys::xattr(ino, name))?;
    Ok(xattr.and_then(|xattr| Acl::parse(&xattr.value)))
}

//! Builds [paths](okapifs_protocol::wire::path) that a mount can decrypt.

use super::encryption::encryption;
use super::keys;
use super::records::Inode;
use super::txn::get;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, Sealing, VolumeId, sealed};
use okapifs_protocol::wire::path::Component;

/// No system call accepts a path with more names.
const DEPTH_MAX: usize = 2048;

/// Returns the path of a name in a directory. It begins at the root, unless it is too deep.
pub(super) fn of_name(
    read: &dyn Read,
    dir: Ino,
    name: &[u8],
) -> Result<Vec<Component>, StoreError> {
    let (mut path, mut next) = (Vec::new(), Some((dir, name.to_vec())));
    while let Some((dir, name)) = next.filter(|_| path.len() < DEPTH_MAX) {
        let Some(inode) = get(read, &keys::inode(dir))? else { break };
        path.push(component(read, (dir, &inode), name)?);
        next = (dir != Ino::ROOT).then_some((inode.parent, inode.name));
    }
    path.reverse();
    Ok(path)
}

/// Describes a name in the directory with this number and record.
pub(super) fn component(
    read: &dyn Read,
    (dir, inode): (Ino, &Inode),
    name: Vec<u8>,
) -> Result<Component, StoreError> {
    let key = if sealed::is_name(&name) { name_key(read, inode.volume)? } else { None };
    Ok(Component { dir, dir_created: inode.crtime.seconds, name, key })
}

/// Returns the volume if it encrypts names.
pub(super) fn name_key(read: &dyn Read, volume: VolumeId) -> Result<Option<VolumeId>, StoreError> {
    let sealing = encryption(read, volume)?.map(|encryption| encryption.sealing);
    Ok((sealing == Some(Sealing::ContentsAndNames)).then_some(volume))
}

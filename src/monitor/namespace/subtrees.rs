//! Keeps a restricted mount in its directory when that directory is renamed.
//!
//! A client's policy names its subtree by a path, but a mount shows an inode. The
//! path is therefore resolved when a mount opens its first session, and the result is stored with
//! the session (`CS`). The mount's later sessions inherit it, until an administrator sets the
//! client's subtree again. A mount never names the inode itself.

use std::collections::BTreeMap;

use super::inodes::entry;
use super::records::{Session, SessionSubtree};
use super::txn::{Txn, exists, get, take};
use super::{keys, level, query};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{FileKind, Ino, SessionId, VolumeId};
use okapifs_protocol::wire::metadata::NONCE_MOUNT_BITS;

/// A directory, and the path that leads to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Subtree {
    /// The directories on the policy's path from the root down, each with the next name.
    pub(crate) way: Vec<(Ino, Vec<u8>)>,
    /// `None` if the directory does not exist.
    pub(crate) root: Option<Ino>,
}

impl Subtree {
    /// Returns the subtree of a session whose client is restricted to `path`.
    pub(crate) fn of(read: &dyn Read, session: SessionId, path: &[u8]) -> Result<Self, StoreError> {
        let mut subtree = Self::at(read, path)?;
        if let Some(stored) = get(read, &keys::session_subtree(session))?
            && is_valid(read, &stored, path)?
        {
            subtree.root = Some(stored.root);
        }
        Ok(subtree)
    }

    /// Returns the subtree that has this path now.
    pub(crate) fn at(read: &dyn Read, path: &[u8]) -> Result<Self, StoreError> {
        let mut subtree = Self { way: Vec::new(), root: Some(Ino::ROOT) };
        for name in path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let Some(dir) = subtree.root else { break };
            subtree.way.push((dir, name.to_vec()));
            subtree.root = entry(read, dir, name)?.map(|entry| entry.ino);
        }
        Ok(subtree)
    }

    /// Returns true if the subtree lies in the volume, or the volume in the subtree. A volume that
    /// has lost its name lies in no subtree.
    pub(crate) fn meets(&self, volume: VolumeId, read: &dyn Read) -> Result<bool, StoreError> {
        let (Some(root), dir) = (self.root, volume.directory()) else { return Ok(false) };
        Ok(query::volume_of(read, root)? == Some(volume)
            || query::path(read, dir)?.is_some() && query::lies_in(read, dir, self.root)?)
    }
}

/// Returns the clients whose subtree is not a directory, each with its path.
pub(crate) fn missing(read: &dyn Read) -> Result<BTreeMap<String, Vec<u8>>, StoreError> {
    let mut missing = BTreeMap::new();
    for (name, policy, is_revoked) in query::clients(read)? {
        let root = Subtree::at(read, &policy.subtree)?.root;
        let kind = root.map_or(Ok(None), |root| query::kind_of(read, root))?;
        if !is_revoked && kind != Some(FileKind::Directory) {
            missing.insert(name, policy.subtree);
        }
    }
    Ok(missing)
}

/// Stores a session's directory. An earlier session of the same mount takes precedence over the
/// path.
pub(super) fn store(txn: &mut Txn<'_>, id: SessionId, session: &Session) -> Result<(), StoreError> {
    let path = query::client_policy(txn, &session.owner)?.subtree;
    if path.is_empty() || !level::follows(txn, Rule::Subtrees)? {
        return Ok(());
    }
    let (owner, mount) = (session.owner.clone(), session.nonce & NONCE_MOUNT_BITS);
    let mut root = Subtree::at(txn, &path)?.root;
    for (_, earlier) in take(txn, &keys::all::<SessionSubtree>(), usize::MAX)? {
        if earlier.owner == owner && earlier.mount == mount && is_valid(txn, &earlier, &path)? {
            root = Some(earlier.root);
        }
    }
    if let Some(root) = root {
        txn.put(&keys::session_subtree(id), &SessionSubtree { owner, mount, path, root });
    }
    Ok(())
}

/// Gives the mounts of these clients the directories that have their policies' paths now.
pub(super) fn resolve_again(
    txn: &mut Txn<'_>,
    is_meant: impl Fn(&str) -> bool,
) -> Result<(), StoreError> {
    for (id, stored) in take(txn, &keys::all::<SessionSubtree>(), usize::MAX)? {
        if is_meant(&stored.owner) {
            txn.delete(&keys::session_subtree(id));
        }
    }
    for (id, session) in take(txn, &keys::all::<Session>(), usize::MAX)? {
        if is_meant(&session.owner) {
            store(txn, id, &session)?;
        }
    }
    Ok(())
}

pub(super) fn forget(txn: &mut Txn<'_>, id: SessionId) -> Result<(), StoreError> {
    if exists(txn, &keys::session_subtree(id))? {
        txn.delete(&keys::session_subtree(id));
    }
    Ok(())
}

/// Returns false if the directory was removed, or if a recovery has given the client another path.
fn is_valid(read: &dyn Read, stored: &SessionSubtree, path: &[u8]) -> Result<bool, StoreError> {
    Ok(stored.path == path && get(read, &keys::inode(stored.root))?.is_some_and(|it| it.nlink > 0))
}

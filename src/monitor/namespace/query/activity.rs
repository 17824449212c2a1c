//! Reads locks, grants and paths for `okapifs who` and `okapifs top`, across all sessions.

use std::collections::BTreeSet;

use crate::namespace::txn::{get, scan};
use crate::namespace::{grants, inodes, keys, locks, paths};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{FileKind, Ino, LockRequest, SessionId};
use okapifs_protocol::wire::activity::{Entry, Location, Locations, Scope, Use, UseKind};
use okapifs_protocol::wire::encode_unbounded;

/// A page ends with the file that brings it to this many rows.
const PAGE_ROWS: usize = 512;
/// The space for paths in one reply.
const PATHS_BYTES_MAX: usize = 512 << 10;

/// One page of the records `K`, `KD` and `W`.
#[derive(Default)]
pub(crate) struct Holders {
    pub(crate) locks: Vec<(SessionId, LockRequest)>,
    /// Grants, and the delegations of directories and locks.
    pub(crate) grants: Vec<(SessionId, Use)>,
    pub(crate) next: Option<Ino>,
}

pub(crate) fn holders(read: &dyn Read, scope: Scope) -> Result<Holders, StoreError> {
    let inos = match scope {
        Scope::File { ino, dir } => BTreeSet::from([ino, dir]),
        Scope::All => held_from(read, Ino(0))?,
        Scope::From(first) => held_from(read, first)?,
    };
    let (mut page, is_paged) = (Holders::default(), !matches!(scope, Scope::File { .. }));
    for ino in inos {
        if is_paged && page.locks.len() + page.grants.len() >= PAGE_ROWS {
            return Ok(Holders { next: Some(ino), ..page });
        }
        if let Some(locks) = get(read, &keys::locks(ino))? {
            page.locks.extend(locks.holders.requests(ino));
        }
        let is_directory = super::kind_of(read, ino)? == Some(FileKind::Directory);
        let grant = if is_directory { UseKind::Delegation } else { UseKind::Grant };
        let delegate = (locks::delegate_of(read, ino)?, UseKind::LockDelegation);
        for (holder, kind) in [(grants::holder(read, ino)?, grant), delegate] {
            page.grants.extend(holder.map(|holder| (holder, Use { ino, process: None, kind })));
        }
    }
    Ok(page)
}

/// Returns the next inodes that have a holder. If any are missing, there are too many for a page.
fn held_from(read: &dyn Read, first: Ino) -> Result<BTreeSet<Ino>, StoreError> {
    let locked = scan(read, &keys::locks_from(first)).map(|found| Ok(found?.0));
    let granted = scan(read, &keys::grants(first)).map(|found| Ok(found?.0));
    let delegated = locks::delegations(read)?.into_iter().filter(|(ino, _)| *ino >= first);
    let delegated = delegated.map(|(ino, _)| Ok(ino));
    locked.take(PAGE_ROWS + 1).chain(granted.take(PAGE_ROWS + 1)).chain(delegated).collect()
}

/// Looks up a stored name, or the inode itself if the name is empty. A directory also has `.`.
pub(crate) fn entry(read: &dyn Read, dir: Ino, name: &[u8]) -> Result<Option<Entry>, StoreError> {
    let ino = match inodes::entry(read, dir, name)? {
        Some(entry) => entry.ino,
        None if name.is_empty() => dir,
        None if name == b"." && super::kind_of(read, dir)? == Some(FileKind::Directory) => dir,
        None => return Ok(None),
    };
    let Some(inode) = get(read, &keys::inode(ino))? else { return Ok(None) };
    Ok(Some(Entry { ino, key: paths::name_key(read, inode.volume)?, target: inode.target }))
}

pub(crate) fn locations(read: &dyn Read, inos: BTreeSet<Ino>) -> Result<Locations, StoreError> {
    let (mut locations, mut bytes) = (Locations::new(), 0);
    for ino in inos.into_iter().filter(|ino| !ino.is_past()) {
        let Some(inode) = get(read, &keys::inode(ino))? else { continue };
        let mut path = (ino == Ino::ROOT).then(Vec::new);
        if ino != Ino::ROOT && inode.nlink > 0 && bytes < PATHS_BYTES_MAX {
            let found = paths::of_name(read, inode.parent, &inode.name)?;
            bytes += encode_unbounded(&found).len();
            path = found.first().is_some_and(|top| top.dir == Ino::ROOT).then_some(found);
        }
        locations.insert(ino, Location { volume: inode.volume, path });
    }
    Ok(locations)
}

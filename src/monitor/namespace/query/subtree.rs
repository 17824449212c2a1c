//! Decides whether an inode is in a directory's subtree.

use std::collections::BTreeSet;

use crate::namespace::inodes::entry;
use crate::namespace::keys::{self, Fields, Keyed};
use crate::namespace::records::Entry;
use crate::namespace::snapshot_view::Past;
use crate::namespace::txn::{get, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, OpSeq, limits};
use okapifs_protocol::wire::queries::SnapshotId;

/// The search for a further name of a file gives up after this many records.
const RECORDS_MAX: usize = 10_000;

/// Returns true if an inode is that directory or is below it, by its first name. A nameless inode
/// also counts, because only a client that had it open knows about it. If `dir` is `None`, only
/// nameless inodes count.
pub(crate) fn lies_in(read: &dyn Read, ino: Ino, dir: Option<Ino>) -> Result<bool, StoreError> {
    let mut at = ino;
    for _ in 0..limits::COMMAND_RECORDS_MAX {
        if Some(at) == dir {
            return Ok(true);
        }
        match get(read, &keys::inode(at))? {
            Some(inode) if inode.nlink > 0 && at != Ino::ROOT => at = inode.parent,
            Some(inode) if inode.nlink > 0 => return Ok(false),
            _ => return Ok(at == ino),
        }
    }
    Ok(false)
}

/// Like [`lies_in`], by any of the names that a file has now, or had in a snapshot.
pub(crate) fn has_name_in(
    present: &dyn Read,
    snapshot: Option<SnapshotId>,
    ino: Ino,
    dir: Option<Ino>,
) -> Result<bool, StoreError> {
    let past = snapshot.map(|snapshot| Past::new(present, snapshot));
    let view = past.as_ref().map_or(present, |past| past);
    if lies_in(view, ino, dir)? {
        return Ok(true);
    }
    let inode = get(view, &keys::inode(ino))?.filter(|it| !it.is_directory() && it.nlink > 1);
    let Some(inode) = inode else { return Ok(false) };
    // Snapshots do not index further names. Each of them either still exists, or was removed since.
    let first = get(present, &keys::inode(ino))?.map(|now| Ok(Some((now.parent, now.name))));
    let further = scan(present, &keys::link_names(ino));
    let further = further.map(|found| found.map(|((_, parent, name), _)| Some((parent, name))));
    let removed = snapshot.map(|it| scan(present, &keys::deads(it.volume, it.op, OpSeq(u64::MAX))));
    let removed = removed.into_iter().flatten().map(|found| {
        let ((_, _, key, _), _) = found?;
        let id = Fields::of::<Entry>(&key).and_then(|mut fields| Entry::id(&mut fields));
        Ok(id.map(|(parent, _, name)| (parent, name)))
    });
    let mut outside = BTreeSet::from([(inode.parent, inode.name)]);
    for candidate in first.into_iter().chain(further).chain(removed).take(RECORDS_MAX) {
        if let Some((parent, name)) = candidate?
            && entry(view, parent, &name)?.is_some_and(|entry| entry.ino == ino)
        {
            if lies_in(view, parent, dir)? {
                return Ok(true);
            }
            outside.insert((parent, name));
        }
        if outside.len() >= inode.nlink as usize {
            break;
        }
    }
    Ok(false)
}

//! Adds up the files of a tree, and the data that only its history holds.
//!
//! The state has no counters for directories, because each write would have to update all
//! directories above it. So the tree is walked, and each page reports where the walk must go on.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;

use super::{Filling, lies_in};
use crate::monitor::namespace::fail::Fail;
use crate::monitor::namespace::keys::{self, Fields, Keyed};
use crate::monitor::namespace::records::{Inode, Piece, Record};
use crate::monitor::namespace::snapshot_view::Past;
use crate::monitor::namespace::snapshots::standing;
use crate::monitor::namespace::txn::{get, scan};
use crate::monitor::store::{Read, StoreError, prefix_end};
use crate::types::{FileKind, Ino, OpSeq, VolumeId, limits};
use crate::wire::queries::SnapshotId;
use crate::wire::survey::{Cursor, Name, Row, Total};

/// The most files that are read together. Each may add a row, which must fit the page.
const CHUNK_FILES: usize = 1024;
/// The most directories that one chunk finds. Each that stays unvisited costs another request.
const CHUNK_DIRECTORIES: usize = 8;
/// The size of a [`Row::Unvisited`].
const UNVISITED_BYTES: usize = 20;
/// Inodes whose numbers are at most this far apart are read in one scan.
const GAP_MAX: u64 = 8;
/// Finding the directory of a kept record costs about as much as scanning this many records.
const HOME_COST: usize = 8;

pub(super) fn walk(
    read: &dyn Read,
    page: &mut Filling,
    dir: Ino,
    position: u64,
) -> Result<(), StoreError> {
    let mut left = vec![(dir, position)];
    while !page.is_full()
        && let Some((dir, position)) = left.pop()
    {
        let Some(Inode { volume, .. }) = get(read, &keys::inode(dir))? else { continue };
        let (mut files, mut below, mut previous) = (Vec::new(), Vec::new(), None);
        for found in scan(read, &keys::entries_from(dir, position)) {
            let ((_, hash, bytes), entry) = found?;
            let is_enough = files.len() >= CHUNK_FILES || below.len() >= CHUNK_DIRECTORIES;
            if previous.replace(hash) != Some(hash) && is_enough {
                left.push((dir, hash));
                page.bytes += UNVISITED_BYTES;
                break;
            }
            if entry.kind == FileKind::Directory {
                below.push((entry.ino, 0));
                page.bytes += UNVISITED_BYTES;
                page.push(Row::Directory { ino: entry.ino, name: Name { dir, bytes, volume } });
            } else {
                files.push((entry.ino, bytes));
            }
        }
        page.looked += 1 + files.len();
        left.append(&mut below);
        for (uid, total) in by_owner(read, dir, files)? {
            page.push(Row::Sum { dir, uid, total });
        }
    }
    page.rows.extend(left.into_iter().map(|(dir, position)| Row::Unvisited { dir, position }));
    Ok(())
}

/// Adds up some files of a directory. Files that were created together have adjacent inodes, and a
/// scan reads those several times faster than one lookup each.
fn by_owner(
    read: &dyn Read,
    dir: Ino,
    mut files: Vec<(Ino, Vec<u8>)>,
) -> Result<BTreeMap<u32, Total>, StoreError> {
    files.sort_unstable();
    let mut totals: BTreeMap<u32, Total> = BTreeMap::new();
    let mut count = |inode: &Inode, name: &[u8]| {
        let links = u64::from(inode.nlink.max(1));
        let is_first = inode.parent == dir && inode.name == name;
        let bytes = inode.stored / links + if is_first { inode.stored % links } else { 0 };
        *totals.entry(inode.uid).or_default() += Total { bytes, files: 1, history_bytes: 0 };
    };
    for mut run in files.chunk_by(|(one, _), (next, _)| next.0 - one.0 <= GAP_MAX) {
        if let [(ino, name)] = run {
            get(read, &keys::inode(*ino))?.inspect(|inode| count(inode, name));
            continue;
        }
        for found in scan(read, &keys::inodes(run[0].0, run[run.len() - 1].0)) {
            let (ino, inode) = found?;
            run = &run[run.partition_point(|(wanted, _)| *wanted < ino)..];
            let names = run.iter().take_while(|(wanted, _)| *wanted == ino);
            names.for_each(|(_, name)| count(&inode, name));
        }
    }
    Ok(totals)
}

pub(super) fn kept(
    read: &dyn Read,
    page: &mut Filling,
    (top, subtree): (Ino, Option<Ino>),
    volume: VolumeId,
    cursor: &Cursor,
) -> Result<Option<Cursor>, Fail> {
    let mut sums: BTreeMap<(Ino, u32), u64> = BTreeMap::new();
    let snapshots = standing(read, volume).collect::<Result<Vec<_>, _>>()?;
    let ever = (volume, OpSeq(0), OpSeq(u64::MAX));
    let next = page.visit_dead(read, ever, cursor, |page, key, life, dead| {
        let piece = Fields::of::<Piece>(key).and_then(|mut fields| Piece::id(&mut fields));
        let inode = Fields::of::<Inode>(key).and_then(|mut fields| Inode::id(&mut fields));
        let (ino, bytes) = match (piece, inode) {
            (Some((ino, _)), _) => (ino, dead.bytes),
            (_, Some(ino)) => (ino, removed_bytes(read, ino, life.start)?),
            _ => return Ok(()),
        };
        if bytes == 0 {
            return Ok(());
        }
        page.looked += HOME_COST;
        if subtree.is_some() {
            // The client cannot read versions from before a directory was moved into its subtree.
            let showing = &snapshots[..snapshots.partition_point(|(op, _)| *op < life.end)];
            let Some(&(op, _)) = showing.last() else { return Ok(()) };
            if !lies_in(&Past::new(read, SnapshotId { volume, op }), ino, subtree)? {
                return Ok(());
            }
        }
        let Some(file) = last_named(read, ino)? else { return Ok(()) };
        let dir = nearest_directory(read, file.parent)?.unwrap_or(volume.directory());
        match sums.entry((dir, file.uid)) {
            Slot::Occupied(mut sum) => *sum.get_mut() += bytes,
            Slot::Vacant(sum) if lies_in(read, dir, Some(top))? => drop(sum.insert(bytes)),
            Slot::Vacant(_) => {}
        }
        Ok(())
    })?;
    for ((dir, uid), history_bytes) in sums {
        page.push(Row::Sum { dir, uid, total: Total { history_bytes, ..Total::default() } });
    }
    Ok(next)
}

/// Returns the bytes of a removed file that still has its extents, because it is shelved or a
/// mount has it pinned. They count only for its oldest kept version.
fn removed_bytes(read: &dyn Read, ino: Ino, birth: OpSeq) -> Result<u64, StoreError> {
    let key = keys::inode(ino);
    let Some(inode) = get(read, &key)?.filter(|inode| inode.nlink == 0) else { return Ok(0) };
    let oldest = scan(read, &keys::olds(key.bytes(), &prefix_end(key.bytes()))).next();
    let is_oldest = oldest.transpose()?.is_some_and(|((_, first), _)| first == birth);
    Ok(if is_oldest { inode.stored } else { 0 })
}

/// Returns an inode if it has a name, and otherwise its latest kept version.
fn last_named(read: &dyn Read, ino: Ino) -> Result<Option<Inode>, StoreError> {
    let key = keys::inode(ino);
    if let Some(inode) = get(read, &key)?.filter(|inode| inode.nlink > 0) {
        return Ok(Some(inode));
    }
    let latest = scan(read, &keys::olds(key.bytes(), &prefix_end(key.bytes()))).next_back();
    latest.transpose()?.map(|(_, old)| Inode::from_bytes(&old.value)).transpose()
}

/// Returns a directory if it exists, and otherwise the nearest one above it that does.
fn nearest_directory(read: &dyn Read, mut dir: Ino) -> Result<Option<Ino>, StoreError> {
    // Versions from different times may form a cycle.
    for _ in 0..limits::COMMAND_RECORDS_MAX {
        if get(read, &keys::inode(dir))?.is_some_and(|inode| inode.nlink > 0) {
            return Ok(Some(dir));
        }
        let Some(removed) = last_named(read, dir)? else { break };
        dir = removed.parent;
    }
    Ok(None)
}

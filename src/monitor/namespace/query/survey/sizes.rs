//! Adds up the files of a tree.
//!
//! The state has no counters for directories, because each write would have to update all
//! directories above it. So the tree is walked, and each page reports where the walk must go on.

use std::collections::BTreeMap;

use super::Filling;
use crate::namespace::keys;
use crate::namespace::records::Inode;
use crate::namespace::txn::{get, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{FileKind, Ino};
use okapifs_protocol::wire::survey::{Name, Row, Total};

/// The most files that are read together. Each may add a row, which must fit the page.
const CHUNK_FILES: usize = 1024;
/// The most directories that one chunk finds. Each that stays unvisited costs another request.
const CHUNK_DIRECTORIES: usize = 8;
/// The size of a [`Row::Unvisited`].
const UNVISITED_BYTES: usize = 20;
/// Inodes whose numbers are at most this far apart are read in one scan.
const GAP_MAX: u64 = 8;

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

//! Adds up the data that only the history of a tree holds.
//!
//! A scan of all kept records of the volume can be split into pages, and costs nothing for files
//! without a history. For a small directory, however, nearly all of that work is wasted. So the
//! first page tries to find the records through the tree's own files, and falls back to the scan
//! if there are too many.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{Filling, LOOK, lies_in};
use crate::namespace::fail::Fail;
use crate::namespace::keys::{self, Fields, Keyed};
use crate::namespace::records::{Dead, Entry, Inode, Piece, Record};
use crate::namespace::snapshot_view::Past;
use crate::namespace::snapshots::standing;
use crate::namespace::txn::{get, scan};
use crate::store::{Read, StoreError, prefix_end};
use okapifs_protocol::types::{FileKind, Ino, OpSeq, VolumeId, limits};
use okapifs_protocol::wire::queries::SnapshotId;
use okapifs_protocol::wire::survey::{Cursor, Row, Total};

/// Finding the directory of a file costs about as much as scanning this many records.
const HOME_COST: usize = 8;
/// The search through a tree gives up after this many present and removed names ...
const NAMES_MAX: usize = 10_000;
/// ... or after this many kept records ...
const RECORDS_MAX: usize = 8 * LOOK;
/// ... or if it has more sums than this, because they must fit into one page.
const SUMS_MAX: usize = 1024;

/// The directory and the user that a file's history counts towards.
type Home = (Ino, u32);

struct Tally<'a> {
    read: &'a dyn Read,
    top: Ino,
    /// The directory to which the client is restricted.
    subtree: Option<Ino>,
    volume: VolumeId,
    snapshots: Vec<OpSeq>,
    /// The home of each file so far, or `None` if it is outside the tree.
    homes: BTreeMap<Ino, Option<Home>>,
    sums: BTreeMap<Home, u64>,
}

pub(super) fn sums(
    read: &dyn Read,
    page: &mut Filling,
    (top, subtree): (Ino, Option<Ino>),
    volume: VolumeId,
    cursor: &Cursor,
) -> Result<Option<Cursor>, Fail> {
    let snapshots = standing(read, volume).map(|found| found.map(|(op, _)| op));
    let snapshots = snapshots.collect::<Result<_, _>>()?;
    let (homes, sums) = Default::default();
    let mut tally = Tally { read, top, subtree, volume, snapshots, homes, sums };
    let is_complete = *cursor == Cursor::default()
        && !lies_in(read, volume.directory(), Some(top))?
        && tally.search_tree()?;
    let next = if is_complete { None } else { tally.scan_volume(page, cursor)? };
    for ((dir, uid), history_bytes) in tally.sums {
        page.push(Row::Sum { dir, uid, total: Total { history_bytes, ..Total::default() } });
    }
    Ok(next)
}

impl Tally<'_> {
    /// Counts the kept records of the tree's files. Returns false if it has given up.
    fn search_tree(&mut self) -> Result<bool, StoreError> {
        let (read, mut records) = (self.read, 0);
        let Some(files) = files_ever_in(read, self.top)? else { return Ok(false) };
        for ino in files {
            let (inode, pieces) = (keys::inode(ino), keys::pieces(ino, 0, u64::MAX));
            let versions = scan(read, &keys::olds(inode.bytes(), &prefix_end(inode.bytes())));
            for found in versions.chain(scan(read, &keys::olds(&pieces.from, &pieces.to))) {
                let ((key, birth), old) = found?;
                if self.home(ino)?.is_none() {
                    break;
                }
                if let Some(dead) = get(read, &keys::dead(self.volume, old.died, &key, birth))? {
                    self.add(&key, birth..old.died, &dead)?;
                }
                records += 1;
                if records > RECORDS_MAX || self.sums.len() > SUMS_MAX {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Discards what was counted so far, and counts one page of the volume's kept records.
    fn scan_volume(&mut self, page: &mut Filling, cursor: &Cursor) -> Result<Option<Cursor>, Fail> {
        (self.homes, self.sums) = Default::default();
        let ever = (self.volume, OpSeq(0), OpSeq(u64::MAX));
        page.visit_dead(self.read, ever, cursor, |page, key, life, dead| {
            let known = self.homes.len();
            self.add(key, life, &dead)?;
            if self.homes.len() > known || self.subtree.is_some() {
                page.looked += HOME_COST;
            }
            Ok(())
        })
    }

    /// Counts a kept record, if it holds data of the tree.
    fn add(&mut self, key: &[u8], life: Range<OpSeq>, dead: &Dead) -> Result<(), StoreError> {
        let piece = Fields::of::<Piece>(key).and_then(|mut fields| Piece::id(&mut fields));
        let inode = Fields::of::<Inode>(key).and_then(|mut fields| Inode::id(&mut fields));
        let (ino, bytes) = match (piece, inode) {
            (Some((ino, _)), _) => (ino, dead.bytes),
            (_, Some(ino)) => (ino, removed_bytes(self.read, ino, life.start)?),
            _ => return Ok(()),
        };
        if bytes > 0
            && let Some(home) = self.home(ino)?
            && self.is_visible(ino, life.end)?
        {
            *self.sums.entry(home).or_default() += bytes;
        }
        Ok(())
    }

    fn home(&mut self, ino: Ino) -> Result<Option<Home>, StoreError> {
        if let Some(known) = self.homes.get(&ino) {
            return Ok(*known);
        }
        let Some(file) = last_named(self.read, ino)? else { return Ok(None) };
        let dir = nearest_directory(self.read, file.parent)?.unwrap_or(self.volume.directory());
        let home = (dir, file.uid);
        let is_inside = self.sums.contains_key(&home) || lies_in(self.read, dir, Some(self.top))?;
        Ok(*self.homes.entry(ino).or_insert(is_inside.then_some(home)))
    }

    /// Returns false for a version from before its file was moved into the client's subtree.
    fn is_visible(&self, ino: Ino, died: OpSeq) -> Result<bool, StoreError> {
        if self.subtree.is_none() {
            return Ok(true);
        }
        let showing = &self.snapshots[..self.snapshots.partition_point(|op| *op < died)];
        let Some(&op) = showing.last() else { return Ok(false) };
        lies_in(&Past::new(self.read, SnapshotId { volume: self.volume, op }), ino, self.subtree)
    }
}

/// Returns the files with a present or a kept name in a tree, including its removed directories.
/// Returns `None` if there are too many names.
fn files_ever_in(read: &dyn Read, top: Ino) -> Result<Option<BTreeSet<Ino>>, StoreError> {
    let (mut files, mut names) = (BTreeSet::new(), 0);
    let (mut left, mut seen) = (vec![top], BTreeSet::from([top]));
    while let Some(dir) = left.pop() {
        let entries = keys::entries(dir);
        let present = scan(read, &entries).map(|found| found.map(|(_, entry)| entry));
        let kept = scan(read, &keys::olds(&entries.from, &entries.to));
        for entry in present.chain(kept.map(|found| Entry::from_bytes(&found?.1.value))) {
            let Entry { ino, kind, .. } = entry?;
            names += 1;
            if names > NAMES_MAX {
                return Ok(None);
            }
            if kind != FileKind::Directory {
                files.insert(ino);
                continue;
            }
            // A directory that was moved has taken its history along.
            let has_stayed = last_named(read, ino)?.is_some_and(|below| below.parent == dir);
            if has_stayed && seen.insert(ino) {
                left.push(ino);
            }
        }
    }
    Ok(Some(files))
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

//! Finds the differences between two snapshots of a volume, without walking the tree.
//!
//! Every change rewrites an inode: the file's, or for a name, the directory's. The first such
//! change after a snapshot keeps the old inode, and indexes it by the time of the change (`L`). So
//! the index between two snapshots lists each inode that changed exactly once. New inodes are not
//! in it, and are found by comparing the entries of the directories that changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{Filling, lies_in};
use crate::namespace::fail::Fail;
use crate::namespace::inodes::{entry, named};
use crate::namespace::keys::{self, Fields, Keyed};
use crate::namespace::records::{Entry, Inode};
use crate::namespace::snapshot_view::Past;
use crate::namespace::txn::{get, parse, scan};
use crate::store::{Read, Slice, StoreError};
use okapifs_protocol::types::{Errno, Ino, OpSeq};
use okapifs_protocol::wire::queries::SnapshotId;
use okapifs_protocol::wire::survey::{Cursor, Difference, Name, Node, Row};

/// Looking at an inode in both snapshots costs about as much as scanning this many records.
const INODE_COST: usize = 8;
/// The names of a file with more links than this are left to a walk of the tree.
const LINKS_MAX: usize = 256;

pub(super) fn inodes(
    read: &dyn Read,
    page: &mut Filling,
    top: Ino,
    (from, to): (SnapshotId, OpSeq),
    cursor: &Cursor,
) -> Result<Option<Cursor>, Fail> {
    if to < from.op {
        return Err(Errno::Invalid.into());
    }
    let (then, now) = (Past::new(read, from), Past::new(read, SnapshotId { op: to, ..from }));
    let made = get(read, &keys::snapshot(from.volume, from.op))?.map(|snapshot| snapshot.time);
    // If only one of the snapshots has the top, no other directory leads to its entries.
    if *cursor == Cursor::default() {
        let (old, new) = (shown(&then, top)?, shown(&now, top)?);
        if let Some(inode) = old.xor(new) {
            page.push(Row::Changed {
                node: node(top, &inode),
                difference: Difference::Content,
                name: None,
            });
        }
    }
    page.visit_dead(read, (from.volume, from.op, to), cursor, |page, key, life, _| {
        let ino = Fields::of::<Inode>(key).and_then(|mut fields| Inode::id(&mut fields));
        let Some(ino) = ino.filter(|_| life.start <= from.op) else { return Ok(()) };
        page.looked += INODE_COST;
        let (Some(old), Some(new)) = (shown(&then, ino)?, shown(&now, ino)?) else { return Ok(()) };
        // A directory that was only read keeps its ctime. So does one that changed just before and
        // just after the snapshot, because all actions of a command have the same time.
        if new.is_directory() && old.ctime == new.ctime && Some(old.ctime) != made {
            return Ok(());
        }
        let Some(difference) = difference(ino, (&then, &old), (&now, &new))? else { return Ok(()) };
        let (mut names, is_complete) = names_under(read, &now, top, (ino, &new))?;
        page.looked += INODE_COST * (new.nlink as usize).min(LINKS_MAX);
        if ino == top || !names.is_empty() || !is_complete {
            let name = names.pop().filter(|_| !new.is_directory() && new.nlink == 1);
            page.push(Row::Changed { node: node(ino, &new), difference, name });
        }
        Ok(())
    })
}

fn shown(view: &dyn Read, ino: Ino) -> Result<Option<Inode>, StoreError> {
    Ok(get(view, &keys::inode(ino))?.filter(|inode| inode.nlink > 0))
}

fn node(ino: Ino, inode: &Inode) -> Node {
    Node { ino, kind: inode.kind, volume: inode.volume, links: inode.nlink, ctime: inode.ctime }
}

/// Compares two versions of an inode. A read, a rename or a new link makes no difference.
fn difference(
    ino: Ino,
    (then, old): (&dyn Read, &Inode),
    (now, new): (&dyn Read, &Inode),
) -> Result<Option<Difference>, StoreError> {
    let is_file = !new.is_directory();
    if is_file && (old.dv, old.size) != (new.dv, new.size) {
        return Ok(Some(Difference::Content));
    }
    let attributes =
        |it: &Inode| (it.mode, it.uid, it.gid, is_file.then_some(it.mtime), it.xattr_names);
    let xattrs = |view: &dyn Read| {
        let all = scan(view, &keys::xattrs(ino));
        all.map(|found| found.map(|(id, xattr)| (id, xattr.value))).collect::<Result<Vec<_>, _>>()
    };
    let differs =
        attributes(old) != attributes(new) || new.xattr_names > 0 && xattrs(then)? != xattrs(now)?;
    // The mtime of a directory can be set back, so only a look at its entries can tell more.
    Ok(differs.then_some(Difference::Attributes).or((!is_file).then_some(Difference::Content)))
}

/// Returns the names of an inode that are under `top` in a view, and true if there are no others.
///
/// Snapshots keep an inode's first name, but not the records of its further names. So the names
/// that it has now are tried in the view, which misses those that were removed since.
fn names_under(
    present: &dyn Read,
    view: &dyn Read,
    top: Ino,
    (ino, inode): (Ino, &Inode),
) -> Result<(Vec<Name>, bool), StoreError> {
    let links = if inode.is_directory() { 1 } else { inode.nlink as usize };
    if links > LINKS_MAX {
        return Ok((Vec::new(), false));
    }
    let mut candidates = BTreeSet::from([(inode.parent, inode.name.clone())]);
    if links > 1 {
        candidates.extend(shown(present, ino)?.map(|now| (now.parent, now.name)));
        for found in scan(present, &keys::link_names(ino)).take(2 * LINKS_MAX) {
            let ((_, dir, name), _) = found?;
            candidates.insert((dir, name));
        }
    }
    let (mut names, mut found) = (Vec::new(), 0);
    for (dir, bytes) in candidates {
        if entry(view, dir, &bytes)?.is_some_and(|entry| entry.ino == ino)
            && let Some(parent) = shown(view, dir)?
        {
            found += 1;
            if lies_in(view, dir, Some(top))? {
                names.push(Name { dir, bytes, volume: parent.volume });
            }
        }
    }
    Ok((names, links == 1 || found == links))
}

pub(super) fn names(
    read: &dyn Read,
    page: &mut Filling,
    top: Ino,
    (at, ino): (Option<SnapshotId>, Ino),
    cursor: &Cursor,
) -> Result<Option<Cursor>, Fail> {
    let past = at.map(|snapshot| Past::new(read, snapshot));
    let view = past.as_ref().map_or(read, |past| past);
    let Some(inode) = shown(view, ino)? else { return Ok(None) };
    let (names, is_complete) = names_under(read, view, top, (ino, &inode))?;
    if !is_complete {
        page.push(Row::MoreNames);
        return Ok(None);
    }
    Ok(page.extend(cursor, (0..).zip(names.into_iter().map(Row::Name))))
}

/// A directory entry, and the actions from which and until which it existed.
struct Version {
    hash: u64,
    name: Vec<u8>,
    ino: Ino,
    life: Range<OpSeq>,
}

impl Version {
    fn new(((_, hash, name), entry): (<Entry as Keyed>::Id, Entry), died: OpSeq) -> Self {
        Self { hash, name, ino: entry.ino, life: entry.birth..died }
    }
}

/// Compares the entries of a directory. It reads their versions itself, because a [`Past`] would
/// skip any number of them in one step.
pub(super) fn entries(
    read: &dyn Read,
    page: &mut Filling,
    dir: Ino,
    snapshots: [Option<SnapshotId>; 2],
    cursor: &Cursor,
) -> Result<Option<Cursor>, Fail> {
    let mut sides = [None, None];
    for (side, snapshot) in sides.iter_mut().zip(snapshots) {
        let Some(id) = snapshot else { continue };
        // Only a snapshot of the directory's own volume shows its entries.
        let inode = shown(&Past::new(read, id), dir)?;
        *side = inode.filter(|inode| inode.volume == id.volume).map(|_| id);
    }
    let Some(SnapshotId { volume, .. }) = sides[0].or(sides[1]) else { return Ok(None) };
    let span = keys::entries_from(dir, cursor.position);
    let present = scan(read, &span).map(|found| Ok(Version::new(found?, OpSeq(u64::MAX))));
    let kept = scan(read, &keys::olds(&span.from, &span.to)).map(|found| {
        let ((key, _), old) = found?;
        Ok(Version::new(parse::<Entry>(&(key, Slice::new(&old.value)))?, old.died))
    });
    let (mut present, mut kept) = (present.peekable(), kept.peekable());
    // An error is taken at once.
    let hash_of = |found: &Result<Version, StoreError>| found.as_ref().map_or(0, |it| it.hash);
    while let Some(hash) = present.peek().into_iter().chain(kept.peek()).map(hash_of).min() {
        if page.is_full() && hash > cursor.position {
            return Ok(Some(Cursor { position: hash, key: Vec::new() }));
        }
        // Names with the same hash share a position, and so a page.
        let mut names: BTreeMap<Vec<u8>, [Option<(SnapshotId, Ino)>; 2]> = BTreeMap::new();
        let is_next = |found: &Result<Version, StoreError>| hash_of(found) == hash;
        while let Some(found) = present.next_if(is_next).or_else(|| kept.next_if(is_next)) {
            let Version { name, ino, life, .. } = found?;
            page.looked += 1;
            let shows =
                sides.map(|side| side.filter(|id| life.contains(&id.op)).map(|id| (id, ino)));
            if shows[0].is_some() != shows[1].is_some() {
                let [was, is] = names.entry(name).or_default();
                (*was, *is) = (was.or(shows[0]), is.or(shows[1]));
            }
        }
        for (bytes, [was, is]) in names {
            let inode = |(id, ino)| named(&Past::new(read, id), ino).map(|inode| node(ino, &inode));
            if was.map(|(_, ino)| ino) != is.map(|(_, ino)| ino) {
                let (old, new) = (was.map(inode).transpose()?, is.map(inode).transpose()?);
                page.push(Row::Entry { name: Name { dir, bytes, volume }, old, new });
            }
        }
    }
    Ok(None)
}

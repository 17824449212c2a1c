//! Finds the files and snapshots that have data in a set of stripes.
//!
//! A stripe's references name windows of files, but not the versions that use it. So the search
//! reads each window's present and kept extents. It visits the windows of all stripes in one order,
//! because a window of a disk image can have data in thousands of them.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::Range;

use crate::namespace::history::extent_of;
use crate::namespace::keys::{self, WINDOW_BYTES};
use crate::namespace::orphans::NOBODY;
use crate::namespace::txn::{exists, get, scan};
use crate::store::{Read, StoreError, prefix_end};
use okapifs_protocol::types::{Ino, OpSeq, StripeId, VolumeId};
use okapifs_protocol::wire::holders::{Cursor, Holders, Reference};
use okapifs_protocol::wire::queries::SnapshotEntry;

/// Returns the holders of these stripes, beginning at `from`. After `records_max` records, the
/// search finishes its window, and also returns where to continue.
pub(crate) fn holders(
    read: &dyn Read,
    stripes: &BTreeSet<StripeId>,
    from: Cursor,
    records_max: u64,
) -> Result<(Holders, Option<Cursor>), StoreError> {
    let mut search =
        Search { read, stripes, found: Holders::default(), unlisted: BTreeMap::new(), records: 0 };
    let mut ahead = BTreeSet::new();
    for stripe in stripes {
        ahead.extend(next_reference(read, *stripe, from)?);
    }
    let mut visited = None;
    while let Some((at @ (ino, window), stripe)) = ahead.pop_first() {
        if visited.replace(at) != Some(at) {
            if search.records >= records_max {
                return Ok((search.found, Some(at)));
            }
            search.visit(at)?;
        }
        search.records += 1;
        ahead.extend(next_reference(read, stripe, (ino, window + 1))?);
    }
    Ok((search.found, None))
}

/// Returns up to `limit` references of these stripes that follow `after`, stripe by stripe.
pub(crate) fn references(
    read: &dyn Read,
    stripes: &BTreeSet<StripeId>,
    after: Option<Reference>,
    limit: usize,
) -> Result<Vec<Reference>, StoreError> {
    let first = after.map_or(StripeId(0), |(_, stripe)| stripe);
    let spans = stripes.range(first..).map(|stripe| match after {
        Some(((ino, window), last)) if last == *stripe => {
            keys::references_from(last, ino, window.saturating_add(1))
        }
        _ => keys::references(*stripe),
    });
    let found = spans.flat_map(|span| scan(read, &span)).take(limit);
    found.map(|one| one.map(|((stripe, ino, window), _)| ((ino, window), stripe))).collect()
}

fn next_reference(
    read: &dyn Read,
    stripe: StripeId,
    (ino, window): Cursor,
) -> Result<Option<Reference>, StoreError> {
    let next = scan(read, &keys::references_from(stripe, ino, window)).next().transpose()?;
    Ok(next.map(|((_, ino, window), _)| ((ino, window), stripe)))
}

struct Search<'a> {
    read: &'a dyn Read,
    stripes: &'a BTreeSet<StripeId>,
    found: Holders,
    /// The snapshots of each visited volume that are not in `found`, oldest first.
    unlisted: BTreeMap<VolumeId, Vec<SnapshotEntry>>,
    records: u64,
}

impl Search<'_> {
    /// Adds the holders of the extents that begin in one window.
    fn visit(&mut self, (ino, window): Cursor) -> Result<(), StoreError> {
        let Some(inode) = get(self.read, &keys::inode(ino))? else { return Ok(()) };
        let volume = inode.volume.present();
        let life = match inode.nlink {
            0 => life_of_removed(self.read, ino)?,
            _ => OpSeq(0)..OpSeq(u64::MAX),
        };
        // Unless a shelved file is being taken apart, each snapshot of it keeps all its extents.
        let is_whole = inode.volume.is_past() && !exists(self.read, &keys::orphan(NOBODY, ino))?;
        let pieces = keys::pieces(ino, window * WINDOW_BYTES, (window + 1) * WINDOW_BYTES);
        for found in scan(self.read, &pieces) {
            let ((_, offset), piece) = found?;
            let extent = piece.extent(offset);
            self.records += 1;
            if self.stripes.contains(&extent.stripe) {
                self.found.files.extend((!inode.volume.is_past()).then_some(ino));
                let start = if is_whole { life.start } else { extent.birth };
                self.add_snapshots(volume, start..life.end)?;
            }
        }
        for found in scan(self.read, &keys::olds(&pieces.from, &pieces.to)) {
            let ((key, birth), old) = found?;
            self.records += 1;
            if extent_of(&key, &old)?.is_some_and(|(_, kept)| self.stripes.contains(&kept.stripe)) {
                self.add_snapshots(volume, birth..old.died)?;
            }
        }
        Ok(())
    }

    /// Adds the snapshots that were created during the life of an extent.
    fn add_snapshots(&mut self, volume: VolumeId, life: Range<OpSeq>) -> Result<(), StoreError> {
        let unlisted = match self.unlisted.entry(volume) {
            btree_map::Entry::Occupied(known) => known.into_mut(),
            btree_map::Entry::Vacant(new) => {
                let all = crate::namespace::parts::as_shown(self.read, volume)?;
                self.records += all.len() as u64;
                new.insert(all)
            }
        };
        let [from, to] =
            [life.start, life.end].map(|op| unlisted.partition_point(|one| one.id.op < op));
        for SnapshotEntry { id, name, .. } in unlisted.drain(from..to.max(from)) {
            // A part can be deleted only with its named snapshot.
            let whole = get(self.read, &keys::snapshot(volume, id.op))?.and_then(|it| it.part_of());
            let whole = whole.unwrap_or(volume);
            let record = get(self.read, &keys::snapshot(whole, id.op))?;
            self.found.snapshots.extend([(whole, record.map_or(name, |it| it.name))]);
        }
        Ok(())
    }
}

/// Returns the part of the log in which snapshots show a removed file.
fn life_of_removed(read: &dyn Read, ino: Ino) -> Result<Range<OpSeq>, StoreError> {
    let key = keys::inode(ino);
    let mut versions = scan(read, &keys::olds(key.bytes(), &prefix_end(key.bytes())));
    let Some(((_, birth), first)) = versions.next().transpose()? else {
        return Ok(OpSeq(0)..OpSeq(0));
    };
    let last = versions.next_back().transpose()?.map_or(first, |(_, last)| last);
    Ok(birth..last.died)
}

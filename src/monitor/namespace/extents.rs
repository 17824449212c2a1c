//! Edits the extent map of a file.
//!
//! A map is a list of disjoint extents. Every change of content is built from two primitives.
//! **Cut** removes a range from the map; the parts of extents outside the range remain, as new
//! values with the birth of the cut. **Insert** adds an extent in a range that is free.
//!
//! Extents begin on a block boundary, and end on one or at a former end of file. A cut preserves
//! this: it ends on a block boundary, and also begins on one unless it is a truncate that sets the
//! end of the file.

use std::collections::BTreeSet;

use super::history;
use super::inodes::At;
use super::keys;
use super::records::{Inode, Piece};
use super::stripes::{References, windows};
use super::txn::{Txn, get, scan};
use super::usage;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Extent, Ino, StripeId, limits};

/// Maximum number of records that one step of a long operation changes by cutting. It is half of a
/// command's limit, because other commands wait while it is applied, and a clone also inserts new
/// records.
pub(super) const RECORDS_PER_STEP: usize = limits::COMMAND_RECORDS_MAX / 2;

/// Returns the extents that overlap `from..to` in ascending order. The first may begin before
/// `from`.
pub(super) fn overlapping<'a>(
    read: &'a dyn Read,
    ino: Ino,
    from: u64,
    to: u64,
) -> Result<impl DoubleEndedIterator<Item = Result<Extent, StoreError>> + use<'a>, StoreError> {
    let before = reaching_over(read, ino, from)?.map(Ok);
    Ok(before.into_iter().chain(beginning_in(read, ino, from, to)))
}

fn beginning_in(
    read: &dyn Read,
    ino: Ino,
    from: u64,
    to: u64,
) -> impl DoubleEndedIterator<Item = Result<Extent, StoreError>> {
    scan(read, &keys::pieces(ino, from, to))
        .map(|found| found.map(|((_, offset), piece)| piece.extent(offset)))
}

/// Returns the extent that begins before `offset` and ends after it. Such an extent begins at most
/// one stripe length earlier.
fn reaching_over(read: &dyn Read, ino: Ino, offset: u64) -> Result<Option<Extent>, StoreError> {
    let nearest = offset.saturating_sub(u64::from(limits::STRIPE_BYTES_MAX));
    let last = beginning_in(read, ino, nearest, offset).next_back();
    Ok(last.transpose()?.filter(|extent| extent.end() > offset))
}

/// An edit of file maps in progress. It collects the changes to stripe references and applies them
/// at the end.
pub(super) struct Surgery<'t, 'a> {
    pub(super) txn: &'t mut Txn<'a>,
    pub(super) at: At,
    references: References,
}

impl<'t, 'a> Surgery<'t, 'a> {
    /// Begins an operation.
    pub(super) fn new(txn: &'t mut Txn<'a>, at: At) -> Self {
        Self { txn, at, references: References::default() }
    }

    /// Returns the collected changes to stripe references.
    pub(super) fn references(&mut self) -> &mut References {
        &mut self.references
    }

    /// Ends the operation.
    pub(super) fn finish(self) -> Result<(), StoreError> {
        self.references.settle(self.txn, self.at)
    }

    /// Removes `from..to` from the map. With a limit, it works backwards from the end and changes
    /// at most `room` records, but always removes at least one extent.
    ///
    /// If part of the range remains to be cut, returns the offset at which the cleared part begins.
    pub(super) fn cut(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        from: u64,
        to: u64,
        room: Option<usize>,
    ) -> Result<Option<u64>, StoreError> {
        let (found, is_more) = self.last_in(ino, from, to, room)?;
        let is_named = inode.nlink > 0 || history::is_kept(self.txn, ino)?;
        for extent in &found {
            if is_named && history::shows(self.txn, inode.volume, extent.birth)? {
                self.cut_kept(ino, inode, extent, from, to)?;
            } else {
                self.cut_one(ino, inode, extent, from, to)?;
            }
        }
        Ok(found.last().filter(|_| is_more).map(|last| last.offset))
    }

    /// Removes as many extents from the end of a map as one step may, and returns them.
    pub(super) fn remove_some(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
    ) -> Result<Vec<Extent>, StoreError> {
        // The caller may keep each of them, which takes two more records.
        let (found, _) = self.last_in(ino, 0, u64::MAX, Some(RECORDS_PER_STEP / 2))?;
        for extent in &found {
            self.remove(ino, inode, extent)?;
        }
        Ok(found)
    }

    /// Returns the extents in `from..to` that can be cut by changing at most `room` records, the
    /// last one first. Also returns whether there are more.
    fn last_in(
        &self,
        ino: Ino,
        from: u64,
        to: u64,
        room: Option<usize>,
    ) -> Result<(Vec<Extent>, bool), StoreError> {
        let mut found: Vec<Extent> = Vec::new();
        let mut stripes = BTreeSet::new();
        let (mut touched, mut is_more) = (0, false);
        for extent in overlapping(self.txn, ino, from, to)?.rev() {
            let extent = extent?;
            if let Some(room) = room {
                touched += touched_by_cut(self.txn, &mut stripes, &extent)?;
                is_more = touched > room && !found.is_empty();
            }
            if is_more {
                break;
            }
            found.push(extent);
        }
        Ok((found, is_more))
    }

    fn cut_one(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        extent: &Extent,
        from: u64,
        to: u64,
    ) -> Result<(), StoreError> {
        self.remove(ino, inode, extent)?;
        if let Some(left) = clip(extent, 0, from) {
            self.insert(ino, inode, left)?;
        }
        if let Some(right) = clip(extent, to, u64::MAX) {
            self.insert(ino, inode, right)?;
        }
        Ok(())
    }

    /// Cuts an extent that a snapshot shows. The remaining parts keep their birth, so only the
    /// removed part has to be kept for the snapshot. It is kept in whole blocks, because all
    /// extents begin on a block boundary.
    fn cut_kept(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        extent: &Extent,
        from: u64,
        to: u64,
    ) -> Result<(), StoreError> {
        self.remove(ino, inode, extent)?;
        let first = from - from % u64::from(limits::BLOCK);
        for rest in [clip(extent, 0, first), clip(extent, to, u64::MAX)].into_iter().flatten() {
            self.put(ino, inode, rest)?;
        }
        if let Some(ragged) = clip(extent, first, from) {
            self.insert(ino, inode, ragged)?;
        }
        if let Some(gone) = clip(extent, first, to) {
            self.references.add_kept(ino, &gone);
            history::keep_extent(self.txn, self.at, (ino, inode.volume), gone)?;
        }
        Ok(())
    }

    fn remove(&mut self, ino: Ino, inode: &mut Inode, extent: &Extent) -> Result<(), StoreError> {
        self.txn.delete(&keys::piece(ino, extent.offset));
        self.references.take(ino, extent);
        let bytes = u64::from(extent.length);
        invariant!(inode.stored >= bytes, "an inode must count all its extents");
        inode.stored = inode.stored.saturating_sub(bytes);
        usage::change(self.txn, inode.volume, |usage| {
            invariant!(usage.bytes >= bytes, "a volume must count all its extents");
            usage.bytes = usage.bytes.saturating_sub(bytes);
        })
    }

    /// Inserts an extent in a free range of the map, with the current action as its birth.
    pub(super) fn insert(
        &mut self,
        ino: Ino,
        inode: &mut Inode,
        extent: Extent,
    ) -> Result<(), StoreError> {
        self.put(ino, inode, Extent { birth: self.at.op, ..extent })
    }

    fn put(&mut self, ino: Ino, inode: &mut Inode, extent: Extent) -> Result<(), StoreError> {
        invariant!(
            extent.length > 0 && extent.offset.is_multiple_of(u64::from(limits::BLOCK)),
            "an extent must have data and begin on a block boundary"
        );
        let key = keys::piece(ino, extent.offset);
        self.txn.put(&key, &Piece::from(extent));
        self.references.add(ino, &extent);
        let bytes = u64::from(extent.length);
        inode.stored += bytes;
        usage::change(self.txn, inode.volume, |usage| usage.bytes += bytes)
    }
}

/// Returns how many records cutting an extent may change. These are its own record and its `F`
/// records. If it may be the last extent of its stripe, they also include the stripe's record and
/// four per shard: `R` is deleted and `G` is added, and for a shard that is being moved, `Z` is
/// deleted and another `G` is added. `stripes` holds the stripes that were already counted.
pub(super) fn touched_by_cut(
    read: &dyn Read,
    stripes: &mut BTreeSet<StripeId>,
    extent: &Extent,
) -> Result<usize, StoreError> {
    let mut touched = 1 + windows(extent).count();
    if stripes.insert(extent.stripe)
        && let Some(stripe) = get(read, &keys::stripe(extent.stripe))?
    {
        touched += 1 + 4 * stripe.record.shards.len();
    }
    Ok(touched)
}

/// Returns the part of an extent that lies in `from..to` of its file.
pub(super) fn clip(extent: &Extent, from: u64, to: u64) -> Option<Extent> {
    let first = extent.offset.max(from);
    let last = extent.end().min(to);
    if first >= last {
        return None;
    }
    let skipped = first - extent.offset;
    Some(Extent {
        offset: first,
        length: u32::try_from(last - first).expect("no longer than the whole extent"),
        stripe_offset: extent.stripe_offset
            + u32::try_from(skipped).expect("less than the whole extent"),
        ..*extent
    })
}

/// Returns true if a file has more than `limit` extents.
pub(super) fn more_than(read: &dyn Read, ino: Ino, limit: usize) -> Result<bool, StoreError> {
    let counted = beginning_in(read, ino, 0, u64::MAX).nth(limit);
    Ok(counted.transpose()?.is_some())
}

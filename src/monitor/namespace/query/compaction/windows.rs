//! Finds the windows of files that are worth defragmenting.
//!
//! A *run* is a sequence of extents that are adjacent in both the file and a stripe, so that a
//! reader fetches them as one range. Gathering a window writes its extents in file order. That
//! joins its runs, and also merges its extents, except where a snapshot lies between their births.
//! Either gain can justify the work. Both are predicted from what the janitor will really do, so a
//! window that has been gathered is not chosen again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::super::super::extents::overlapping;
use super::super::super::history::{self, Ages};
use super::super::super::keys::{self, WINDOW_BYTES};
use super::super::super::txn::{get, scan};
use super::{Bad, Extents, Item, Outlook};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Extent, Ino, OpSeq, StripeId, VolumeId, scale};
use okapifs_runtime::knob;

/// A window is worth defragmenting if its extents or its runs are shorter than this on average ...
const SCATTERED: u64 = 64 << 10;
/// ... and their number would shrink by this factor.
const FEWER: usize = 4;
/// This many parts in one stripe suggest a fragmented window, however long they are: the short
/// extents between them are in other stripes.
const MANY_PARTS: u32 = 32;
/// A search opens no further window once it has read this many records.
const RECORDS: usize = 32_768;
/// Starting a scan counts as reading this many records.
const SEEK: usize = 16;

/// Returns true if these sums of a stripe, or of a window in it, suggest a fragmented file.
pub(super) fn may_be_fragmented(parts: u32, bytes: u64) -> bool {
    u64::from(parts) * scale::bytes(SCATTERED) > bytes || parts >= MANY_PARTS
}

/// The result of opening the windows of a stripe.
pub(super) enum Opened {
    /// The extents of a window that is worth defragmenting.
    Fragmented(Extents),
    /// No window of the stripe needs work.
    Tidy,
    /// The search has read enough. The next search must open the remaining windows.
    Unfinished,
}

/// Opens windows for one search, and limits the records that it reads.
pub(super) struct Windows<'a> {
    read: &'a dyn Read,
    records: usize,
    ages: BTreeMap<VolumeId, Ages>,
}

impl<'a> Windows<'a> {
    pub(super) fn new(read: &'a dyn Read) -> Self {
        Self { read, records: 0, ages: BTreeMap::new() }
    }

    /// Opens windows that have data in the stripe, until one is worth defragmenting. A pass opens
    /// each window once, although many stripes may lead to it.
    pub(super) fn open(&mut self, outlook: &mut Outlook, bad: &Bad) -> Result<Opened, StoreError> {
        if self.has_read_enough() {
            return Ok(Opened::Unfinished);
        }
        for found in scan(self.read, &keys::references(bad.id)) {
            let ((_, ino, window), reference) = found?;
            let item = Item::Window(ino, window);
            if !may_be_fragmented(reference.parts, reference.bytes)
                || outlook.handed.contains(&item)
            {
                continue;
            }
            if self.has_read_enough() {
                return Ok(Opened::Unfinished);
            }
            outlook.handed.insert(item);
            if let Some(extents) = self.fragmented(ino, window, outlook.quiet)?
                && !self.would_lose_parity(&extents, bad)?
            {
                return Ok(Opened::Fragmented(extents.into_iter().map(|at| (ino, at)).collect()));
            }
        }
        // The references count last, so that every search opens at least one window.
        self.records += SEEK + bad.references as usize;
        Ok(Opened::Tidy)
    }

    fn has_read_enough(&self) -> bool {
        self.records >= knob(RECORDS, RECORDS / 32)
    }

    /// Returns the extents that begin in a window, if all are idle and gathering them is
    /// worthwhile.
    fn fragmented(
        &mut self,
        ino: Ino,
        window: u64,
        quiet: OpSeq,
    ) -> Result<Option<Vec<Extent>>, StoreError> {
        self.records += SEEK;
        let Some(inode) = get(self.read, &keys::inode(ino))? else { return Ok(None) };
        let mut extents = Vec::new();
        for extent in beginning_in(self.read, ino, window)? {
            let extent = extent?;
            self.records += 1;
            if extent.birth > quiet {
                return Ok(None);
            }
            extents.push(extent);
        }
        let volume = inode.volume.present();
        let ages = match self.ages.entry(volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(history::ages(self.read, volume)?),
        };
        Ok(is_worth_gathering(&extents, (window + 1) * WINDOW_BYTES, ages).then_some(extents))
    }

    /// Returns true if too few servers are available to give these extents the parity they have.
    fn would_lose_parity(&mut self, extents: &[Extent], bad: &Bad) -> Result<bool, StoreError> {
        let Some(parity) = bad.reduced_parity else { return Ok(false) };
        for id in extents.iter().map(|extent| extent.stripe).collect::<BTreeSet<StripeId>>() {
            self.records += 1;
            if get(self.read, &keys::stripe(id))?.is_some_and(|it| it.record.width.parity > parity)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns true if the extents of the window that ends at `end` are short, or form short runs, and
/// gathering them would leave far fewer.
fn is_worth_gathering(extents: &[Extent], end: u64, ages: &Ages) -> bool {
    let bytes: u64 = extents.iter().map(|extent| extent.end().min(end) - extent.offset).sum();
    let shared = shared(extents);
    let (mut runs, mut runs_after, mut extents_after) = (1, 1, 1);
    for (one, next) in extents.iter().zip(extents.iter().skip(1)) {
        let is_adjacent = one.end() == next.offset;
        let is_run = is_adjacent
            && (one.stripe, one.stripe_offset + one.length) == (next.stripe, next.stripe_offset);
        let joins = is_adjacent && !shared.contains(&one.offset) && !shared.contains(&next.offset);
        let merges = joins && ages.age(one.birth) == ages.age(next.birth);
        runs += usize::from(!is_run);
        runs_after += usize::from(!joins);
        extents_after += usize::from(!merges);
    }
    // A run may end in one new stripe and continue in the next.
    let shrinks = |now: usize, after| {
        now >= FEWER * (after + 2) && now as u64 * scale::bytes(SCATTERED) > bytes
    };
    shrinks(runs, runs_after) || shrinks(extents.len(), extents_after)
}

/// Returns the file offsets of the extents that share data with another of them, because a range
/// was cloned within the window. The janitor keeps them shared, so it cannot put them in file
/// order.
fn shared(extents: &[Extent]) -> BTreeSet<u64> {
    let mut sorted = Vec::from_iter(extents);
    sorted.sort_unstable_by_key(|extent| (extent.stripe, extent.stripe_offset));
    let end = |extent: &Extent| (extent.stripe, extent.stripe_offset + extent.length);
    let mut shared = BTreeSet::new();
    let mut furthest: Option<&Extent> = None;
    for extent in sorted {
        if let Some(earlier) = furthest.filter(|it| (extent.stripe, extent.stripe_offset) < end(it))
        {
            shared.extend([earlier.offset, extent.offset]);
        }
        furthest = furthest.filter(|earlier| end(earlier) >= end(extent)).or(Some(extent));
    }
    shared
}

/// Returns the extents that begin in that window of a file.
pub(super) fn beginning_in<'a>(
    read: &'a dyn Read,
    ino: Ino,
    window: u64,
) -> Result<impl Iterator<Item = Result<Extent, StoreError>> + use<'a>, StoreError> {
    let from = window * WINDOW_BYTES;
    let touching = overlapping(read, ino, from, from + WINDOW_BYTES)?;
    let begins = move |extent: &Result<Extent, StoreError>| {
        extent.as_ref().map_or(true, |extent| extent.offset >= from)
    };
    Ok(touching.filter(begins))
}

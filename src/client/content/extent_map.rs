//! The client's partial copy of a file's extent map.
//!
//! The monitors send a map in portions, each valid for one version of the content (`dv`). The copy
//! therefore consists of a set of extents, the version that they belong to, and the ranges for
//! which the set is complete. When this client commits, it makes the same change to its copy that
//! the monitors made to the map.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::content::layers::{Layers, Source};
use crate::content::shared;
use okapifs_protocol::types::{DataVersion, StripeId, StripePiece, StripeRecord};
use okapifs_protocol::wire::queries::Extents;

#[derive(Debug, Default)]
pub(crate) struct FileMap {
    dv: DataVersion,
    extents: BTreeMap<u64, Placed>,
    /// The ranges that are fully known, as start → end. They neither overlap nor touch.
    known: BTreeMap<u64, u64>,
}

#[derive(Clone, Debug)]
struct Placed {
    length: u64,
    stripe: Arc<StripeRecord>,
    stripe_offset: u32,
}

impl FileMap {
    pub(crate) fn empty(dv: DataVersion) -> Self {
        Self { dv, known: BTreeMap::from([(0, u64::MAX)]), ..Self::default() }
    }

    pub(crate) fn dv(&self) -> DataVersion {
        self.dv
    }

    /// Switches the map to the monitors' version. If that differs, another mount has changed the
    /// file, and the map is emptied.
    pub(crate) fn at_version(&mut self, dv: DataVersion) {
        if self.dv != dv {
            *self = Self { dv, ..Self::default() };
        }
    }

    /// Raises the version without changing the content. Replies to two of this client's changes may
    /// arrive out of order. The higher version wins, because the monitors will never report the
    /// lower one again.
    pub(crate) fn advance(&mut self, dv: DataVersion) {
        self.dv = self.dv.max(dv);
    }

    pub(crate) fn extent_count(&self) -> usize {
        self.extents.len()
    }

    pub(crate) fn is_hole(&self) -> bool {
        self.extents.is_empty() && self.knows(&(0..u64::MAX))
    }

    pub(crate) fn holes(&self, range: &Range<u64>) -> u64 {
        let length = |part: Range<u64>| part.end.saturating_sub(part.start);
        let first = self.known.range(..=range.start).next_back().map_or(range.start, |(at, _)| *at);
        let known = self.known.range(first..range.end);
        let known: u64 = known.map(|(start, end)| length(shared(range, &(*start..*end)))).sum();
        let placed = self.from(range.start).take_while(|(start, _)| **start < range.end);
        let placed = placed.map(|(start, placed)| shared(range, &(*start..*start + placed.length)));
        known.saturating_sub(placed.map(length).sum())
    }

    pub(crate) fn knows(&self, range: &Range<u64>) -> bool {
        range.is_empty()
            || self
                .known
                .range(..=range.start)
                .next_back()
                .is_some_and(|(_, &end)| end >= range.end)
    }

    pub(crate) fn first_unknown(&self, range: &Range<u64>) -> Option<u64> {
        let known = self.known.range(..=range.start).next_back();
        let from = known.map_or(range.start, |(_, &end)| end.max(range.start));
        (from < range.end).then_some(from)
    }

    /// Adds a portion that is valid for this map's version. Returns false if the portion is
    /// malformed: an extent refers to a stripe that is not included, or lies outside its stripe.
    #[must_use]
    pub(crate) fn install(&mut self, told: Extents) -> bool {
        let stripes: BTreeMap<StripeId, Arc<StripeRecord>> =
            told.stripes.into_iter().map(|record| (record.id, Arc::new(record))).collect();
        self.clear(&(told.from..told.to));
        for extent in told.extents {
            let Some(stripe) = stripes.get(&extent.stripe) else {
                return false;
            };
            let fits = extent
                .stripe_offset
                .checked_add(extent.length)
                .is_some_and(|end| end <= stripe.content_bytes());
            let shaped = stripe.width.is_valid() && stripe.shards.len() == stripe.width.total();
            if !fits || !shaped || extent.offset.checked_add(u64::from(extent.length)).is_none() {
                return false;
            }
            self.place(extent.offset, extent.length, Arc::clone(stripe), extent.stripe_offset);
        }
        self.know(told.from..told.to);
        true
    }

    pub(crate) fn commit(&mut self, piece: &StripePiece, stripe: &Arc<StripeRecord>) {
        let end = piece.file_offset + u64::from(piece.length);
        self.place(piece.file_offset, piece.length, Arc::clone(stripe), piece.stripe_offset);
        self.know(piece.file_offset..end);
    }

    pub(crate) fn punch(&mut self, range: &Range<u64>) {
        self.clear(range);
        self.know(range.clone());
    }

    /// Marks every range as unknown, and returns the map as it was.
    pub(crate) fn forget(&mut self) -> Self {
        std::mem::replace(self, Self { dv: self.dv, ..Self::default() })
    }

    /// Adds the committed extents beneath the layers that were added earlier.
    pub(crate) fn lay(&self, layers: &mut Layers) {
        let range = layers.range();
        for (&start, placed) in self.from(range.start).take_while(|(start, _)| **start < range.end)
        {
            layers.add(start..start + placed.length, |part| {
                let skip = u32::try_from(part.start - start).expect("within an extent");
                Source::Stripe(Arc::clone(&placed.stripe), placed.stripe_offset + skip)
            });
        }
    }

    fn from(&self, offset: u64) -> impl Iterator<Item = (&u64, &Placed)> {
        let first = self.extents.range(..=offset).next_back().map_or(offset, |(&start, _)| start);
        self.extents.range(first..)
    }

    fn place(&mut self, offset: u64, length: u32, stripe: Arc<StripeRecord>, stripe_offset: u32) {
        let length = u64::from(length);
        self.clear(&(offset..offset + length));
        self.extents.insert(offset, Placed { length, stripe, stripe_offset });
    }

    fn clear(&mut self, range: &Range<u64>) {
        let touched: Vec<u64> = self
            .from(range.start)
            .take_while(|(start, _)| **start < range.end)
            .filter(|(start, placed)| {
                !shared(&(**start..**start + placed.length), range).is_empty()
            })
            .map(|(&start, _)| start)
            .collect();
        for start in touched {
            let placed = self.extents.remove(&start).expect("it was just seen");
            let end = start + placed.length;
            if start < range.start {
                let head = Placed { length: range.start - start, ..placed.clone() };
                self.extents.insert(start, head);
            }
            if range.end < end {
                let skip = u32::try_from(range.end - start).expect("within an extent");
                let tail = Placed {
                    length: end - range.end,
                    stripe_offset: placed.stripe_offset + skip,
                    ..placed
                };
                self.extents.insert(range.end, tail);
            }
        }
    }

    fn know(&mut self, mut range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let first =
            self.known.range(..=range.start).next_back().map_or(range.start, |(&start, _)| start);
        let touching: Vec<(u64, u64)> = self
            .known
            .range(first..=range.end)
            .map(|(&start, &end)| (start, end))
            .filter(|&(start, end)| start <= range.end && range.start <= end)
            .collect();
        for (start, end) in touching {
            self.known.remove(&start);
            range = range.start.min(start)..range.end.max(end);
        }
        self.known.insert(range.start, range.end);
    }
}

//! Defragmentation: packs scattered extents into new stripes.
//!
//! Suppose that 2,000 blocks of a file are spread over 45 stripes, among other data. They should be
//! contiguous and in file order, so that reading the file takes one range from each server. Extents
//! are therefore laid out by file and offset, and consecutive extents are merged into one piece.
//!
//! Cloned files share bytes, and must still share them afterwards. Extents that overlap in an old
//! stripe form a **clump**, which keeps its layout and is copied once. Most clumps contain a single
//! extent.
//!
//! The old data is read in stripe order instead. Blocks that were written together are close
//! together in their old stripe, so a few long reads that span some gaps replace 2,000 short ones
//! ([`reads`]).

use std::collections::{BTreeMap, BTreeSet};

use okapifs_protocol::types::limits::{
    BLOCK, COMMAND_RECORDS_MAX, STRIPE_BYTES_MAX, STRIPE_PIECES_MAX,
};
use okapifs_protocol::types::{Extent, Ino, StripeId, StripePiece, scale};
use okapifs_protocol::wire::compaction::Moved;

/// The largest gap of unwanted bytes between two wanted ranges that one read may span.
const GAP: u32 = 64 << 10;
/// The most extents in one clump. Any further extents form another clump.
const CLUMP_MAX: usize = STRIPE_PIECES_MAX / 2;
/// The most records that one relocation may change, as counted here. The real number is slightly
/// higher.
const RECORDS: usize = COMMAND_RECORDS_MAX - 256;

/// The plan for a new stripe: the ranges to copy into it, and the resulting pieces.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Load {
    pub(crate) length: u32,
    pub(crate) copies: Vec<Copied>,
    pub(crate) pieces: Vec<Moved>,
}

impl Load {
    pub(crate) fn extents(&self) -> impl Iterator<Item = (Ino, Extent)> {
        let of_piece = |moved: &Moved| {
            let ino = moved.piece.ino;
            moved.replaces.clone().into_iter().map(move |extent| (ino, extent))
        };
        self.pieces.iter().flat_map(of_piece)
    }
}

/// A range of an old stripe, and its destination in the new stripe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Copied {
    pub(crate) stripe: StripeId,
    pub(crate) from: u32,
    pub(crate) length: u32,
    pub(crate) to: u32,
}

struct Clump {
    stripe: StripeId,
    from: u32,
    end: u32,
    extents: Vec<(Ino, Extent)>,
}

/// Packs extents into as few stripes as needed. `shards` gives the number of shards in each old
/// stripe.
pub(crate) fn pack(extents: Vec<(Ino, Extent)>, shards: &BTreeMap<StripeId, usize>) -> Vec<Load> {
    let mut clumps = clumps(extents);
    clumps.sort_by_key(|clump| clump.extents.iter().map(|(ino, at)| (*ino, at.offset)).min());
    let mut loads = Vec::new();
    let mut packing = Packing::default();
    for clump in clumps {
        if !packing.has_room(&clump, shards) {
            loads.push(std::mem::take(&mut packing).load);
        }
        packing.add(clump, shards);
    }
    loads.push(packing.load);
    loads.retain(|load| !load.pieces.is_empty());
    loads
}

fn clumps(mut extents: Vec<(Ino, Extent)>) -> Vec<Clump> {
    extents.sort_by_key(|(ino, extent)| (extent.stripe, extent.stripe_offset, *ino, extent.offset));
    let mut clumps: Vec<Clump> = Vec::new();
    for (ino, extent) in extents {
        let (stripe, from) = (extent.stripe, extent.stripe_offset);
        let end = from + extent.length;
        match clumps.last_mut() {
            Some(last)
                if last.stripe == stripe && from < last.end && last.extents.len() < CLUMP_MAX =>
            {
                last.end = last.end.max(end);
                last.extents.push((ino, extent));
            }
            _ => clumps.push(Clump { stripe, from, end, extents: vec![(ino, extent)] }),
        }
    }
    clumps
}

#[derive(Default)]
struct Packing {
    load: Load,
    /// Old stripes that this relocation may free.
    stripes: BTreeSet<StripeId>,
    records: usize,
}

impl Packing {
    fn has_room(&self, clump: &Clump, shards: &BTreeMap<StripeId, usize>) -> bool {
        let end = self.load.length.next_multiple_of(BLOCK) + (clump.end - clump.from);
        u64::from(end) <= scale::bytes(STRIPE_BYTES_MAX.into())
            && self.load.pieces.len() + clump.extents.len() <= STRIPE_PIECES_MAX
            && self.records + self.records_of(clump, shards) <= RECORDS
    }

    /// Counts the records that moving a clump changes. Each extent has its own record, plus one for
    /// its window in the old stripe and one in the new. A stripe that is freed has its own record,
    /// plus two for each shard.
    fn records_of(&self, clump: &Clump, shards: &BTreeMap<StripeId, usize>) -> usize {
        let is_new = !self.stripes.contains(&clump.stripe);
        let of_shards = shards.get(&clump.stripe).copied().unwrap_or_default();
        3 * clump.extents.len() + if is_new { 1 + 2 * of_shards } else { 0 }
    }

    fn add(&mut self, clump: Clump, shards: &BTreeMap<StripeId, usize>) {
        self.records += self.records_of(&clump, shards);
        self.stripes.insert(clump.stripe);
        let (from, length) = (clump.from, clump.end - clump.from);
        let to = self.load.length.next_multiple_of(BLOCK);
        self.load.copies.push(Copied { stripe: clump.stripe, from, length, to });
        self.load.length = to + length;
        for (ino, extent) in clump.extents {
            self.place(ino, extent, to + (extent.stripe_offset - from));
        }
    }

    /// Places an extent at `at`, and merges it with the previous piece if possible.
    fn place(&mut self, ino: Ino, extent: Extent, at: u32) {
        if let Some(Moved { piece, replaces }) = self.load.pieces.last_mut()
            && piece.ino == ino
            && piece.file_offset + u64::from(piece.length) == extent.offset
            && piece.stripe_offset + piece.length == at
        {
            piece.length += extent.length;
            replaces.push(extent);
            return;
        }
        let (file_offset, stripe_offset, length) = (extent.offset, at, extent.length);
        let piece = StripePiece { ino, file_offset, stripe_offset, length };
        self.load.pieces.push(Moved { piece, replaces: vec![extent] });
    }
}

/// A range of an old stripe that is fetched in one read, with the parts of it that are needed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Read {
    pub(crate) stripe: StripeId,
    pub(crate) from: u32,
    pub(crate) length: u32,
    /// The parts that are needed, in ascending order.
    pub(crate) copies: Vec<Copied>,
}

/// Returns a few long reads that cover all of `copies`.
pub(crate) fn reads(mut copies: Vec<Copied>) -> Vec<Read> {
    copies.sort_unstable();
    let mut reads: Vec<Read> = Vec::new();
    for copied in copies {
        let Copied { stripe, from, length, .. } = copied;
        match reads.last_mut() {
            Some(last) if last.stripe == stripe && from <= last.from + last.length + GAP => {
                last.length = last.length.max(from + length - last.from);
                last.copies.push(copied);
            }
            _ => reads.push(Read { stripe, from, length, copies: vec![copied] }),
        }
    }
    reads
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::OpSeq;

    /// The offsets and the length are in blocks.
    fn extent(offset: u64, length: u32, stripe: u64, at: u32) -> Extent {
        let (offset, length) = (offset * u64::from(BLOCK), length * BLOCK);
        Extent {
            offset,
            length,
            stripe: StripeId(stripe),
            stripe_offset: at * BLOCK,
            birth: OpSeq(1),
        }
    }

    fn pieces(load: &Load) -> Vec<(u64, u64, u32, u32, usize)> {
        let told = |moved: &Moved| {
            let StripePiece { ino, file_offset, stripe_offset, length } = moved.piece;
            let blocks = (file_offset / u64::from(BLOCK), stripe_offset / BLOCK, length / BLOCK);
            (ino.0, blocks.0, blocks.1, blocks.2, moved.replaces.len())
        };
        load.pieces.iter().map(told).collect()
    }

    #[test]
    fn scattered_extents_are_packed_in_file_order() {
        let scattered = (0..100).map(|n| (Ino(7), extent(n, 1, 1 + n % 5, 99 - n as u32)));
        let other = [(Ino(3), extent(4, 2, 1, 200)), (Ino(7), extent(200, 1, 9, 0))];
        let loads = pack(scattered.chain(other).collect(), &BTreeMap::new());
        assert_eq!(loads.len(), 1);
        assert_eq!(pieces(&loads[0]), [(3, 4, 0, 2, 1), (7, 0, 2, 100, 100), (7, 200, 102, 1, 1)]);
        assert_eq!(loads[0].length, 103 * BLOCK);
    }

    #[test]
    fn versions_of_one_place_stay_apart() {
        let (file, past) = (Ino(7), Ino(7).past());
        let versions = [(file, 3), (past, 1), (past, 2)];
        let all = versions.map(|(ino, stripe)| (ino, extent(0, 1, stripe, 0)));
        let loads = pack(all.to_vec(), &BTreeMap::new());
        let apart = [(file.0, 0, 0, 1, 1), (past.0, 0, 1, 1, 1), (past.0, 0, 2, 1, 1)];
        assert_eq!(pieces(&loads[0]), apart);
    }

    #[test]
    fn shared_extents_stay_shared_after_repacking() {
        let whole = extent(0, 10, 1, 5);
        let cut = [extent(0, 4, 1, 5), extent(5, 5, 1, 10)];
        let shared = vec![(Ino(7), whole), (Ino(8), cut[0]), (Ino(8), cut[1])];
        let loads = pack(shared, &BTreeMap::new());
        assert_eq!(pieces(&loads[0]), [(7, 0, 0, 10, 1), (8, 0, 0, 4, 1), (8, 5, 5, 5, 1)]);
        assert_eq!(loads[0].length, 10 * BLOCK);
        assert_eq!(loads[0].copies.len(), 1);
    }

    #[test]
    fn no_stripe_is_too_long_and_no_relocation_changes_too_much() {
        let blocks = STRIPE_BYTES_MAX / BLOCK;
        let long = (0..3).map(|n| (Ino(7), extent(n * 1500, 1500, n + 1, 0))).collect();
        let loads = pack(long, &BTreeMap::new());
        assert_eq!(loads.len(), 3);
        assert!(loads.iter().all(|load| load.length <= blocks * BLOCK));
        // Each extent is the last one in a stripe with 40 shards.
        let small = (1..=1000).map(|n| (Ino(n), extent(0, 1, n, 0))).collect();
        let shards = (1..=1000).map(|n| (StripeId(n), 40)).collect();
        let loads = pack(small, &shards);
        assert!(loads.iter().all(|load| load.pieces.len() * 84 <= COMMAND_RECORDS_MAX));
        assert_eq!(loads.iter().map(|load| load.pieces.len()).sum::<usize>(), 1000);
    }

    #[test]
    fn a_ragged_end_is_followed_by_a_new_block() {
        let ragged = Extent { length: 100, ..extent(0, 1, 1, 0) };
        let loads = pack(vec![(Ino(7), ragged), (Ino(8), extent(0, 1, 2, 0))], &BTreeMap::new());
        let at: Vec<u32> = loads[0].pieces.iter().map(|moved| moved.piece.stripe_offset).collect();
        assert_eq!((at, loads[0].length), (vec![0, BLOCK], 2 * BLOCK));
    }

    #[test]
    fn nearby_ranges_of_a_stripe_are_merged_into_one_read() {
        let copied = |stripe, from, to| Copied {
            stripe: StripeId(stripe),
            from: from * BLOCK,
            length: BLOCK,
            to: to * BLOCK,
        };
        let reads =
            reads(vec![copied(1, 30, 0), copied(2, 0, 1), copied(1, 0, 2), copied(1, 14, 3)]);
        let told =
            reads.iter().map(|read| (read.stripe.0, read.from, read.length, read.copies.len()));
        let told: Vec<_> = told.collect();
        assert_eq!(told, [(1, 0, 31 * BLOCK, 3), (2, 0, BLOCK, 1)]);
    }
}

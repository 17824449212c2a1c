//! Reassembles stripes from the shards that are available.
//!
//! A stripe may lack a whole shard, and some blocks of each other shard. Parity works block by
//! block: the blocks at the same position in all shards form a group, and any k of them recover the
//! others. So a stripe may be fully recoverable even if every server has lost part of it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quick_cache::sync::Cache;

use super::{BLOCK, RescueError, Run, Watch};
use okapifs_protocol::codec::erasure;
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::crypto::volume::stripe::StripeKey;
use okapifs_protocol::types::sealed::TAG_BYTES;
use okapifs_protocol::types::{ClusterId, Seal, ShardIndex, StripeId, StripePiece, Width};
use okapifs_server::store::offline_scan::{FoundShard, OpenShard, scan};
use okapifs_server::store::opened::keep_open;

/// How many stripes are kept open. Files that were written together share a stripe.
const OPEN_MAX: usize = 64;

/// All stripes for which at least one shard was found.
pub(super) struct Stripes {
    dirs: Vec<PathBuf>,
    /// Each shard with its index into `dirs`, sorted so that a stripe's shards are adjacent.
    seen: Vec<(FoundShard, u16)>,
    cluster: Option<ClusterId>,
    pub(super) key: Option<MasterKey>,
    open: Cache<StripeId, Arc<Stripe>>,
}

/// The available shards of one stripe.
struct Stripe {
    /// The stripe's width and the number of blocks per shard, or `None` if no shard is readable.
    shape: Option<(Width, u32)>,
    shards: Vec<OpenShard>,
}

/// A block of a shard; `None` where it is damaged or missing.
type Block = Option<Vec<u8>>;

impl Stripes {
    /// Lists the shards in all server directories, and reports anything unreadable to `watch`.
    pub(super) fn scan(
        dirs: &[PathBuf],
        key: Option<MasterKey>,
        watch: &dyn Watch,
    ) -> Result<Self, RescueError> {
        let (mut seen, mut cluster) = (Vec::new(), None);
        for (number, dir) in (0..).zip(dirs) {
            let found = scan(dir);
            found.problems.iter().for_each(|problem| watch.lacks(problem));
            match (cluster_of(dir, &found.sightings), cluster) {
                (Some(theirs), Some(ours)) if theirs != ours => {
                    return Err(RescueError::OtherCluster { dir: dir.clone(), theirs, ours });
                }
                (theirs, ours) => cluster = ours.or(theirs),
            }
            seen.extend(found.sightings.into_iter().map(|sighting| (sighting, number)));
        }
        seen.sort_unstable();
        Ok(Self { dirs: dirs.to_vec(), seen, cluster, key, open: keep_open(OPEN_MAX) })
    }

    /// Returns the cluster to which the stripes belong, or `None` if there are no stripes.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns true if enough distinct shards exist to decode the stripe. (Some of their blocks may
    /// be damaged.)
    pub(super) fn has(&self, id: StripeId) -> bool {
        self.stripe(id).is_there()
    }

    /// Returns the ID of each stripe of which any shard was found.
    pub(super) fn ids(&self) -> impl Iterator<Item = StripeId> {
        let stripes =
            self.seen.chunk_by(|(one, _), (next, _)| one.shard.stripe == next.shard.stripe);
        stripes.map(|shards| shards[0].0.shard.stripe)
    }

    /// Returns the pieces of each wanted stripe, which costs the read of a head. Stripes without a
    /// readable shard are left out.
    pub(super) fn pieces(
        &self,
        is_wanted: impl Fn(StripeId) -> bool,
    ) -> impl Iterator<Item = (StripeId, Vec<StripePiece>)> {
        let stripes =
            self.seen.chunk_by(|(one, _), (next, _)| one.shard.stripe == next.shard.stripe);
        stripes.filter(move |shards| is_wanted(shards[0].0.shard.stripe)).filter_map(|shards| {
            let first = shards.iter().find_map(|seen| self.open_shard(seen))?;
            Some((first.head.header.ident.stripe, first.head.pieces))
        })
    }

    /// Returns true if the stripe is encrypted and no key was given.
    pub(super) fn is_locked(&self, id: StripeId) -> bool {
        self.key.is_none() && self.stripe(id).seal().is_some()
    }

    /// Returns the blocks of a run, the last of which may extend beyond the run. Also returns the
    /// indexes of the blocks that were decrypted without their authentication tags.
    pub(super) fn read(&self, run: &Run) -> (Vec<Block>, Vec<u32>) {
        const TAGS: u32 = BLOCK / TAG_BYTES as u32;
        let (first, count) = (run.stripe_offset / BLOCK, run.length.div_ceil(BLOCK));
        let stripe = self.stripe(run.stripe);
        let (mut blocks, mut unchecked) = (stripe.blocks(first, count), Vec::new());
        let Some((seal, tags_at)) = stripe.seal() else { return (blocks, unchecked) };
        let Some(master) = &self.key else { return (vec![None; blocks.len()], unchecked) };
        let key = StripeKey::new(&master.of_contents(seal.key), &seal);
        let tags =
            stripe.blocks(tags_at + first / TAGS, (first + count).div_ceil(TAGS) - first / TAGS);
        for (number, block) in (first..).zip(&mut blocks) {
            let Some(bytes) = block else { continue };
            match &tags[(number / TAGS - first / TAGS) as usize] {
                Some(tags) => {
                    let tag = &tags[(number % TAGS) as usize * TAG_BYTES..][..TAG_BYTES];
                    block.take_if(|bytes| !key.decrypt(number, bytes, tag));
                }
                None => {
                    key.decrypt_unchecked(number, bytes);
                    unchecked.push(number - first);
                }
            }
        }
        (blocks, unchecked)
    }

    fn stripe(&self, id: StripeId) -> Arc<Stripe> {
        let open = || Ok::<_, !>(Arc::new(self.open_stripe(id)));
        let Ok(stripe) = self.open.get_or_insert_with(&id, open);
        stripe
    }

    fn open_stripe(&self, id: StripeId) -> Stripe {
        let from = self.seen.partition_point(|(seen, _)| seen.shard.stripe < id);
        let shards = self.seen[from..].iter().take_while(|(seen, _)| seen.shard.stripe == id);
        Stripe::of(shards.filter_map(|seen| self.open_shard(seen)).collect())
    }

    fn open_shard(&self, (sighting, dir): &(FoundShard, u16)) -> Option<OpenShard> {
        let dir = &self.dirs[usize::from(*dir)];
        match OpenShard::open(dir, *sighting) {
            Ok(shard) => Some(shard).filter(|shard| is_what_it_says(shard, sighting)),
            Err(error) => {
                let (index, stripe) = (sighting.shard.index, sighting.shard.stripe);
                log::info!("{}: shard {index} of stripe {stripe}: {error}", dir.display());
                None
            }
        }
    }
}

/// The cluster that the shards of a directory belong to.
fn cluster_of(dir: &Path, sightings: &[FoundShard]) -> Option<ClusterId> {
    let mut shards = sightings.iter().filter_map(|seen| OpenShard::open(dir, *seen).ok());
    shards.next().map(|shard| shard.head.header.ident.cluster)
}

fn is_what_it_says(shard: &OpenShard, sighting: &FoundShard) -> bool {
    let header = &shard.head.header;
    (header.ident.stripe, header.index) == (sighting.shard.stripe, sighting.shard.index)
}

impl Stripe {
    /// A stripe is immutable, so all its shards have the same shape. Shards with the same stripe ID
    /// but a different shape than the first are ignored.
    fn of(mut shards: Vec<OpenShard>) -> Self {
        let shape_of = |shard: &OpenShard| {
            let header = &shard.head.header;
            (header.ident.width, header.shard_bytes / BLOCK)
        };
        let shape = shards.first().map(shape_of);
        shards.retain(|shard| Some(shape_of(shard)) == shape);
        Self { shape, shards }
    }

    /// Returns the stripe's encryption parameters, and the block at which its tags begin.
    fn seal(&self) -> Option<(Seal, u32)> {
        // Check every shard: a single server's claim that the stripe is unencrypted is not trusted.
        let mut heads = self.shards.iter().map(|shard| &shard.head);
        heads.find_map(|head| Some((head.codec.seal()?, head.header.content_bytes() / BLOCK)))
    }

    fn is_there(&self) -> bool {
        let indices: BTreeSet<_> =
            self.shards.iter().map(|shard| shard.head.header.index).collect();
        self.shape.is_some_and(|(width, _)| indices.len() >= usize::from(width.data))
    }

    /// `count` blocks of the payload from `first` on.
    fn blocks(&self, first: u32, count: u32) -> Vec<Block> {
        let Some((width, rows)) = self.shape else { return vec![None; count as usize] };
        let (mut at, end, mut blocks) = (first, first + count, Vec::new());
        while at < end {
            let (column, row) = (at / rows, at % rows);
            let count = (rows - row).min(end - at);
            blocks.extend(self.data(width, column, row, count));
            at += count;
        }
        blocks
    }

    /// Reads blocks of a data shard, and decodes damaged or missing ones from the other shards.
    fn data(&self, width: Width, column: u32, first: u32, count: u32) -> Vec<Block> {
        let Ok(index) = u8::try_from(column) else { return vec![None; count as usize] };
        let mut blocks = self.stored(ShardIndex(index), first, count);
        let Some(from) = blocks.iter().position(Option::is_none) else { return blocks };
        let lacking = from as u32..count;
        let (first, count) = (first + lacking.start, lacking.end - lacking.start);
        let all = (0..width.total() as u8).map(|other| match other == index {
            true => blocks[from..].to_vec(),
            false => self.stored(ShardIndex(other), first, count),
        });
        let mut columns: Vec<_> = all.map(Vec::into_iter).collect();
        for block in &mut blocks[from..] {
            let row = columns.iter_mut().map(|column| column.next().flatten()).collect();
            *block = decoded(width, row, usize::from(index));
        }
        blocks
    }

    /// Reads blocks of a shard, taking each block from any copy in which it is intact.
    fn stored(&self, index: ShardIndex, first: u32, count: u32) -> Vec<Block> {
        let mut blocks = vec![None; count as usize];
        for shard in self.shards.iter().filter(|shard| shard.head.header.index == index) {
            if blocks.iter().any(Option::is_none) {
                let copy = shard.blocks(first, count);
                blocks = blocks.into_iter().zip(copy).map(|(one, other)| one.or(other)).collect();
            }
        }
        blocks
    }
}

/// Returns block `index` of a row (the blocks at the same position in all shards). A missing block
/// is decoded if enough of the others are present.
fn decoded(width: Width, mut row: Vec<Block>, index: usize) -> Block {
    if row[index].is_none() {
        erasure::reconstruct(width, &mut row).ok()?;
    }
    row.swap_remove(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_decoded_when_enough_of_it_is_there() {
        let width = Width { data: 2, parity: 1 };
        let block = |byte: u8| Some(vec![byte; BLOCK as usize]);
        assert_eq!(decoded(width, vec![block(5), block(6), None], 1), block(6));
        assert_eq!(decoded(width, vec![None, block(6), block(3)], 0), block(5));
        assert_eq!(decoded(width, vec![None, None, block(3)], 0), None);
        assert_eq!(decoded(width, vec![None, block(6), None], 1), block(6), "it is there itself");
    }
}

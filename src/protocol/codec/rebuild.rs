//! Rebuilds one shard of a stripe from the other shards.
//!
//! A stripe's shards are a function of its payload, its pieces and its identity, all of which can
//! be recovered from any k shards. A lost shard can therefore be rebuilt byte for byte. The result
//! is rejected unless it matches the hash in the stripe's record.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::erasure::{self, TooFew};
use super::shard::{Head, ShardImage, build};
use crate::types::limits::BLOCK;
use crate::types::{ShardHash, ShardIndex, StripeRecord, Width};

/// The reason why a shard could not be rebuilt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotRebuilt {
    /// Too few shards or intact blocks remain.
    #[error(transparent)]
    TooFew(#[from] TooFew),
    /// The result differs from the lost shard: the inputs do not all belong to one stripe.
    #[error("the remaining shards do not belong together")]
    Other,
}

/// Returns true if `image` is the shard with this hash, and all its blocks are intact.
pub fn is_whole(image: &[u8], hash: ShardHash) -> bool {
    Head::parse(image).is_ok_and(|head| {
        let data = image.get(head.header.head_bytes() as usize..).unwrap_or_default();
        head.header.hash == hash
            && !head.header.dead
            && data.len() == head.header.shard_bytes as usize
            && head.damaged_blocks(0, data).is_empty()
    })
}

/// Rebuilds shard `index` of a stripe from intact images of its other shards (see [`is_whole`]).
pub fn rebuild(
    stripe: &StripeRecord,
    index: ShardIndex,
    images: &[Bytes],
) -> Result<ShardImage, NotRebuilt> {
    let mut shards: Vec<Option<Vec<u8>>> = vec![None; stripe.width.total()];
    let mut first = None;
    for image in images {
        let head = Head::parse(image).map_err(|_| NotRebuilt::Other)?;
        let at = usize::from(head.header.index.0);
        let data = &image[head.header.head_bytes() as usize..];
        *shards.get_mut(at).ok_or(NotRebuilt::Other)? = Some(data.to_vec());
        first.get_or_insert(head);
    }
    let needed = stripe.width.data.into();
    let head = first.ok_or(TooFew { present: 0, needed })?;
    erasure::reconstruct(stripe.width, &mut shards)?;
    // Copy a whole shard at a time. Copying byte by byte would take longer than the decoding.
    let data: Vec<&[u8]> = shards.iter().take(needed).flatten().map(Vec::as_slice).collect();
    let mut payload = data.concat();
    payload.truncate(stripe.length as usize);
    let mut all = build(head.header.ident, head.codec, &payload.into(), &head.pieces);
    let at = usize::from(index.0);
    let expected = stripe.shards.get(at).map(|place| place.hash);
    if all.get(at).map(|image| image.hash) == expected && expected.is_some() {
        Ok(all.swap_remove(at))
    } else {
        Err(NotRebuilt::Other)
    }
}

/// Like [`rebuild`], but rebuilds from images that may be damaged. The blocks at the same offset in
/// all shards form a row, and each row needs only `k` intact blocks.
pub fn rebuild_damaged(
    stripe: &StripeRecord,
    index: ShardIndex,
    images: &[Bytes],
) -> Result<ShardImage, NotRebuilt> {
    let mut all: Vec<Remains> =
        images.iter().filter_map(|image| Remains::of(stripe, image)).collect();
    let rows: BTreeSet<u32> = all.iter().flat_map(|one| one.damaged.iter().copied()).collect();
    for row in rows {
        mend(stripe.width, &mut all, row)?;
    }
    let whole = all.into_iter().take(stripe.width.data.into()).map(|one| one.image.into());
    rebuild(stripe, index, &whole.collect::<Vec<Bytes>>())
}

/// A shard whose head is intact, but whose data may be damaged.
struct Remains {
    at: usize,
    image: Vec<u8>,
    /// The offset of the data in the image.
    start: usize,
    /// The numbers of the damaged data blocks.
    damaged: Vec<u32>,
}

impl Remains {
    fn of(stripe: &StripeRecord, image: &Bytes) -> Option<Self> {
        let head = Head::parse(image).ok()?;
        let (at, start) = (usize::from(head.header.index.0), head.header.head_bytes() as usize);
        let data = &image[start..];
        let is_ours = stripe.shards.get(at).is_some_and(|place| place.hash == head.header.hash)
            && data.len() == head.header.shard_bytes as usize;
        let damaged = head.damaged_blocks(0, data);
        is_ours.then(|| Self { at, image: image.to_vec(), start, damaged })
    }

    fn block(&mut self, row: u32) -> &mut [u8] {
        &mut self.image[self.start..][row as usize * BLOCK as usize..][..BLOCK as usize]
    }
}

/// Rebuilds the damaged blocks of one row.
fn mend(width: Width, all: &mut [Remains], row: u32) -> Result<(), TooFew> {
    let mut blocks: Vec<Option<Vec<u8>>> = vec![None; width.total()];
    for one in all.iter_mut().filter(|one| !one.damaged.contains(&row)) {
        blocks[one.at] = Some(one.block(row).to_vec());
    }
    erasure::reconstruct(width, &mut blocks)?;
    for one in all.iter_mut().filter(|one| one.damaged.contains(&row)) {
        if let Some(block) = &blocks[one.at] {
            one.block(row).copy_from_slice(block);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::shard::StripeIdent;
    use super::*;
    use crate::types::{
        ClusterId, Codec, Incarnation, Ino, ServerId, ShardPlace, StripeId, StripePiece, Width,
    };

    fn stripe(width: Width) -> (StripeRecord, Vec<Bytes>) {
        let payload: Vec<u8> = (0..100_001u32).map(|at| (at * 7 % 251) as u8).collect();
        let (length, id) = (payload.len() as u32, StripeId(7));
        let ident =
            StripeIdent { cluster: ClusterId(1), incarnation: Incarnation(2), stripe: id, width };
        let piece = StripePiece { ino: Ino(5), file_offset: 4096, stripe_offset: 0, length };
        let images = build(ident, Codec::ReedSolomon, &payload.into(), &[piece]);
        let place = |image: &ShardImage| ShardPlace { server: ServerId(1), hash: image.hash };
        let shards = images.iter().map(place).collect();
        let record = StripeRecord { id, width, codec: Codec::ReedSolomon, length, shards };
        (record, images.iter().map(ShardImage::bytes).collect())
    }

    #[test]
    fn any_shard_comes_back_from_any_k_others() {
        for (data, parity) in [(1, 1), (2, 1), (3, 2), (1, 3)] {
            let (record, images) = stripe(Width { data, parity });
            for lost in 0..images.len() {
                let others: Vec<Bytes> = (1..=usize::from(data))
                    .map(|step| images[(lost + step) % images.len()].clone())
                    .collect();
                let index = ShardIndex(lost as u8);
                let restored = rebuild(&record, index, &others).unwrap();
                assert!(restored.bytes() == images[lost], "{data}+{parity}: {lost}");
                let fewer = rebuild(&record, index, &others[1..]);
                assert!(matches!(fewer, Err(NotRebuilt::TooFew(_))), "{fewer:?}");
            }
        }
    }

    #[test]
    fn of_damaged_shards_each_row_needs_as_many_good_blocks() {
        for (data, parity) in [(1, 1), (2, 1), (3, 2)] {
            let (record, images) = stripe(Width { data, parity });
            let flip = |image: &Bytes, row: usize| {
                let mut image = image.to_vec();
                let at = image.len() - (row + 1) * BLOCK as usize;
                image[at] ^= 1;
                Bytes::from(image)
            };
            let damaged: Vec<Bytes> =
                images.iter().enumerate().map(|(row, image)| flip(image, row)).collect();
            for (lost, image) in images.iter().enumerate() {
                let restored = rebuild_damaged(&record, ShardIndex(lost as u8), &damaged).unwrap();
                assert!(restored.bytes() == *image, "{data}+{parity}: {lost}");
            }
            let same: Vec<Bytes> = images.iter().map(|image| flip(image, 0)).collect();
            let restored = rebuild_damaged(&record, ShardIndex(0), &same);
            assert!(matches!(restored, Err(NotRebuilt::TooFew(_))), "{restored:?}");
        }
    }

    #[test]
    fn wrong_truncated_and_corrupt_images_are_detected() {
        let (record, images) = stripe(Width { data: 2, parity: 1 });
        let hash = record.shards[0].hash;
        assert!(is_whole(&images[0], hash));
        assert!(!is_whole(&images[1], hash));
        assert!(!is_whole(&images[0][..images[0].len() - 1], hash));
        let mut flipped = images[0].to_vec();
        *flipped.last_mut().unwrap() ^= 1;
        assert!(!is_whole(&flipped, hash));
        let rotten = rebuild(&record, ShardIndex(2), &[images[1].clone(), flipped.into()]);
        assert_eq!(rotten, Err(NotRebuilt::Other));
        let mut other = record.clone();
        other.shards[2].hash = hash;
        let refused = rebuild(&other, ShardIndex(2), &images[..2]);
        assert_eq!(refused, Err(NotRebuilt::Other));
    }
}

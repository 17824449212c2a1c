//! Relocation: moves file content into a new stripe, invisibly to clients.
//!
//! The janitor reads some extents and writes their data into a new stripe, which must pass the same
//! checks as in any [commit](super::commit). The maps then switch from the old locations to the new
//! one. Nothing else changes: neither the inodes nor the extents' `birth`. Adjacent extents of a
//! file are merged and get the latest of their births, unless a snapshot lies between those births,
//! because that snapshot would no longer show any of them.
//!
//! No grant or lease is recalled, so a client may write concurrently. A piece is moved only if its
//! extents are exactly as they were when they were read. Stripes are immutable, so an equal extent
//! has equal content, and a concurrent write wins.
//!
//! Extents that only snapshots show are moved too, because otherwise one such block would keep a
//! whole stripe alive. They are [kept](super::history) in separate records. They are never merged,
//! and only their location changes.

use super::commit::{self, one_volume, prove};
use super::fail::Fail;
use super::history::{self, Ages};
use super::inodes::At;
use super::keys;
use super::records::Piece;
use super::servers::fast_shards;
use super::stripes::{self, References};
use super::txn::{Txn, get};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Errno, Extent, Ino, SessionId, StripeId, VolumeId, limits};
use okapifs_protocol::wire::compaction::{Moved, Relocate};
use okapifs_protocol::wire::mutations::Reply;

/// Records that change in addition to those counted here: the reply and the action counter.
const OTHERS: usize = 2;

fn is_on_fast_servers(read: &dyn Read, moved: &Moved) -> Result<bool, StoreError> {
    for extent in &moved.replaces {
        let Some(source) = get(read, &keys::stripe(extent.stripe))? else { continue };
        if fast_shards(read, &source.record)? < source.record.shards.len() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Moves extents into a new stripe.
///
/// Fails with [`Errno::TooBig`] if that would change more records than one command may.
pub(super) fn relocate(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    relocate: &Relocate,
) -> Result<Reply, Fail> {
    let Relocate { stripe, epochs, pieces } = relocate;
    prove(txn, session, stripe, epochs, pieces.iter().map(|moved| &moved.piece))?;
    let volume = one_volume(txn, stripe, pieces.iter().map(|moved| volume_of(txn, moved)))?;
    stripes::create(txn, at, stripe, volume)?;
    let ages = history::ages(txn, volume)?;
    let mut references = References::default();
    references.watch(stripe.id);
    let (mut count, is_fast) = (0, fast_shards(txn, stripe)? > 0);
    for moved in pieces {
        // Data never moves up, and a source may have moved down since the janitor read it.
        if !is_as_read(txn, moved)? || is_fast && !is_on_fast_servers(txn, moved)? {
            continue;
        }
        if moved.piece.ino.is_past() {
            switch_kept(txn, &mut references, stripe.id, moved)?;
        } else {
            switch(txn, &mut references, (stripe.id, &ages), moved)?;
        }
        count += 1;
    }
    references.settle(txn, at)?;
    if txn.touched() + OTHERS > limits::COMMAND_RECORDS_MAX {
        return Err(Errno::TooBig.into());
    }
    Ok(Reply::Relocated { pieces: count })
}

/// Returns the volume of a piece's data, if the data still exists. For a kept extent the file may
/// be gone, but the stripe is not.
fn volume_of(read: &dyn Read, moved: &Moved) -> Result<Option<VolumeId>, StoreError> {
    let ino = moved.piece.ino;
    if !ino.is_past() {
        return commit::volume_of(read, ino);
    }
    match moved.replaces.first() {
        Some(extent) if is_there(read, ino, extent)? => {
            Ok(get(read, &keys::stripe(extent.stripe))?.map(|stripe| stripe.volume))
        }
        _ => Ok(None),
    }
}

/// Returns true if the file has exactly this extent, or keeps it for snapshots if `ino` is marked
/// as past.
fn is_there(read: &dyn Read, ino: Ino, extent: &Extent) -> Result<bool, StoreError> {
    if ino.is_past() {
        return history::keeps(read, ino.present(), extent);
    }
    Ok(get(read, &keys::piece(ino, extent.offset))? == Some(Piece::from(*extent)))
}

/// Returns true if the extents that a piece replaces are unchanged and cover exactly its range.
fn is_as_read(read: &dyn Read, moved: &Moved) -> Result<bool, StoreError> {
    let (ino, mut end) = (moved.piece.ino, moved.piece.file_offset);
    for extent in &moved.replaces {
        if extent.offset != end || !is_there(read, ino, extent)? {
            return Ok(false);
        }
        end = extent.end();
    }
    Ok(end == moved.piece.file_offset + u64::from(moved.piece.length))
}

fn switch(
    txn: &mut Txn<'_>,
    references: &mut References,
    (stripe, ages): (StripeId, &Ages),
    moved: &Moved,
) -> Result<(), StoreError> {
    let piece = &moved.piece;
    for extent in &moved.replaces {
        txn.delete(&keys::piece(piece.ino, extent.offset));
        references.take(piece.ino, extent);
    }
    let mut stripe_offset = piece.stripe_offset;
    for run in moved.replaces.chunk_by(|one, next| ages.age(one.birth) == ages.age(next.birth)) {
        let length = run.iter().map(|extent| extent.length).sum();
        let birth = run.iter().map(|extent| extent.birth).max().unwrap_or_default();
        let extent = Extent { offset: run[0].offset, length, stripe, stripe_offset, birth };
        txn.put(&keys::piece(piece.ino, extent.offset), &Piece::from(extent));
        references.add(piece.ino, &extent);
        stripe_offset += length;
    }
    Ok(())
}

/// Switches kept extents to the new stripe. They are never merged, because their births and deaths
/// determine which snapshots show them.
fn switch_kept(
    txn: &mut Txn<'_>,
    references: &mut References,
    stripe: StripeId,
    moved: &Moved,
) -> Result<(), StoreError> {
    let (ino, mut stripe_offset) = (moved.piece.ino.present(), moved.piece.stripe_offset);
    for extent in &moved.replaces {
        let to = Extent { stripe, stripe_offset, ..*extent };
        history::move_extent(txn, ino, to)?;
        references.take_kept(ino, extent);
        references.add_kept(ino, &to);
        stripe_offset += extent.length;
    }
    Ok(())
}

//! Relocation: content moves into a new stripe, and nobody notices.
//!
//! The janitor has read some extents and put what they hold into a new stripe, which has to prove itself like that of
//! any [commit](super::commit). Then the maps switch from the old places to the new one. That is all: the files'
//! records stay as they are, and what was written when (the extents' `birth`) as well. Extents that follow one another
//! in a file become one; its birth is the youngest of theirs. But no snapshot may lie between their births: it would show none of them
//! any more.
//!
//! Nobody is asked to let go of anything for it, so somebody may write meanwhile. A piece is moved only where its
//! extents are exactly what they were when they were read: a stripe never changes, so the same extent is the same
//! content, and whoever has written wins.
//!
//! What only snapshots show of a file is moved as well, or one block of it would hold a whole stripe. Such extents are
//! [kept](super::history) in records of their own. Each of them stays one, and only its place in it changes. Below level 3
//! nothing is kept: a piece that claims to be so is then moved by no release.

use super::commit::{self, one_volume, prove};
use super::fail::Fail;
use super::history::{self, Ages};
use super::inodes::At;
use super::keys;
use super::records::Piece;
use super::stripes::{self, References};
use super::txn::{Txn, get};
use crate::monitor::store::{Read, StoreError};
use crate::types::{Errno, Extent, Ino, SessionId, StripeId, VolumeId, limits};
use crate::wire::compaction::{Moved, Relocate};
use crate::wire::mutations::Reply;

/// Records that are changed besides those that are counted here: the reply, and the number of the action.
const OTHERS: usize = 2;

/// Moves extents into a new stripe.
///
/// Refuses with [`Errno::TooBig`] when that would change more records than a command may.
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
    let mut count = 0;
    for moved in pieces {
        if !is_as_read(txn, moved)? {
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

/// The volume of what a piece holds, if that is there. A file may be gone of which something is kept, but not the stripe.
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

/// Whether a file has exactly that extent, or had it, if it is named so.
fn is_there(read: &dyn Read, ino: Ino, extent: &Extent) -> Result<bool, StoreError> {
    if ino.is_past() {
        return history::keeps(read, ino.present(), extent);
    }
    Ok(get(read, &keys::piece(ino, extent.offset))? == Some(Piece::from(*extent)))
}

/// Whether the extents that a piece replaces are there, unchanged, and are together what it covers.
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

/// The same for what is kept: when it was born and died says which snapshots show it, so no two become one.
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

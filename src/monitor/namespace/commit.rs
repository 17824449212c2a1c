//! Commits a stripe: creates its record and switches the maps of its files to the new data.
//!
//! Before the commit, the shards are durable on their servers but nothing refers to them. The
//! commit verifies that they can be trusted (docs/internals/design.md, *Identities and fences*),
//! and so does a [relocation](super::relocate):
//!
//! * The stripe's id is unused and was leased to this session.
//! * Every shard was acknowledged at its server's current epoch.
//! * No two shards share a failure domain.
//!
//! If a check fails, the whole commit fails with [`Errno::Stale`], and the client writes the data
//! again under another id.
//!
//! A stripe carries pieces of many files of one volume, so each piece is then accepted or refused
//! separately. The file must still exist, the session must still hold its exclusive grant, and the
//! piece must fit in the volume's quota. If no piece is accepted, the stripe dies immediately.

use super::content::changed;
use super::encryption;
use super::extents::{Surgery, clip, overlapping};
use super::fail::Fail;
use super::inodes::At;
use super::keys;
use super::quota;
use super::records::{Inode, Server};
use super::stripes;
use super::txn::{Txn, exists, get};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{
    Epoch, Errno, Extent, FileKind, Ino, SessionId, StripeId, StripePiece, StripeRecord, VolumeId,
    limits,
};
use okapifs_protocol::wire::mutations::{Commit, CommitPiece, PieceOutcome, Reply};

const BLOCK: u32 = limits::BLOCK;

/// Commits a stripe.
pub(super) fn commit(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    commit: &Commit,
) -> Result<Reply, Fail> {
    check_length(commit)?;
    let pieces = commit.pieces.iter().map(|piece| &piece.piece);
    prove(txn, session, &commit.stripe, &commit.epochs, pieces.clone())?;
    let volume = one_volume(txn, &commit.stripe, pieces.map(|piece| volume_of(txn, piece.ino)))?;
    let writer = Writer { session, volume, limit: quota::limit(txn, at, volume)? };

    let mut surgery = Surgery::new(txn, at);
    stripes::create(surgery.txn, at, &commit.stripe, volume)?;
    surgery.references().watch(commit.stripe.id);
    let outcomes = commit
        .pieces
        .iter()
        .map(|piece| commit_piece(&mut surgery, &writer, commit.stripe.id, piece))
        .collect::<Result<_, _>>()?;
    surgery.finish()?;
    Ok(Reply::Committed(outcomes))
}

/// Checks that the pieces together are no longer than a stripe, which also bounds how much they can
/// cut out of maps.
fn check_length(commit: &Commit) -> Result<(), Errno> {
    let lengths = commit.pieces.iter().map(|piece| u64::from(piece.piece.length));
    match lengths.sum::<u64>() <= u64::from(limits::STRIPE_BYTES_MAX) {
        true => Ok(()),
        false => Err(Errno::Invalid),
    }
}

/// Refuses a new stripe that is malformed or cannot be trusted.
pub(super) fn prove<'p>(
    read: &dyn Read,
    session: SessionId,
    stripe: &StripeRecord,
    epochs: &[Epoch],
    pieces: impl ExactSizeIterator<Item = &'p StripePiece>,
) -> Result<(), Fail> {
    check_shape(stripe, epochs, pieces)?;
    check_fresh(read, session, stripe.id)?;
    check_servers(read, stripe, epochs)
}

/// Refuses a malformed stripe. These checks do not depend on the state.
fn check_shape<'p>(
    stripe: &StripeRecord,
    epochs: &[Epoch],
    pieces: impl ExactSizeIterator<Item = &'p StripePiece>,
) -> Result<(), Errno> {
    let total = stripe.width.total();
    let count = (1..=limits::STRIPE_PIECES_MAX).contains(&pieces.len());
    let length = (1..=limits::STRIPE_BYTES_MAX).contains(&stripe.content_bytes());
    let shards = stripe.shards.len() == total && epochs.len() == total;
    if !count || !length || !shards || !stripe.width.is_valid() {
        return Err(Errno::Invalid);
    }
    for piece in pieces {
        let aligned = piece.file_offset % u64::from(BLOCK) == 0 && piece.stripe_offset % BLOCK == 0;
        let end = piece.stripe_offset.checked_add(piece.length);
        let inside = piece.length > 0 && end.is_some_and(|end| end <= stripe.content_bytes());
        if !aligned || !inside {
            return Err(Errno::Invalid);
        }
        let file_end = piece.file_offset.checked_add(u64::from(piece.length));
        if file_end.is_none_or(|end| end > limits::FILE_BYTES_MAX) {
            return Err(Errno::FileTooBig);
        }
    }
    Ok(())
}

/// Checks that the id comes from an open range of the session and was never committed.
fn check_fresh(read: &dyn Read, session: SessionId, id: StripeId) -> Result<(), Fail> {
    let range = stripes::open_range(read, id)?;
    let is_own = range.is_some_and(|range| range.session == session);
    if !is_own || exists(read, &keys::stripe(id))? {
        return Err(Errno::Stale.into());
    }
    Ok(())
}

/// Checks that every shard was acknowledged at its server's current epoch, and that no two share a
/// failure domain.
fn check_servers(read: &dyn Read, stripe: &StripeRecord, epochs: &[Epoch]) -> Result<(), Fail> {
    let mut domains: Vec<String> = Vec::with_capacity(epochs.len());
    for (place, epoch) in stripe.shards.iter().zip(epochs) {
        let server: Option<Server> = get(read, &keys::server(place.server))?;
        match server.filter(|server| server.epoch == *epoch) {
            Some(server) if !domains.contains(&server.info.domain) => {
                domains.push(server.info.domain);
            }
            _ => return Err(Errno::Stale.into()),
        }
    }
    Ok(())
}

/// Returns the volume of a file, if the file exists.
pub(super) fn volume_of(read: &dyn Read, ino: Ino) -> Result<Option<VolumeId>, StoreError> {
    Ok(get(read, &keys::inode(ino))?.map(|inode| inode.volume.present()))
}

/// Returns the volume of a stripe's pieces. They must all be in one volume, and be encrypted as it
/// requires. Pieces of deleted files are ignored.
pub(super) fn one_volume(
    read: &dyn Read,
    stripe: &StripeRecord,
    volumes: impl Iterator<Item = Result<Option<VolumeId>, StoreError>>,
) -> Result<VolumeId, Fail> {
    let mut volume = None;
    for found in volumes {
        if let Some(found) = found?
            && *volume.get_or_insert(found) != found
        {
            return Err(Errno::Invalid.into());
        }
    }
    volume.map_or(Ok(()), |volume| encryption::check_stripe(read, volume, stripe.codec))?;
    Ok(volume.unwrap_or(VolumeId::ROOT))
}

/// The committing session, the volume, and the volume's byte limit if it has one.
struct Writer {
    session: SessionId,
    volume: VolumeId,
    limit: Option<u64>,
}

fn commit_piece(
    surgery: &mut Surgery<'_, '_>,
    writer: &Writer,
    stripe: StripeId,
    commit: &CommitPiece,
) -> Result<PieceOutcome, Fail> {
    let ino = commit.piece.ino;
    let Some(mut inode) = open_file(surgery.txn, commit)? else {
        return Ok(PieceOutcome::FileGone);
    };
    let grant = get(surgery.txn, &keys::grant(ino))?;
    if grant.is_none_or(|grant| grant.session != writer.session) {
        return Ok(PieceOutcome::GrantRevoked);
    }
    if !charge(surgery, writer, &commit.piece)? {
        return Ok(PieceOutcome::OverQuota);
    }
    switch(surgery, &mut inode, stripe, commit)?;
    inode.md5 = commit.md5;
    surgery.txn.put(&keys::inode(ino), &inode);
    if commit.release {
        surgery.txn.delete(&keys::grant(ino));
    }
    Ok(PieceOutcome::Accepted { dv: inode.dv, birth: surgery.at.op })
}

fn open_file(read: &dyn Read, commit: &CommitPiece) -> Result<Option<Inode>, Fail> {
    let inode = get(read, &keys::inode(commit.piece.ino))?;
    Ok(inode.filter(|inode| inode.kind == FileKind::Regular && !inode.is_doomed()))
}

/// Returns true if the bytes that a piece adds fit in the volume's quota, and deducts them from the
/// writer's reservation.
fn charge(
    surgery: &mut Surgery<'_, '_>,
    writer: &Writer,
    piece: &StripePiece,
) -> Result<bool, Fail> {
    let Some(most) = writer.limit else { return Ok(true) };
    let from = piece.file_offset;
    let end = (from + u64::from(piece.length)).next_multiple_of(u64::from(BLOCK));
    let mut replaced = 0;
    for extent in overlapping(surgery.txn, piece.ino, from, end)? {
        replaced += clip(&extent?, from, end).map_or(0, |part| u64::from(part.length));
    }
    let growth = u64::from(piece.length).saturating_sub(replaced);
    let place = (writer.session, writer.volume);
    Ok(quota::charge(surgery.txn, surgery.at, place, most, growth)?)
}

/// Switches the map to the new data. A piece with an unaligned end ends where the file ended when
/// it was written, so only zeros can follow it in its last block. The cut therefore takes the whole
/// block, and the rest of the map stays block-aligned.
fn switch(
    surgery: &mut Surgery<'_, '_>,
    inode: &mut Inode,
    stripe: StripeId,
    commit: &CommitPiece,
) -> Result<(), Fail> {
    let piece = &commit.piece;
    let extent = Extent {
        offset: piece.file_offset,
        length: piece.length,
        stripe,
        stripe_offset: piece.stripe_offset,
        birth: surgery.at.op,
    };
    let end = extent.end().next_multiple_of(u64::from(BLOCK));
    surgery.cut(piece.ino, inode, extent.offset, end, None)?;
    surgery.insert(piece.ino, inode, extent)?;
    inode.size = inode.size.max(extent.end());
    changed(inode, surgery.at, commit.mtime);
    Ok(())
}

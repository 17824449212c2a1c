//! Commits stripes: the atomic operation that makes durable shards part of files.
//!
//! The monitors reply with an outcome for each piece. Accepted pieces move from the frozen data
//! into the file's extent map. If a commit is refused as a whole (for example, because a server
//! restarted after acknowledging its shard), the stripe is placed again under a new ID. Ranges for
//! which newer data has been accepted in the meantime are cut out of it first.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::core::pack::without;
use super::flusher::Flusher;
use super::freeze::Frozen;
use super::placer::Placed;
use crate::file::{File, FileState};
use crate::journal::requests;
use crate::rider::{Replies, Rider};
use crate::session::change_error::ChangeError;
use crate::session::{Session, wrong_reply};
use okapifs_protocol::types::{Errno, Ino, SessionId, StripePiece, StripeRecord, Timestamp};
use okapifs_protocol::wire::mutations::{Commit, CommitPiece, HeldAttrs, Op, PieceOutcome, Reply};
use okapifs_runtime::is_small;
use okapifs_runtime::sometimes;

/// A stripe whose commit is refused more than this many times is lost.
const REFUSALS_MAX: u32 = 8;

#[derive(Debug)]
pub struct Ready {
    pub frozen: Arc<Frozen>,
    pub placed: Placed,
    pub pieces: Vec<StripePiece>,
    /// The MD5 checksums of the files that the stripe contains in full.
    pub md5s: BTreeMap<Ino, [u8; 16]>,
}

#[derive(Debug)]
pub struct Refused(pub(crate) Arc<Frozen>);

/// Commits stripes in the given order. Returns the stripes that were refused.
pub async fn send(
    session: &Arc<Session>,
    flusher: &Flusher,
    mut batch: Vec<Ready>,
) -> Vec<Refused> {
    let asker = session.id();
    batch.retain_mut(|ready| keep_unless_lost(flusher, asker, ready));
    if batch.is_empty() {
        return Vec::new();
    }
    let may_chain = batch.len() == 1;
    let mut riders: Vec<Rider> = Vec::new();
    let commits = Vec::from_iter(batch.iter().map(|ready| announce(ready, &mut riders)));
    let losses = session.losses().count();
    let rider = riders.into_iter().find(|it| may_chain && it.is_current(asker, losses));
    let attrs: Vec<_> = batch.iter().filter_map(dirty_attrs).collect();
    let ops = attrs.iter().map(|(_, files)| Op::SetHeld(files.clone()));
    let ops = ops.chain(commits.iter().cloned().map(Op::Commit)).collect();
    let mut replies = match may_chain && (rider.is_some() || !attrs.is_empty()) {
        true => send_chain(session, asker, ops, rider).await,
        false => session.mutate_all(asker, ops).await,
    };
    let session_lost = session.id() != asker;
    for ((frozen, files), reply) in attrs.iter().zip(replies.drain(..attrs.len())) {
        // Otherwise the attributes are sent again with the content, which was refused for the same
        // reason.
        if reply.is_ok() && !session_lost {
            for set in files {
                let mut state = frozen.files[&set.ino].change();
                state.attrs_saved(set);
                session.journal.attrs_saved(set.ino);
            }
        }
    }
    // Handle refused stripes first: while newer frozen data still covers them, no reader sees them
    // change.
    let mut results: Vec<CommitOutcome> = Vec::with_capacity(batch.len());
    let mut newer: Vec<(Ino, Range<u64>)> = Vec::new();
    for ((ready, commit), reply) in batch.iter().zip(&commits).zip(replies).rev() {
        results.push(match reply.map_err(ChangeError::errno) {
            Ok(Reply::Committed(outcomes)) if outcomes.len() == commit.pieces.len() => {
                newer.extend(ready.pieces.iter().map(range));
                CommitOutcome::Accepted(outcomes)
            }
            Ok(_) => CommitOutcome::Lost(wrong_reply()),
            // The monitors would refuse any other stripe too.
            Err(errno @ (Errno::NoSpace | Errno::ReadOnly)) if !session_lost => {
                CommitOutcome::Lost(errno)
            }
            Err(_) if session_lost => match cut(ready, &newer).is_empty() {
                true => CommitOutcome::Overwritten,
                false => CommitOutcome::SessionLost,
            },
            Err(errno) => retract(ready, &newer, errno),
        });
    }
    let mut refused = Vec::new();
    for ((ready, commit), result) in batch.iter().zip(&commits).zip(results.into_iter().rev()) {
        session.ids.stripe_done(ready.placed.record.id);
        match result {
            CommitOutcome::Accepted(outcomes) => {
                park_refused(flusher, &ready.frozen, commit, &outcomes).await;
                if is_worth_caching(&ready.frozen) {
                    flusher.blocks.insert(&ready.placed.record, &ready.frozen.payload);
                }
                // Accepting wakes writers, so the credit must fall first.
                let record = &ready.placed.record;
                let raw = u64::from(record.width.shard_bytes(record.length));
                session.spend_credit(ready.frozen.volume, raw * record.width.total() as u64);
                accept(flusher, ready, commit, &outcomes);
                session.budgets.lock().spent(ready.frozen.volume, accepted(commit, &outcomes));
            }
            CommitOutcome::Again => {
                refused.push(Refused(Arc::clone(&ready.frozen)));
                continue;
            }
            CommitOutcome::Overwritten => forget_frozen(flusher, ready),
            CommitOutcome::SessionLost => flusher.set_aside_frozen(&ready.frozen, |_| true),
            CommitOutcome::Lost(errno) => {
                let id = ready.placed.record.id;
                log::error!("the commit of stripe {id} failed: {errno}");
                let told = if matches!(errno, Errno::NoSpace | Errno::ReadOnly) {
                    errno
                } else {
                    Errno::Io
                };
                flusher.lose(&ready.frozen, told).await;
            }
        }
        flusher.frozen_done(&ready.frozen);
    }
    if !refused.is_empty() {
        // The cause may be an outdated placement map, or outdated information about keys.
        session.doubt_keys();
        session.renew().await;
    }
    refused
}

/// Sends the attributes and the commit of one stripe, and a rename that waits for them, as a chain.
async fn send_chain(
    session: &Arc<Session>,
    asker: SessionId,
    mut ops: Vec<Op>,
    rider: Option<Rider>,
) -> Replies {
    ops.extend(rider.iter().flat_map(|rider| rider.ops.clone()));
    let request = rider.as_ref().and_then(|rider| rider.request);
    let mut replies = requests::on_behalf_of(request, session.mutate_chain(asker, ops)).await;
    if let Some(rider) = rider {
        rider.answer(&mut replies);
    }
    if let [Err(errno), Err(ChangeError::Failed(Errno::NotTried))] = replies[..] {
        // The commit would have been refused for the same reason as the attributes.
        replies[1] = Err(errno);
    }
    replies
}

/// Removes the pieces that were lost with an earlier session. Under this session's grants, they
/// could overwrite data that other clients have written since. The state of their files may not
/// reflect the loss yet. Returns true if any piece is left.
fn keep_unless_lost(flusher: &Flusher, asker: SessionId, ready: &mut Ready) -> bool {
    let Frozen { seq, files, .. } = &*ready.frozen;
    flusher.set_aside_frozen(&ready.frozen, |state| state.session != asker);
    let is_kept = |file: &Arc<File>| file.state().has_part(*seq);
    ready.pieces.retain(|piece| files.get(&piece.ino).is_some_and(is_kept));
    if ready.pieces.is_empty() {
        flusher.session.ids.stripe_done(ready.placed.record.id);
        flusher.frozen_done(&ready.frozen);
    }
    !ready.pieces.is_empty()
}

/// Builds the commit message and marks the data as sent. From now on, the files may have changed at
/// the monitors. Collects the renames that wait for nothing but this commit.
fn announce(ready: &Ready, riders: &mut Vec<Rider>) -> Commit {
    let last: BTreeMap<Ino, usize> = ready.pieces.iter().map(|piece| piece.ino).zip(0..).collect();
    let mut files: BTreeMap<Ino, (Option<Timestamp>, bool)> = BTreeMap::new();
    for (ino, file) in &ready.frozen.files {
        let mut state = file.change();
        let Some(at) = state.frozen.iter().position(|part| part.seq == ready.frozen.seq) else {
            continue;
        };
        state.frozen[at].sent = true;
        // With two of the file's stripes in flight, the first could be refused while the second
        // releases the grant.
        let is_only = state.frozen.len() == 1 && state.buffer.is_empty();
        let release = is_only && state.users == 0 && last.contains_key(ino) && state.may_let_go();
        if release {
            state.grant.release();
        }
        // A rename may follow only a piece whose acceptance saves every write to the file.
        if release && is_only_piece(ready, last[ino]) && state.losses.count() == 0 {
            riders.extend(state.rider.take().map(|rider| *rider));
        } else if state.rider.is_some() && !is_only {
            sometimes!("a rename waits for a later commit");
        }
        files.insert(*ino, (state.frozen[at].mtime, release));
    }
    let piece = |(at, piece): (usize, &StripePiece)| {
        let (mtime, release) = files.get(&piece.ino).copied().unwrap_or_default();
        let is_last = last.get(&piece.ino) == Some(&at);
        // The MD5 of encrypted content could identify known files.
        let is_plain = ready.placed.record.codec.seal().is_none();
        let md5 = ready.md5s.get(&piece.ino).copied().filter(|_| is_last && is_plain);
        CommitPiece { piece: *piece, mtime, md5, release: release && is_last }
    };
    Commit {
        stripe: StripeRecord::clone(&ready.placed.record),
        epochs: ready.placed.epochs.clone(),
        pieces: ready.pieces.iter().enumerate().map(piece).collect(),
    }
}

/// Returns true unless an earlier piece of the stripe belongs to the same file as the one at this
/// position. The pieces of one file are adjacent.
fn is_only_piece(ready: &Ready, at: usize) -> bool {
    ready.pieces[..at].last().is_none_or(|before| before.ino != ready.pieces[at].ino)
}

/// Returns the dirty attributes, if any, to send before an announced commit. No further attributes
/// are set until the commit is answered.
fn dirty_attrs(ready: &Ready) -> Option<(&Frozen, Vec<HeldAttrs>)> {
    let files = ready.frozen.files.values().map(|file| file.state());
    let files = files.filter(|state| state.is_committing()).filter_map(|state| state.dirty_attrs());
    Some((&*ready.frozen, files.collect::<Vec<_>>())).filter(|(_, files)| !files.is_empty())
}

/// Returns true if a stripe is small and likely to be read soon. Databases and logs keep their
/// files open, and their next write needs the rest of a block that they have just committed.
fn is_worth_caching(frozen: &Frozen) -> bool {
    is_small(frozen.payload.len() as u64)
        && frozen.files.values().any(|file| {
            let state = file.state();
            let is_update = state.base.as_ref().is_some_and(|base| base.size > 0);
            state.readers > 0 || state.handles > 0 && is_update
        })
}

/// Applies the outcome of each piece of a successful commit.
fn accept(flusher: &Flusher, ready: &Ready, commit: &Commit, outcomes: &[PieceOutcome]) {
    let mut at = 0;
    while at < outcomes.len() {
        let ino = commit.pieces[at].piece.ino;
        let same = commit.pieces[at..].iter().take_while(|piece| piece.piece.ino == ino).count();
        let (pieces, results) = (&commit.pieces[at..at + same], &outcomes[at..at + same]);
        if let Some(file) = ready.frozen.files.get(&ino) {
            let mut state = file.change();
            for (piece, outcome) in pieces.iter().zip(results) {
                settle(flusher, file, &mut state, piece, &ready.placed.record, *outcome);
            }
            // Drop the frozen data under the same lock that added it to the map.
            flusher.drop_part(file.ino, &mut state, ready.frozen.seq);
        }
        at += same;
    }
    forget_frozen(flusher, ready);
}

/// Parks the data of each file that had a piece refused.
async fn park_refused(
    flusher: &Flusher,
    frozen: &Frozen,
    commit: &Commit,
    outcomes: &[PieceOutcome],
) {
    let mut parked = BTreeSet::new();
    for (piece, outcome) in commit.pieces.iter().zip(outcomes) {
        let file = &frozen.files[&piece.piece.ino];
        match outcome {
            PieceOutcome::GrantRevoked => flusher.park_revoked(file, frozen.seq).await,
            PieceOutcome::OverQuota if parked.insert(file.ino) => {
                flusher.park_refused(file, frozen.seq, Errno::OverQuota).await;
            }
            _ => {}
        }
    }
}

fn accepted(commit: &Commit, outcomes: &[PieceOutcome]) -> u64 {
    let pieces = commit.pieces.iter().zip(outcomes);
    let accepted = pieces.filter(|(_, outcome)| matches!(outcome, PieceOutcome::Accepted { .. }));
    accepted.map(|(piece, _)| u64::from(piece.piece.length)).sum()
}

/// Drops frozen bytes that are committed or no longer need to be.
fn forget_frozen(flusher: &Flusher, ready: &Ready) {
    for file in ready.frozen.files.values() {
        let mut state = file.change();
        flusher.drop_part(file.ino, &mut state, ready.frozen.seq);
        if state.may_release() {
            flusher.release_later(file);
        }
    }
}

fn settle(
    flusher: &Flusher,
    file: &Arc<File>,
    state: &mut FileState,
    piece: &CommitPiece,
    record: &Arc<StripeRecord>,
    outcome: PieceOutcome,
) {
    match outcome {
        PieceOutcome::Accepted { dv, .. } => {
            let (_, range) = range(&piece.piece);
            let added = state.map.holes(&range);
            state.map.commit(&piece.piece, record);
            state.map.advance(dv);
            state.losses.committed(dv);
            if let Some(replay) = state.grant.replay_mut() {
                replay.committed(dv);
            }
            if let Some(holding) = state.grant.holding_mut() {
                holding.grown += added;
            }
            if let Some(base) = &mut state.base {
                base.dv = base.dv.max(dv);
                base.md5 = piece.md5;
                base.size = base.size.max(range.end);
                if let Some(mtime) = piece.mtime {
                    base.mtime = mtime;
                    base.ctime = base.ctime.max(mtime);
                }
            }
            if piece.release {
                state.grant.released();
            }
        }
        // The data was parked, and the grant has ended with it.
        PieceOutcome::GrantRevoked => {}
        PieceOutcome::FileGone => {
            state.gone = true;
            flusher.discard(file, state);
            state.grant.revoked();
        }
        PieceOutcome::OverQuota => {
            // Another piece of the same commit may have released the grant.
            if piece.release {
                state.grant.not_released();
            }
        }
    }
}

/// The outcome for a stripe whose commit was answered.
enum CommitOutcome {
    /// The stripe now exists, with this outcome for each piece.
    Accepted(Vec<PieceOutcome>),
    /// The commit was refused, and the stripe must be placed again.
    Again,
    /// The commit was refused, and newer data covers the whole stripe.
    Overwritten,
    /// The stripe will never be committed, because its session has ended.
    SessionLost,
    /// The stripe will never be committed.
    Lost(Errno),
}

/// Handles a refused commit. Restores the state from before it was sent, except where `newer` data
/// has been committed.
fn retract(ready: &Ready, newer: &[(Ino, Range<u64>)], errno: Errno) -> CommitOutcome {
    let left = cut(ready, newer);
    if left.is_empty() {
        return CommitOutcome::Overwritten;
    }
    if ready.frozen.refusals.fetch_add(1, Ordering::Relaxed) >= REFUSALS_MAX {
        return CommitOutcome::Lost(errno);
    }
    let id = ready.placed.record.id;
    sometimes!("a commit is refused");
    log::warn!("the commit of stripe {id} was refused ({errno}): it is written again");
    for file in ready.frozen.files.values() {
        let mut state = file.change();
        if let Some(part) = state.frozen.iter_mut().find(|part| part.seq == ready.frozen.seq) {
            part.sent = false;
        }
        state.grant.not_released();
    }
    ready.frozen.keep_pieces(left);
    CommitOutcome::Again
}

/// Cuts the `newer` committed ranges out of the frozen data, which would otherwise overwrite them.
/// Returns the remaining pieces.
fn cut(ready: &Ready, newer: &[(Ino, Range<u64>)]) -> Vec<StripePiece> {
    let left = without(&ready.pieces, newer);
    for file in ready.frozen.files.values() {
        let mut state = file.change();
        if let Some(part) = state.frozen.iter_mut().find(|part| part.seq == ready.frozen.seq) {
            let ours: Vec<StripePiece> =
                left.iter().filter(|piece| piece.ino == file.ino).copied().collect();
            part.keep(&ours);
        }
    }
    left
}

fn range(piece: &StripePiece) -> (Ino, Range<u64>) {
    (piece.ino, piece.file_offset..piece.file_offset + u64::from(piece.length))
}

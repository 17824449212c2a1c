//! Committing: the one moment in which durable shards become part of files.
//!
//! The answer is per piece. Accepted pieces move from the frozen bytes into the file's map. A commit that is
//! refused as a whole (a server restarted after it acknowledged its shard, say) is placed again under another
//! stripe id; whatever newer data was accepted meanwhile is cut out of it first.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::core::pack::without;
use super::flusher::Flusher;
use super::freeze::Frozen;
use super::placer::Placed;
use crate::client::file::{File, FileState};
use crate::client::session::Session;
use crate::types::{Errno, Ino, SessionId, StripePiece, StripeRecord, Timestamp};
use crate::wire::mutations::{Commit, CommitPiece, HeldAttrs, Op, PieceOutcome, Reply};

/// A stripe whose commit is refused this often is lost.
const REFUSALS_MAX: u32 = 8;

#[derive(Debug)]
pub(crate) struct Ready {
    pub(crate) frozen: Arc<Frozen>,
    pub(crate) placed: Placed,
    pub(crate) pieces: Vec<StripePiece>,
    /// MD5s of files that are whole in it.
    pub(crate) md5s: BTreeMap<Ino, [u8; 16]>,
}

#[derive(Debug)]
pub(crate) struct Refused(pub(crate) Arc<Frozen>);

/// Commits stripes, in this order; gives back those that were refused.
pub(crate) async fn send(
    session: &Arc<Session>,
    flusher: &Flusher,
    batch: Vec<Ready>,
) -> Vec<Refused> {
    let asker = session.id();
    let batch = without_lost((session, asker), flusher, batch);
    if batch.is_empty() {
        return Vec::new();
    }
    let commits: Vec<Commit> = batch.iter().map(announce).collect();
    let attrs: Vec<_> = batch.iter().filter_map(dirty_attrs).collect();
    let ops = attrs.iter().map(|(_, files)| Op::SetHeld(files.clone()));
    let ops = ops.chain(commits.iter().cloned().map(Op::Commit)).collect();
    let mut replies = session.mutate_all(asker, ops).await;
    let session_lost = session.id() != asker;
    for ((frozen, files), reply) in attrs.iter().zip(replies.drain(..attrs.len())) {
        // Else they go again with the content, which is refused for the same reason.
        if reply.is_ok() && !session_lost {
            files.iter().for_each(|set| frozen.files[&set.ino].state.lock().attrs_saved(set));
        }
    }
    // First the refused ones: as long as newer data is frozen over them, nobody sees them change.
    let mut results: Vec<CommitOutcome> = Vec::with_capacity(batch.len());
    let mut newer: Vec<(Ino, Range<u64>)> = Vec::new();
    for ((ready, commit), reply) in batch.iter().zip(&commits).zip(replies).rev() {
        results.push(match reply {
            Ok(Reply::Committed(outcomes)) if outcomes.len() == commit.pieces.len() => {
                newer.extend(ready.pieces.iter().map(range));
                CommitOutcome::Accepted(outcomes)
            }
            Ok(_) => CommitOutcome::Lost(Errno::Io),
            // The monitors have no room for it: no other stripe would be taken either.
            Err(Errno::NoSpace) if !session_lost => CommitOutcome::Lost(Errno::NoSpace),
            Err(_) if session_lost => match cut(ready, &newer).is_empty() {
                true => CommitOutcome::Overwritten,
                false => CommitOutcome::SessionLost,
            },
            Err(errno) => retract(ready, &newer, errno),
        });
    }
    let mut refused = Vec::new();
    for ((ready, commit), result) in batch.iter().zip(&commits).zip(results.into_iter().rev()) {
        session.stripe_done(ready.placed.record.id);
        match result {
            CommitOutcome::Accepted(outcomes) => {
                let refused = over_quota(ready, commit, &outcomes);
                flusher.park_replayed(&ready.frozen, refused.into_iter(), Errno::OverQuota).await;
                accept(flusher, ready, commit, &outcomes);
                let record = &ready.placed.record;
                let raw = u64::from(record.width.shard_bytes(record.length));
                session.spend_credit(ready.frozen.volume, raw * record.width.total() as u64);
                flusher.spent(ready.frozen.volume, accepted(commit, &outcomes));
                flusher.frozen_done(&ready.frozen);
            }
            CommitOutcome::Again => refused.push(Refused(Arc::clone(&ready.frozen))),
            CommitOutcome::Overwritten => {
                forget_frozen(flusher, ready);
                flusher.frozen_done(&ready.frozen);
            }
            CommitOutcome::SessionLost => {
                flusher.set_aside_frozen(&ready.frozen, |_| true);
                flusher.frozen_done(&ready.frozen);
            }
            CommitOutcome::Lost(errno) => {
                let id = ready.placed.record.id;
                log::error!("the commit of stripe {id} failed: {errno}");
                let told = if errno == Errno::NoSpace { errno } else { Errno::Io };
                flusher.lose(&ready.frozen, told).await;
                flusher.frozen_done(&ready.frozen);
            }
        }
    }
    if !refused.is_empty() {
        // The placement map may be what was out of date, or what is known of keys.
        session.doubt_keys();
        session.renew().await;
    }
    refused
}

/// Leaves out what was lost with an earlier session: under this one's grants it could overwrite what others have
/// written since. Their files may not have heard of it yet.
fn without_lost(
    (session, asker): (&Session, SessionId),
    flusher: &Flusher,
    batch: Vec<Ready>,
) -> Vec<Ready> {
    let is_alive = |ready: &mut Ready| {
        flusher.set_aside_frozen(&ready.frozen, |state| state.session != asker);
        let seq = ready.frozen.seq;
        let files = &ready.frozen.files;
        let lost = |piece: &StripePiece| {
            files.get(&piece.ino).is_none_or(|file| {
                let state = file.state.lock();
                state.frozen.iter().all(|part| part.seq != seq)
            })
        };
        ready.pieces.retain(|piece| !lost(piece));
        if ready.pieces.is_empty() {
            session.stripe_done(ready.placed.record.id);
            flusher.frozen_done(&ready.frozen);
        }
        !ready.pieces.is_empty()
    };
    let mut batch = batch;
    batch.retain_mut(is_alive);
    batch
}

/// The commit as it is sent; from here on its files may not be what they were.
fn announce(ready: &Ready) -> Commit {
    let mut last: BTreeMap<Ino, usize> = BTreeMap::new();
    for (at, piece) in ready.pieces.iter().enumerate() {
        last.insert(piece.ino, at);
    }
    let mut files: BTreeMap<Ino, (Option<Timestamp>, bool)> = BTreeMap::new();
    for (ino, file) in &ready.frozen.files {
        let mut state = file.state.lock();
        let Some(at) = state.frozen.iter().position(|part| part.seq == ready.frozen.seq) else {
            continue;
        };
        state.frozen[at].sent = true;
        // With two stripes of it on their way, the first could be refused and the second release.
        let is_only = state.frozen.len() == 1 && state.buffer.is_empty();
        let release = is_only && state.users == 0 && last.contains_key(ino) && state.may_let_go();
        if release {
            state.grant.release();
        }
        files.insert(*ino, (state.frozen[at].mtime, release));
    }
    let piece = |(at, piece): (usize, &StripePiece)| {
        let (mtime, release) = files.get(&piece.ino).copied().unwrap_or_default();
        let is_last = last.get(&piece.ino) == Some(&at);
        // It would tell known files.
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

/// The attributes that go before a commit that was announced, if there are any. None are set until it is answered.
fn dirty_attrs(ready: &Ready) -> Option<(&Frozen, Vec<HeldAttrs>)> {
    let files = ready.frozen.files.values().map(|file| file.state.lock());
    let files = files.filter(|state| state.is_committing()).filter_map(|state| state.dirty_attrs());
    Some((&*ready.frozen, files.collect::<Vec<_>>())).filter(|(_, files)| !files.is_empty())
}

/// The commit was done; here is what became of each piece.
fn accept(flusher: &Flusher, ready: &Ready, commit: &Commit, outcomes: &[PieceOutcome]) {
    let mut at = 0;
    while at < outcomes.len() {
        let ino = commit.pieces[at].piece.ino;
        let same = commit.pieces[at..].iter().take_while(|piece| piece.piece.ino == ino).count();
        let (pieces, results) = (&commit.pieces[at..at + same], &outcomes[at..at + same]);
        if let Some(file) = ready.frozen.files.get(&ino) {
            let mut state = file.state.lock();
            for (piece, outcome) in pieces.iter().zip(results) {
                let is_lost = state.frozen.iter().all(|part| part.seq != ready.frozen.seq);
                // It was lost with an earlier grant, and this says nothing about the one that is held.
                if !(is_lost && *outcome == PieceOutcome::GrantRevoked) {
                    settle(flusher, file, &mut state, piece, &ready.placed.record, *outcome);
                }
            }
            // In the same moment in which the map has it.
            state.frozen.retain(|part| part.seq != ready.frozen.seq);
        }
        at += same;
    }
    forget_frozen(flusher, ready);
}

/// The files of which the quota has refused a piece.
fn over_quota<'a>(
    ready: &'a Ready,
    commit: &Commit,
    outcomes: &[PieceOutcome],
) -> Vec<&'a Arc<File>> {
    let pieces = commit.pieces.iter().zip(outcomes);
    let refused = pieces.filter(|(_, outcome)| **outcome == PieceOutcome::OverQuota);
    let inos: BTreeSet<Ino> = refused.map(|(piece, _)| piece.piece.ino).collect();
    inos.iter().filter_map(|ino| ready.frozen.files.get(ino)).collect()
}

fn accepted(commit: &Commit, outcomes: &[PieceOutcome]) -> u64 {
    let pieces = commit.pieces.iter().zip(outcomes);
    let accepted = pieces.filter(|(_, outcome)| matches!(outcome, PieceOutcome::Accepted { .. }));
    accepted.map(|(piece, _)| u64::from(piece.piece.length)).sum()
}

/// The bytes are committed, or need not be.
fn forget_frozen(flusher: &Flusher, ready: &Ready) {
    for file in ready.frozen.files.values() {
        let mut state = file.state.lock();
        state.frozen.retain(|part| part.seq != ready.frozen.seq);
        if state.may_release() {
            flusher.release_later(file);
        }
        drop(state);
        file.changed.notify_waiters();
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
            if let Some(failure) = &mut state.failure {
                failure.dv = failure.dv.max(dv);
            }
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
        PieceOutcome::GrantRevoked => {
            log::error!("inode {}: written data is lost, its grant was revoked", file.ino);
            flusher.fail(state, Errno::Io);
            flusher.discard(file, state);
            // Under a newer grant, what is on its way would be accepted over what others have written since.
            state.frozen.clear();
            state.grant.revoked();
        }
        PieceOutcome::FileGone => {
            state.gone = true;
            flusher.discard(file, state);
            state.grant.revoked();
        }
        PieceOutcome::OverQuota => {
            log::error!("inode {}: written data is lost, the quota is used up", file.ino);
            flusher.fail(state, Errno::OverQuota);
            // Another piece of the same commit may have released it.
            if piece.release {
                state.grant.not_released();
            }
        }
    }
}

/// What becomes of a stripe whose commit was answered.
enum CommitOutcome {
    /// It exists, and this became of each piece.
    Accepted(Vec<PieceOutcome>),
    /// It was refused, and is to be placed again.
    Again,
    /// It was refused, and newer data lies over all of it.
    Overwritten,
    /// It will never exist, and its session does not any more.
    SessionLost,
    /// It will never exist.
    Lost(Errno),
}

/// The commit was refused: everything is as before it was sent, but for `newer` data that was committed.
fn retract(ready: &Ready, newer: &[(Ino, Range<u64>)], errno: Errno) -> CommitOutcome {
    let left = cut(ready, newer);
    if left.is_empty() {
        return CommitOutcome::Overwritten;
    }
    if ready.frozen.refusals.fetch_add(1, Ordering::Relaxed) >= REFUSALS_MAX {
        return CommitOutcome::Lost(errno);
    }
    let id = ready.placed.record.id;
    log::warn!("the commit of stripe {id} was refused ({errno}): it is written again");
    for file in ready.frozen.files.values() {
        let mut state = file.state.lock();
        if let Some(part) = state.frozen.iter_mut().find(|part| part.seq == ready.frozen.seq) {
            part.sent = false;
        }
        state.grant.not_released();
        drop(state);
        file.changed.notify_waiters();
    }
    ready.frozen.keep_pieces(left);
    CommitOutcome::Again
}

/// Cuts `newer` data that was committed out of what is frozen: it would come to lie over that. Says what is left.
fn cut(ready: &Ready, newer: &[(Ino, Range<u64>)]) -> Vec<StripePiece> {
    let left = without(&ready.pieces, newer);
    for file in ready.frozen.files.values() {
        let mut state = file.state.lock();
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

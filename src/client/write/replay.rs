//! Handles written data that is uncommitted when the session is lost, or that can never be
//! committed.
//!
//! [`core::replay`](super::core::replay) has a diagram.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::core::commit_queue::FreezeSeq;
use super::core::replay::{DIRTY, Replay};
use super::flusher::Flusher;
use super::freeze::Frozen;

use crate::client::file::{File, FileState};
use crate::env::sometimes;
use crate::types::{Errno, Ino};

impl Flusher {
    /// Sets a file's uncommitted data aside after the session is lost, except for data whose commit
    /// is in flight. Called with the file's state locked.
    pub(crate) fn set_aside(&self, file: &Arc<File>, state: &mut FileState) {
        let before = state.buffer.weight();
        let born = state.oldest_unsaved().unwrap_or_default();
        let mut replay = self
            .take_replay(state)
            .unwrap_or_else(|| Replay::new(state.map.dv(), state.size(), state.mtime(), born));
        for part in state.frozen.extract_if(.., |part| !part.sent) {
            replay.add(part.seq, part.pieces);
        }
        replay.add(DIRTY, state.buffer.take_all());
        replay.attrs = state.lost_attrs().or(replay.attrs);
        self.add_replay(state, replay);
        self.note(file, state, before);
    }

    pub(crate) fn add_replay(&self, state: &mut FileState, replay: Replay) {
        state.grant.lost(replay);
        self.replays.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes the pending replay, so that the caller can write it again or discard it. Called with
    /// the file's state locked.
    pub(crate) fn take_replay(&self, state: &mut FileState) -> Option<Replay> {
        let replay = state.grant.take_replay()?;
        self.replays.fetch_sub(1, Ordering::Relaxed);
        Some(replay)
    }

    /// Turns a replay back into dirty data, once the file is held again and no other client has
    /// changed it. Called with the file's state locked.
    pub(crate) fn restore(&self, file: &Arc<File>, state: &mut FileState, replay: &Replay) {
        let before = state.buffer.weight();
        state.replayed = Some((self.session.monotonic(), state.replay_losses));
        for (offset, bytes) in replay.pieces() {
            state.buffer.write(offset, bytes, replay.born);
        }
        if let Some(holding) = state.grant.holding_mut() {
            holding.size = holding.size.max(replay.size);
            holding.mtime = replay.mtime;
            let attrs = replay.attrs.as_ref().zip(state.base.as_ref());
            holding.attrs = attrs.map(|(attrs, base)| Box::new(attrs.replayed_over(base)));
        }
        // Data that was in flight when the file was truncated has not been truncated yet.
        state.buffer.truncate(state.size());
        self.note(file, state, before);
    }

    /// Sets aside the bytes of an uncommitted stripe, for files whose grants belonged to a lost
    /// session.
    pub(crate) fn set_aside_frozen(&self, frozen: &Frozen, is_lost: impl Fn(&FileState) -> bool) {
        for file in frozen.files.values() {
            let mut state = file.state.lock();
            if !is_lost(&state) || !state.has_part(frozen.seq) {
                continue;
            }
            if state.grant.replay().is_none() {
                // The file's state does not reflect the loss yet. This call also sets aside its
                // part of this stripe, unless the commit was sent.
                self.set_aside(file, &mut state);
            }
            let sent = state.frozen.extract_if(.., |part| part.seq == frozen.seq).next();
            state.grant.not_released();
            if let (Some(part), Some(replay)) = (sent, state.grant.replay_mut()) {
                replay.add(part.seq, part.pieces);
            }
            drop(state);
            file.changed.notify_waiters();
        }
    }

    /// Handles the cluster's refusal of these files' bytes in a stripe. Replayed bytes are parked,
    /// because their programs were promised space by a session that no longer exists.
    pub(super) async fn park_replayed<'a>(
        &self,
        frozen: &Frozen,
        files: impl Iterator<Item = &'a Arc<File>>,
        errno: Errno,
    ) {
        for file in files {
            let refused = {
                let state = file.state.lock();
                let part = state.frozen.iter().find(|part| part.seq == frozen.seq);
                part.filter(|part| state.is_replayed(part)).map(|part| {
                    let mut refused = Replay::new(state.map.dv(), state.size(), None, part.born);
                    refused.add(part.seq, part.pieces.clone());
                    refused
                })
            };
            if let Some(refused) = refused {
                sometimes!("the cluster refuses replayed data");
                let why = format!("the cluster has refused the replay ({errno})");
                self.lost_found.keep(file.ino, refused, why).await;
                self.fail_replay(file.ino, &mut file.state.lock(), errno);
            }
        }
    }

    /// Handles a stripe that will never be committed.
    pub(crate) async fn lose(&self, frozen: &Frozen, errno: Errno) {
        self.park_replayed(frozen, frozen.files.values(), errno).await;
        let count = frozen.files.len();
        log::error!("{} written bytes of {count} files are lost: {errno}", frozen.bytes);
        for file in frozen.files.values() {
            let mut state = file.state.lock();
            if !state.has_part(frozen.seq) {
                // The data was already lost with the session.
                continue;
            }
            state.grant.not_released();
            self.fail(file.ino, &mut state, errno);
            self.drop_part(file.ino, &mut state, frozen.seq);
            drop(state);
            file.changed.notify_waiters();
        }
    }

    /// Drops a file's bytes in a frozen stripe, because they are committed or recorded as lost.
    pub(super) fn drop_part(&self, ino: Ino, state: &mut FileState, seq: FreezeSeq) {
        let part = state.frozen.extract_if(.., |part| part.seq == seq).next();
        if let Some(part) = part {
            self.session.journal.drop_saved(ino, state, part.ranges());
        }
    }

    /// Records a lost write, so that the programs that use the file get an error.
    pub(crate) fn fail(&self, ino: Ino, state: &mut FileState, errno: Errno) {
        self.note_lost_writes();
        state.failures.add(errno, state.map.dv());
        self.session.journal.record_file(ino, state);
    }

    pub(crate) fn note_lost_writes(&self) {
        self.has_lost_writes.store(true, Ordering::Relaxed);
    }

    /// A replay has lost data, attributes or the name of a file.
    pub(crate) fn fail_replay(&self, ino: Ino, state: &mut FileState, errno: Errno) {
        self.session.losses().note_file(ino);
        state.replay_losses += 1;
        // The file's entry outlives its last use, so that a later open still reports the failure.
        state.used = self.session.monotonic();
        self.fail(ino, state, errno);
    }
}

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
use crate::losses::Loss;

use crate::file::{File, FileState};
use okapifs_protocol::types::{Errno, Ino};
use okapifs_runtime::sometimes;

impl Flusher {
    /// Sets a file's uncommitted data aside after the session is lost, except for data whose commit
    /// is in flight. Called with the file's state locked.
    pub(crate) fn set_aside(&self, file: &Arc<File>, state: &mut FileState) {
        self.end_cut(file, state);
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

    /// Like [`Self::set_aside`], but includes the data whose commit is in flight.
    pub(crate) fn set_all_aside(&self, file: &Arc<File>, state: &mut FileState) {
        state.frozen.iter_mut().for_each(|part| part.sent = false);
        self.set_aside(file, state);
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
        state.losses.set_replayed(Some(self.session.monotonic()));
        for (offset, bytes) in replay.pieces() {
            state.buffer.write(offset, bytes, replay.born);
        }
        if let Some(holding) = state.grant.holding_mut() {
            holding.size = holding.size.max(replay.size);
            holding.mtime = replay.mtime;
            let attrs = replay.attrs.as_ref().zip(state.base.as_ref());
            holding.attrs = attrs.map(|(attrs, base)| Box::new(attrs.replayed_over(base)));
        }
        self.note(file, state, before);
    }

    /// Sets aside the bytes of an uncommitted stripe, for files whose grants belonged to a lost
    /// session.
    pub(crate) fn set_aside_frozen(&self, frozen: &Frozen, is_lost: impl Fn(&FileState) -> bool) {
        for file in frozen.files.values() {
            let mut state = file.change();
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
        }
    }

    /// Saves the data that was set aside on this machine, and then reports the loss to the file's
    /// programs. Returns false if nothing is lost, because this mount has removed the closed file.
    pub(crate) async fn park(&self, file: &File, why: String) -> bool {
        let replay = {
            let mut state = file.change();
            let is_wanted = !state.gone || state.handles > 0;
            state.grant.replay_mut().filter(|_| is_wanted).map(Replay::take)
        };
        let is_lost = replay.is_some();
        if let Some(replay) = replay {
            sometimes!("data is parked");
            self.keep(file, &replay, why).await;
            self.fail_replay(file.ino, &mut file.change(), Errno::Io);
        }
        self.drop_replay(file);
        is_lost
    }

    /// Writes a file's bytes to the spool. `why` says why they are not in the file.
    pub(crate) async fn keep(&self, file: &File, bytes: &Replay, why: String) {
        let volume = file.state().base.as_ref().map(|attr| attr.volume);
        self.spool.keep(file.ino, volume, bytes, why).await;
    }

    /// Lets programs use the file again, with the content that the monitors have.
    pub(crate) fn drop_replay(&self, file: &File) {
        let mut state = file.change();
        if self.take_replay(&mut state).is_some() {
            state.forget();
            state.losses.set_replayed(None);
            self.session.journal.drop_saved(file.ino, &state, []);
        }
    }

    /// Parks all unsaved data of a file whose piece of this stripe lacked the grant. Under a newer
    /// grant, that data could overwrite what other clients have written since.
    pub(super) async fn park_revoked(&self, file: &Arc<File>, seq: FreezeSeq) {
        match &mut *file.change() {
            state if state.has_part(seq) => self.set_all_aside(file, state),
            _ => return,
        }
        self.park(file, "this mount has lost the file's grant".to_owned()).await;
    }

    /// Parks a file's bytes in a stripe that the cluster has refused, and reports their loss.
    pub(super) async fn park_refused(&self, file: &File, seq: FreezeSeq, errno: Errno) {
        let (refused, is_replayed) = {
            let state = file.state();
            let Some(part) = state.frozen.iter().find(|part| part.seq == seq) else { return };
            if state.gone && !state.is_used() {
                return;
            }
            let mut refused = Replay::new(state.map.dv(), state.size(), None, part.born);
            refused.add(seq, part.pieces.clone());
            (refused, state.losses.is_replayed(part.born))
        };
        let why = format!("the cluster has refused written data ({errno})");
        self.keep(file, &refused, why).await;
        if is_replayed {
            sometimes!("the cluster refuses replayed data");
            self.fail_replay(file.ino, &mut file.change(), errno);
        } else {
            // Removals must keep working, because they free the space that was lacking.
            self.fail_next_write(file.ino, &mut file.change(), errno);
        }
    }

    /// Handles a stripe that will never be committed.
    pub async fn lose(&self, frozen: &Frozen, errno: Errno) {
        // The data of a lost session belongs to the replay.
        self.set_aside_frozen(frozen, |state| state.session != self.session.id());
        for file in frozen.files.values() {
            self.park_refused(file, frozen.seq, errno).await;
            let mut state = file.change();
            if !state.has_part(frozen.seq) {
                // The data was already lost with the session.
                continue;
            }
            state.grant.not_released();
            self.drop_part(file.ino, &mut state, frozen.seq);
            if state.may_release() {
                self.release_later(file);
            }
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
        self.record_loss(ino, state, errno, false);
    }

    fn record_loss(&self, ino: Ino, state: &mut FileState, errno: Errno, leaves_gap: bool) {
        self.note_lost_writes();
        self.session.losses().record(Loss::Write(ino));
        state.losses.record(errno, state.map.dv(), leaves_gap);
    }

    pub(crate) fn note_lost_writes(&self) {
        self.has_lost_writes.store(true, Ordering::Relaxed);
    }

    /// A replay has lost data, attributes or the name of a file.
    pub(crate) fn fail_replay(&self, ino: Ino, state: &mut FileState, errno: Errno) {
        self.session.losses().record(Loss::File(ino));
        self.fail_next_write(ino, state, errno);
    }

    /// Like [`Self::fail`], and also keeps the file's writers from continuing behind the gap.
    fn fail_next_write(&self, ino: Ino, state: &mut FileState, errno: Errno) {
        // The file's entry outlives its last use, so that a later open still reports the failure.
        state.used = self.session.monotonic();
        self.record_loss(ino, state, errno, true);
    }
}

//! Freezing, which turns dirty runs into the immutable payload of a stripe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use md5::{Digest, Md5};

use super::core::commit_queue::{FreezeSeq, Outline};
use super::core::pack::Packing;
use super::core::run_buffer::RunBuffer;
use super::core::tier::{Tier, Written};
use crate::file::{File, FileState, FrozenPart};
use crate::mutex::Mutex;
use okapifs_protocol::types::{Ino, StripePiece, VolumeId};
use okapifs_runtime::task;

/// Files up to this size have their MD5 computed during the flush.
const MD5_BYTES_MAX: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Which {
    /// One run that fills a stripe.
    Full,
    /// All runs of the files that a caller is waiting for.
    Urgent,
    /// Like `Urgent`, for files with [little unsaved data](FileState::has_little_unsaved). They
    /// share no stripe with the others, because they would then wait for those files' commits.
    Express,
    /// The runs that no stream is extending any more.
    Finished,
    /// All runs of the files that have dirty data from this time or earlier.
    Older(Duration),
    All,
}

impl Which {
    /// Returns true for the files that are flushed singly, as by fsync. All other data is saved in
    /// the background.
    pub(super) fn is_flush(self) -> bool {
        matches!(self, Self::Urgent | Self::Express)
    }
}

#[derive(Debug)]
pub struct Frozen {
    /// The stripe's position in the order of freezing.
    pub(crate) seq: FreezeSeq,
    pub(crate) bytes: u64,
    pub volume: VolumeId,
    pub payload: Bytes,
    pub(super) which: Which,
    pub(crate) urgent: bool,
    pub tier: Tier,
    pub(crate) files: BTreeMap<Ino, Arc<File>>,
    pub(crate) refusals: AtomicU32,
    pieces: Mutex<Vec<StripePiece>>,
    /// Files whose entire content is in this stripe and nowhere else.
    whole: Vec<(Ino, Bytes)>,
}

impl Frozen {
    pub fn pieces(&self) -> Vec<StripePiece> {
        self.pieces.lock().clone()
    }

    pub(super) fn outline(&self) -> Outline {
        let (pieces, files) = (self.pieces.lock().len(), self.files.keys().copied().collect());
        Outline { seq: self.seq, bytes: self.bytes, pieces, files }
    }

    /// Restricts the commit to these pieces. They may now be committed after newer ones.
    pub(crate) fn keep_pieces(&self, pieces: Vec<StripePiece>) {
        *self.pieces.lock() = pieces;
    }

    /// Returns the MD5 checksums of the files that the stripe contains in full. They are computed
    /// on a separate thread, because MD5 is slow.
    pub async fn md5s(&self) -> BTreeMap<Ino, [u8; 16]> {
        let was_refused = self.refusals.load(Ordering::Relaxed) > 0;
        if self.whole.is_empty() || was_refused {
            // After a refusal, this stripe may no longer be the last write to a file.
            return BTreeMap::new();
        }
        let whole = self.whole.clone();
        let digest = |(ino, bytes): (Ino, Bytes)| (ino, Md5::digest(&bytes).into());
        let digests = task::blocking(move || whole.into_iter().map(digest).collect());
        digests.await.unwrap_or_default()
    }
}

pub struct StripeBuilder {
    seq: FreezeSeq,
    which: Which,
    packing: Packing,
    /// The runs, each with its offset in the payload.
    runs: Vec<(u32, Bytes)>,
    written: Vec<Written>,
    files: BTreeMap<Ino, Arc<File>>,
    whole: Vec<(Ino, Bytes)>,
    volume: VolumeId,
    /// The stripe takes no further run once it has got this many more bytes.
    wanted: u64,
    done: bool,
}

impl StripeBuilder {
    pub fn new(seq: FreezeSeq, which: Which, volume: VolumeId) -> Self {
        let (packing, runs, written, files, whole) = Default::default();
        Self {
            seq,
            which,
            packing,
            runs,
            written,
            files,
            whole,
            volume,
            wanted: u64::MAX,
            done: false,
        }
    }

    /// Ends the stripe with the run that brings it to this size.
    pub(crate) fn stop_at(&mut self, bytes: u64) {
        self.wanted = bytes;
    }

    /// Returns true if the stripe is full, or if none of the remaining files should be added.
    pub(crate) fn is_done(&self) -> bool {
        self.done || self.wanted == 0 || self.packing.free() == 0
    }

    /// Takes as many of the file's selected runs as fit. From now on, readers of the file see the
    /// frozen bytes.
    pub fn add(&mut self, file: &Arc<File>, state: &mut FileState) {
        if let Which::Older(cutoff) = self.which
            && state.buffer.oldest().is_some_and(|oldest| oldest > cutoff)
        {
            self.done = true;
            return;
        }
        if self.files.contains_key(&file.ino) {
            // Data written since the file was added goes into the next stripe, which takes
            // precedence over this one.
            self.done |= !state.buffer.is_empty();
            return;
        }
        let is_fresh = state.map.is_hole() && state.frozen.is_empty();
        let born = state.buffer.oldest().unwrap_or_default();
        let pieces = self.take_runs(file.ino, state);
        if pieces.is_empty() {
            return;
        }
        self.files.insert(file.ino, Arc::clone(file));
        if let [(0, content)] = &pieces[..]
            && is_fresh
            && content.len() as u64 == state.size()
            && state.size() <= MD5_BYTES_MAX
        {
            self.whole.push((file.ino, content.clone()));
        }
        let mtime = state.mtime();
        state.frozen.push(FrozenPart { seq: self.seq, born, pieces, mtime, sent: false });
    }

    pub fn finish(self, urgent: bool) -> Option<Frozen> {
        let bytes = self.runs.iter().map(|(_, run)| run.len() as u64).sum();
        let payload = match &self.runs[..] {
            [] => return None,
            [(_, run)] => run.clone(),
            runs => pack(runs),
        };
        Some(Frozen {
            seq: self.seq,
            bytes,
            volume: self.volume,
            payload,
            which: self.which,
            urgent,
            tier: Tier::of(&self.written, self.which.is_flush()),
            files: self.files,
            refusals: AtomicU32::new(0),
            pieces: Mutex::new(self.packing.into_pieces()),
            whole: self.whole,
        })
    }

    fn take_runs(&mut self, ino: Ino, state: &mut FileState) -> Vec<(u64, Bytes)> {
        let mut pieces = Vec::new();
        while self.wanted > 0 {
            let free = u64::from(self.packing.free());
            let taken = match self.which {
                Which::Full if pieces.is_empty() => state.buffer.take_full(),
                Which::Full => None,
                Which::Finished => state.buffer.take_first(free, true),
                Which::Urgent | Which::Express | Which::Older(_) | Which::All => {
                    state.buffer.take_first(free, false)
                }
            };
            let Some((offset, run)) = taken else { break };
            let length = u32::try_from(run.data.len()).expect("a run is at most a stripe");
            let at = self.packing.add(ino, offset, length);
            self.wanted = self.wanted.saturating_sub(length.into());
            self.written.push(Written { offset, length: length.into() });
            let bytes = Bytes::from_owner(run.data);
            self.runs.push((at, bytes.clone()));
            pieces.push((offset, bytes));
        }
        // Any remaining run did not fit, except that `Which::Finished` skips a growing run.
        let left = state.buffer.weight();
        self.done |= match self.which {
            Which::Full => true,
            Which::Finished => left.bytes > left.growing,
            Which::Urgent | Which::Express | Which::Older(_) | Which::All => left.bytes > 0,
        };
        pieces
    }
}

fn pack(runs: &[(u32, Bytes)]) -> Bytes {
    let mut payload = RunBuffer::stream();
    for (at, run) in runs {
        payload.pad_to(usize::try_from(*at).expect("an offset fits"));
        payload.append(run);
    }
    Bytes::from_owner(payload)
}

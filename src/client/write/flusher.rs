//! The flusher, which writes dirty data back to the cluster.
//!
//! One task per volume ([`pipeline`](super::pipeline)) keeps the data in order:
//!
//! 1. It *freezes* dirty runs into stripes. A run that fills a stripe is frozen immediately,
//!    without copying. Other runs from many files are frozen together when they add up to a stripe,
//!    when they are 0.8 s old, or when a caller is waiting.
//! 2. It *places* up to a few stripes in parallel.
//! 3. It *commits* the stripes, several per request, and then frees their memory. The commits of
//!    each file follow the order of freezing, because a later stripe may overwrite an earlier one.
//!
//! Each volume has its own [`Lane`], so if too few servers are up for one volume, only that
//! volume's data waits.
//!
//! Writers wait while too much data is in flight ([`throttle`](super::throttle) and
//! [`admission`](super::admission)).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::sync::{Notify, watch};

use super::core::backlog::Backlog;
use super::core::buffer::Weight;
use super::core::cut::Cut;
use super::freeze::{Frozen, Which};
use super::placer::Placer;
use crate::file::{File, FileState};
use crate::mutex::{Mutex, rank};
use crate::parked::Spool;
use crate::read::blocks::Blocks;
use crate::session::Session;
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::wire::quotas::Amount;

/// How often a waiting caller repeats its flush request.
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(500);

pub struct Flusher {
    pub(crate) session: Arc<Session>,
    pub placer: Placer,
    pub(super) blocks: Arc<Blocks>,
    pub(crate) spool: Arc<Spool>,
    /// The limit on bytes that are dirty or in flight. A volume may use as much as it leaves free
    /// for the others. A single active volume thus gets half, and a stuck volume leaves as much as
    /// it uses to the next (dynamic thresholds, Choudhury & Hahne 1998).
    pub(super) unsaved_bytes_max: u64,
    lanes: Mutex<BTreeMap<VolumeId, Arc<Lane>>, { rank::LANES }>,
    new_lanes: mpsc::UnboundedSender<Arc<Lane>>,
    /// The number of files that have data to replay.
    pub(super) replays: AtomicU64,
    pub(super) has_lost_writes: AtomicBool,
    pub(super) freed: Notify,
    /// See [`Self::lift_throttle`].
    pub(super) is_throttle_lifted: watch::Sender<bool>,
    /// Allows one reservation request at a time, because each request states the total.
    pub(super) reserving: tokio::sync::Mutex<()>,
    clean_files: mpsc::UnboundedSender<Arc<File>>,
}

/// The dirty data of one volume.
#[derive(Default)]
pub(crate) struct Lane {
    pub(super) volume: VolumeId,
    pub(super) backlog: Mutex<Backlog>,
    /// Held by the first of the writers that wait for the backlog to shrink.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// Signalled when a stripe leaves the backlog.
    pub(super) drained: Notify,
    pub(super) lists: Mutex<Lists>,
    /// Signalled when there is data to freeze, or when a caller is waiting.
    pub(super) kick: Notify,
}

/// The files that need freezing, grouped by reason.
#[derive(Default)]
pub(super) struct Lists {
    /// Files with a run that fills a stripe.
    pub(super) full: VecDeque<Arc<File>>,
    /// Files that a caller is waiting for.
    pub(super) urgent: VecDeque<Arc<File>>,
    /// Like `urgent`, for files with little unsaved data.
    pub(super) express: VecDeque<Arc<File>>,
    /// All files with dirty data, each listed once, ordered by the time of their oldest dirty byte.
    pub(super) dirty: VecDeque<(Duration, Arc<File>)>,
    /// A caller is waiting for all data written up to this time.
    pub(super) all: Option<Duration>,
    /// A caller is waiting for the data that is already frozen.
    pub(super) commit_now: bool,
}

impl Flusher {
    /// Creates a flusher and two channels. The first delivers new lanes for
    /// [`pipeline`](super::pipeline) to process. The second delivers closed files that have become
    /// clean.
    pub(crate) fn new(
        session: Arc<Session>,
        placer: Placer,
        blocks: Arc<Blocks>,
        spool: Arc<Spool>,
        unsaved_bytes_max: u64,
    ) -> (Arc<Self>, UnboundedReceiver<Arc<Lane>>, UnboundedReceiver<Arc<File>>) {
        let (clean_files, became_clean) = mpsc::unbounded_channel();
        let (new_lanes, lanes) = mpsc::unbounded_channel();
        let flusher = Arc::new(Self {
            session,
            placer,
            blocks,
            spool,
            unsaved_bytes_max,
            lanes: Mutex::default(),
            new_lanes,
            replays: AtomicU64::new(0),
            has_lost_writes: AtomicBool::new(false),
            freed: Notify::new(),
            is_throttle_lifted: watch::Sender::new(false),
            reserving: tokio::sync::Mutex::default(),
            clean_files,
        });
        (flusher, lanes, became_clean)
    }

    pub(super) fn lane(&self, volume: VolumeId) -> Arc<Lane> {
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(volume).or_insert_with(|| {
            let lane = Arc::new(Lane { volume, ..Lane::default() });
            // The receiver is gone only while the process is exiting.
            self.new_lanes.send(Arc::clone(&lane)).ok();
            lane
        });
        Arc::clone(lane)
    }

    /// Records a change in a file's dirty data. `before` is the previous amount. Called with the
    /// file's state locked.
    pub(crate) fn note(&self, file: &Arc<File>, state: &mut FileState, before: Weight) {
        let now = state.buffer.weight();
        if now == before {
            return;
        }
        let lane = self.lane(state.volume());
        let is_due = {
            let mut backlog = lane.backlog.lock();
            backlog.dirty.replace(before, now);
            backlog.has_finished_stripe() || backlog.starves_link()
        };
        self.session.budgets.lock().buffered(lane.volume, before.bytes, now.bytes);
        if let Some(owners) = state.owners().filter(|_| now.bytes > before.bytes) {
            self.session
                .allowances
                .lock()
                .charge(owners, Amount::of_bytes(now.bytes - before.bytes));
        }
        let newly_listed = now.bytes > 0 && !state.listed;
        let newly_full = now.full > before.full;
        if newly_listed || newly_full {
            let mut lists = lane.lists.lock();
            if newly_listed {
                state.listed = true;
                lists.insert(state.buffer.oldest().unwrap_or_default(), file);
            }
            if newly_full {
                lists.full.push_back(Arc::clone(file));
            }
        }
        if newly_listed || newly_full || is_due {
            lane.kick.notify_one();
        }
        if now.bytes < before.bytes {
            self.freed.notify_waiters();
        }
    }

    /// Records that a file's last handle was closed. Called with the file's state locked.
    pub(crate) fn closed(&self, file: &Arc<File>, state: &mut FileState) {
        self.discard_if_gone(file, state);
        let before = state.buffer.weight();
        state.buffer.finish();
        self.note(file, state, before);
    }

    pub fn start_flush(&self, file: &Arc<File>) {
        let state = file.state();
        // A file whose attributes are unknown has no data in flight.
        let Some(base) = &state.base else { return };
        let lane = self.lane(base.volume);
        match state.has_little_unsaved(0) {
            true => lane.lists.lock().express.push_back(Arc::clone(file)),
            false => lane.lists.lock().urgent.push_back(Arc::clone(file)),
        }
        drop(state);
        lane.commit_now();
    }

    pub(crate) fn start_flush_all(&self) {
        self.start_flush_volumes(|_| true);
    }

    pub(super) fn start_flush_volumes(&self, is_meant: impl Fn(VolumeId) -> bool) {
        let now = self.session.monotonic();
        for lane in self.lanes.lock().values().filter(|lane| is_meant(lane.volume)) {
            lane.lists.lock().all = Some(now);
            lane.commit_now();
        }
    }

    /// Returns true if the volume has so much dirty data that all of it should be frozen as fast as
    /// it can be placed.
    pub(super) fn is_under_pressure(&self, lane: &Lane) -> bool {
        let share = self.session.budgets.lock().share(lane.volume, self.unsaved_bytes_max);
        let backlog = lane.backlog.lock();
        backlog.dirty.bytes > share / 2 || backlog.starves_link()
    }

    /// Starts committing the volume's stripes that are in flight.
    pub(super) fn commit_now(&self, volume: VolumeId) {
        self.lane(volume).commit_now();
    }

    /// Waits until all earlier writes to the file are committed or lost. A loss is recorded in the
    /// file's state.
    pub(crate) async fn flush(&self, file: &Arc<File>) {
        self.flush_until(file, self.session.monotonic()).await;
    }

    async fn flush_until(&self, file: &Arc<File>, moment: Duration) {
        while !file.state().is_flushed(moment) {
            self.start_flush(file);
            // Retry after a while, because the data to flush may have moved to another list.
            tokio::time::timeout(FLUSH_RETRY_DELAY, file.when_flushed(moment)).await.ok();
        }
    }

    pub(crate) async fn flush_all(&self, files: &[Arc<File>]) {
        let moment = self.session.monotonic();
        for file in files {
            while !file.state().is_flushed(moment) {
                self.start_flush_all();
                tokio::time::timeout(FLUSH_RETRY_DELAY, file.when_flushed(moment)).await.ok();
            }
        }
    }

    /// Like [`Self::flush_all`], but waits only for the start of each stream. Beside a stream, the
    /// files are flushed singly, because they would otherwise share its stripes.
    pub(crate) async fn flush_all_but_streams(&self, files: &[Arc<File>]) {
        let streams = Vec::from_iter(files.iter().map(|file| file.state().streaming_since()));
        if streams.iter().all(Option::is_none) {
            return self.flush_all(files).await;
        }
        let now = self.session.monotonic();
        let moments = files.iter().zip(streams).map(|(file, since)| (file, since.unwrap_or(now)));
        let unsaved = moments.filter(|(file, moment)| !file.state().is_flushed(*moment));
        let unsaved = Vec::from_iter(unsaved);
        join_all(unsaved.into_iter().map(|(file, moment)| self.flush_until(file, moment))).await;
    }

    /// Withholds dirty blocks for a [`Cut`]. Called with the file's state locked.
    pub(crate) fn begin_cut(&self, file: &Arc<File>, state: &mut FileState, blocks: Range<u64>) {
        let before = state.buffer.weight();
        if let Some(holding) = state.grant.holding_mut() {
            holding.cut = Some(Cut::begin(&mut state.buffer, blocks));
        }
        self.note(file, state, before);
    }

    /// Makes the withheld blocks dirty again. Called with the file's state locked.
    pub(crate) fn end_cut(&self, file: &Arc<File>, state: &mut FileState) {
        let before = state.buffer.weight();
        if let Some(cut) = state.grant.holding_mut().and_then(|holding| holding.cut.take()) {
            cut.end(&mut state.buffer);
        }
        self.note(file, state, before);
    }

    /// Discards all of a file's dirty data. Called with the file's state locked.
    pub fn discard(&self, file: &Arc<File>, state: &mut FileState) {
        self.end_cut(file, state);
        let before = state.buffer.weight();
        state.buffer.truncate(0);
        drop(self.take_replay(state));
        self.session.journal.drop_saved(file.ino, state, []);
        self.note(file, state, before);
    }

    /// Discards the dirty data of a file that no program can read any more.
    pub(crate) fn discard_if_gone(&self, file: &Arc<File>, state: &mut FileState) {
        if state.gone && !state.is_used() {
            self.discard(file, state);
        }
    }

    /// Schedules the release of the grant on a closed file that has become clean.
    pub(crate) fn release_later(&self, file: &Arc<File>) {
        // The receiver is gone only during unmount, which releases all grants.
        self.clean_files.send(Arc::clone(file)).ok();
    }

    pub(crate) fn uncommitted(&self) -> u64 {
        self.session.budgets.lock().all_uncommitted()
    }

    /// Returns true if all written data is committed, and none has ever been lost.
    pub(crate) fn is_all_saved(&self) -> bool {
        self.uncommitted() == 0
            && self.replays.load(Ordering::Relaxed) == 0
            && !self.has_lost_writes.load(Ordering::Relaxed)
    }

    /// Stops counting a frozen stripe's bytes as uncommitted, because its outcome is final.
    pub(crate) fn frozen_done(&self, frozen: &Frozen) {
        self.session.budgets.lock().done(frozen.volume, frozen.bytes);
        self.freed.notify_waiters();
    }
}

impl Lane {
    /// Signals that a caller is waiting for the data that is already frozen.
    fn commit_now(&self) {
        self.lists.lock().commit_now = true;
        self.kick.notify_one();
    }

    /// Updates the counters after some dirty data has been frozen.
    pub(super) fn taken(&self, before: Weight, now: Weight) {
        let mut backlog = self.backlog.lock();
        backlog.dirty.replace(before, now);
        backlog.frozen(before.bytes - now.bytes);
    }

    /// Puts a file back on the list that it came from, if it still has matching data after some was
    /// frozen.
    pub(super) fn list_again(&self, file: &Arc<File>, state: &mut FileState, which: Which) {
        let now = state.buffer.weight();
        let mut lists = self.lists.lock();
        match which {
            Which::Full if now.full > 0 => lists.full.push_front(Arc::clone(file)),
            Which::Urgent | Which::Express if now.bytes > 0 => {
                lists.urgent.push_front(Arc::clone(file));
            }
            Which::Full | Which::Urgent | Which::Express => {}
            Which::Finished | Which::Older(_) | Which::All => match state.buffer.oldest() {
                Some(oldest) => lists.insert(oldest, file),
                None => state.listed = false,
            },
        }
    }

    /// Returns when the oldest dirty byte was written. Only the lane's pipeline may call this.
    pub(super) fn oldest(&self) -> Option<Duration> {
        loop {
            let (listed, file) = self.lists.lock().dirty.front().cloned()?;
            let mut state = file.change();
            let oldest = state.buffer.oldest();
            if oldest == Some(listed) {
                return oldest;
            }
            // The file's older data has been frozen separately. The file may no longer be first,
            // because the end of a cut lists another with the age of its withheld data.
            let mut lists = self.lists.lock();
            let at = lists.dirty.iter().position(|(_, other)| Arc::ptr_eq(other, &file));
            lists.dirty.remove(at.expect("only the pipeline takes files off the list"));
            match oldest {
                Some(oldest) => lists.insert(oldest, &file),
                None => state.listed = false,
            }
        }
    }

    pub(super) fn next(&self, which: Which) -> Option<Arc<File>> {
        let mut lists = self.lists.lock();
        match which {
            Which::Full => lists.full.pop_front(),
            Which::Urgent => lists.urgent.pop_front(),
            Which::Express => lists.express.pop_front(),
            Which::Finished | Which::Older(_) | Which::All => Some(lists.dirty.pop_front()?.1),
        }
    }
}

impl Lists {
    fn insert(&mut self, oldest: Duration, file: &Arc<File>) {
        let at = self.dirty.partition_point(|(listed, _)| *listed <= oldest);
        self.dirty.insert(at, (oldest, Arc::clone(file)));
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::journal::Journal;
    use okapifs_protocol::types::Ino;

    #[test]
    fn a_file_that_is_listed_in_front_during_a_search_stays_listed() {
        let (lane, at) = (Lane::default(), Duration::from_secs);
        let [clean, dirty] = [7, 8].map(|ino| File::new(Ino(ino), &Journal::default()));
        dirty.change().buffer.write(0, b"data", at(1));
        lane.lists.lock().insert(at(2), &clean);
        let (locked, references) = (clean.change(), Arc::strong_count(&clean));
        let oldest = thread::scope(|scope| {
            let search = scope.spawn(|| lane.oldest());
            // The search has taken the first file, and now waits for its lock.
            while Arc::strong_count(&clean) == references {
                thread::yield_now();
            }
            lane.lists.lock().insert(at(1), &dirty);
            drop(locked);
            search.join().unwrap()
        });
        assert_eq!(oldest, Some(at(1)));
        assert_eq!(lane.lists.lock().dirty.len(), 1);
    }
}

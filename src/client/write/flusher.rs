//! Takes dirty data to the cluster.
//!
//! One task for each volume ([`pipeline`](super::pipeline)) keeps the order. It *freezes* dirty runs into stripes: a run that is a whole
//! stripe at once and without copying; small runs of many files together, once there is a stripe's worth of them, when
//! they are a second old, or when somebody waits. It has up to a few stripes *placed* at a time, in parallel;
//! and it *commits* them in the order of freezing, several in one request, because a later one may carry newer
//! bytes of the same blocks. Then the memory is free for more.
//!
//! Each volume has a [`Lane`] of its own: where too few servers are up for one volume, its data waits, and nobody else's
//! does.
//!
//! Writers are held back while too much is on its way ([`admission`](super::admission)).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::core::budget::Budgets;
use super::core::buffer::Weight;
use super::freeze::{Frozen, Which};
use super::lost_found::LostFound;
use super::placer::Placer;
use crate::client::file::{File, FileState};
use crate::client::session::Session;
use crate::types::VolumeId;
use crate::types::limits::STRIPE_BYTES_MAX;

/// A stripe's worth of bytes.
pub(super) const STRIPE: u64 = STRIPE_BYTES_MAX as u64;
/// Most bytes dirty or on their way. A volume may have as many as are left to the others, so one that is written to by
/// itself has half of them, and one that is stuck leaves as much to the next (dynamic thresholds, Choudhury & Hahne 1998).
pub(super) const DIRTY_BYTES_MAX: u64 = 256 << 20;
/// How often somebody who waits asks again.
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct Flusher {
    pub(crate) session: Arc<Session>,
    pub(crate) placer: Placer,
    pub(crate) lost_found: LostFound,
    lanes: Mutex<BTreeMap<VolumeId, Arc<Lane>>>,
    new_lanes: mpsc::UnboundedSender<Arc<Lane>>,
    /// Files that have something to replay.
    pub(super) replays: AtomicU64,
    pub(super) has_lost_writes: AtomicBool,
    pub(super) freed: Notify,
    pub(super) budgets: Arc<Mutex<Budgets>>,
    /// One reservation at a time: each names the whole sum.
    pub(super) reserving: tokio::sync::Mutex<()>,
    clean_files: mpsc::UnboundedSender<Arc<File>>,
}

/// What is dirty in one volume.
pub(crate) struct Lane {
    pub(super) volume: VolumeId,
    pub(super) dirty: AtomicU64,
    /// Of them, those in small runs.
    pub(super) small: AtomicU64,
    pub(super) lists: Mutex<Lists>,
    /// Something to freeze, or somebody waits.
    pub(super) kick: Notify,
}

/// Files by why they want to be frozen.
#[derive(Default)]
pub(super) struct Lists {
    /// Have a run that is a whole stripe.
    pub(super) full: VecDeque<Arc<File>>,
    /// Somebody waits.
    pub(super) urgent: VecDeque<Arc<File>>,
    /// Have dirty data, each file once, by when the oldest of it was written.
    pub(super) dirty: VecDeque<(Duration, Arc<File>)>,
    /// Somebody waits for everything that was written up to then.
    pub(super) all: Option<Duration>,
    /// Somebody waits for what is frozen already.
    pub(super) commit_now: bool,
}

impl Flusher {
    /// A flusher, and what it produces: lanes, whose work [`pipeline`](super::pipeline) does, and closed files that
    /// have become clean.
    pub(crate) fn new(
        session: Arc<Session>,
        placer: Placer,
        lost_found: LostFound,
    ) -> (Arc<Self>, UnboundedReceiver<Arc<Lane>>, UnboundedReceiver<Arc<File>>) {
        let (clean_files, became_clean) = mpsc::unbounded_channel();
        let (new_lanes, lanes) = mpsc::unbounded_channel();
        let flusher = Arc::new(Self {
            session,
            placer,
            lost_found,
            lanes: Mutex::default(),
            new_lanes,
            replays: AtomicU64::new(0),
            has_lost_writes: AtomicBool::new(false),
            freed: Notify::new(),
            budgets: Arc::default(),
            reserving: tokio::sync::Mutex::default(),
            clean_files,
        });
        (flusher, lanes, became_clean)
    }

    fn lane(&self, volume: VolumeId) -> Arc<Lane> {
        let mut lanes = self.lanes.lock();
        let lane = lanes.entry(volume).or_insert_with(|| {
            let lane = Arc::new(Lane::new(volume));
            // Nobody listens any more only while the process ends.
            self.new_lanes.send(Arc::clone(&lane)).ok();
            lane
        });
        Arc::clone(lane)
    }

    /// The dirty data of a file changed; `before` is how much there was. Called with its state locked.
    pub(crate) fn note(&self, file: &Arc<File>, state: &mut FileState, before: Weight) {
        let now = state.buffer.weight();
        if now == before {
            return;
        }
        let lane = self.lane(state.volume());
        lane.dirty.fetch_add(now.bytes.wrapping_sub(before.bytes), Ordering::Relaxed);
        lane.small.fetch_add(now.small.wrapping_sub(before.small), Ordering::Relaxed);
        self.budgets.lock().buffered(lane.volume, before.bytes, now.bytes);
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
        if newly_listed || newly_full || lane.small.load(Ordering::Relaxed) >= STRIPE {
            lane.kick.notify_one();
        }
        if now.bytes < before.bytes {
            self.freed.notify_waiters();
        }
    }

    pub(crate) fn start_flush(&self, file: &Arc<File>) {
        // Of a file that nothing is known of, nothing is on its way.
        let Some(volume) = file.state.lock().base.as_ref().map(|attr| attr.volume) else { return };
        let lane = self.lane(volume);
        lane.lists.lock().urgent.push_back(Arc::clone(file));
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

    /// Whether so much is dirty in a volume that everything is to be frozen as fast as it can be placed.
    pub(super) fn is_under_pressure(&self, lane: &Lane) -> bool {
        let share = self.budgets.lock().share(lane.volume, DIRTY_BYTES_MAX);
        lane.dirty.load(Ordering::Relaxed) > share / 2
    }

    /// Starts committing what of that volume is on its way.
    pub(super) fn commit_now(&self, volume: VolumeId) {
        self.lane(volume).commit_now();
    }

    /// Waits until everything that was written to a file before is committed (or lost, which the file remembers).
    pub(crate) async fn flush(&self, file: &Arc<File>) {
        let moment = self.session.monotonic();
        while !file.state.lock().is_flushed(moment) {
            self.start_flush(file);
            // Again after a while: what was to be flushed may be in another list by now.
            tokio::time::timeout(FLUSH_RETRY_DELAY, file.when_flushed(moment)).await.ok();
        }
    }

    pub(crate) async fn flush_all(&self, files: &[Arc<File>]) {
        let moment = self.session.monotonic();
        for file in files {
            while !file.state.lock().is_flushed(moment) {
                self.start_flush_all();
                tokio::time::timeout(FLUSH_RETRY_DELAY, file.when_flushed(moment)).await.ok();
            }
        }
    }

    /// Everything dirty of a file is to be forgotten. Called with its state locked.
    pub(crate) fn discard(&self, file: &Arc<File>, state: &mut FileState) {
        let before = state.buffer.weight();
        state.buffer.truncate(0);
        drop(self.take_replay(state));
        self.note(file, state, before);
    }

    /// A closed file is clean: its grant goes back in time.
    pub(crate) fn release_later(&self, file: &Arc<File>) {
        // Nobody listens any more only while the mount ends, which releases everything.
        self.clean_files.send(Arc::clone(file)).ok();
    }

    pub(crate) fn uncommitted(&self) -> u64 {
        self.budgets.lock().all_uncommitted()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.uncommitted() == 0 && self.replays.load(Ordering::Relaxed) == 0
    }

    /// What became of frozen bytes is settled.
    pub(crate) fn frozen_done(&self, frozen: &Frozen) {
        self.budgets.lock().done(frozen.volume, frozen.bytes);
        self.freed.notify_waiters();
    }
}

impl Lane {
    fn new(volume: VolumeId) -> Self {
        Self {
            volume,
            dirty: AtomicU64::new(0),
            small: AtomicU64::new(0),
            lists: Mutex::default(),
            kick: Notify::new(),
        }
    }

    /// Somebody waits for what is frozen already.
    fn commit_now(&self) {
        self.lists.lock().commit_now = true;
        self.kick.notify_one();
    }

    /// Some of what was dirty is frozen.
    pub(super) fn taken(&self, before: Weight, now: Weight) {
        self.dirty.fetch_sub(before.bytes - now.bytes, Ordering::Relaxed);
        self.small.fetch_sub(before.small - now.small, Ordering::Relaxed);
    }

    /// What is left of a file after some of it was taken is listed as it was before.
    pub(super) fn list_again(&self, file: &Arc<File>, state: &mut FileState, which: Which) {
        let now = state.buffer.weight();
        let mut lists = self.lists.lock();
        match which {
            Which::Full if now.full > 0 => lists.full.push_front(Arc::clone(file)),
            Which::Urgent if now.bytes > 0 => lists.urgent.push_front(Arc::clone(file)),
            Which::Full | Which::Urgent => {}
            Which::Small | Which::Older(_) | Which::All => match state.buffer.oldest() {
                Some(oldest) => lists.insert(oldest, file),
                None => state.listed = false,
            },
        }
    }

    pub(super) fn next(&self, which: Which) -> Option<Arc<File>> {
        let mut lists = self.lists.lock();
        match which {
            Which::Full => lists.full.pop_front(),
            Which::Urgent => lists.urgent.pop_front(),
            Which::Small | Which::Older(_) | Which::All => Some(lists.dirty.pop_front()?.1),
        }
    }
}

impl Lists {
    pub(super) fn insert(&mut self, oldest: Duration, file: &Arc<File>) {
        let at = self.dirty.partition_point(|(listed, _)| *listed <= oldest);
        self.dirty.insert(at, (oldest, Arc::clone(file)));
    }
}

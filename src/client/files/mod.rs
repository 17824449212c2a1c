//! The client's tables of files and open handles, and the pins that keep open files from being
//! freed.

mod mapped;
mod rows;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{mpsc, watch};

pub(crate) use self::mapped::Parking;
use super::file::change::FileRow;
use super::file::grant::Grant;
use super::file::pages::Pages;
use super::file::{File, FileState};
use super::fs::args::{Handle, OpenMode};
use super::journal::{Journal, requests};
use super::losses::file::{FileCall, Seen};
use super::mutex::{Mutex, RwLock, rank};
use super::prefetch::readahead::ReadAhead;
use super::session::Session;
use super::snapshot_dir::SnapshotHold;
use okapifs_protocol::types::{Errno, Ino, SessionId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::metadata::{Attach, MUTATIONS_MAX, PINS_MAX, Request};
use okapifs_runtime::sometimes;
use okapifs_runtime::wait;

/// A closed file without a grant is forgotten after this time, unless a lease keeps its map valid.
/// Until then, its state lets the client recognize an outdated reply.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces [`IDLE_TIMEOUT`] for a file with an unreported write error, so that a program that
/// later opens or renames the file gets the error.
const LOSS_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The maximum number of files that are kept only for their maps.
const MAPS_MAX: usize = 10_000;
/// The generation of the pin that a file gets when it is created.
pub(crate) const CREATION: u64 = 1;
/// How long the pins of closed files are batched before the monitors are told to drop them.
const UNPIN_BATCH_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct OpenFile {
    pub(crate) handle: Handle,
    pub file: Arc<File>,
    pub(crate) mode: OpenMode,
    /// The thread that opened it, and when. An upgrade or a crash loses this.
    pub(crate) opener: OnceLock<(u32, Duration)>,
    pub(crate) ahead: Arc<Mutex<ReadAhead>>,
    pub(crate) seen: Mutex<Seen>,
    /// A lock taken through this handle was lost, so the program must not continue as if it held
    /// it.
    pub(crate) is_lost: AtomicBool,
    /// The number of reads that have started, and the number that have been answered.
    pub(crate) reads: [AtomicU64; 2],
    _snapshot: Option<SnapshotHold>,
}

/// A guard that marks a read through a handle as in flight until it is answered.
pub struct Reading(Arc<OpenFile>);

impl Reading {
    pub(crate) fn new(open: Arc<OpenFile>) -> Self {
        open.reads[0].fetch_add(1, Ordering::SeqCst);
        Self(open)
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.0.reads[1].fetch_add(1, Ordering::SeqCst);
        self.0.file.end_read();
    }
}

impl OpenFile {
    /// Whether the file has had a loss that no write through this handle has reported.
    pub(crate) fn has_missed_loss(&self, state: &FileState) -> bool {
        state.losses.has_new_gap(&self.seen.lock())
    }

    /// Fails once after each such loss, so that a program does not keep writing after a gap.
    pub(crate) fn take_missed_loss(&self, journal: &Journal) -> Result<(), Errno> {
        let outcome = self.file.change().losses.must_fail(FileCall::Write(&mut self.seen.lock()));
        outcome.inspect_err(|errno| {
            journal.reports(*errno);
            journal.record_handle(self);
        })
    }

    pub(crate) fn reads_ended(&self) -> u64 {
        self.reads[1].load(Ordering::SeqCst)
    }

    /// Waits until as many reads have ended as have started so far. For a closed file, these are
    /// the same reads.
    pub(crate) async fn when_read(&self) {
        let begun = self.reads[0].load(Ordering::SeqCst);
        self.file.when(|_| (self.reads_ended() >= begun).then_some(())).await;
    }
}

pub struct Files {
    table: Mutex<HashMap<Ino, Arc<File>>, { rank::FILE_TABLE }>,
    handles: RwLock<HashMap<u64, Arc<OpenFile>>, { rank::HANDLES }>,
    journal: Journal,
    next_generation: AtomicU64,
    unpinned: mpsc::UnboundedSender<(Ino, u64)>,
    /// The limit on the extents in all maps, and the number that were loaded since it was enforced.
    extents_max: usize,
    extents_loaded: AtomicUsize,
    /// Inodes that are losing a name on this mount. `None` stands for an unknown inode.
    unlinking: Mutex<Vec<Option<Ino>>>,
    /// The files whose patches a task is merging.
    pub(crate) merging: Mutex<BTreeMap<Ino, Arc<File>>>,
    pub(crate) mapped_conflicts: AtomicU64,
    parking: watch::Sender<Parking>,
}

/// A guard for the removal of a name. While it lives, any new use of the file pins it.
pub struct Unlinking<'a> {
    files: &'a Files,
    ino: Option<Ino>,
}

impl Drop for Unlinking<'_> {
    fn drop(&mut self) {
        let mut unlinking = self.files.unlinking.lock();
        if let Some(at) = unlinking.iter().position(|ino| *ino == self.ino) {
            unlinking.swap_remove(at);
        }
    }
}

impl Files {
    /// Creates an empty table. The receiver gets the pins that are no longer needed.
    pub(crate) fn new(
        journal: &Journal,
        extents_max: usize,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<(Ino, u64)>) {
        let (unpinned, pins) = mpsc::unbounded_channel();
        let files = Self {
            table: Mutex::default(),
            handles: RwLock::default(),
            journal: journal.clone(),
            next_generation: AtomicU64::new(CREATION + 1),
            unpinned,
            extents_max,
            extents_loaded: AtomicUsize::new(0),
            unlinking: Mutex::default(),
            merging: Mutex::default(),
            mapped_conflicts: AtomicU64::new(0),
            parking: watch::Sender::default(),
        };
        (Arc::new(files), pins)
    }

    pub fn find(&self, ino: Ino) -> Option<Arc<File>> {
        self.table.lock().get(&ino).map(Arc::clone)
    }

    pub fn get(&self, ino: Ino) -> Arc<File> {
        Arc::clone(self.table.lock().entry(ino).or_insert_with(|| File::new(ino, &self.journal)))
    }

    pub(crate) fn all(&self) -> Vec<Arc<File>> {
        self.table.lock().values().map(Arc::clone).collect()
    }

    /// Returns the open file, or [`Errno::Io`] after [`Self::lose`].
    pub(crate) fn handle(&self, handle: Handle) -> Result<Arc<OpenFile>, Errno> {
        let open = self.handles.read().get(&handle.0).map(Arc::clone).ok_or(Errno::BadHandle)?;
        if open.is_lost.load(Ordering::Relaxed) { Err(Errno::Io) } else { Ok(open) }
    }

    /// Makes every operation on the handle fail, except closing it.
    pub(crate) fn lose(&self, handle: Handle) {
        if let Some(open) = self.handles.read().get(&handle.0) {
            open.is_lost.store(true, Ordering::Relaxed);
            self.journal.record_handle(open);
        }
    }

    /// Makes every open handle fail from now on.
    pub(crate) fn lose_all(&self) {
        self.all_open().iter().for_each(|open| self.lose(open.handle));
    }

    pub fn all_open(&self) -> Vec<Arc<OpenFile>> {
        self.handles.read().values().cloned().collect()
    }

    pub fn is_open(&self, handle: Handle) -> bool {
        self.handles.read().contains_key(&handle.0)
    }

    /// Returns the inode of a handle, even after [`Self::lose`].
    pub(crate) fn ino_of(&self, handle: Handle) -> Option<Ino> {
        self.handles.read().get(&handle.0).map(|open| open.file.ino)
    }

    /// Returns the handle that an earlier process has opened for the running request.
    pub(crate) fn opened_earlier(&self) -> Option<Arc<OpenFile>> {
        let number = requests::current().filter(|_| requests::is_resent())?;
        self.handles.read().get(&number).cloned()
    }

    /// Returns the number of the running request, or else a number that no request has.
    pub fn next_handle(&self) -> Handle {
        Handle(requests::current().unwrap_or_else(|| self.generation() | requests::RESENT))
    }

    /// While the guard lives, opening that inode (any inode, for `None`) pins it at the monitors,
    /// even under a lease.
    pub(crate) fn unlinking(&self, ino: Option<Ino>) -> Unlinking<'_> {
        self.unlinking.lock().push(ino);
        Unlinking { files: self, ino }
    }

    /// Returns true if a name of the inode may be in the middle of being removed.
    pub(crate) fn may_be_unlinking(&self, ino: Ino) -> bool {
        self.unlinking.lock().iter().any(|one| one.is_none_or(|one| one == ino))
    }

    /// Like [`Self::may_be_unlinking`], but ignores the removals whose inode is unknown.
    pub(crate) fn is_unlinking(&self, ino: Ino) -> bool {
        self.unlinking.lock().contains(&Some(ino))
    }

    /// Returns true if any file is open without the monitors knowing.
    pub(crate) fn any_is_open_unpinned(&self) -> bool {
        self.handles.read().values().any(|open| open.file.state().is_open_unpinned())
    }

    pub(crate) fn generation(&self) -> u64 {
        self.next_generation.fetch_add(1, Ordering::Relaxed)
    }

    /// Opens a file that the monitors have pinned with that generation.
    pub(crate) fn open(
        &self,
        file: &Arc<File>,
        mode: OpenMode,
        pin: Option<u64>,
        snapshot: Option<SnapshotHold>,
    ) -> Handle {
        let open = self.open_as(self.next_handle(), file, mode, pin, snapshot);
        self.journal.add_handle(open.handle, file.ino, mode);
        if file.state().losses.count() > 0 {
            self.journal.record_handle(&open);
        }
        open.handle
    }

    fn open_as(
        &self,
        handle: Handle,
        file: &Arc<File>,
        mode: OpenMode,
        pin: Option<u64>,
        snapshot: Option<SnapshotHold>,
    ) -> Arc<OpenFile> {
        let seen = {
            let mut state = file.change();
            state.handles += 1;
            state.readers += u32::from(mode.read);
            if mode.is_mappable() {
                let version = state.map.dv();
                let open = || Pages::open(file.ino, &self.journal, version);
                state.pages.get_or_insert_with(open).mappers += 1;
            }
            if let Some(generation) = pin {
                state.pin.confirmed(generation);
            }
            state.losses.seen_by_new_handle()
        };
        let open = Arc::new(OpenFile {
            handle,
            file: Arc::clone(file),
            mode,
            opener: OnceLock::new(),
            ahead: Arc::default(),
            seen: Mutex::new(seen),
            is_lost: AtomicBool::new(false),
            reads: Default::default(),
            _snapshot: snapshot,
        });
        self.handles.write().insert(handle.0, Arc::clone(&open));
        open
    }

    /// Closes a handle. Returns the file if this was its last handle.
    pub(crate) fn close(&self, handle: Handle, now: Duration) -> Option<Arc<File>> {
        let open = self.handles.write().remove(&handle.0)?;
        let mut state = open.file.change();
        state.handles -= 1;
        state.readers -= u32::from(open.mode.read);
        if let Some(pages) = state.pages.as_mut().filter(|_| open.mode.is_mappable()) {
            pages.mappers -= 1;
            if !self.merging.lock().contains_key(&open.file.ino) {
                state.pages.take_if(|pages| pages.close_if_unused());
            }
        }
        state.used = now;
        self.unpin_if_unused(open.file.ino, &mut state);
        (state.handles == 0).then(|| Arc::clone(&open.file))
    }

    pub(crate) fn refers(&self, ino: Ino) {
        self.get(ino).change().is_referred = true;
    }

    /// Records that the kernel no longer refers to a file.
    pub(crate) fn not_referred(&self, file: &File) {
        let mut state = file.change();
        state.is_referred = false;
        self.unpin_if_unused(file.ino, &mut state);
    }

    fn unpin_if_unused(&self, ino: Ino, state: &mut FileState) {
        if !state.is_used()
            && let Some(generation) = state.pin.take()
        {
            self.unpin_later(ino, generation);
        }
    }

    /// Queues a pin that is no longer needed, for the monitors to drop.
    pub(crate) fn unpin_later(&self, ino: Ino, pin: u64) {
        // The receiver is gone only during shutdown, which closes the session anyway.
        self.unpinned.send((ino, pin)).ok();
    }

    /// Returns the messages that tell a new leader which files are open.
    pub(crate) fn attach(&self, session: &Session) -> Vec<Attach> {
        let pins = self.all().into_iter().filter_map(|file| self.pin_of(&file));
        in_parts(session.id(), &pins.collect::<Vec<_>>())
    }

    /// Returns the pins of the open files among `inos`. Called when their shared leases are
    /// returned, because the monitors then no longer ask this mount before freeing them.
    pub(crate) fn pins_of(&self, inos: &[Ino]) -> Vec<(Ino, u64)> {
        let files = inos.iter().filter_map(|ino| self.find(*ino));
        files.filter_map(|file| self.pin_of(&file)).collect()
    }

    /// Asks the monitors to keep the file that a deferred operation removes, if the kernel still
    /// uses it: through a bind mount, for example.
    pub(crate) fn pin_if_used(&self, op: &mut DeferredOp) {
        if let DeferredOp::Remove { entry, pin, .. } = op {
            *pin = self.pins_of(&[entry.ino]).pop().map(|(_, generation)| generation);
        }
    }

    /// Returns the time at which the oldest uncommitted byte was written.
    pub(crate) fn oldest_unsaved(&self) -> Option<Duration> {
        self.all().iter().filter_map(|file| file.state().oldest_unsaved()).min()
    }

    /// Returns the pin of an open file. Creates one if the file was opened under a shared lease.
    fn pin_of(&self, file: &File) -> Option<(Ino, u64)> {
        let mut state = file.change();
        if state.is_used() && state.pin.latest().is_none() {
            state.pin.reported(self.generation());
        }
        state.pin.latest().map(|pin| (file.ino, pin))
    }

    /// Forgets a removed file at once unless it is still needed, because `rm -r` removes many per
    /// second.
    pub(crate) fn forget_removed(&self, file: Arc<File>) {
        let (mut table, ino) = (self.table.lock(), file.ino);
        drop(file);
        if table.get(&ino).is_some_and(|file| !is_needed(file, &file.state())) {
            table.remove(&ino);
            self.journal.remove::<FileRow>(ino);
        }
    }

    /// Makes room for extents that are about to be added to a map. The caller must hold no file's
    /// lock.
    pub(crate) fn make_room_for(&self, extents: usize) {
        if self.extents_loaded.fetch_add(extents, Ordering::Relaxed) + extents
            > self.extents_max / 4
        {
            self.trim_maps();
        }
    }

    /// Empties the largest maps until a quarter of the limit is free. Their ranges become unknown,
    /// so a read fetches them again. The files that programs may have mapped come last.
    fn trim_maps(&self) {
        self.extents_loaded.store(0, Ordering::Relaxed);
        let counted = |file: Arc<File>| (file.state().map.extent_count(), Arc::clone(&file));
        let mut maps = Vec::from_iter(self.all().into_iter().map(counted));
        let mut total: usize = maps.iter().map(|(count, _)| count).sum();
        maps.retain(|(count, _)| *count > 0);
        maps.sort_by_cached_key(|(count, file)| (file.state().pages.is_none(), *count, file.ino));
        while let Some((count, file)) = maps.pop_if(|_| total > self.extents_max / 4 * 3) {
            sometimes!("an extent map is evicted");
            file.change().evict_map();
            total -= count;
        }
    }

    /// Periodically forgets files that are no longer needed, and the maps and checksums that have
    /// grown beyond their limits. Never returns.
    pub(crate) async fn sweep(self: Arc<Self>, session: Arc<Session>, checksum_groups: usize) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT / 2).await;
            self.forget_idle(session.monotonic(), |ino| session.leases.cache.lock().contains(ino));
            self.trim_maps();
            self.age_pages(&session.leases, checksum_groups);
        }
    }

    fn forget_idle(&self, now: Duration, is_leased: impl Fn(Ino) -> bool) {
        let idle: Vec<_> = {
            let table = self.table.lock();
            table.iter().filter_map(|(ino, file)| Some((idle_since(file, now)?, *ino))).collect()
        };
        let mut kept: Vec<_> = idle.into_iter().filter(|(_, ino)| is_leased(*ino)).collect();
        if kept.len() > MAPS_MAX {
            kept.sort_unstable_by_key(|(since, _)| Reverse(*since));
            kept.truncate(MAPS_MAX);
        }
        let kept: HashSet<Ino> = kept.into_iter().map(|(_, ino)| ino).collect();
        let mut table = self.table.lock();
        let idle =
            table.extract_if(|ino, file| !kept.contains(ino) && idle_since(file, now).is_some());
        idle.for_each(|(ino, _)| self.journal.remove::<FileRow>(ino));
    }

    /// Tells the monitors, in batches, which pins are no longer needed. Never returns.
    pub(crate) async fn unpin(
        session: Arc<Session>,
        mut unpinned: mpsc::UnboundedReceiver<(Ino, u64)>,
    ) {
        while let Some(pins) = wait::batch(&mut unpinned, UNPIN_BATCH_DELAY).await {
            // A pin in a deferred operation would never be dropped if it arrived after the unpin.
            session.deferred.wait_for_batch().await;
            for pins in pins.chunks(MUTATIONS_MAX) {
                session.tell(&Request::Unpin { session: session.id(), pins: pins.to_vec() }).await;
            }
        }
    }
}

/// Call this with the table locked, so that no task can take a new reference to the file.
fn is_needed(file: &Arc<File>, state: &FileState) -> bool {
    state.is_used()
        || !matches!(state.grant, Grant::None)
        || !state.is_clean()
        || Arc::strong_count(file) > 1
}

/// Returns the time at which a file was last needed, if it has been idle long enough to be
/// forgotten.
fn idle_since(file: &Arc<File>, now: Duration) -> Option<Duration> {
    let mut state = file.change();
    if is_needed(file, &state) {
        state.used = now;
    }
    let after = if state.losses.unreported().is_some() { LOSS_TIMEOUT } else { IDLE_TIMEOUT };
    (now >= state.used + after).then_some(state.used)
}

/// Splits the pins into `Attach` messages. Returns at least one.
fn in_parts(session: SessionId, pins: &[(Ino, u64)]) -> Vec<Attach> {
    let mut parts: Vec<Attach> = pins
        .chunks(PINS_MAX)
        .map(|part| Attach { session, pins: part.to_vec(), more: true })
        .collect();
    match parts.last_mut() {
        Some(last) => last.more = false,
        None => parts.push(Attach { session, pins: Vec::new(), more: false }),
    }
    parts
}

#[cfg(any(test, feature = "testing"))]
mod audit;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content::extent_map::FileMap;
    use okapifs_protocol::types::{Codec, DataVersion, StripeId, StripePiece, StripeRecord, Width};
    use okapifs_protocol::wire;

    #[test]
    fn an_idle_file_is_kept_while_it_is_open_or_leased_within_a_limit() {
        let (files, _unpinned) = Files::new(&Journal::default(), 100);
        let at = Duration::from_secs;
        let (leased, other, open) = (Ino(1), Ino(2), Ino(3));
        for ino in [leased, other, open] {
            let handle = files.open(&files.get(ino), OpenMode::default(), None, None);
            if ino != open {
                // Closed between two sweeps.
                files.close(handle, at(7));
            }
        }
        files.forget_idle(at(16), |_| false);
        assert_eq!(files.all().len(), 3, "closed 9 s ago");
        files.forget_idle(at(17), |ino| ino == leased);
        assert!(files.find(leased).is_some() && files.find(open).is_some());
        assert!(files.find(other).is_none());
        for ino in 10..10 + MAPS_MAX as u64 {
            files.get(Ino(ino)).change().used = at(8);
        }
        files.forget_idle(at(18), |_| true);
        assert!(files.find(leased).is_none(), "of too many the longest unused goes");
        assert!(files.find(open).is_some());
    }

    #[test]
    fn the_largest_maps_are_evicted_and_become_unknown() {
        let (files, _unpinned) = Files::new(&Journal::default(), 100);
        let (width, codec) = (Width { data: 1, parity: 0 }, Codec::ReedSolomon);
        let stripe =
            Arc::new(StripeRecord { id: StripeId(1), width, codec, length: 1, shards: vec![] });
        for (ino, extents) in [(1, 10), (2, 60), (3, 30)] {
            let mut map = FileMap::empty(DataVersion(1));
            for file_offset in 0..extents {
                let piece = StripePiece { ino: Ino(ino), file_offset, stripe_offset: 0, length: 1 };
                map.commit(&piece, &stripe);
            }
            files.get(Ino(ino)).change().map = map;
        }
        let known = || [1, 2, 3].map(|ino| files.get(Ino(ino)).state().map.knows(&(0..1)));
        files.make_room_for(25);
        assert_eq!(known(), [true; 3], "the maps are not counted for each load");
        files.make_room_for(1);
        assert_eq!(known(), [true, false, true]);
    }

    #[test]
    fn an_attachment_is_said_in_parts_that_fit_into_a_frame() {
        let session = SessionId(7);
        assert_eq!(in_parts(session, &[]), [Attach { session, pins: vec![], more: false }]);
        let pins: Vec<(Ino, u64)> = (0..300_000).map(|ino| (Ino(ino), ino)).collect();
        let parts = in_parts(session, &pins);
        let more: Vec<bool> = parts.iter().map(|part| part.more).collect();
        assert_eq!(more, [true, true, true, true, false]);
        for part in &parts {
            assert!(wire::try_encode(&Request::Attach(part.clone())).is_some());
        }
        let said: Vec<(Ino, u64)> = parts.into_iter().flat_map(|part| part.pins).collect();
        assert_eq!(said, pins);
    }
}

//! Reads file ranges: resolves a range against the file's current state, then fetches the data.
//!
//! How a range is resolved depends on what the client holds:
//!
//! * With the exclusive grant, everything is local: the dirty and frozen bytes, and an extent map
//!   that only this client changes.
//! * With a shared lease, the content version is known, and a map of that version is valid.
//! * With neither, the cached map may be stale, so each read checks its version with the monitors.
//!   One check serves all reads that began before it was sent.
//!
//! The reader then fetches the data that the map points to, with read-ahead for sequential streams.
//! If too few shards of a stripe can be read, it fetches the map again, because the data may have
//! moved or the file may have changed.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;

use super::blocks::{Blocks, Unit};
use super::core::runs;
use super::fetcher::Unreadable;
use super::streams::{Stream, Streams};
use crate::content::layers::{Segment, Source};
use crate::file::{File, FileState};
use crate::files::Files;
use crate::mutex::Mutex;
use crate::prefetch::neighbours::{Neighbours, SMALL_FILE_MAX};
use crate::session::contact::GrantTerm;
use crate::session::{Session, unpack, wrong_reply};
use okapifs_protocol::types::{DataVersion, Errno, StripeId};
use okapifs_protocol::wire::queries::{Answer, MapSlice, Query, SnapshotId};

/// How much of an extent map is requested at a time, in bytes of the file.
const MAP_WINDOW: u64 = 256 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// For this long after a read in a snapshot has failed, other reads there do not wait for servers.
/// Otherwise the timeouts of all unreadable files would add up in a backup.
const SNAPSHOT_FAILURE_KEPT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a read keeps requesting the lease on a file that other clients are about to change, and
/// the delay between requests.
const LEASE_TIMEOUT: Duration = Duration::from_secs(20);
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(2);
const VERSION_RETRY_DELAY: Duration = Duration::from_millis(2);
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

pub(crate) struct Reader {
    session: Arc<Session>,
    blocks: Arc<Blocks>,
    streams: Arc<Streams>,
    files: Arc<Files>,
    neighbours: Mutex<Neighbours<StripeId, 8>>,
    /// When a read in each snapshot has last failed.
    failed_snapshots: Mutex<HashMap<SnapshotId, Instant>>,
}

/// The content of a file range at one moment.
#[derive(Debug)]
pub(crate) struct View {
    /// The segments of the range, up to the end of the file. Each [run](runs) is one segment.
    pub(crate) segments: Vec<Segment>,
    pub(crate) size: u64,
}

impl Reader {
    pub(crate) fn new(session: Arc<Session>, blocks: Arc<Blocks>, files: Arc<Files>) -> Self {
        Self {
            streams: Streams::new(Arc::clone(&session), Arc::clone(&blocks)),
            session,
            blocks,
            files,
            neighbours: Mutex::default(),
            failed_snapshots: Mutex::default(),
        }
    }

    pub(crate) async fn read(
        &self,
        file: &Arc<File>,
        range: Range<u64>,
        stream: Option<&Arc<Stream>>,
    ) -> Result<Vec<Bytes>, Errno> {
        // This clock counts only the time in which the machine is awake.
        let since = Instant::now();
        let mut is_first = true;
        loop {
            let view = self.view(file, range.clone()).await?;
            if let Some(stream) = stream {
                self.streams.on_read(stream, file, &range, view.size);
            }
            self.fetch_neighbours(&view);
            let stripes = stripes_of(&view.segments);
            if !is_first && self.is_away(&view.segments).await {
                log::warn!("inode {}: {}; `okapifs why FILE` names them", file.ino, Errno::Away);
                return Err(Errno::Away);
            }
            let fetched = tokio::select! {
                biased;
                fetched = self.fetch(view.segments) => fetched,
                () = self.when_replaced(file, &range, &stripes) => continue,
            };
            match fetched {
                Ok(parts) => {
                    if self.blocks.fetcher.have_moved(&stripes) {
                        file.change().evict_map();
                    }
                    return Ok(parts);
                }
                Err(Unreadable(stripe)) => {
                    // Clear the flag, because the stripe's location is queried again anyway.
                    self.blocks.fetcher.have_moved(&stripes);
                    if !self.blocks.fetcher.was_postponed_within(READ_TIMEOUT)
                        && self.gives_up(file, since, is_first)
                    {
                        log::error!(
                            "inode {}: stripe {stripe} cannot be read: too few of its shards answer",
                            file.ino
                        );
                        return Err(Errno::Io);
                    }
                    file.change().evict_map();
                    // Usually the data has moved and a new map is enough, so the first retry is
                    // immediate.
                    if !std::mem::take(&mut is_first) {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    /// Reads a range as this mount last knew it, without asking the monitors whether it has changed.
    pub(crate) async fn read_remembered(
        &self,
        file: &File,
        range: Range<u64>,
    ) -> Option<Vec<Bytes>> {
        let view = {
            let state = file.state();
            let is_known = state.grant.is_settled() && state.base.is_some();
            is_known.then(|| compose(&state, &range, state.size()).ok())??
        };
        self.read_old(view.segments).await
    }

    /// Reads from stripes that may have been deleted since.
    pub(crate) async fn read_old(&self, segments: Vec<Segment>) -> Option<Vec<Bytes>> {
        // An invalidation writes neighbouring pages back one at a time.
        self.prefetch(&segments, Unit::Chunk);
        tokio::time::timeout(READ_TIMEOUT, self.fetch(segments)).await.ok()?.ok()
    }

    /// Decides whether a read that began at `since` fails after an unsuccessful attempt.
    fn gives_up(&self, file: &File, since: Instant, is_first: bool) -> bool {
        let snapshot = self.session.past.origin(file.ino).map(|(snapshot, _)| snapshot);
        let mut failed = self.failed_snapshots.lock();
        failed.retain(|_, time| time.elapsed() < SNAPSHOT_FAILURE_KEPT);
        let gives_up = since.elapsed() > READ_TIMEOUT
            || !is_first && snapshot.is_some_and(|it| failed.contains_key(&it));
        failed.extend(snapshot.filter(|_| gives_up).map(|it| (it, Instant::now())));
        gives_up
    }

    /// Resolves when the range no longer uses one of these stripes. Their fetch may be waiting for
    /// a dead server, after the others have reported that they no longer have their shards.
    async fn when_replaced(&self, file: &Arc<File>, range: &Range<u64>, stripes: &[StripeId]) {
        loop {
            tokio::time::sleep(RETRY_DELAY).await;
            if !self.blocks.fetcher.have_moved(stripes) {
                continue;
            }
            file.change().evict_map();
            // The read finds an error by itself, with its next attempt.
            let Ok(view) = Box::pin(self.view(file, range.clone())).await else { return };
            let now = stripes_of(&view.segments);
            if stripes.iter().any(|stripe| !now.contains(stripe)) {
                return;
            }
        }
    }

    /// Returns true if some of the data is on too many lent servers that are down. They may stay
    /// down for hours, so reads do not wait for them.
    async fn is_away(&self, segments: &[Segment]) -> bool {
        let seems_so = || {
            let map = self.session.placement();
            segments.iter().any(|segment| match &segment.source {
                Source::Stripe(stripe, _) => map.is_away(stripe),
                _ => false,
            })
        };
        if !seems_so() {
            return false;
        }
        // The servers may have just come back.
        self.session.renew().await;
        seems_so()
    }

    /// Like [`Self::read`], but succeeds only if everything is available locally.
    pub(crate) fn try_read(
        &self,
        file: &Arc<File>,
        range: &Range<u64>,
        stream: &Arc<Stream>,
    ) -> Option<Vec<Bytes>> {
        let term = self.session.grant_term()?;
        let held = {
            let state = file.state();
            if state.lease.recall().is_some() || !state.grant.is_settled() || state.has_patches() {
                return None;
            }
            state.grant.is_held().then(|| granted_view(&state, range, &term))
        };
        let view = match held {
            Some(view) => view.ok()?,
            None => self.cached_view(file, range)?,
        };
        let mut parts = Vec::with_capacity(view.segments.len());
        for segment in view.segments {
            match segment.source {
                Source::Bytes(bytes) => parts.push(bytes),
                Source::Zeros => parts.extend(zeros(&segment.range)),
                Source::Stripe(stripe, offset) => {
                    parts.extend(self.blocks.try_read(&stripe, offset, length(&segment.range))?);
                }
            }
        }
        self.streams.on_read(stream, file, range, view.size);
        Some(parts)
    }

    /// Returns a view of the range that was current at some moment after the call began.
    pub(crate) async fn view(&self, file: &Arc<File>, range: Range<u64>) -> Result<View, Errno> {
        self.view_of(file, range, false).await
    }

    /// Like [`Self::view`], but may cover only the start of the range. Use this for long ranges,
    /// because their whole map may not fit into the memory budget.
    pub(crate) async fn view_start(
        &self,
        file: &Arc<File>,
        range: Range<u64>,
    ) -> Result<View, Errno> {
        self.view_of(file, range, true).await
    }

    async fn view_of(
        &self,
        file: &Arc<File>,
        mut range: Range<u64>,
        may_end_early: bool,
    ) -> Result<View, Errno> {
        // This clock counts only the time in which the machine is awake.
        let since = Instant::now();
        loop {
            if may_end_early {
                let unknown = file.state().map.first_unknown(&range);
                range.end = unknown.filter(|at| *at > range.start).unwrap_or(range.end);
            }
            match file
                .if_granted(&self.session, |state, term| granted_view(state, &range, term))
                .await
            {
                Some(Ok(view)) => return Ok(view),
                Some(Err(_)) if file.state().is_cutting(&range) => {
                    file.when(|state| (!state.is_cutting(&range)).then_some(())).await;
                }
                Some(Err(unknown)) => self.load(file, unknown).await?,
                None => {
                    self.session.wait_out_lapse(&Query::Attr { ino: file.ino }).await;
                    if let Some(view) = self.cached_view(file, &range) {
                        return Ok(view);
                    }
                    let recall = || file.state().lease.recall();
                    let asked_in = recall();
                    if let Some(view) = self.confirm(file, &range).await? {
                        // The kernel caches the data that it reads, and could serve it long after
                        // another client has changed the file. The read needs a lease, so that such
                        // a writer has to wait until the kernel has dropped the data.
                        let is_covered = asked_in.is_some() && recall() == asked_in;
                        let is_late = since.elapsed() > LEASE_TIMEOUT;
                        if is_covered || is_late {
                            return Ok(view);
                        }
                        if let Some(view) = self.cached_view(file, &range) {
                            return Ok(view);
                        }
                        if recall() == asked_in {
                            tokio::time::sleep(LEASE_RETRY_DELAY).await;
                        }
                    }
                }
            }
        }
    }

    /// Returns a view from the state cached under a shared lease, if that state is sufficient.
    fn cached_view(&self, file: &Arc<File>, range: &Range<u64>) -> Option<View> {
        let attr = self.session.cached_attr(file.ino)?;
        let mut state = file.change();
        if !state.grant.is_unheld() || attr.dv < state.map.dv() {
            return None;
        }
        state.at_version(attr.dv);
        state.rebase(attr);
        ungranted_view(&state, range)
    }

    /// Loads the extent map of a held file, starting at offset `from`.
    async fn load(&self, file: &Arc<File>, from: u64) -> Result<(), Errno> {
        let told = self.ask(file, from, MAP_WINDOW, None).await?;
        let current = |state: &FileState| state.grant.is_held() && state.map.dv() == told.attr.dv;
        if !current(&file.state()) {
            // One of this client's commits was in flight, and the reply may be from before or after
            // it. Query again.
            tokio::time::sleep(VERSION_RETRY_DELAY).await;
            return Ok(());
        }
        let mut state = file.change();
        let telling = told.extents.filter(|extents| extents.to > from);
        let sensible =
            !current(&state) || telling.is_some_and(|extents| state.map.install(extents));
        if sensible { Ok(()) } else { Err(wrong_reply()) }
    }

    /// For a file that is not held, checks that the cached map is current and fetches the missing
    /// parts. Returns `None` if the grant arrived in the meantime.
    async fn confirm(&self, file: &Arc<File>, range: &Range<u64>) -> Result<Option<View>, Errno> {
        let check = file.next_check.fetch_add(1, Ordering::Relaxed);
        let mut checked = file.checked.lock().await;
        if *checked > check {
            // A check that was sent after this read began was answered during the wait.
            let state = file.state();
            if let Some(view) = ungranted_view(&state, range) {
                return Ok(Some(view));
            }
        }
        let this_check = file.next_check.fetch_add(1, Ordering::Relaxed);
        let (from, known) = {
            let state = file.state();
            let wanted = state.base.as_ref().map(|attr| range.start..range.end.min(attr.size));
            match wanted.map(|wanted| state.map.first_unknown(&wanted)) {
                Some(None) => (range.start, Some(state.map.dv())),
                Some(Some(unknown)) => (unknown, None),
                None => (range.start, None),
            }
        };
        let window = MAP_WINDOW.max(range.end.saturating_sub(from));
        let told = self.ask(file, from, window, known).await?;
        let mut state = file.change();
        if !state.grant.is_unheld() || told.attr.dv < state.map.dv() {
            return Ok(None);
        }
        state.at_version(told.attr.dv);
        state.rebase(told.attr);
        if let Some(extents) = told.extents {
            let progress = extents.to > from;
            if !state.map.install(extents) || !progress {
                log::error!("inode {}: the monitors sent an invalid extent map", file.ino);
                return Err(Errno::Io);
            }
        }
        *checked = this_check;
        // This is also `None` if the reply covered only part of the range. The next query fetches
        // the rest.
        Ok(ungranted_view(&state, range))
    }

    async fn ask(
        &self,
        file: &Arc<File>,
        offset: u64,
        length: u64,
        known: Option<DataVersion>,
    ) -> Result<MapSlice, Errno> {
        let answer = self.session.query(Query::Map { ino: file.ino, offset, length, known }).await;
        let slice = unpack!(Answer::Map, answer)?;
        self.files.make_room_for(slice.extents.as_ref().map_or(0, |told| told.extents.len()));
        Ok(slice)
    }

    /// Fetches all segments that are stored in stripes, concurrently.
    async fn fetch(&self, segments: Vec<Segment>) -> Result<Vec<Bytes>, Unreadable> {
        let fetches = segments.into_iter().map(|segment| async move {
            match segment.source {
                Source::Bytes(bytes) => Ok(vec![bytes]),
                Source::Zeros => Ok(zeros(&segment.range).collect()),
                Source::Stripe(stripe, offset) => {
                    self.blocks.read(&stripe, offset, length(&segment.range)).await
                }
            }
        });
        let parts: Result<Vec<Vec<Bytes>>, Unreadable> =
            join_all(fetches).await.into_iter().collect();
        Ok(parts?.into_iter().flatten().collect())
    }

    fn fetch_neighbours(&self, view: &View) {
        if let [Segment { range, source: Source::Stripe(stripe, _) }] = &view.segments[..]
            && view.size <= SMALL_FILE_MAX
            && range.start == 0
            && self.neighbours.lock().are_wanted(stripe.id)
        {
            self.prefetch(&view.segments, Unit::Chunk);
        }
    }

    /// Starts prefetching a file if it is small and its extent map is cached.
    pub(crate) fn prefetch_small(&self, file: &Arc<File>) {
        let view = self.cached_view(file, &(0..SMALL_FILE_MAX));
        if let Some(view) = view.filter(|view| view.size <= SMALL_FILE_MAX) {
            self.fetch_neighbours(&view);
            self.prefetch(&view.segments, Unit::Block);
        }
    }

    fn prefetch(&self, runs: &[Segment], unit: Unit) {
        for run in self.blocks.reserve(runs, unit) {
            self.blocks.prefetch(run);
        }
    }
}

fn stripes_of(segments: &[Segment]) -> Vec<StripeId> {
    let stripe = |segment: &Segment| match &segment.source {
        Source::Stripe(stripe, _) => Some(stripe.id),
        _ => None,
    };
    segments.iter().filter_map(stripe).collect()
}

/// Returns a view of a range of a held file, or the first offset that its map does not cover.
fn granted_view(state: &FileState, range: &Range<u64>, _: &GrantTerm) -> Result<View, u64> {
    compose(state, range, state.size())
}

fn ungranted_view(state: &FileState, range: &Range<u64>) -> Option<View> {
    let size = state.base.as_ref()?.size;
    if state.grant.is_unheld() { compose(state, range, size).ok() } else { None }
}

fn compose(state: &FileState, range: &Range<u64>, size: u64) -> Result<View, u64> {
    let range = range.start..range.end.min(size).max(range.start);
    Ok(View { segments: runs::join(state.compose(range)?.finish()), size })
}

fn zeros(range: &Range<u64>) -> impl Iterator<Item = Bytes> + use<> {
    let length = length(range) as usize;
    (0..length)
        .step_by(ZEROS.len())
        .map(move |at| Bytes::from_static(&ZEROS[..ZEROS.len().min(length - at)]))
}

fn length(range: &Range<u64>) -> u32 {
    u32::try_from(range.end - range.start).expect("reads are shorter than 4 GiB")
}

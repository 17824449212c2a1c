//! The write operation, which copies data into the write buffer under the exclusive grant.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::prepare::{Preparation, prepare};
use super::{Fs, Handle, Place};
use crate::content::layers::Source;
use crate::content::{BLOCK64, block_start};
use crate::file::Unclosed;
use crate::file::pages::Route;
use crate::file::{File, FileState};
use crate::files::OpenFile;
use crate::journal::requests::{Receipt, Step, without_receipts};
use crate::losses::Effect;
use crate::session::allowances::Verdict;
use crate::session::change_error::ChangeError;
use crate::write::admission::{Admission, Demand, Earmark};
use okapifs_protocol::types::level::CTIME_LEVEL;
use okapifs_protocol::types::limits::FILE_BYTES_MAX;
use okapifs_protocol::types::{Errno, SessionId, Timestamp};
use okapifs_protocol::wire::quotas::Amount;
use okapifs_runtime::sometimes;

/// A write's mtime may be this many seconds ahead of the clock, so that it follows the file's ctime.
const AHEAD_MAX_S: i64 = 1;

impl Fs {
    /// Writes all of `data` and returns its offset. On return the data is buffered, or durable if
    /// the handle or the write is `sync`.
    pub async fn write(
        &self,
        handle: Handle,
        place: Place,
        data: Bytes,
        sync: bool,
    ) -> Result<u64, Errno> {
        self.write_after(None, (handle, Route::Direct), place, data, sync).await
    }

    /// Like [`Self::write`], but runs `first` under the same grant.
    pub async fn write_after(
        &self,
        first: Preparation<'_>,
        (handle, route): (Handle, Route),
        place: Place,
        data: Bytes,
        sync: bool,
    ) -> Result<u64, Errno> {
        let open = self.files.handle(handle)?;
        if !open.mode.write {
            return Err(Errno::BadHandle);
        }
        let (file, data, journal) = (&open.file, &data, &self.session.journal);
        let attempt = |session| async move {
            let _order = file.order.lock().await;
            self.files.handle(handle)?.take_missed_loss(journal)?;
            if let Some(Receipt::Number(offset)) = journal.receipt(Step::Content) {
                return Ok(offset);
            }
            let _held = self.grants.hold(session, file).await?;
            let size = file.state().granted_size()?;
            if place.misses_end(size) {
                return Err(Errno::NotTried.into());
            }
            let range = range(place.offset(size), data)?;
            self.flusher.throttle(file, &range, true).await;
            prepare(first).await?;
            self.write_granted(session, file, Some(route), place, data).await
        };
        let writing = self.locks.begin_write(file.ino);
        if let (Route::Cached, Place::At(at) | Place::AtEnd(at)) = (route, place) {
            let last = at.saturating_add(data.len() as u64).saturating_sub(1);
            Box::pin(self.keep_last_base(file, last)).await;
        }
        self.before_change(file).await?;
        let written = self.session.change(Effect::Adds(&[]), attempt).await;
        drop(writing);
        // A single failure reports a loss, whichever check found it.
        let at = written.map_err(|errno| open.take_missed_loss(journal).err().unwrap_or(errno))?;
        if sync || open.mode.sync {
            self.flusher.flush(file).await;
            self.save_deferred_of(file.ino).await;
            let copied = self.session.await_copy().await;
            self.report_synced(handle, &open).and(copied)?;
        }
        Ok(at)
    }

    /// Like [`Self::write`], but returns `None` unless the data can be copied into the buffer
    /// without waiting.
    pub fn try_write(
        &self,
        (handle, route): (Handle, Route),
        place: Place,
        data: &[u8],
    ) -> Option<Result<u64, Errno>> {
        let open = self.files.handle(handle).ok()?;
        let OpenFile { file, mode, .. } = &*open;
        if mode.sync || !mode.write || !self.session.is_working() || self.session.read_only() {
            return None;
        }
        if self.shared_lmdb_lock(file.ino).is_some() || self.locks.lmdb.is_lock_file(file.ino) {
            return None;
        }
        let _order = file.order.try_lock().ok()?;
        let mut state = file.change();
        let offset = place.offset(state.size());
        let range = range(offset, data).ok()?;
        let is_ready =
            state.may_use() && state.buffer.missing(&range, state.size()).next().is_none();
        if !is_ready
            || place.misses_end(state.size())
            || state.has_patches()
            || route == Route::WriteBack && !state.takes_whole_pages()
            || self.has_future_ctime(&state)
            || open.has_missed_loss(&state)
            || route != Route::WriteBack
                && self.verdict(state.owners()?, Amount::of_bytes(data.len() as u64))
                    != Verdict::Fits
            || !self.flusher.passes_throttle(&mut state, &range)
        {
            return None;
        }
        let admission = self.flusher.admit(demand(&state, &range));
        let Admission::Go(_earmark) = admission else { return None };
        self.put(file, &mut state, Some(route), (place, offset), data);
        Some(Ok(offset))
    }

    /// Waits until a file's content may be changed.
    pub(super) async fn before_change(&self, file: &File) -> Result<(), Errno> {
        file.when_merged().await;
        Box::pin(self.admit_lmdb_writer(file.ino)).await
    }

    /// Writes into the buffer and returns the offset. The caller holds the file's `order` lock and
    /// grant. A write without a `route` is a merged patch.
    pub(super) async fn write_granted(
        &self,
        session: SessionId,
        file: &Arc<File>,
        route: Option<Route>,
        place: Place,
        data: &[u8],
    ) -> Result<u64, ChangeError> {
        // The client may have become read-only since the file was opened.
        self.must_be_writable()?;
        let offset = place.offset(file.state().size());
        let range = range(offset, data)?;
        if self.has_future_ctime(&file.state()) {
            sometimes!("a write meets a ctime in the future");
            self.save_dirty_attrs(file).await?;
            without_receipts(self.touch(session, file)).await?;
        }
        let is_mapped = matches!(route, None | Some(Route::WriteBack));
        if !is_mapped {
            self.check_owners(file, &range).await?;
        }
        let _earmark = self.earmark(file, &range, is_mapped).await?;
        // No other write can run, but the flusher may freeze a run whose blocks were buffered a
        // moment ago. The check for missing blocks and the write must therefore happen under one
        // lock.
        let mut blocks: Vec<(u64, Vec<u8>)> = Vec::new();
        loop {
            let unread: Vec<u64> = {
                let mut state = file.change();
                if !state.is_granted_in(session) || self.session.id() != session {
                    return Err(ChangeError::TryAgain);
                }
                let is_read = |block: &u64| blocks.iter().any(|(read, _)| read == block);
                let missing: Vec<u64> = state.buffer.missing(&range, state.size()).collect();
                if missing.iter().all(is_read) {
                    self.fill(file, &mut state, &blocks);
                    self.put(file, &mut state, route, (place, offset), data);
                    sometimes!("a write is buffered");
                    return Ok(offset);
                }
                missing.into_iter().filter(|block| !is_read(block)).collect()
            };
            for block in unread {
                blocks.push((block, self.read_block(file, block).await?));
            }
        }
    }

    /// Returns true if the file's ctime must be moved back before a write, because it comes from a
    /// clock that is or was ahead of this one.
    fn has_future_ctime(&self, state: &FileState) -> bool {
        let now = self.session.now();
        let latest = Timestamp { seconds: now.seconds.saturating_add(AHEAD_MAX_S), ..now };
        state.ctime() > latest && self.session.has_level(CTIME_LEVEL)
    }

    /// Waits for space for the blocks that a write may dirty. In a full volume, existing data may
    /// still be overwritten, and mapped pages may exceed the quota.
    async fn earmark(
        &self,
        file: &Arc<File>,
        range: &Range<u64>,
        is_mapped: bool,
    ) -> Result<Option<Earmark>, ChangeError> {
        let demand = demand(&file.state(), range);
        let demand = if is_mapped { demand.overdrawing() } else { demand };
        match self.flusher.wait_for_capacity(demand).await {
            Err(ChangeError::Failed(Errno::OverQuota))
                if self.new_bytes(file, range).await? == 0 =>
            {
                self.flusher.wait_for_capacity(demand.overwriting()).await
            }
            admitted => admitted,
        }
    }

    /// Fails if a write would take the file's owner or group beyond a quota.
    async fn check_owners(&self, file: &Arc<File>, range: &Range<u64>) -> Result<(), Errno> {
        let Some(owners) = file.state().owners() else { return Ok(()) };
        let whole = Amount::of_bytes(range.end - range.start);
        if self.verdict(owners, whole) != Verdict::Exceeds
            && self.has_allowance(owners, whole).await
        {
            return Ok(());
        }
        self.check_allowance(owners, Amount::of_bytes(self.new_bytes(file, range).await?)).await
    }

    /// Returns how many bytes of a range have no data yet. Only those need quota.
    async fn new_bytes(&self, file: &Arc<File>, range: &Range<u64>) -> Result<u64, Errno> {
        let end = file.state().size().clamp(range.start, range.end);
        let mut bytes = range.end - end;
        if range.start < end {
            let segments = self.reader.view(file, range.start..end).await?.segments;
            let holes = segments.iter().filter(|segment| matches!(segment.source, Source::Zeros));
            bytes += holes.map(|hole| hole.range.end - hole.range.start).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Clears a range that covers no whole block.
    pub(super) async fn write_zeros(
        &self,
        session: SessionId,
        file: &Arc<File>,
        range: Range<u64>,
    ) -> Result<(), ChangeError> {
        if range.is_empty() {
            return Ok(());
        }
        let zeros = vec![0; usize::try_from(range.end - range.start).expect("under two blocks")];
        // The kernel clears the same bytes in its pages.
        self.write_granted(session, file, Some(Route::Cached), Place::At(range.start), &zeros)
            .await
            .map(drop)
    }

    /// Buffers the old content of blocks that a write covers only in part, unless they are buffered
    /// already.
    fn fill(&self, file: &Arc<File>, state: &mut FileState, blocks: &[(u64, Vec<u8>)]) {
        let now = self.session.monotonic();
        let before = state.buffer.weight();
        for (block, content) in blocks {
            state.buffer.fill(*block, content, now);
        }
        self.flusher.note(file, state, before);
    }

    fn put(
        &self,
        file: &Arc<File>,
        state: &mut FileState,
        mut route: Option<Route>,
        (place, offset): (Place, u64),
        data: &[u8],
    ) {
        if let Place::End { offset: assumed, .. } = place
            && assumed != offset
            && route == Some(Route::Cached)
        {
            // The kernel has copied an append into the wrong pages.
            let wrong = assumed..assumed.saturating_add(data.len() as u64);
            self.session.leases.drop_later(file.ino, vec![wrong]);
            route = Some(Route::Direct);
        }
        let size = state.size();
        if let Some((pages, route)) = state.pages.as_mut().zip(route) {
            pages.write(route, (offset, data), (&state.buffer, size));
        }
        let before = state.buffer.weight();
        state.last_write = self.session.monotonic();
        state.buffer.write(offset, data, state.last_write);
        // A mapping outlives its descriptors, so its pages never count as a stream.
        if route.is_some_and(|route| route != Route::WriteBack) {
            let first = Unclosed { since: state.last_write, bytes: 0 };
            state.unclosed.get_or_insert(first).bytes += data.len() as u64;
        } else {
            state.unclosed = None;
        }
        state.set_size(size.max(offset + data.len() as u64));
        state.set_mtime(Some(state.next_change(self.session.now())));
        self.session.journal.write(file.ino, state, offset..offset + data.len() as u64);
        self.flusher.note(file, state, before);
    }

    pub(super) async fn read_block(&self, file: &Arc<File>, block: u64) -> Result<Vec<u8>, Errno> {
        debug_assert_eq!(block, block_start(block));
        let parts = self.reader.read(file, block..block + BLOCK64, None).await?;
        Ok(parts.concat())
    }
}

/// Describes a write by the blocks that it touches, up to the end of the file. No more than this
/// becomes dirty, even after partial blocks are filled.
fn demand(state: &FileState, range: &Range<u64>) -> Demand {
    let (size, blocks_end) = (state.size(), range.end.next_multiple_of(BLOCK64));
    let end = if range.start <= size { blocks_end.min(size.max(range.end)) } else { blocks_end };
    Demand::of(state, end - block_start(range.start))
}

fn range(offset: u64, data: &[u8]) -> Result<Range<u64>, Errno> {
    let end = offset.checked_add(data.len() as u64).filter(|end| *end <= FILE_BYTES_MAX);
    end.map(|end| offset..end).ok_or(Errno::FileTooBig)
}

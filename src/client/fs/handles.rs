//! Operations on file handles: open, read, sync and close.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{Fs, Handle, OpenMode};
use crate::deferred_ops::delegations::DeferredOps;
use crate::file::grant::Grant;
use crate::file::{File, FileState};
use crate::files::{OpenFile, Reading};
use crate::locks::creators::Creators;
use crate::losses::Call;
use crate::losses::file::{FileCall, Seen};
use crate::session::unpack;
use okapifs_protocol::types::{Attr, Errno, Ino, VolumeId};
use okapifs_protocol::wire::queries::{Answer, Query};

/// Whether a sync waits for the files that programs are still streaming into.
#[derive(Clone, Copy)]
enum Streams {
    Included,
    Skipped,
}

impl Fs {
    /// Opens a regular file.
    pub async fn open(&self, ino: Ino, open: OpenMode) -> Result<Handle, Errno> {
        if open.write {
            if ino.is_past() {
                return Err(Errno::ReadOnly);
            }
            self.must_be_writable()?;
        }
        let file = self.files.get(ino);
        file.when(|state| (!matches!(state.grant, Grant::Releasing(_))).then_some(())).await;
        if let Some(attr) = self.session.cached_attr(ino).filter(|_| open.is_mappable()) {
            // The kernel keeps its pages only if they are of this version.
            file.change().learn_attr(attr);
        }
        // Create the handle first, so that a concurrent close cannot drop an existing pin, and an
        // unlink cannot discard dirty data.
        let handle = match self.files.opened_earlier() {
            Some(earlier) => earlier.handle,
            None => self.files.open(&file, open, None, self.hold_snapshot(ino)),
        };
        // Under a shared lease no pin is needed, because the monitors recall the lease before they
        // remove the last name. They do not recall it from the mount that removes the file.
        let has_name = || self.session.cached_attr(ino).is_some_and(|attr| attr.nlink > 0);
        if !file.state().pin.is_confirmed()
            && (!has_name() || self.files.may_be_unlinking(ino))
            && let Err(errno) = self.pin(&file).await
        {
            self.release(handle).await;
            return Err(errno);
        }
        if open.write {
            let volume = self.session.cached_attr(ino).map(|attr| attr.volume);
            self.prepare_parking(handle, volume.unwrap_or_else(|| file.state().volume())).await?;
        }
        if open.write
            && let Some(database) = self.locks.wal.database_of(ino)
        {
            self.admit_writer(handle, database).await?;
        }
        Ok(handle)
    }

    /// Waits until the data of a new handle for writing could be parked, which needs the key of an
    /// encrypted volume. It closes the handle if that fails.
    pub(super) async fn prepare_parking(
        &self,
        handle: Handle,
        volume: VolumeId,
    ) -> Result<(), Errno> {
        loop {
            match self.session.prepare_parking(volume).await {
                Ok(()) => return Ok(()),
                Err(Errno::Unreachable) => {}
                Err(errno) => {
                    self.release(handle).await;
                    return Err(errno);
                }
            }
        }
    }

    /// Waits until a [`read`](Self::read) of this range may fill the page cache. It may not while
    /// the kernel is dropping the file's pages.
    pub async fn begin_caching(&self, handle: Handle, offset: u64, size: u32) {
        let Ok(open) = self.files.handle(handle) else { return };
        let range = offset..offset.saturating_add(u64::from(size));
        // This attempt wakes the invalidation even if it fails, because the invalidation must not
        // wait for the pages that this read has locked.
        let begin = |state: &mut FileState| {
            let has_patches = state.has_patches();
            state.lease.begin_caching(&range, has_patches)
        };
        if begin(&mut open.file.change()).is_none() {
            open.file.change_when(begin).await;
        }
    }

    /// Like [`Self::read`], for a read that fills the kernel's pages.
    pub async fn read_pages(
        &self,
        handle: Handle,
        offset: u64,
        size: u32,
    ) -> Result<Vec<Bytes>, Errno> {
        self.begin_caching(handle, offset, size).await;
        let (open, range) =
            (self.files.handle(handle)?, offset..offset.saturating_add(size.into()));
        Ok(fill_pages(&open.file, range.clone(), self.read_range(&open, range).await?))
    }

    /// Like [`Self::try_read`], for a read that fills the kernel's pages.
    pub fn try_read_pages(
        &self,
        handle: Handle,
        offset: u64,
        size: u32,
    ) -> Option<Result<Vec<Bytes>, Errno>> {
        let (open, range) =
            (self.files.handle(handle).ok()?, offset..offset.saturating_add(size.into()));
        if open.file.state().lease.is_being_written(&range) {
            return None;
        }
        Some(self.try_read(handle, offset, size)?.map(|parts| fill_pages(&open.file, range, parts)))
    }

    /// Returns a guard to keep until the read is answered. The kernel does not report the file as
    /// closed before that.
    pub fn begin_read(&self, handle: Handle) -> Option<Reading> {
        self.files.handle(handle).ok().map(Reading::new)
    }

    /// Reads up to `size` bytes, as consecutive buffers. Returns fewer only at the end of the file.
    pub async fn read(&self, handle: Handle, offset: u64, size: u32) -> Result<Vec<Bytes>, Errno> {
        let open = self.files.handle(handle)?;
        open.file.when_merged().await;
        self.read_range(&open, offset..offset.saturating_add(size.into())).await
    }

    async fn read_range(&self, open: &OpenFile, range: Range<u64>) -> Result<Vec<Bytes>, Errno> {
        let handle = open.handle;
        self.fetch_next_files(open.file.ino, range.start);
        self.map_ahead(open.file.ino).await;
        let read = loop {
            let read = self.reader.read(&open.file, range.clone(), Some(&open.ahead)).await;
            // The data may come from a machine that has taken this handle's lock.
            if !self.locks.is_undecided(open) {
                break read;
            }
            self.locks.when_decided().await;
            self.check_handle(handle)?;
        };
        self.check_handle(handle)?;
        if read.is_ok() {
            self.accesses.note(open);
        }
        read
    }

    /// Like [`Self::read`], but returns `None` unless the read can be served from memory without
    /// waiting.
    pub fn try_read(
        &self,
        handle: Handle,
        offset: u64,
        size: u32,
    ) -> Option<Result<Vec<Bytes>, Errno>> {
        let open = match self.files.handle(handle) {
            Ok(open) => open,
            Err(errno) => return Some(Err(errno)),
        };
        let range = offset..offset.saturating_add(u64::from(size));
        let read = self.reader.try_read(&open.file, &range, &open.ahead)?;
        if self.locks.is_undecided(&open) || open.is_lost.load(Ordering::Relaxed) {
            return None;
        }
        self.fetch_next_files(open.file.ino, offset);
        self.accesses.note(&open);
        Some(Ok(read))
    }

    /// Returns the result for `close`, which reports the error of an earlier write. With `durable`,
    /// it first waits until this mount's writes to the file are durable.
    pub async fn flush(&self, handle: Handle, durable: bool) -> Result<(), Errno> {
        let open = self.files.handle(handle)?;
        if open.mode.write {
            open.file.when_merged().await;
            open.file.change().unclosed = None;
        }
        // A file without a name can never be read again, so it need not be durable.
        if durable && !open.file.state().gone {
            self.flusher.flush(&open.file).await;
            self.save_deferred_of(open.file.ino).await;
            self.session.await_copy().await?;
        } else if open.file.change().take_rewritten() {
            // Many programs save a file by truncating and rewriting it. The old content is already
            // gone, so flush now to keep a crash from leaving the file empty.
            self.flusher.start_flush(&open.file);
        }
        if !open.mode.write {
            // Most readers ignore the result of `close`, so they must not use up the report.
            return Ok(());
        }
        self.report_failure(handle, &open, |seen| FileCall::Close(seen))
    }

    /// The result of an fsync, or of a synchronous write. It reports each failure once.
    pub(super) fn report_synced(&self, handle: Handle, open: &OpenFile) -> Result<(), Errno> {
        // The program knows now, so its next write need not fail too.
        self.report_failure(handle, open, |seen| FileCall::Fsync(seen)).inspect_err(|_| {
            open.take_missed_loss(&self.session.journal).ok();
        })
    }

    /// Fails if the call must report a loss of the file, or if the handle has lost a lock.
    fn report_failure(
        &self,
        handle: Handle,
        open: &OpenFile,
        call: impl FnOnce(&mut Seen) -> FileCall<'_>,
    ) -> Result<(), Errno> {
        let mut state = open.file.change();
        let failure = state.losses.must_fail(call(&mut open.seen.lock()));
        let journal = &self.session.journal;
        if let Err(errno) = failure {
            journal.reports(errno);
            journal.record_handle(open);
            self.session.losses().reported(open.file.ino);
        }
        drop(state);
        failure.and(journal.earlier_failure()).and(self.check_handle(handle))
    }

    /// Fails with [`Errno::Io`] if a lock that was taken through the handle is lost.
    pub fn check_handle(&self, handle: Handle) -> Result<(), Errno> {
        self.files.handle(handle).map(drop)
    }

    /// Waits until all writes to the file, by any mount, are durable.
    pub async fn fsync(&self, handle: Handle) -> Result<(), Errno> {
        if self.file_of(handle)?.0.state().accessed.is_some() {
            self.accesses.hurry();
        }
        self.fdatasync(handle).await
    }

    /// Like [`Self::fsync`], but does not send the file's access time early.
    pub async fn fdatasync(&self, handle: Handle) -> Result<(), Errno> {
        let open = self.files.handle(handle)?;
        open.file.when_merged().await;
        self.flusher.flush(&open.file).await;
        self.save_deferred_of(open.file.ino).await;
        let mut asked = self.save_dirty_attrs(&open.file).await;
        // The grant and the handle's locks may have ended without this mount knowing.
        self.session.when_reconnected().await;
        if open.file.state().grant.is_unheld() {
            // The grant's holder commits before the monitors answer this query. If the reply is
            // cached, no mount holds the grant.
            asked = self.session.query_cached(Query::Attr { ino: open.file.ino }).await.map(drop);
        }
        let copied = self.session.await_copy().await;
        // A local loss takes precedence over an error from the query.
        self.report_synced(handle, &open)?;
        asked.and(copied)
    }

    /// Waits until the monitors have an inode and all deferred operations on it.
    pub(super) async fn save_deferred_of(&self, ino: Ino) {
        self.session.deferred.save(|deferred| deferred.last_of(ino)).await;
    }

    /// Returns the files that these threads have opened, and that are still open.
    pub fn opened_by(&self, is_wanted: impl Fn(u32) -> bool) -> BTreeSet<Ino> {
        let mut all = self.files.all_open();
        all.retain(|open| open.opener.get().is_some_and(|(thread, _)| is_wanted(*thread)));
        all.iter().map(|open| open.file.ino).collect()
    }

    /// Records that a file was just created with O_EXCL. `group` finds the caller's process group.
    pub fn created_exclusively(&self, ino: Ino, group: impl FnOnce() -> Option<u32>) {
        let ops = self.session.deferred.lock();
        let span = (ops.last_of(ino) > 0).then(|| Creators::span(&ops));
        drop(ops);
        if let Some((span, group)) = span.and_then(|span| Some((span, group()?))) {
            self.locks.creators.created(ino, group, span);
        }
    }

    /// Returns each open handle of a file, with the thread that opened it if that is known.
    pub fn openers(&self, ino: Ino) -> Vec<(Handle, Option<u32>)> {
        let all = self.files.all_open().into_iter().filter(|open| open.file.ino == ino);
        all.map(|open| (open.handle, open.opener.get().map(|(thread, _)| *thread))).collect()
    }

    /// Makes a handle fail from now on.
    pub fn fail_handle(&self, handle: Handle) {
        self.files.lose(handle);
    }

    /// Closes a handle.
    pub async fn release(&self, handle: Handle) {
        self.session.journal.remove_handle(handle);
        if let Ok((_, ino)) = self.file_of(handle) {
            self.locks.closed(ino, handle).await;
        }
        self.locks.wal.closed(handle);
        self.files.ino_of(handle).inspect(|ino| self.keep_pin_after_close(*ino));
        let Some(file) = self.files.close(handle, self.session.monotonic()) else {
            return;
        };
        let mut state = file.change();
        self.flusher.closed(&file, &mut state);
        if state.may_release() {
            self.flusher.release_later(&file);
        }
        if let Some(errno) = state.losses.unreported() {
            log::error!("inode {}: closed although writes were lost: {errno}", file.ino);
        }
    }

    /// Pins a file until [`Self::forget`]. Called when a name is about to be removed and the kernel
    /// refers to the file by more than that name.
    pub async fn keep(&self, ino: Ino) -> Result<(), Errno> {
        self.refers(ino);
        self.pin_unless_removed(&self.files.get(ino)).await
    }

    /// Like [`Self::pin`], but succeeds if another mount has removed the file.
    pub(super) async fn pin_unless_removed(&self, file: &Arc<File>) -> Result<(), Errno> {
        match self.pin(file).await {
            Err(Errno::Stale | Errno::NotFound) => Ok(()),
            kept => kept,
        }
    }

    /// Records that the kernel may refer to a file by more than its names, until [`Self::forget`].
    /// The file is reported as open when its lease is returned.
    pub fn refers(&self, ino: Ino) {
        self.files.refers(ino);
    }

    /// Remembers a directory, FIFO or similar inode that another mount may be about to remove. The
    /// kernel refers to it until [`Self::forget`].
    pub fn may_lose(&self, attr: Attr) {
        self.removed.remember(attr);
    }

    /// Called when the kernel has forgotten an inode.
    pub fn forget(&self, ino: Ino) {
        let was_removed = self.removed.forget(ino);
        self.session.past.forget(ino);
        let Some(file) = self.files.find(ino) else { return };
        self.files.not_referred(&file);
        let mut state = file.change();
        let was_dirty = !state.is_clean();
        self.flusher.discard_if_gone(&file, &mut state);
        if was_dirty && state.may_release() {
            self.flusher.release_later(&file);
        }
        drop(state);
        if was_removed {
            self.files.forget_removed(file);
        }
    }

    /// Waits until everything that this mount has buffered is durable.
    pub async fn sync_all(&self) -> Result<(), Errno> {
        self.sync(Streams::Included).await
    }

    async fn sync(&self, streams: Streams) -> Result<(), Errno> {
        let synced = self.commit(streams).await.and(self.session.await_copy().await);
        self.journal().note_if_saved();
        synced
    }

    /// Waits until the cluster has everything that this mount has buffered.
    pub async fn commit_all(&self) -> Result<(), Errno> {
        self.commit(Streams::Included).await
    }

    async fn commit(&self, streams: Streams) -> Result<(), Errno> {
        drop(self.session.requests.wait_for_turn().await);
        let failures = |file: &Arc<File>| file.state().losses.count();
        let files = self.files.all();
        let before: Vec<u64> = files.iter().map(failures).collect();
        let losses = self.session.losses().count();
        self.files.when_merged().await;
        match streams {
            Streams::Included => self.flusher.flush_all(&files).await,
            Streams::Skipped => self.flusher.flush_all_but_streams(&files).await,
        }
        self.save_all_deferred(losses).await?;
        let failed = files.iter().zip(before).any(|(file, before)| failures(file) > before);
        if failed { Err(Errno::Io) } else { Ok(()) }
    }

    /// Waits for all deferred operations, and for a replay that may lose some of them. Fails if the
    /// mount then has more than this number of `losses`.
    async fn save_all_deferred(&self, losses: u64) -> Result<(), Errno> {
        self.session.deferred.save(DeferredOps::last).await;
        self.session.when(|contact| !contact.is_reconnecting()).await;
        if self.session.losses().has_lost_since(losses) { Err(Errno::Io) } else { Ok(()) }
    }

    /// Like [`Self::sync_all`], but does not wait for a copy that is still running. It also fails once
    /// if a replay has lost a name in that directory, or anything that no call has reported yet. It
    /// always fails on a revoked mount.
    ///
    /// With the mount option `fsync_dir=names`, it saves only the deferred operations.
    pub async fn sync_directory(&self, dir: Ino) -> Result<(), Errno> {
        let synced = if self.started().view.fsyncs_only_names {
            drop(self.session.requests.wait_for_turn().await);
            let losses = self.session.losses().count();
            self.save_all_deferred(losses).await.and(self.session.await_copy().await)
        } else {
            self.sync(Streams::Skipped).await
        };
        if self.session.is_revoked() {
            return Err(Errno::Io);
        }
        let reported = self.session.report_loss(Call::SyncOfDirectory(dir));
        reported.and(self.session.journal.earlier_failure()).and(synced)
    }

    /// Serves `okapifs sync`: saves everything, and fails if any loss remains unreported. It then
    /// forgets those losses, provided that the program still `awaits_answer`.
    pub async fn sync_and_report(&self, awaits_answer: impl FnOnce() -> bool) -> Result<(), Errno> {
        let synced = self.sync_all().await;
        if self.session.is_revoked() {
            return Err(Errno::Io);
        }
        if !awaits_answer() {
            return Err(Errno::Interrupted);
        }
        let reported = self.collect_failures().and(self.session.report_loss(Call::SyncOfMount));
        reported.and(self.session.journal.earlier_failure()).and(synced)
    }

    /// Fails once if a file has a failed write that has not been reported.
    fn collect_failures(&self) -> Result<(), Errno> {
        let (journal, mut outcome) = (&self.session.journal, Ok(()));
        for file in self.files.all() {
            let mut state = file.change();
            if let Err(errno) = state.losses.must_fail(FileCall::SyncOfMount) {
                outcome = Err(journal.reports(errno));
            }
        }
        outcome
    }

    /// Commits a file's dirty data. A failure is reported here, and again through the file's
    /// handles.
    pub(super) async fn flush_or_fail(&self, file: &Arc<File>) -> Result<(), Errno> {
        let before = file.state().losses.count();
        self.flusher.flush(file).await;
        file.state().losses.since(before)
    }

    /// Makes the monitors keep the file even if its last name is removed. The reply includes the
    /// start of its map.
    pub(super) async fn pin(&self, file: &Arc<File>) -> Result<(), Errno> {
        let generation = self.files.generation();
        file.change().pin.requested = Some(generation);
        let open = Query::Open { ino: file.ino, generation };
        let answer = self.session.query_with(self.writers_of(file.ino), open).await;
        let mut state = file.change();
        // Leave it set if another open has sent its own request meanwhile.
        state.pin.requested.take_if(|asked| *asked == generation);
        let told = unpack!(Answer::Map, answer)?;
        if !state.is_used() {
            // The file was closed meanwhile, and the close did not know about this pin.
            self.files.unpin_later(file.ino, generation);
        } else {
            state.pin.confirmed(generation);
        }
        state.learn_map(told);
        Ok(())
    }

    pub(super) fn file_of(&self, handle: Handle) -> Result<(Arc<File>, Ino), Errno> {
        let open = self.files.handle(handle)?;
        Ok((Arc::clone(&open.file), open.file.ino))
    }
}

/// Returns the content for the kernel's pages, and remembers it as their base.
fn fill_pages(file: &File, range: Range<u64>, mut parts: Vec<Bytes>) -> Vec<Bytes> {
    if let Some(pages) = &mut file.change().pages {
        pages.fill(range, &mut parts);
    }
    parts
}

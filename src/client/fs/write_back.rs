//! Stores the pages that programs have changed through shared mappings.
//!
//! ```text
//!   write-back ── exact file, grant held ────────────────────────────────▶ buffer
//!        └─ otherwise ──▶ patch ── grant; the file has old or new bytes ──▶ buffer
//!                           └─ conflict, unknown base or error ──▶ parked on disk, EIO
//! ```
//!
//! [`pages`](crate::file::pages) explains *exact* and *base*. The kernel gets its reply once the
//! page is buffered or parked. But an invalidation waits for that reply, and the grant may wait for
//! the invalidation, so during one the reply is sent as soon as the patch exists. The same holds
//! while the mount is [`Parking`].
//!
//! One task for each file merges its patches. Every call that uses the file's content waits for
//! that task, and so do unlocking and unmounting.
//!
//! The reply is always a success. After a failed write-back, the kernel would keep the page as if
//! it were saved, and would skip the FLUSH that releases locks.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;

use super::{Fs, Handle, Place};
use crate::content::{BLOCK64, block_start};
use crate::file::pages::{BLOCK, Pages, Route, blocks};
use crate::file::patch::{Base, Patch};
use crate::file::{File, FileState};
use crate::files::Parking;
use crate::losses::Effect;
use crate::session::change_error::ChangeError;
use okapifs_protocol::types::{Errno, SessionId};
use okapifs_runtime::{sometimes, task};

/// The number of blocks that are read at once for a merge.
const BATCH: usize = 256;
/// How long refused blocks are collected, so that they share one parked file.
const PARK_DELAY: Duration = Duration::from_millis(200);
const CONFLICT: &str = "bytes that a program had changed through mmap conflict with another \
                        writer's (use a file lock for shared bytes), or it had lost its lock";

const LMDB_IN_USE: &str = "a program had changed an LMDB database that another mount has open";

impl Fs {
    /// Takes whole pages from the kernel. A failure is reported by the next fsync or close.
    pub async fn write_back(self: &Arc<Self>, handle: Handle, offset: u64, data: Bytes) {
        let Some(file) = self.files.ino_of(handle).map(|ino| self.files.get(ino)) else { return };
        if self.keeps_private(&file, offset, &data) {
            return;
        }
        let (_writing, recalls) = (self.locks.begin_write(file.ino), file.state().lease.recalls());
        let range = offset..offset + data.len() as u64;
        let storing = async {
            // A page that the guard has not admitted must never be merged.
            self.files
                .unless_parking(self.admit_lmdb_writer(file.ino))
                .await
                .ok_or(Errno::Io)??;
            let stored = self.store_whole(&file, handle, recalls, (offset, &data));
            self.files.unless_parking(stored).await.ok_or(ChangeError::TryAgain)?
        };
        let bases = match storing.await {
            Ok(()) => return,
            Err(ChangeError::TryAgain) => self.bases(&file, range).await,
            Err(ChangeError::Failed(errno)) => vec![Base::Refused(errno); blocks(&range).count()],
        };
        sometimes!("a page becomes a patch");
        change_pages(&file, |pages| pages.add_patches(offset, &data, bases));
        self.start_merge(&file);
        let is_urgent = async {
            tokio::select! {
                biased;
                () = self.when_invalidating(&file, recalls) => {}
                () = self.files.when_parking(Parking::Copy) => {}
            }
            if self.files.patch_count() > self.memory.patches() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = file.when_merged() => {}
            () = self.files.when_parking(Parking::Final) => {}
            () = is_urgent => {}
        }
    }

    /// Returns how many blocks were parked because they could not be merged.
    pub fn mapped_conflicts(&self) -> u64 {
        self.files.mapped_conflicts.load(Relaxed)
    }

    /// Resolves if the file's pages are being dropped, or have been since it had this many recalls.
    async fn when_invalidating(&self, file: &File, recalls: u64) {
        let is_recalled =
            |it: &FileState| it.lease.recall().is_some() || it.lease.recalls() > recalls;
        file.when(|state| (is_recalled(state) || self.session.leases.is_clearing()).then_some(()))
            .await;
    }

    /// Fails with [`ChangeError::TryAgain`] if the pages must become patches instead.
    async fn store_whole(
        &self,
        file: &Arc<File>,
        handle: Handle,
        recalls: u64,
        (offset, data): (u64, &[u8]),
    ) -> Result<(), ChangeError> {
        self.check_handle(handle)?;
        // Without a lease, the file could change during the wait, and the base would be gone.
        let is_leased = self.session.cached_attr(file.ino).is_some();
        let may_wait =
            |state: &FileState| state.takes_whole_pages() && (is_leased || state.grant.is_held());
        if !may_wait(&file.state()) {
            return Err(ChangeError::TryAgain);
        }
        let hold = |session| async move {
            let order = file.order.lock().await;
            Ok((session, order, self.grants.hold(session, file).await?))
        };
        let (session, _order, _held) = tokio::select! {
            biased;
            held = self.session.change(Effect::Adds(&[]), hold) => held?,
            () = self.when_invalidating(file, recalls) => return Err(ChangeError::TryAgain),
        };
        self.check_handle(handle)?;
        if !file.state().takes_whole_pages() {
            return Err(ChangeError::TryAgain);
        }
        self.buffer_pages(session, file, Some(Route::WriteBack), offset, data).await
    }

    /// The write is never throttled, because a recall of any file may be waiting behind it in the
    /// kernel's queue.
    async fn buffer_pages(
        &self,
        session: SessionId,
        file: &Arc<File>,
        route: Option<Route>,
        offset: u64,
        data: &[u8],
    ) -> Result<(), ChangeError> {
        self.flusher.throttle(file, &(offset..offset + data.len() as u64), false).await;
        self.write_granted(session, file, route, Place::At(offset), data).await.map(drop)
    }

    /// Returns the base of each block in a range.
    async fn bases(&self, file: &Arc<File>, range: Range<u64>) -> Vec<Base> {
        if self.locks.lmdb.is_lock_file(file.ino) {
            return vec![Base::Ignored; blocks(&range).count()];
        }
        // An earlier patch may be merged at any moment, and its block is the page's base then.
        let before = |pages: &mut Pages| {
            let patch = |block| pages.patches().get(&block).map(Patch::padded);
            let state = |block| (patch(block).map_or(Base::Unknown, Base::Known), pages.sum(block));
            blocks(&range).map(state).unzip()
        };
        let (mut bases, sums): (Vec<Base>, Vec<Option<u32>>) = change_pages(file, before);
        // Returns true once all bases are known.
        let mut search = |parts: Option<Vec<Bytes>>| {
            let stored = parts.map(|parts| parts.concat());
            change_pages(file, |pages| {
                for (index, (block, base)) in blocks(&range).zip(&mut bases).enumerate() {
                    if *base == Base::Unknown {
                        let stored = stored.as_ref().map(|all| block_of(all, index));
                        *base = pages.base(block, sums[index], stored);
                    }
                }
            });
            !bases.contains(&Base::Unknown)
        };
        let whole = range.start..range.end.next_multiple_of(BLOCK64);
        let latest = async {
            match self.reader.read_remembered(file, whole.clone()).await {
                None => self.reader.read(file, whole.clone(), None).await.ok(),
                remembered => remembered,
            }
        };
        if !search(self.files.unless_parking(latest).await.flatten()) {
            for version in change_pages(file, |pages| pages.history.versions_of(&whole)) {
                if search(self.files.unless_parking(self.reader.read_old(version)).await.flatten())
                {
                    break;
                }
            }
        }
        bases
    }

    /// Keeps the base of the last page of a cached write that must wait for the grant. A recall
    /// skips that page, so another mount may change its block meanwhile.
    pub(super) async fn keep_last_base(&self, file: &File, last_byte: u64) {
        let block = block_start(last_byte);
        let may_be_skipped = |state: &FileState| {
            !state.grant.is_held() && state.pages.as_ref().is_some_and(|it| it.sum(block).is_some())
        };
        if may_be_skipped(&file.state())
            && let Some(parts) = self.reader.read_remembered(file, block..block + BLOCK64).await
        {
            file.change().pages.iter_mut().for_each(|pages| pages.keep(parts.concat()));
        }
    }

    /// Starts the task that merges a file's patches, unless it is running.
    pub(super) fn start_merge(self: &Arc<Self>, file: &Arc<File>) {
        if self.files.merging.lock().insert(file.ino, Arc::clone(file)).is_none() {
            task::spawn(Arc::clone(self).merge(Arc::clone(file)));
        }
    }

    async fn merge(self: Arc<Self>, file: Arc<File>) {
        while !self.ends_merge(&file) {
            let attempt = |session| self.merge_in(session, &file);
            if !mergeable(&file).is_empty()
                && let Err(errno) = self.session.change(Effect::Adds(&[]), attempt).await
            {
                for block in mergeable(&file) {
                    change_pages(&file, |pages| pages.refuse(block, errno));
                }
            }
            self.park_refused(&file).await;
        }
    }

    /// Returns true if no patch is left. A later one starts another task.
    fn ends_merge(&self, file: &Arc<File>) -> bool {
        let mut state = file.change();
        if state.has_patches() {
            return false;
        }
        self.files.merging.lock().remove(&file.ino);
        state.pages.take_if(|pages| pages.close_if_unused());
        if state.handles == 0 && state.may_release() {
            // No close will release the grant.
            self.flusher.release_later(file);
        }
        true
    }

    async fn merge_in(&self, session: SessionId, file: &Arc<File>) -> Result<(), ChangeError> {
        let _order = file.order.lock().await;
        let _held = self.grants.hold(session, file).await?;
        for batch in mergeable(file).chunks(BATCH) {
            let runs = Vec::from_iter(batch.chunk_by(|block, next| block + BLOCK64 == *next));
            let range = |run: &[u64]| run[0]..run[0] + run.len() as u64 * BLOCK64;
            let reads = runs.iter().map(|run| self.reader.read(file, range(run), None));
            let contents = tokio::select! {
                biased;
                contents = try_join_all(reads) => contents?,
                // A read waits for the replay, which needs this file.
                _ = self.session.when(|it| it.session() != session) => return Err(ChangeError::TryAgain),
            };
            for (run, stored) in runs.iter().zip(contents.iter().map(|parts| parts.concat())) {
                for (index, block) in run.iter().enumerate() {
                    self.merge_block(session, file, *block, block_of(&stored, index)).await?;
                }
            }
        }
        Ok(())
    }

    async fn merge_block(
        &self,
        session: SessionId,
        file: &Arc<File>,
        block: u64,
        stored: &[u8],
    ) -> Result<(), ChangeError> {
        let patch = change_pages(file, |pages| match pages.patches()[&block].clone() {
            patch if pages.is_exact() => Patch { base: Base::Ignored, ..patch },
            patch => patch,
        });
        match patch.merged_into(stored) {
            Some(merged) => {
                if merged != stored {
                    sometimes!("a patch is merged");
                    self.buffer_pages(session, file, None, block, &merged).await?;
                }
                change_pages(file, |pages| {
                    pages.settle(block, &patch.new);
                    if !merged.starts_with(&patch.new) {
                        // The kernel may keep the page without the other mount's bytes.
                        pages.keep(patch.new);
                    }
                });
            }
            None => {
                self.files.mapped_conflicts.fetch_add(1, Relaxed);
                change_pages(file, |pages| pages.refuse(block, Errno::Io));
            }
        }
        Ok(())
    }

    /// Parks the refused patches, reports their loss, and makes the kernel read the file again.
    async fn park_refused(&self, file: &File) {
        let refusal = |pages: &mut Pages| pages.patches().values().find_map(Patch::refusal);
        let Some(errno) = change_pages(file, refusal) else { return };
        tokio::time::sleep(PARK_DELAY).await;
        let parked = change_pages(file, |pages| pages.to_park(|patch| patch.refusal().is_some()));
        let done = Vec::from_iter(parked.pieces().map(|(block, content)| (block, content.clone())));
        let why = match errno {
            Errno::Io => CONFLICT.to_owned(),
            Errno::Busy => LMDB_IN_USE.to_owned(),
            errno => {
                format!("pages that a program had changed through mmap were refused ({errno})")
            }
        };
        let ranges = parked.ranges();
        self.flusher.keep(file, &parked, why).await;
        sometimes!("a page is parked");
        self.flusher.fail(file.ino, &mut file.change(), errno);
        self.session.leases.drop_later(file.ino, ranges);
        change_pages(file, |pages| done.iter().for_each(|(block, it)| pages.settle(*block, it)));
    }
}

/// The file must be open for reading and writing, or have a running merge.
fn change_pages<T>(file: &File, change: impl FnOnce(&mut Pages) -> T) -> T {
    change(file.change().pages.as_mut().expect("a mappable file has pages"))
}

/// Returns the blocks of the patches that are not refused.
fn mergeable(file: &File) -> Vec<u64> {
    change_pages(file, |pages| {
        let patches = pages.patches().iter().filter(|(_, patch)| patch.refusal().is_none());
        patches.map(|(block, _)| *block).collect()
    })
}

/// Returns a block of some content, which is empty beyond its end.
fn block_of(content: &[u8], index: usize) -> &[u8] {
    content.chunks(BLOCK).nth(index).unwrap_or_default()
}

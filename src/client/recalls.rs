//! Returns shared leases to the monitors: on a recall, when the cache is too large, and before
//! attaching to a new leader.
//!
//! A recall has three stages. The inodes leave the cache at once, so that new lookups go to the
//! monitors. The [`Kernel`](super::leases::Kernel) then invalidates whatever it may have cached.
//! Finally the leases are returned in batches. The same message pins the files that are open,
//! because a file under a lease is opened without telling the monitors.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use super::file::File;
use super::files::Files;
use super::leases::{Leases, PAGE_INVALIDATION_TIMEOUT, Returns, Stale};
use super::session::Session;
use crate::metadata_cache::Invalidation;
use okapifs_protocol::types::{FileKind, Ino, LeaseStamp};
use okapifs_protocol::wire::leases::GiveBack;
use okapifs_protocol::wire::metadata::{PINS_MAX, Request};
use okapifs_runtime::task;

const EVICT_INTERVAL: Duration = Duration::from_secs(1);
/// An inode counts as contended for this long after a recall.
const CONTENDED_FOR: Duration = Duration::from_secs(2);

impl Leases {
    /// Handles a recall. The returned task, if any, ends when the leases are ready to be returned.
    pub(crate) fn recalled(
        self: &Arc<Self>,
        mut inos: Vec<Ino>,
        heard: LeaseStamp,
        files: &Arc<Files>,
        now: Duration,
    ) -> Option<JoinHandle<()>> {
        self.recalls.fetch_add(inos.len() as u64, Ordering::Relaxed);
        {
            let mut recent = self.recent.lock();
            let expired = recent.partition_point(|(at, _)| *at + CONTENDED_FOR <= now);
            recent.drain(..expired);
            recent.extend(inos.iter().map(|ino| (now, *ino)));
        }
        let mut open = Vec::new();
        inos.retain(|ino| {
            let cache = self.cache.lock();
            let (is_known, is_being_returned) =
                (cache.contains(*ino), cache.is_being_returned(*ino));
            drop(cache);
            // An earlier recall is already returning this lease, once the kernel has invalidated
            // it.
            if is_being_returned {
                return false;
            }
            files.find(*ino).is_none_or(|file| begin_invalidation(&file, is_known, &mut open))
        });
        if let Some(kernel) = self.kernel.get() {
            let mut cache = self.cache.lock();
            let cached = inos.iter().filter_map(|ino| cache.attr(*ino).cloned());
            let others = cached.filter(|attr| attr.kind != FileKind::Regular).collect();
            drop(cache);
            kernel.may_lose(others);
        }
        let invalid = self.cache.lock().recalled(&inos, now);
        let has_to_forget = self.kernel.get().is_some() && !inos.is_empty();
        let (leases, files) = (Arc::clone(self), Arc::clone(files));
        let give_back = move |leases: &Self, inos: Vec<Ino>, pins| {
            leases.cache.lock().returned(&inos);
            leases.give_back(inos.into_iter().map(|ino| (ino, heard)), pins);
        };
        if has_to_forget {
            Some(task::spawn(async move {
                leases.invalidate(invalid, &open, now).await;
                let pins = leases.end(&inos, &files).await;
                give_back(&leases, inos, pins);
                open.iter().for_each(|file| end_invalidation(file));
            }))
        } else {
            let pins = files.pins_of(&inos);
            give_back(self, inos, pins);
            open.iter().for_each(|file| end_invalidation(file));
            None
        }
    }

    /// Returns true if the lease of this inode was recalled a moment ago.
    pub(crate) fn is_contended(&self, ino: Ino, now: Duration) -> bool {
        let recent = self.recent.lock();
        let mut latest = recent.iter().rev().take_while(|(at, _)| now < *at + CONTENDED_FOR);
        latest.any(|(_, recalled)| *recalled == ino)
    }

    /// Returns all leases as if they were recalled, and waits until the monitors have received
    /// them.
    pub(crate) async fn give_all_back(self: &Arc<Self>, session: &Session, files: &Arc<Files>) {
        let (inos, heard) = self.cache.lock().all();
        if let Some(forgetting) = self.recalled(inos, heard, files, session.monotonic()) {
            // A panic in that task ends the process.
            forgetting.await.ok();
        }
        self.send_returns(session).await;
    }

    /// Returns the pins that replace the leases of these inodes, which have left the cache. A
    /// closed file may still be in use, through a bind mount for example, so the kernel is asked to
    /// evict it. If it stays, the monitors must keep it when its last name is removed.
    async fn end(&self, inos: &[Ino], files: &Files) -> Vec<(Ino, u64)> {
        if let Some(kernel) = self.kernel.get() {
            let is_used = |ino| files.find(ino).is_some_and(|file| file.state().is_used());
            let closed = inos.iter().copied().filter(|ino| !is_used(*ino)).collect();
            kernel.forget_entirely(closed).await;
        }
        files.pins_of(inos)
    }

    /// Invalidates the metadata in the kernel, and drops the pages of open files in two stages (see
    /// [`page_lease`](crate::file::page_lease)).
    async fn invalidate(&self, invalid: Vec<Invalidation>, open: &[Arc<File>], now: Duration) {
        let metadata = self.forget_in_kernel(invalid, Vec::new(), now);
        join_all(open.iter().map(|file| self.drop_pages(file, 0..u64::MAX))).await;
        metadata.await;
        let second_stages = open.iter().filter_map(|file| {
            let read_meanwhile = file.change().lease.block_reads()?;
            Some(self.drop_pages(file, read_meanwhile))
        });
        join_all(second_stages).await;
    }

    /// Drops a range of pages, and starts again around each page that a waiting call has locked.
    async fn drop_pages(&self, file: &File, pages: Range<u64>) {
        let deadline = Instant::now() + PAGE_INVALIDATION_TIMEOUT;
        let mut left = vec![pages];
        while let Some(pages) = left.pop() {
            // `forget_changed` starts at once, so it is called only if this branch is polled.
            let dropped = async {
                self.forget_changed(vec![Stale::pages(file.ino, vec![pages.clone()])]).await;
            };
            tokio::select! {
                biased;
                () = sleep_until(deadline) => {
                    // Stop waiting. The kernel drops the remaining pages when it can.
                    self.page_timeouts.fetch_add(1, Ordering::Relaxed);
                    left.push(pages.clone());
                    return drop(self.forget_changed(vec![Stale::pages(file.ino, left)]));
                }
                unlocked = file.when(|state| state.lease.without_waiting(&pages)) => {
                    left.extend(unlocked.free);
                    self.drop_later(file.ino, unlocked.written);
                }
                () = dropped => {}
            }
        }
    }

    /// Drops pages without waiting for them. The file counts as [`Self::skipped`] meanwhile.
    pub(crate) fn drop_later(&self, ino: Ino, pages: Vec<Range<u64>>) {
        if pages.is_empty() {
            return;
        }
        let skipped = self.skipped.clone();
        skipped.send_modify(|inos| inos.push(ino));
        let dropped = self.forget_changed(vec![Stale::pages(ino, pages)]);
        task::spawn(async move {
            dropped.await;
            skipped.send_modify(|inos| {
                if let Some(at) = inos.iter().position(|other| *other == ino) {
                    inos.swap_remove(at);
                }
            });
        });
    }

    /// Clears the metadata cache, and resolves when the kernel's cache is clear too. Each file that
    /// the kernel uses then has a pin, which the next attachment reports.
    ///
    /// Pages are dropped only for files with a lease or a grant. Other files have no pages, and
    /// invalidating them would do harm. A reader of such a file may have been waiting for its size
    /// since before the leader died, and the kernel ignores the reply to a request that is older
    /// than the inode's last invalidation. The program would then read only up to the old size.
    pub async fn clear(&self, files: &Files, now: Duration) {
        let _running = self.clearings.subscribe();
        let invalid = self.cache.lock().clear();
        *self.returns.lock() = Returns::default();
        let leased: HashSet<Ino> = invalid.iter().map(|invalid| invalid.ino).collect();
        let open = files.all().into_iter().filter(|file| {
            // This wakes the write-backs that wait, which would block the invalidation.
            let state = file.change();
            state.handles > 0 && (leased.contains(&file.ino) || state.may_have_pages())
        });
        let pages = open.map(|file| Stale::all_pages(file.ino)).collect();
        self.forget_in_kernel(invalid, pages, now).await;
        // A recall or a cancelled call may still be invalidating what it took from the cache.
        self.invalidations.closed().await;
        // The cache cannot list these files: their leases may have belonged to a dead process, or
        // an earlier call may have been cancelled.
        if let Some(kernel) = self.kernel.get() {
            self.end(&kernel.evict_files().await, files).await;
        }
    }

    /// Returns true while [`Self::clear`] is running.
    pub(crate) fn is_clearing(&self) -> bool {
        !self.clearings.is_closed()
    }

    /// Evicts the least recently used inodes whenever the cache is too large. Never returns.
    pub(crate) async fn evict(self: Arc<Self>, session: Arc<Session>, files: Arc<Files>) {
        loop {
            tokio::time::sleep(EVICT_INTERVAL).await;
            let is_open = |ino| files.find(ino).is_some_and(|file| file.state().handles > 0);
            let given_up = self.cache.lock().evict(session.monotonic(), is_open);
            let inos: Vec<Ino> = given_up.iter().map(|invalid| invalid.ino).collect();
            let pins = self.end(&inos, &files).await;
            self.give_back(given_up.into_iter().map(|invalid| (invalid.ino, invalid.heard)), pins);
        }
    }

    /// Sends returned leases to the monitors. Never returns.
    pub(crate) async fn tell(self: Arc<Self>, session: Arc<Session>) {
        loop {
            self.returned.notified().await;
            self.send_returns(&session).await;
        }
    }

    async fn send_returns(&self, session: &Session) {
        let _in_order = self.sending.lock().await;
        let Returns { leases, pins } = std::mem::take(&mut *self.returns.lock());
        let mut pins = pins.chunks(PINS_MAX);
        for leases in leases.chunks(PINS_MAX) {
            let (leases, pins) = (leases.to_vec(), pins.next().unwrap_or_default().to_vec());
            let back = GiveBack { session: session.id(), leases, pins };
            session.tell(&Request::GiveBack(back)).await;
        }
    }
}

/// Starts to drop the pages of a file whose lease was recalled, and adds the file to `open`.
/// Returns false if an earlier recall is already doing that.
fn begin_invalidation(file: &Arc<File>, is_cached: bool, open: &mut Vec<Arc<File>>) -> bool {
    let mut state = file.change();
    if state.lease.recall().is_some() {
        return false;
    }
    // A file that is closed or has no pages is left alone. A new request for a lease may then race
    // with the return of the old one.
    if state.handles > 0 && (state.may_have_pages() || is_cached) {
        state.lease.begin_recall();
        open.push(Arc::clone(file));
    }
    true
}

fn end_invalidation(file: &File) {
    file.change().lease.end_recall();
}

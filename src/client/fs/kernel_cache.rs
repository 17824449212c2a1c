//! The rules for what the kernel may cache, and for how long.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use super::{Fs, OpenMode};
use crate::file::File;
use crate::file::grant::Grant;
use crate::leases::{Kernel, PAGE_INVALIDATION_TIMEOUT, Stale};
use okapifs_protocol::types::{Attr, DataVersion, FileKind, Ino};

/// How long the kernel may cache the metadata of a snapshot. It never changes, but the snapshot may
/// be deleted.
const UNCHANGING: Duration = Duration::from_secs(1);

/// A guard for a write whose data the kernel has already copied into its pages: see
/// [`page_lease`](crate::file::page_lease).
pub struct CachedWrite {
    file: Arc<File>,
    bytes: Range<u64>,
    page: Option<Range<u64>>,
}

impl Drop for CachedWrite {
    fn drop(&mut self) {
        self.file.change().lease.end_write(&self.bytes, self.page.as_ref());
    }
}

impl Fs {
    /// Registers the kernel, which receives all invalidations from now on.
    pub fn kernel_is(&self, kernel: Arc<dyn Kernel>) {
        assert!(self.session.leases.kernel.set(kernel).is_ok(), "a filesystem is mounted once");
    }

    /// Records that the kernel gets these attributes, and returns how long it may cache them.
    pub fn tell_attr(&self, attr: &Attr) -> Duration {
        if attr.ino.is_past() {
            return UNCHANGING;
        }
        // Each `read` must then request the attributes, and so wait for the skipped page.
        if self.session.leases.skipped.borrow().contains(&attr.ino) {
            return Duration::ZERO;
        }
        let (now, term_end) = (self.session.monotonic(), self.kernel_term_end());
        self.session.leases.cache.lock().attr_timeout(attr, now, term_end)
    }

    /// Returns a guard for a write through the page cache, which may keep a `page` locked in the
    /// kernel until its reply.
    pub fn begin_cached_write(
        &self,
        ino: Ino,
        bytes: Range<u64>,
        page: Option<Range<u64>>,
    ) -> CachedWrite {
        let file = self.files.get(ino);
        file.change().lease.begin_write(bytes.clone(), page.clone());
        CachedWrite { file, bytes, page }
    }

    /// Waits until the kernel has dropped the pages of a file that recalls have skipped.
    pub async fn when_skipped_pages_dropped(&self, ino: Ino) {
        let mut skipped = self.session.leases.skipped.subscribe();
        let dropped = async { drop(skipped.wait_for(|inos| !inos.contains(&ino)).await) };
        // A page that takes longer is locked, and so has no data.
        timeout(PAGE_INVALIDATION_TIMEOUT, dropped).await.ok();
    }

    /// Returns how often a recall has stopped waiting for the kernel to drop pages.
    pub fn page_timeouts(&self) -> u64 {
        self.session.leases.page_timeouts.load(Ordering::Relaxed)
    }

    /// Records that the kernel gets the result of a lookup, which may be negative, and returns how
    /// long it may cache it.
    pub fn tell_name(&self, parent: Ino, name: &[u8], ino: Option<Ino>) -> Duration {
        match ino {
            // Links and devices are used without an `open` here, so each lookup checks its caller.
            Some(ino) if ino.is_past() => {
                return match self.session.past.attr(ino).map(|attr| attr.kind) {
                    Some(FileKind::Regular | FileKind::Directory) => UNCHANGING,
                    _ => Duration::ZERO,
                };
            }
            // The directory will exist as soon as a snapshot is taken.
            None if self.is_snapdir(name) => return Duration::ZERO,
            _ => {}
        }
        let (now, term_end) = (self.session.monotonic(), self.kernel_term_end());
        self.session.leases.cache.lock().entry_timeout((parent, name), ino, now, term_end)
    }

    /// Returns the time until which the kernel may cache metadata.
    fn kernel_term_end(&self) -> Duration {
        match self.session.leases.is_leaving.load(Ordering::SeqCst) {
            true => Duration::ZERO,
            false => self.session.shared_term_end(),
        }
    }

    /// Invalidates the kernel's attributes of these inodes, and the given name in each. Called
    /// after a change that the kernel has not seen, or believes has failed because its caller
    /// stopped waiting.
    pub async fn changed_unseen(&self, changed: Vec<(Ino, Option<Vec<u8>>)>) {
        let stale =
            changed.into_iter().map(|(ino, name)| Stale::changed(ino, name.into_iter().collect()));
        self.session.leases.forget_changed(stale.collect()).await;
    }

    /// Returns true if the kernel's entry in `dir` for `ino` and its attributes stay fresh for a
    /// while, and need not be sent again. If the kernel has evicted them, it will ask.
    pub fn is_told(&self, dir: Ino, ino: Ino) -> bool {
        self.session.leases.cache.lock().is_fresh_in_kernel(dir, ino, self.session.monotonic())
    }

    /// Returns the version of a file's content, if it is cached and this mount has no pending
    /// writes to it. Cached pages of that version are valid for an open with this mode. Returns
    /// `None` if the next read must update the access time, because that read has to reach the
    /// client.
    pub fn settled_version(&self, ino: Ino, mode: OpenMode) -> Option<DataVersion> {
        let mut attr = self.session.cached_attr(ino)?;
        if let Some(file) = self.files.find(ino) {
            let state = file.state();
            if !matches!(state.grant, Grant::None) {
                return None;
            }
            attr.atime = state.accessed.map_or(attr.atime, |read| attr.atime.max(read));
        }
        let is_noted = mode.read && self.accesses.are_noted(mode);
        (!is_noted || !attr.is_access_due(self.session.now())).then_some(attr.dv)
    }

    /// Returns the counters of requests, leases and recalls, one per line.
    pub(super) fn stats(&self) -> String {
        let count = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
        let leases = self.session.leases.cache.lock().count() as u64;
        let lines = [
            ("monitor_calls", count(&self.counts.monitors)),
            ("server_calls", count(&self.counts.servers)),
            ("renewals", count(&self.counts.renewals)),
            ("leases", leases),
            ("recalls", count(&self.session.leases.recalls)),
            ("page_timeouts", self.page_timeouts()),
        ];
        lines.iter().map(|(name, number)| format!("{name} {number}\n")).collect()
    }
}

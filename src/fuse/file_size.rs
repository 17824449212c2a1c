//! Updates the kernel's cached file size before a program reads or seeks by it.
//!
//! Before a cached `read` or a seek to the end, the kernel requests the attributes and then uses
//! the size in its inode. Usually that is the size from the reply. But the kernel counts every
//! update of an inode (replies that it applies, notifications and local writes), and discards the
//! reply to any request that is older than the last update. This happens if a lease is recalled
//! while the reply is in flight, or if an older reply to another program is applied late. The
//! program then stops reading at the old end of the file, although another machine's write
//! completed long ago. The kernel does not repeat the request and cannot be made to.
//!
//! The kernel always accepts a notification that a file is longer than it thought
//! ([`Notifier::reaches`]). So that notification is sent before the reply, whenever the size
//! differs from the last one sent. It cannot report that a file has shrunk. In that case a read
//! beyond the end returns no data, from which the kernel learns the size.
//!
//! The same notification precedes the replies to `stat`, lookups and listings if a file has grown:
//! through another mount, or through a direct write whose thread may not have returned yet. If the
//! kernel takes a new size from a reply, the calling thread zeroes the cached data beyond that size,
//! and then drops the pages. It holds no lock, so the file may have grown again by then, and another
//! program reads zeros in place of the newer data. The notification zeroes nothing. But it makes the
//! kernel discard the reply, with any new permissions, and a late one would undo a local truncation.
//! So these replies get it only for [steady](super::inode_table) files. Other files that grow are
//! read [directly](super::cache_mode).
//!
//! Some calls use the kernel's size without asking first, such as sendfile(2). So a program that
//! gets a lock is also told the sizes of its open files.
//!
//! The kernel pads a file's last page with zeros, and a larger size turns them into data. That page
//! can still be cached while a direct write that has extended the file waits for its reply. So if
//! the file has a direct writer, the pages from the old size on are dropped before the notification.
//!
//! The notification is skipped if pages could not be dropped in time ([`forget`](super::forget)).
//! The kernel then has to detect from the attributes that the pages are stale, and it would not if
//! it already had the new size.
//!
//! [`Notifier::reaches`]: super::notify::Notifier::reaches

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use super::mount_state::Shared;
use okapifs_protocol::types::{Attr, Ino};
use okapifs_runtime::system::proc;
use okapifs_runtime::task;

impl Shared {
    /// Updates the kernel's file size. This must precede the failure of a direct write, after which
    /// the kernel may truncate the file to its cached size.
    pub(super) async fn tell_current_end(&self, ino: Ino) {
        match self.fs.getattr(ino).await {
            Ok(attr) => self.tell_end(&attr).await,
            // Every write fails then, and the truncation does too.
            Err(_) if self.fs.session.is_revoked() => {}
            Err(errno) => log::warn!("the size of inode {ino} is not known: {errno}"),
        }
    }

    /// Updates the sizes of the file that a process has locked, and of the others that it has opened.
    pub(super) async fn tell_ends(&self, locked: Ino, pid: u32) {
        let id = |path: PathBuf| path.file_name()?.to_str()?.parse().ok();
        let threads =
            HashSet::<u32>::from_iter(proc::threads(pid).into_iter().flatten().filter_map(id));
        let mut files = self.fs.opened_by(|thread| threads.contains(&thread));
        files.insert(locked);
        for ino in files {
            // The next call on that file reports the error.
            if let Ok(attr) = self.fs.getattr(ino).await
                && self.has_grown_elsewhere(&attr)
            {
                self.tell_end(&attr).await;
            }
        }
    }

    /// Notifies the kernel if a file has grown, before `attr` is sent to a thread in reply to a
    /// request that does not depend on the size.
    pub(super) async fn tell_growth(&self, attr: &Attr, thread: u32) {
        if self.has_untold_growth(attr, thread) {
            self.tell_end(attr).await;
        }
    }

    /// Returns true if [`Self::tell_growth`] would notify the kernel.
    pub(super) fn has_untold_growth(&self, attr: &Attr, thread: u32) -> bool {
        (self.has_grown_elsewhere(attr) || self.open_files.lock().may_be_growing(attr.ino, thread))
            && self.is_news(attr)
            && self.known.is_steady(&self.nodes.attr(attr))
    }

    fn has_grown_elsewhere(&self, attr: &Attr) -> bool {
        self.known.ends(self.nodes.node(attr.ino)).is_some_and(|(lowest, _)| lowest < attr.size)
    }

    /// Returns true if the kernel was not notified of this size, and no invalidation is overdue.
    fn is_news(&self, attr: &Attr) -> bool {
        self.known.told_end(self.nodes.node(attr.ino)) != Some(attr.size)
            && !self.open_files.lock().has_late_pages(attr.ino, Instant::now())
    }

    /// Notifies the kernel of the size in `attr`, before `attr` is sent in reply to a request that
    /// depends on the size. The kernel has the size when this returns.
    pub(super) async fn tell_end(&self, attr: &Attr) {
        let (ino, end) = (attr.ino, attr.size);
        if !self.is_news(attr) {
            return;
        }
        // The notification may block on a page that is being read.
        let (notifier, node) = (Arc::clone(&self.notifier), self.nodes.node(ino));
        let lowest = self.known.ends(node).map_or(end, |(lowest, _)| lowest);
        let old_end = self.known.told_end(node).map_or(lowest, |old_end| old_end.min(lowest));
        let stale_from = if self.open_files.lock().has_direct_writer(ino) { old_end } else { end };
        let announced = self.known.announce(node, end);
        let told = task::blocking(move || notifier.reaches(node, *announced, stale_from)).await;
        match told.map_err(io::Error::other).and_then(|told| told) {
            Ok(()) => self.known.was_told(node, end),
            Err(error) => {
                log::warn!("the new size of inode {ino} may become visible late: {error}");
            }
        }
    }
}

//! Access times, with `relatime` semantics: the first read after a change is recorded, and
//! otherwise one read a day.
//!
//! Times are batched briefly, so that reading a thousand files does not cost a thousand messages.
//! Reads do not wait for the monitors; until the time is recorded, this client reports it from
//! memory. Other clients see it when they next fetch the attributes. A shared lease does not cover
//! the access time, so a read never causes a recall.
//!
//! The client does not see reads from a mapping or from the page cache, only the read that fills
//! the cache. The kernel therefore drops its cached pages when a program opens a file whose next
//! read must be recorded. Reads of directories and symbolic links are not recorded.

use std::sync::Arc;
use std::time::Duration;

use super::args::OpenMode;
use crate::file::File;
use crate::files::OpenFile;
use crate::mutex::Mutex;
use crate::session::Session;
use okapifs_protocol::types::Timestamp;
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_runtime::task;

/// How long access times are batched, which is as long as written data is buffered.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// The reads that must still be reported to the monitors.
pub struct Accesses {
    session: Arc<Session>,
    /// The mount is `noatime` or read-only.
    is_off: bool,
    untold: Mutex<Vec<(Arc<File>, Timestamp)>>,
    /// Held while reporting, so that a caller that finds the list empty knows that the reports are
    /// complete.
    telling: tokio::sync::Mutex<()>,
}

impl Accesses {
    pub(super) fn new(session: Arc<Session>, is_off: bool) -> Arc<Self> {
        Arc::new(Self { session, is_off, untold: Mutex::default(), telling: Default::default() })
    }

    pub async fn tell(&self) {
        let _one = self.telling.lock().await;
        let reads = std::mem::take(&mut *self.untold.lock());
        if reads.is_empty() {
            return;
        }
        let op = |(file, time): &(Arc<File>, _)| Op::Accessed { ino: file.ino, time: *time };
        let replies =
            self.session.mutate_all(self.session.id(), reads.iter().map(op).collect()).await;
        for ((file, _), told) in reads.iter().zip(replies) {
            match told {
                Ok(Reply::Inode(attr)) => file.accessed(Some(attr.atime)),
                _ => file.accessed(None),
            }
        }
    }

    pub(super) fn note(self: &Arc<Self>, open: &OpenFile) {
        if !self.are_noted(open.mode) || open.file.ino.is_past() {
            return;
        }
        if let Some(time) = self.due(&open.file) {
            let mut untold = self.untold.lock();
            untold.push((Arc::clone(&open.file), time));
            if untold.len() == 1 {
                self.tell_in(BATCH_DELAY);
            }
        }
    }

    /// Reports all pending reads now, in the background.
    pub(super) fn hurry(self: &Arc<Self>) {
        if !self.untold.lock().is_empty() {
            self.tell_in(Duration::ZERO);
        }
    }

    fn tell_in(self: &Arc<Self>, delay: Duration) {
        let accesses = Arc::clone(self);
        task::spawn(async move {
            tokio::time::sleep(delay).await;
            accesses.tell().await;
        });
    }

    /// Whether reads through a handle of that mode set the access time.
    pub(super) fn are_noted(&self, mode: OpenMode) -> bool {
        !mode.no_atime && !self.is_off && !self.session.read_only()
    }

    /// Returns the access time to report, if any. While one is pending, further reads need no
    /// report unless the file has changed since.
    fn due(&self, file: &File) -> Option<Timestamp> {
        let mut state = file.change();
        let now = self.session.now();
        let (written, base) = (state.mtime(), state.base_as_set());
        let changed = written.or(base.as_ref().map(|base| base.mtime));
        let has_changed_since =
            |read: Timestamp| changed.is_some_and(|changed| read < changed && changed <= now);
        if state.accessed.is_some_and(|read| !has_changed_since(read)) {
            return None;
        }
        let due = base.is_some_and(|base| {
            base.is_access_due(now) || written.is_some_and(|mtime| base.atime <= mtime)
        });
        if !due {
            return None;
        }
        // Update a locally set atime too, because it may reach the monitors after this one.
        if let Some(dirty) = state.grant.holding_mut().and_then(|holding| holding.attrs.as_mut()) {
            dirty.changes.atime = Some(now);
            self.session.journal.set_dirty_atime(file.ino, now);
        }
        state.accessed = Some(now);
        state.accessed
    }
}

impl File {
    /// Records that the monitors have accepted or refused the access time.
    fn accessed(&self, atime: Option<Timestamp>) {
        let mut state = self.change();
        state.accessed = None;
        if let (Some(base), Some(atime)) = (&mut state.base, atime) {
            base.atime = base.atime.max(atime);
        }
    }
}

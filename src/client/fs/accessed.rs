//! Reads leave their time behind, as `relatime` has it: the first after a change, and one a day.
//!
//! A program that reads a thousand files is not to cost a thousand messages for that: the times gather for a moment and are sent
//! together. Nobody waits for the monitors: until they have taken note of it, this client shows the time itself. Other clients
//! see it when they ask again, for a shared lease does not cover it: nobody is made to forget a file because somebody
//! has read it. A file that is mapped or in the kernel's cache is read without our knowing; what
//! counts is that it was read into there, so the kernel keeps no pages for who opens a file of which the next read is to
//! be written down. Directories and symbolic links do not show when they were read.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::args::OpenMode;
use crate::client::file::File;
use crate::client::files::OpenFile;
use crate::client::session::Session;
use crate::client::vital;
use crate::types::Timestamp;
use crate::wire::mutations::{Op, Reply};

/// How long times gather: as long as data that was written.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Files of which the monitors are to be told that they were read.
pub(in crate::client) struct Accesses {
    session: Arc<Session>,
    /// The mount keeps no access times (`noatime`), or may change nothing.
    is_off: bool,
    untold: Mutex<Vec<(Arc<File>, Timestamp)>>,
    /// Held while the monitors are told: who finds nothing left to tell knows that it was told.
    telling: tokio::sync::Mutex<()>,
}

impl Accesses {
    pub(super) fn new(session: Arc<Session>, is_off: bool) -> Arc<Self> {
        Arc::new(Self { session, is_off, untold: Mutex::default(), telling: Default::default() })
    }

    pub(in crate::client) async fn tell(&self) {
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

    /// The monitors are told of all reads so far at once, and nobody waits for that.
    pub(super) fn hurry(self: &Arc<Self>) {
        if !self.untold.lock().is_empty() {
            self.tell_in(Duration::ZERO);
        }
    }

    fn tell_in(self: &Arc<Self>, delay: Duration) {
        let accesses = Arc::clone(self);
        vital::spawn(async move {
            tokio::time::sleep(delay).await;
            accesses.tell().await;
        });
    }

    /// Whether reads through a handle of that mode set the access time.
    pub(super) fn are_noted(&self, mode: OpenMode) -> bool {
        !mode.no_atime && !self.is_off && !self.session.read_only()
    }

    /// The time that has to be told, if any; others that read need not tell theirs as well, unless the file has changed since.
    fn due(&self, file: &File) -> Option<Timestamp> {
        let mut state = file.state.lock();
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
        // One that was set before may reach the monitors after this one.
        if let Some(dirty) = state.grant.holding_mut().and_then(|holding| holding.attrs.as_mut()) {
            dirty.changes.atime = Some(now);
        }
        state.accessed = Some(now);
        state.accessed
    }
}

impl File {
    /// The monitors know of the read, or do not want to.
    fn accessed(&self, atime: Option<Timestamp>) {
        let mut state = self.state.lock();
        state.accessed = None;
        if let (Some(base), Some(atime)) = (&mut state.base, atime) {
            base.atime = base.atime.max(atime);
        }
        drop(state);
        self.changed.notify_waiters();
    }
}

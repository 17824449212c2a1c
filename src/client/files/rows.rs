//! The journal's rows for handles, and the return of files and handles from it.

use std::sync::atomic::Ordering::Relaxed;

use bincode::{Decode, Encode};

use super::{CREATION, Files, OpenFile};
use crate::file::change::FileRow;
use crate::file::pages::Pages;
use crate::fs::args::{Handle, OpenMode};
use crate::journal::{Journal, tables};
use crate::losses::file::{FileLosses, Seen};
use crate::snapshot_dir::SnapshotDirs;
use okapifs_protocol::types::{DataVersion, Ino};

#[derive(Debug, Encode, Decode)]
pub(super) struct HandleRow {
    pub(super) ino: Ino,
    pub(super) mode: OpenMode,
    pub(super) seen: u64,
    pub(super) replay_losses_seen: u64,
    pub(super) is_lost: bool,
}

tables!(Handles: u64 => HandleRow);

impl Journal {
    pub(crate) fn is_gone(&self, ino: Ino) -> bool {
        self.get::<FileRow>(ino).is_some_and(|row| row.gone)
    }

    /// Records a handle of a file that has had no failures.
    pub(crate) fn add_handle(&self, handle: Handle, ino: Ino, mode: OpenMode) {
        self.put(
            handle.0,
            &HandleRow { ino, mode, seen: 0, replay_losses_seen: 0, is_lost: false },
        );
    }

    /// Records the failures that a handle has seen, unless it has been released.
    pub(crate) fn record_handle(&self, open: &OpenFile) {
        let Seen { failures, gaps } = *open.seen.lock();
        self.update(|rows| {
            rows.change(open.handle.0, |row: &mut HandleRow| {
                (row.seen, row.replay_losses_seen) = (failures, gaps);
                row.is_lost = open.is_lost.load(Relaxed);
            });
        });
    }

    pub fn remove_handle(&self, handle: Handle) {
        self.remove::<HandleRow>(handle.0);
    }
}

impl Files {
    /// Restores the files and handles. They get new pins when the session is attached.
    pub(crate) fn inherit(&self, pins_from: u64, past: &SnapshotDirs) {
        self.next_generation.store(pins_from + CREATION + 1, Relaxed);
        for (ino, row) in self.journal.all::<FileRow>() {
            let file = self.get(ino);
            let mut state = file.change();
            (state.is_referred, state.gone) = (row.is_referred, row.gone);
            state.losses = FileLosses::inherited(row.failures, row.replay_losses);
        }
        for ino in Pages::recorded(&self.journal) {
            self.get(ino).change().pages =
                Some(Pages::open(ino, &self.journal, DataVersion::default()));
        }
        for (number, row) in self.journal.all::<HandleRow>() {
            let file = self.get(row.ino);
            let open = self.open_as(Handle(number), &file, row.mode, None, past.hold(row.ino));
            *open.seen.lock() = Seen { failures: row.seen, gaps: row.replay_losses_seen };
            open.is_lost.store(row.is_lost, Relaxed);
            if row.mode.read {
                // The kernel's pages are then dropped before the session is attached.
                file.change().lease.obtained();
            }
        }
        for ino in Pages::recorded(&self.journal) {
            self.get(ino).change().pages.take_if(|pages| pages.close_if_unused());
        }
    }
}

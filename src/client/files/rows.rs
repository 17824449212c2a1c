//! The journal's rows for files and handles.

use std::sync::atomic::Ordering::Relaxed;

use bincode::{Decode, Encode};

use super::{CREATION, Files, OpenFile};
use crate::file::FileState;
use crate::file::failures::Failures;
use crate::fs::args::{Handle, OpenMode};
use crate::journal::{Journal, Rows, tables};
use crate::snapshot_dir::SnapshotDirs;
use okapifs_protocol::types::Ino;

/// The fields of a [`FileState`] that cannot be fetched from the monitors.
#[derive(Debug, Default, Encode, Decode)]
pub(super) struct FileRow {
    pub(super) is_referred: bool,
    pub(super) gone: bool,
    pub(super) failures: Failures,
    pub(super) replay_losses: u64,
}

#[derive(Debug, Encode, Decode)]
pub(super) struct HandleRow {
    pub(super) ino: Ino,
    pub(super) mode: OpenMode,
    pub(super) seen: u64,
    pub(super) replay_losses_seen: u64,
    pub(super) is_lost: bool,
}

tables! {
    Files: Ino => FileRow,
    Handles: u64 => HandleRow,
}

impl Rows {
    /// Records that a removal has superseded a file's unsaved data.
    pub(crate) fn mark_gone(&mut self, ino: Ino) {
        self.put(ino, &FileRow { gone: true, ..self.get(ino).unwrap_or_default() });
    }
}

impl Journal {
    pub(crate) fn is_gone(&self, ino: Ino) -> bool {
        self.get::<FileRow>(ino).is_some_and(|row| row.gone)
    }

    /// Call this with the state locked, after changing one of the fields of a [`FileRow`].
    pub(crate) fn record_file(&self, ino: Ino, state: &FileState) {
        let FileState { is_referred, gone, replay_losses, ref failures, .. } = *state;
        if is_referred || gone || failures.count() > 0 {
            self.put(
                ino,
                &FileRow { is_referred, gone, failures: failures.clone(), replay_losses },
            );
        } else {
            self.remove::<FileRow>(ino);
        }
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
        self.update(|rows| {
            rows.change(open.handle.0, |row: &mut HandleRow| {
                row.seen = open.seen.load(Relaxed);
                row.replay_losses_seen = open.replay_losses_seen.load(Relaxed);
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
            let mut state = file.state.lock();
            (state.is_referred, state.gone) = (row.is_referred, row.gone);
            (state.failures, state.replay_losses) = (row.failures, row.replay_losses);
        }
        for (number, row) in self.journal.all::<HandleRow>() {
            let file = self.get(row.ino);
            let open = self.open_as(Handle(number), &file, row.mode, None, past.hold(row.ino));
            open.seen.store(row.seen, Relaxed);
            open.replay_losses_seen.store(row.replay_losses_seen, Relaxed);
            open.is_lost.store(row.is_lost, Relaxed);
            if row.mode.read {
                // The kernel's pages are then dropped before the session is attached.
                file.state.lock().lease.obtained();
            }
        }
    }
}

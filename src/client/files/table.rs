//! The files and handles that a mount passes on to its next process.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bincode::{Decode, Encode};

use super::{Files, OpenFile};
use crate::client::core::failures::Failures;
use crate::client::file::{File, FileState};
use crate::client::fs::args::OpenMode;
use crate::client::snapshot_dir::Past;
use crate::types::Ino;

#[derive(Encode, Decode)]
pub(crate) struct FileTable {
    files: Vec<FileRow>,
    handles: Vec<HandleRow>,
    next_handle: u64,
    next_generation: u64,
    unpinning: Vec<(Ino, u64)>,
}

/// The fields of a [`FileState`] that cannot be fetched from the monitors.
#[derive(Encode, Decode)]
struct FileRow {
    ino: Ino,
    is_referred: bool,
    gone: bool,
    pin: Option<u64>,
    failures: Failures,
    replay_losses: u64,
}

#[derive(Encode, Decode)]
struct HandleRow {
    number: u64,
    ino: Ino,
    mode: OpenMode,
    seen: u64,
    replay_losses_seen: u64,
    is_lost: bool,
}

impl Files {
    /// Returns the table, unless a file has changes that the monitors lack.
    pub(crate) fn table(&self) -> Option<FileTable> {
        let mut files = Vec::new();
        for file in self.all() {
            let state = file.state.lock();
            if !is_saved(&state) {
                return None;
            }
            if state.is_used() || state.failures.count() > 0 {
                files.push(file_row(&file, &state));
            }
        }
        Some(FileTable {
            files,
            handles: self.handles.read().iter().map(handle_row).collect(),
            next_handle: self.next_handle.load(Relaxed),
            next_generation: self.next_generation.load(Relaxed),
            unpinning: self.unpinning.lock().iter().copied().collect(),
        })
    }

    pub(crate) fn inherit(&self, table: FileTable, past: &Past) {
        self.next_handle.store(table.next_handle, Relaxed);
        self.next_generation.store(table.next_generation, Relaxed);
        for row in table.handles {
            let open =
                self.open_as(row.number, &self.get(row.ino), row.mode, None, past.hold(row.ino));
            open.seen.store(row.seen, Relaxed);
            open.replay_losses_seen.store(row.replay_losses_seen, Relaxed);
            open.is_lost.store(row.is_lost, Relaxed);
        }
        for row in table.files {
            let file = self.get(row.ino);
            let mut state = file.state.lock();
            (state.is_referred, state.gone) = (row.is_referred, row.gone);
            (state.failures, state.replay_losses) = (row.failures, row.replay_losses);
            row.pin.into_iter().for_each(|generation| state.pin.reported(generation));
            if state.readers > 0 {
                // The kernel's pages are then dropped before the session is attached.
                state.lease.obtained();
            }
            state.check_invariants();
        }
        table.unpinning.into_iter().for_each(|(ino, pin)| self.unpin_later(ino, pin));
    }
}

fn is_saved(state: &FileState) -> bool {
    state.is_clean() && state.users == 0 && state.changing == 0 && !state.grant.has_dirty_attrs()
}

fn file_row(file: &File, state: &FileState) -> FileRow {
    let FileState { is_referred, gone, replay_losses, .. } = *state;
    let (pin, failures) = (state.pin.generation(), state.failures.clone());
    FileRow { ino: file.ino, is_referred, gone, pin, failures, replay_losses }
}

fn handle_row((number, open): (&u64, &Arc<OpenFile>)) -> HandleRow {
    HandleRow {
        number: *number,
        ino: open.file.ino,
        mode: open.mode,
        seen: open.seen.load(Relaxed),
        replay_losses_seen: open.replay_losses_seen.load(Relaxed),
        is_lost: open.is_lost.load(Relaxed),
    }
}

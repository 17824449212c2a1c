//! The only way to change a file's state.
//!
//! Each change may have two consequences: the journal must record the fields that the monitors
//! cannot supply after a crash, and tasks that wait for the file must look at it again. A
//! [`Change`] sees to both when it ends.

use std::ops::{Deref, DerefMut};

use bincode::{Decode, Encode};
use tokio::sync::Notify;

use super::{File, FileState, StateInvariants};
use crate::journal::{Rows, tables};
use crate::losses::file::Failures;
use crate::mutex::{MutexGuard, rank};
use okapifs_protocol::types::Ino;
use okapifs_runtime::wait;

/// The fields of a [`FileState`] that cannot be fetched from the monitors.
#[derive(PartialEq, Debug, Default, Encode, Decode)]
pub(crate) struct FileRow {
    pub(crate) is_referred: bool,
    pub(crate) gone: bool,
    pub(crate) failures: Failures,
    pub(crate) replay_losses: u64,
}

tables!(Files: Ino => FileRow);

impl FileRow {
    pub(crate) fn of(state: &FileState) -> Self {
        let (failures, replay_losses) = state.losses.for_successor();
        Self { is_referred: state.is_referred, gone: state.gone, failures, replay_losses }
    }
}

/// A file's state, locked for writing.
pub struct Change<'a> {
    file: &'a File,
    before: FileRow,
    state: MutexGuard<'a, FileState, { rank::FILE_STATE }, StateInvariants>,
    /// The last field, so that the waiters find the state unlocked.
    waiters: Waiters<'a>,
}

/// Wakes a file's waiters when it is dropped.
struct Waiters<'a>(Option<&'a Notify>);

impl File {
    /// Locks the state for reading.
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn state(&self) -> impl Deref<Target = FileState> + '_ {
        self.state.lock()
    }

    /// Locks the state for writing.
    #[cfg_attr(debug_assertions, track_caller)]
    pub fn change(&self) -> Change<'_> {
        let (state, waiters) = (self.state.lock(), Waiters(Some(&self.changed)));
        Change { file: self, before: FileRow::of(&state), state, waiters }
    }

    /// Waits until `ready` returns a value. It is called at once and after every change.
    pub async fn when<T>(&self, mut ready: impl FnMut(&FileState) -> Option<T>) -> T {
        wait::until(&self.changed, || ready(&self.state())).await
    }

    /// Like [`Self::when`], for a change that has a precondition. An attempt that returns `None`
    /// wakes no task, because it would wake its own.
    pub(crate) async fn change_when<T>(
        &self,
        mut attempt: impl FnMut(&mut FileState) -> Option<T>,
    ) -> T {
        let attempt = || {
            let mut change = self.change();
            let outcome = attempt(&mut change);
            change.waiters.0.take_if(|_| outcome.is_none());
            outcome
        };
        wait::until(&self.changed, attempt).await
    }
}

impl Deref for Change<'_> {
    type Target = FileState;

    fn deref(&self) -> &FileState {
        &self.state
    }
}

impl DerefMut for Change<'_> {
    fn deref_mut(&mut self) -> &mut FileState {
        &mut self.state
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let (row, File { ino, journal, .. }) = (FileRow::of(&self.state), self.file);
        match row {
            _ if row == self.before => {}
            _ if row == FileRow::default() => journal.remove::<FileRow>(*ino),
            _ => journal.put(*ino, &row),
        }
    }
}

impl Drop for Waiters<'_> {
    fn drop(&mut self) {
        self.0.inspect(|waiters| waiters.notify_waiters());
    }
}

impl Rows {
    /// Records that a removal has superseded a file's unsaved data.
    pub(crate) fn mark_gone(&mut self, ino: Ino) {
        self.put(ino, &FileRow { gone: true, ..self.get(ino).unwrap_or_default() });
    }
}

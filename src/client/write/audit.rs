//! The [`Audit`] of the journal's rows for unsaved data and reserved space.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::core::replay::Replay;
use super::flusher::Flusher;
use crate::Fs;
use crate::content::layers::{Layers, Segment, Source};
use crate::content::shared;
use crate::file::{File, FileState};
use crate::fs::dirty_attrs::is_quiet;
use crate::journal::audit::Audit;
use crate::journal::mutations::Reservation;
use crate::session::Session;
use okapifs_protocol::types::Ino;

pub(crate) struct UnsavedFiles {
    /// The files that may have rows of data.
    inos: BTreeSet<Ino>,
    /// The files that can be compared now, each with the replay that a new process would load.
    idle: Vec<(Arc<File>, Option<Replay>)>,
}

impl Fs {
    pub(crate) fn unsaved_files(&self) -> UnsavedFiles {
        let recorded = self.journal().unsaved_data().into_iter();
        let mut recorded = BTreeMap::from_iter(recorded.map(|(ino, _, replay)| (ino, replay)));
        let (mut inos, mut idle) = (BTreeSet::new(), Vec::new());
        for file in self.files.all() {
            let state = file.state();
            let is_busy = state.users > 0 || !is_quiet(&state);
            if state.is_clean() && !is_busy {
                continue;
            }
            inos.insert(file.ino);
            // The rows of a discarded buffer stay until the file's frozen data has gone too.
            let is_discarded = state.gone && state.handles == 0;
            if state.grant.is_held() && !is_busy && !is_discarded {
                idle.push((Arc::clone(&file), recorded.remove(&file.ino)));
            }
        }
        UnsavedFiles { inos, idle }
    }
}

impl UnsavedFiles {
    /// An empty write leaves a row for a clean file. The next process drops such a row.
    pub(crate) fn audit_descriptions(&self, audit: &mut Audit) {
        for (file, recorded) in &self.idle {
            match recorded {
                Some(recorded) => {
                    compare_description(audit, file.ino, recorded, &file.state());
                }
                None => audit.report(file.ino, "the row is missing"),
            }
        }
    }

    pub(crate) fn audit_data(&self, audit: &mut Audit) {
        audit.allow_only(|ino| self.inos.contains(&Ino(ino)));
        for (file, recorded) in &self.idle {
            let Some(recorded) = recorded else { continue };
            let state = file.state();
            for range in unrecorded(recorded, &state) {
                audit.report(file.ino, format_args!("the bytes {range:?} are missing or differ"));
            }
            // Blocks that are committed while their file awaits a replay stay until it is clean.
            if !state.losses.is_replayed(std::time::Duration::ZERO) {
                for range in recorded.ranges().into_iter().flat_map(|it| state.saved_blocks(it)) {
                    audit.report(file.ino, format_args!("the bytes {range:?} are left over"));
                }
            }
        }
    }

    /// The time of a write is recorded only if the write follows a deferred operation.
    pub(crate) fn audit_last_writes(&self, audit: &mut Audit, session: &Session) {
        let oldest = session.deferred.lock().oldest();
        for (file, _) in &self.idle {
            let live = file.state().last_write;
            if oldest.is_some_and(|oldest| oldest < live) {
                audit.compare(file.ino, session.journal.last_write(file.ino), live);
            }
        }
    }
}

impl Flusher {
    /// A row may outlive its reservation. The next process then returns an empty one.
    pub(crate) fn audit_reservations(&self, audit: &mut Audit) {
        if self.reserving.try_lock().is_err() {
            return;
        }
        let session = self.session.id();
        let volumes = self.session.budgets.lock().reserved_volumes(session);
        for volume in volumes {
            let recorded = audit.journal.get(volume.0).map(|Reservation(volume)| volume);
            audit.compare(volume, recorded, Some(volume));
        }
    }
}

fn compare_description(audit: &mut Audit, ino: Ino, recorded: &Replay, state: &FileState) {
    // After any refused piece, the journal assumes that the grant may have ended.
    if state.losses.count() == 0 {
        audit.compare((ino, "held_by"), recorded.held_by, Some(state.session));
    }
    if !recorded.is_based_on(state.map.dv()) {
        audit.report(ino, format_args!("the row is not based on {:?}", state.map.dv()));
    }
    // The row omits the time of a hole punch, because the monitors have it. It keeps the time of
    // the writes if a call that sets the mtime fails.
    let saved = state.base.as_ref().map(|base| base.mtime);
    if state.mtime().is_some() && state.mtime() != saved {
        audit.compare((ino, "mtime"), recorded.mtime, state.mtime());
    }
    let attrs = recorded.attrs.as_ref().map(|attrs| attrs.set);
    audit.compare((ino, "attrs"), attrs, state.dirty_attrs());
}

/// Returns the ranges of unsaved data for which the journal does not have the same bytes.
fn unrecorded(recorded: &Replay, state: &FileState) -> Vec<Range<u64>> {
    let mut layers = Layers::new(0..u64::MAX);
    state.buffer.lay(&mut layers);
    // If a newer stripe was lost, the journal has its bytes in place of an older stripe's.
    let frozen = state.frozen.iter().rev().filter(|_| state.losses.count() == 0);
    for (start, bytes) in frozen.flat_map(|part| &part.pieces) {
        let source = |part: &Range<u64>| Source::Bytes(bytes.slice(relative(part, *start)));
        layers.add(*start..start + bytes.len() as u64, source);
    }
    let differing = |Segment { range, source }| {
        let Source::Bytes(live) = source else { return None };
        let equal_bytes = recorded.pieces().filter_map(|(start, row)| {
            let both = shared(&range, &(start..start + row.len() as u64));
            let is_equal = !both.is_empty()
                && row[relative(&both, start)] == live[relative(&both, range.start)];
            is_equal.then(|| both.end - both.start)
        });
        (equal_bytes.sum::<u64>() < live.len() as u64).then_some(range)
    };
    layers.finish().into_iter().filter_map(differing).collect()
}

fn relative(range: &Range<u64>, start: u64) -> Range<usize> {
    (range.start - start) as usize..(range.end - start) as usize
}

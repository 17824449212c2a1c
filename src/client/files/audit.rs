//! The [`Audit`] of the journal's rows for files and handles.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::Ordering::Relaxed;

use super::Files;
use super::rows::{FileRow, HandleRow};
use crate::file::failures::Failures;
use crate::journal::audit::Audit;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::encode_unbounded;

impl Files {
    pub(crate) fn audit_files(&self, audit: &mut Audit) {
        audit.allow_only(|ino| self.find(Ino(ino)).is_some());
        let mut rows = BTreeMap::from_iter(self.journal.all::<FileRow>());
        for file in self.all() {
            let (ino, state) = (file.ino, file.state.lock());
            let FileRow { is_referred, gone, failures, replay_losses } =
                rows.remove(&ino).unwrap_or_default();
            audit.compare((ino, "is_referred"), is_referred, state.is_referred);
            audit.compare((ino, "gone"), gone, state.gone);
            audit.compare((ino, "failures"), effects_of(&failures), effects_of(&state.failures));
            audit.compare((ino, "replay_losses"), replay_losses, state.replay_losses);
        }
    }

    pub(crate) fn audit_handles(&self, audit: &mut Audit) {
        audit.allow_only(|number| self.handles.read().contains_key(&number));
        for open in self.all_open() {
            let handle = open.handle;
            let Some(HandleRow { ino, mode, seen, replay_losses_seen, is_lost }) =
                self.journal.get(handle.0)
            else {
                audit.report(handle, "the row is missing");
                continue;
            };
            audit.compare((handle, "ino"), ino, open.file.ino);
            audit.compare((handle, "mode"), encode_unbounded(&mode), encode_unbounded(&open.mode));
            audit.compare((handle, "is_lost"), is_lost, open.is_lost.load(Relaxed));
            let live = open.replay_losses_seen.load(Relaxed);
            audit.compare((handle, "replay_losses_seen"), replay_losses_seen, live);
            // An fsync that has nothing to report does not record the count that it has seen.
            let [recorded, live] = [seen, open.seen.load(Relaxed)]
                .map(|seen| open.file.state.lock().failures.since(seen));
            audit.compare((handle, "the next fsync"), recorded, live);
        }
    }
}

/// Returns everything that decides the results of later calls. A call of [`Failures::collect`] that
/// finds nothing changes none of this, and is not recorded.
fn effects_of(failures: &Failures) -> impl PartialEq + Debug + use<> {
    let last = failures.last.map(|failure| (failure.errno, failure.dv));
    (failures.count(), last, failures.unreported().is_some(), failures.is_uncollected())
}

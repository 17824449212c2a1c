//! The [`Audit`] of the journal's rows for files and handles.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use super::Files;
use super::rows::HandleRow;
use crate::file::change::FileRow;
use crate::journal::audit::Audit;
use crate::losses::file::Seen;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::encode_unbounded;

impl Files {
    pub(crate) fn audit_files(&self, audit: &mut Audit) {
        audit.allow_only(|ino| self.find(Ino(ino)).is_some());
        let mut rows = BTreeMap::from_iter(self.journal.all::<FileRow>());
        for file in self.all() {
            let (recorded, state) = (rows.remove(&file.ino).unwrap_or_default(), file.state());
            audit.compare(file.ino, recorded, FileRow::of(&state));
        }
    }

    pub(crate) fn has_pages(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| file.state().pages.is_some())
    }

    pub(crate) fn audit_pages(&self, audit: &mut Audit) {
        audit.allow_only(|ino| self.has_pages(Ino(ino)));
        for file in self.all() {
            file.state().pages.iter().for_each(|pages| pages.audit(audit));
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
            let Seen { failures, gaps: live } = *open.seen.lock();
            audit.compare((handle, "replay_losses_seen"), replay_losses_seen, live);
            // An fsync that has nothing to report does not record the count that it has seen.
            let [recorded, live] =
                [seen, failures].map(|seen| open.file.state().losses.since(seen));
            audit.compare((handle, "the next fsync"), recorded, live);
        }
    }
}

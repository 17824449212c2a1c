//! The [`Audit`] of the journal's rows for locks.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use super::rows::ClosedOwner;
use super::{FileLocks, Locks};
use crate::journal::audit::Audit;
use crate::journal::mutations::{DelegatedLocks, LockRow};
use crate::locks::mirror::OwnLocks;
use okapifs_protocol::types::Ino;

impl Locks {
    pub(crate) fn audit_held(&self, audit: &mut Audit) {
        audit.allow_only(|ino| self.find(Ino(ino)).is_some());
        for (ino, file) in self.idle_files() {
            let recorded = audit.journal.get(ino).map(|LockRow(own, _)| own).unwrap_or_default();
            let live = file.own.lock().clone();
            audit.compare(ino, self.of_open_handles(recorded), self.of_open_handles(live));
        }
    }

    pub(crate) fn audit_history(&self, audit: &mut Audit) {
        let history = self.ended_since(Duration::ZERO);
        audit.compare_rows(history.iter().map(|(ino, held, _)| (*ino, held)));
    }

    pub(crate) fn audit_ended(&self, audit: &mut Audit) {
        let history = self.ended_since(Duration::ZERO);
        audit.compare_rows(history.iter().map(|(ino, _, locks)| (*ino, locks)));
    }

    pub(crate) fn audit_delegations(&self, audit: &mut Audit) {
        audit.allow_only(|ino| self.find(Ino(ino)).is_some());
        for (ino, file) in self.idle_files() {
            let recorded: Option<DelegatedLocks> = audit.journal.get(ino);
            let live = file.delegation.try_lock().expect("the file is idle");
            let [recorded, live] =
                [&recorded, &*live].map(|held| held.as_ref().map(|it| (it.session, &it.table)));
            audit.compare(ino, recorded, live);
        }
    }

    pub(crate) fn audit_closed_owners(&self, audit: &mut Audit) {
        audit.allow_only(|row| {
            self.session.journal.get(row).is_some_and(|ClosedOwner(ino, _)| self.is_changing(ino))
        });
    }

    pub(crate) fn audit_waits(&self, audit: &mut Audit) {
        audit.allow_only(|ino| self.is_changing(Ino(ino)));
    }

    /// A row may still name closed handles and their locks, because the next process releases them.
    fn of_open_handles(&self, mut own: OwnLocks) -> impl PartialEq + Debug + use<> {
        let closed = own.keep_open(|handle| self.files.is_open(handle));
        let open = own.by_owner().filter(|(owner, _)| !closed.contains(owner));
        let locks = open.map(|(owner, ranges)| (owner, ranges.clone()));
        (Vec::from_iter(locks), own.handles())
    }

    fn idle_files(&self) -> Vec<(Ino, Arc<FileLocks>)> {
        let table = self.table.lock();
        let idle = table.iter().filter(|(_, file)| is_idle(file));
        idle.map(|(ino, file)| (*ino, Arc::clone(file))).collect()
    }

    fn is_changing(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| !is_idle(&file))
    }
}

fn is_idle(file: &FileLocks) -> bool {
    file.order.try_lock().is_ok() && file.delegation.try_lock().is_ok()
}

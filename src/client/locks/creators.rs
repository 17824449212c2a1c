//! Remembers the programs that took a lock by creating a name with O_EXCL, if the name is lost.
//!
//! A deferred creation succeeds before the monitors have it. If a replay then cannot make the name,
//! another machine may hold that lock. Such a lock has no descriptor, and a shell script takes it
//! in a short-lived process. So its holder is the creator's whole process group.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};

use crate::deferred_ops::delegations::{DeferredOps, DeferredSeq};
use crate::journal::{Journal, JournaledMap, tables};
use crate::mutex::Mutex;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::deferred_ops::DeferredOp;

/// The process group that created a file whose name is lost.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
struct LostCreator(u32);

tables!(LostCreators: Ino => LostCreator);

pub struct Creators {
    /// The group behind each deferred creation. A crash forgets these, because recording them
    /// would slow down every `cp`.
    unsaved: Mutex<BTreeMap<Ino, (DeferredSeq, u32)>>,
    lost: Mutex<JournaledMap<LostCreator>>,
}

impl Creators {
    pub(super) fn new(journal: &Journal) -> Self {
        Self { unsaved: Mutex::default(), lost: Mutex::new(JournaledMap::new(journal)) }
    }

    pub(crate) fn inherit(&self) {
        self.lost.lock().inherit();
    }

    /// Records the creator of a file. `queue` is [`Self::span`] as of a moment after the creation.
    pub(crate) fn created(&self, ino: Ino, group: u32, queue: (DeferredSeq, DeferredSeq)) {
        let (mut unsaved, (saved, last)) = (self.unsaved.lock(), queue);
        while let Some(first) = unsaved.first_entry().filter(|first| first.get().0 <= saved) {
            first.remove();
        }
        unsaved.insert(ino, (last, group));
    }

    /// Returns the last saved and the last deferred operation.
    pub(crate) fn span(ops: &DeferredOps) -> (DeferredSeq, DeferredSeq) {
        (ops.last() - ops.unsaved() as u64, ops.last())
    }

    /// Takes each operation that a replay loses, in order.
    pub(crate) fn note_lost(&self, op: &DeferredOp) {
        let creator = self.unsaved.lock().remove(&op.ino());
        match (op, creator) {
            (DeferredOp::Make { .. }, Some((_, group))) => {
                log::error!(
                    "process group {group} may have lost a lock file, and gets EIO until it ends"
                );
                self.lost.lock().insert(op.ino(), LostCreator(group));
            }
            // The program has already given the name up, so it holds no lock.
            (DeferredOp::Remove { .. } | DeferredOp::Rename { .. }, _) => {
                self.lost.lock().remove(op.ino());
            }
            _ => {}
        }
    }

    /// Returns the process groups that may change nothing.
    pub fn lost_groups(&self) -> BTreeSet<u32> {
        self.lost.lock().values().map(|LostCreator(group)| *group).collect()
    }

    /// Forgets a group whose last process has ended.
    pub fn group_ended(&self, group: u32) {
        let mut lost = self.lost.lock();
        let files = Vec::from_iter(lost.iter().filter(|it| it.1.0 == group).map(|it| *it.0));
        files.into_iter().for_each(|ino| _ = lost.remove(ino));
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn audit(&self, audit: &mut crate::journal::audit::Audit) {
        audit.compare_map(&self.lost.lock());
    }
}

//! Deletes shards, together with their stray copies.
//!
//! A *stray copy* is on the disk but not in the index: the remains of a write that failed partway,
//! or a second copy that the scan has kept. The next scan would take it for the shard, so a
//! deletion is reported only after all known stray copies are gone too.

use super::Store;
use super::index::{Condition, Place, Record};
use okapifs_protocol::wire::shards::ShardId;

/// The location of a stray copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Stray {
    File,
    /// A file that went into quarantine before the shard was stored again.
    Quarantine,
    Pack(Record),
}

impl Store {
    /// Deletes shards, and returns those that are durably gone or were never here. The caller must
    /// retry the others.
    pub fn delete(&self, ids: &[ShardId]) -> Vec<ShardId> {
        if self.scan_stage().is_some() {
            return Vec::new();
        }
        let _guard = self.shard_locks.take(ids.to_vec());
        let (mut files, mut packed, mut gone) = (Vec::new(), Vec::new(), Vec::new());
        for &id in ids {
            let mut index = self.index.write();
            let Some(entry) = index.get_any(id) else {
                gone.push(id);
                continue;
            };
            index.mark(id, entry, Condition::Deleting);
            match entry.place {
                Place::File { .. } => files.push(id),
                Place::Pack(record) => packed.push((id, record)),
            }
        }
        let removed = self.files.remove(&files);
        let dead = self.packs.mark_dead(packed.iter().map(|(_, record)| *record).collect());
        let is_dead = |record: &Record| dead.binary_search(record).is_ok();
        packed.retain(|(_, record)| is_dead(record));
        for id in removed.into_iter().chain(packed.into_iter().map(|(id, _)| id)) {
            self.index.write().remove(id);
            self.tables.remove(&id);
            gone.push(id);
        }
        self.packs.discard(&dead);
        gone.retain(|id| self.delete_strays(*id));
        gone
    }

    pub(super) fn add_stray(&self, id: ShardId, stray: Stray) {
        self.strays.lock().entry(id).or_default().insert(stray);
    }

    /// Returns true if the shard has no stray copies left.
    fn delete_strays(&self, id: ShardId) -> bool {
        let mut strays = self.strays.lock().remove(&id).unwrap_or_default();
        strays.retain(|stray| match stray {
            Stray::File => self.files.remove(&[id]).is_empty(),
            Stray::Quarantine => !self.files.remove_quarantined(id),
            Stray::Pack(record) => self.packs.mark_dead(vec![*record]).is_empty(),
        });
        strays.iter().for_each(|stray| self.add_stray(id, *stray));
        strays.is_empty()
    }
}

//! Follows the kernel's cached names through this client's renames.
//!
//! The kernel moves an entry to its new name and keeps the entry's expiry time, which may be later
//! than that of any name in the new directory. A recall of that directory must invalidate the entry
//! too. An exchange moves two entries, one in each direction.

use std::time::Duration;

use super::{Invalidation, MetadataCache};
use crate::types::{Ino, LeaseStamp};
use crate::wire::mutations::{Rename, RenameMode};

impl MetadataCache {
    /// Records the entries that the kernel moves. Returns those that no lease covers afterwards.
    pub(super) fn kernel_renamed(&mut self, rename: &Rename, now: Duration) -> Vec<Invalidation> {
        let Rename { parent, name, new_parent, new_name, mode } = rename;
        let forth = (*new_parent, new_name, self.names_until(*parent));
        let back = (*parent, name, self.names_until(*new_parent));
        let moves = std::iter::once(forth).chain((*mode == RenameMode::Exchange).then_some(back));
        let unexpired = moves.filter(|(.., until)| now < *until);
        unexpired.filter_map(|(dir, name, until)| self.kernel_moved(dir, name, until)).collect()
    }

    /// Returns when the last of a directory's names expires in the kernel. A rename holds the
    /// directory's lock, so it can move a name before a recall or a failover has invalidated it.
    fn names_until(&self, dir: Ino) -> Duration {
        let leased = self.inodes.get(&dir).map(|inode| inode.names_until);
        let recalled = self.being_returned.get(&dir).copied();
        leased.max(recalled).unwrap_or_default().max(self.cleared_names_until)
    }

    fn kernel_moved(&mut self, dir: Ino, name: &[u8], until: Duration) -> Option<Invalidation> {
        self.with(dir, |inode| inode.entry_moved_in(name, until));
        (!self.contains(dir)).then(|| Invalidation {
            ino: dir,
            heard: LeaseStamp::default(),
            attr_until: Duration::ZERO,
            names: vec![name.to_vec()],
            names_until: until,
        })
    }
}

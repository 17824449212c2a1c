//! Follows the kernel's cached names through this client's renames.
//!
//! The kernel moves an entry to its new name and keeps its expiry time, so the entry may outlast
//! all other names in the new directory. When the monitors recall that directory's lease, the
//! client must invalidate this entry too. An exchange moves two entries, one in each direction.
//!
//! Unless this client had the new directory's lease during the whole call, the entry is
//! *unprotected*: another client may have changed the name already. The entry is invalidated at
//! once, but a further rename can get the directory's lock first and move it away. So until it
//! expires, every name that is moved out of that directory counts as unprotected too.

use std::time::Duration;

use super::{FillToken, Invalidation, MetadataCache};
use okapifs_protocol::types::{Ino, LeaseStamp};
use okapifs_protocol::wire::mutations::{Rename, RenameMode};

/// When the last of a directory's entries expires in the kernel.
#[derive(Clone, Copy)]
struct Expiry {
    all: Duration,
    unprotected: Duration,
}

impl MetadataCache {
    /// Records the entries that the kernel moves, and returns those that are unprotected.
    pub(super) fn kernel_renamed(
        &mut self,
        token: &FillToken,
        rename: &Rename,
        now: Duration,
    ) -> Vec<Invalidation> {
        let Rename { parent, name, new_parent, new_name, mode } = rename;
        let forth = (*new_parent, new_name, self.expiry(*parent));
        let back = (*parent, name, self.expiry(*new_parent));
        let moves = std::iter::once(forth).chain((*mode == RenameMode::Exchange).then_some(back));
        moves
            .filter_map(|(dir, name, from)| self.kernel_moved(token, (dir, name), from, now))
            .collect()
    }

    /// Returns true if the kernel may have an unprotected entry in this directory.
    pub(super) fn has_unprotected_name(&self, dir: Ino, now: Duration) -> bool {
        now < self.expiry(dir).unprotected
    }

    /// A rename holds the directory's lock, so it can also move a name that a recall or a failover
    /// is about to invalidate.
    fn expiry(&self, dir: Ino) -> Expiry {
        let leased = self.inodes.get(&dir).map(|inode| inode.names_until);
        let protected = leased.max(self.being_returned.get(&dir).copied()).unwrap_or_default();
        let unprotected = self.unprotected.get(&dir).copied().unwrap_or_default();
        Expiry { all: protected.max(self.cleared_names_until).max(unprotected), unprotected }
    }

    fn kernel_moved(
        &mut self,
        token: &FillToken,
        (dir, name): (Ino, &[u8]),
        from: Expiry,
        now: Duration,
    ) -> Option<Invalidation> {
        if now < from.all {
            self.with(dir, |inode| inode.entry_moved_in(name, from.all));
        }
        let names_until =
            if self.is_leased_since(token, dir) { from.unprotected } else { from.all };
        if names_until <= now {
            return None;
        }
        self.unprotected.retain(|_, until| now < *until);
        let until = self.unprotected.entry(dir).or_default();
        *until = names_until.max(*until);
        let (heard, names) = (LeaseStamp::default(), vec![name.to_vec()]);
        Some(Invalidation { ino: dir, heard, attr_until: Duration::ZERO, names, names_until })
    }
}

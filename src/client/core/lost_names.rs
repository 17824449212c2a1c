//! Names that programs were told they had made, and that were lost with a session.
//!
//! Such a name may be another host's by now: its lock, say. A program that syncs the directory to be sure must hear of that, and
//! one that removes what it takes for its own must not hit the other. Each fails once, as fsync of a file does.

use std::collections::HashSet;

use super::metadata_cache::footprint::names_of;
use crate::types::Ino;
use crate::wire::mutations::{Create, Op};

#[derive(Debug, Default)]
pub(crate) struct LostNames {
    names: HashSet<(Ino, Vec<u8>)>,
    /// Directories that were lost, or have lost a name, and were not synced since.
    directories: HashSet<Ino>,
}

impl LostNames {
    pub(crate) fn note(&mut self, create: &Create) {
        self.names.insert((create.parent, create.name.clone()));
        self.directories.insert(create.parent);
        self.directories.extend(create.holds_directory().then_some(create.ino));
    }

    /// Whether a change would take such a name away. Who makes it anew knows that it was gone.
    pub(crate) fn refuses(&mut self, op: &Op) -> bool {
        if self.names.is_empty() {
            return false;
        }
        let mut is_lost = false;
        for (dir, name) in names_of(op) {
            is_lost |= self.names.remove(&(dir, name.to_vec()));
        }
        is_lost && matches!(op, Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename(_))
    }

    /// Whether fsync of that directory fails.
    pub(crate) fn take_of(&mut self, dir: Ino) -> bool {
        self.directories.remove(&dir)
    }
}

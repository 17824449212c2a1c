//! Changes of names that programs were told of, and that were lost with a session.
//!
//! Such a name may be another host's by now: its lock, say. A program that syncs the directory to be sure must hear of that, and
//! one that removes what it takes for its own must not hit the other. Each fails once, as fsync of a file does.

use std::collections::HashSet;

use super::metadata_cache::footprint::names_of;
use crate::types::Ino;
use crate::wire::mutations::Op;
use crate::wire::steps::Step;

#[derive(Debug, Default)]
pub(crate) struct LostNames {
    names: HashSet<(Ino, Vec<u8>)>,
    /// Directories that were lost, or have lost a change, and were not synced since.
    directories: HashSet<Ino>,
}

impl LostNames {
    pub(crate) fn note(&mut self, step: &Step) {
        let Some(parent) = step.parent() else { return };
        self.names.extend(step.new_name().map(|name| (parent, name.to_vec())));
        self.directories.insert(parent);
        self.directories.extend(step.made().filter(|new| new.holds_directory()).map(|new| new.ino));
    }

    pub(crate) fn contains(&self, dir: Ino, name: &[u8]) -> bool {
        !self.names.is_empty() && self.names.contains(&(dir, name.to_vec()))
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

//! The model of a directory that only one mount changes, as a list of the states that it has had.
//!
//! A crash or a replay may lose the last changes to names and attributes, but never leaves a gap
//! (`docs/reference/coherence.md`). So the directory must always be in one of those states.

use std::collections::BTreeMap;

use okapifs_protocol::types::FileKind;
use okapifs_protocol::wire::mutations::RenameMode;

/// Stands for a name, or for the value of an extended attribute. An inode is known by the number of
/// its first name.
pub(crate) type Number = u64;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Write(Number),
    /// Writes a file without a name, and then links it.
    Publish(Number),
    Symlink(Number),
    Link {
        from: Number,
        to: Number,
    },
    Rename {
        from: Number,
        to: Number,
        mode: RenameMode,
    },
    Remove(Number),
    /// Sets the directory's own mode.
    Chmod(u16),
    /// Sets or removes the directory's extended attribute.
    Label(Option<Number>),
}

pub(crate) type Entries = BTreeMap<Number, (FileKind, Number)>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Directory {
    pub(crate) entries: Entries,
    pub(crate) mode: u16,
    pub(crate) label: Option<Number>,
}

impl Directory {
    pub(crate) const NEW: Self = Self { entries: Entries::new(), mode: 0o777, label: None };

    pub(crate) fn after(mut self, change: Change) -> Self {
        let entries = &mut self.entries;
        match change {
            Change::Write(name) | Change::Publish(name) => {
                entries.insert(name, (FileKind::Regular, name));
            }
            Change::Symlink(name) => _ = entries.insert(name, (FileKind::Symlink, name)),
            Change::Link { from, to } => _ = entries.insert(to, entries[&from]),
            Change::Rename { from, to, mode } => match entries.insert(to, entries[&from]) {
                // A rename between two names of one inode changes nothing.
                Some(other) if mode == RenameMode::Exchange || other == entries[&from] => {
                    entries.insert(from, other);
                }
                _ => _ = entries.remove(&from),
            },
            Change::Remove(name) => _ = entries.remove(&name),
            Change::Chmod(mode) => self.mode = mode,
            Change::Label(label) => self.label = label,
        }
        self
    }

    pub(crate) fn has_file(&self, file: Number) -> bool {
        self.entries.values().any(|entry| *entry == (FileKind::Regular, file))
    }
}

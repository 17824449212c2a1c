//! Inodes that this mount took the last name of while the kernel still knows them.
//!
//! A program can have a directory or a FIFO open, or be in a directory, that another removes: on a local filesystem
//! it is there until they let go, with no links and, a directory, without entries. Regular files that are open stay
//! at the monitors for this. Of everything else nothing is left but attributes, so those are kept here, from the
//! removal until the kernel forgets the inode, which it does at once when nobody holds it. What another host removes it wants
//! the lease of before: then it is remembered, too, in case that it goes.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::types::{Attr, Ino, Timestamp};
use crate::wire::mutations::AttrChanges;

#[derive(Debug, Default)]
pub(super) struct Removed {
    inodes: Mutex<HashMap<Ino, Attr>>,
}

impl Removed {
    /// The last name of this inode is gone, or may be soon.
    pub(super) fn remember(&self, attr: Attr) {
        self.inodes.lock().insert(attr.ino, Attr { nlink: 0, ..attr });
    }

    /// The kernel does not know it any more. Whether it was among these.
    pub(super) fn forget(&self, ino: Ino) -> bool {
        self.inodes.lock().remove(&ino).is_some()
    }

    pub(super) fn find(&self, ino: Ino) -> Option<Attr> {
        self.inodes.lock().get(&ino).cloned()
    }

    pub(super) fn change(&self, ino: Ino, changes: &AttrChanges, now: Timestamp) -> Option<Attr> {
        let mut inodes = self.inodes.lock();
        let attr = inodes.get_mut(&ino)?;
        changes.apply_to(attr);
        attr.ctime = now;
        Some(attr.clone())
    }
}

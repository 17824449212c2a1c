//! The attributes of removed inodes that the kernel still refers to.
//!
//! A program can have a directory or a FIFO open, or use a directory as its working directory,
//! while another program removes it. On a local filesystem the inode remains until it is released,
//! with no links and, for a directory, no entries. The monitors keep open regular files for this
//! purpose. Any other inode needs only its attributes, so they are kept here from the removal until
//! the kernel forgets the inode. The kernel does that at once if the inode is not in use.
//!
//! Before another host removes an inode, the monitors recall its lease. The attributes are then
//! remembered too, in case the inode is removed.

use crate::journal::{Journal, JournaledMap, tables};
use crate::mutex::Mutex;
use okapifs_protocol::types::{Attr, Ino, Timestamp};
use okapifs_protocol::wire::mutations::AttrChanges;

tables!(Removed: Ino => Attr);

pub(crate) struct Removed {
    pub(super) inodes: Mutex<JournaledMap<Attr>>,
}

impl Removed {
    pub(super) fn new(journal: &Journal) -> Self {
        Self { inodes: Mutex::new(JournaledMap::new(journal)) }
    }

    /// Remembers an inode whose last name was removed, or may be soon.
    pub(crate) fn remember(&self, attr: Attr) {
        self.inodes.lock().insert(attr.ino, Attr { nlink: 0, ..attr });
    }

    /// Drops an inode that the kernel has forgotten. Returns true if it was remembered.
    pub(super) fn forget(&self, ino: Ino) -> bool {
        self.inodes.lock().remove(ino).is_some()
    }

    pub(super) fn inherit(&self) {
        self.inodes.lock().inherit();
    }

    pub(super) fn find(&self, ino: Ino) -> Option<Attr> {
        self.inodes.lock().get(&ino).cloned()
    }

    pub(super) fn change(&self, ino: Ino, changes: &AttrChanges, now: Timestamp) -> Option<Attr> {
        self.inodes.lock().change(ino, |attr| {
            changes.apply_to(attr);
            attr.ctime = now;
            attr.clone()
        })
    }
}

//! What [`steps`](crate::client::core::steps) do to the cache: the same that the monitors will do to their records.
//!
//! What a step makes is cached before there is a lease of it. That comes when the step is saved, which is before anybody else can
//! learn of the inode.

use std::time::Duration;

use super::MetadataCache;
use crate::types::{Attr, FileKind, LeaseStamp, Timestamp};
use crate::wire::mutations::{Create, HeldAttrs, Op, Step};

impl MetadataCache {
    /// Makes an inode, if enough is known to say that the monitors will, and how it will be.
    pub fn make(&mut self, create: &Create, time: Timestamp, now: Duration) -> Option<Attr> {
        let is_free = self.used(create.parent)?.name(&create.name) == Some(None);
        let mut parent = self.attr(create.parent)?.clone();
        // One of them may be a default ACL.
        if !is_free || parent.xattrs > 0 || create.check(false).is_err() {
            return None;
        }
        // Programs see by its time that a directory has changed, even if our clock is behind that of the monitors.
        let time = time.max(parent.ctime.next());
        let mut attr = create.attr(&parent, time);
        if create.kind != FileKind::Symlink {
            attr.mode &= !create.umask;
        }
        parent.size += 1;
        parent.nlink += u32::from(create.kind == FileKind::Directory);
        (parent.mtime, parent.ctime) = (time, time);
        self.changed_here(create.parent, |inode| {
            inode.entry_changed(&create.name, now);
            inode.learn_name(&create.name, Some(create.ino));
            inode.learn_attr(&parent);
        });
        self.entry(create.ino).is_common = false;
        self.changed_here(create.ino, |inode| {
            inode.learn_attr(&attr);
            if create.kind == FileKind::Symlink {
                inode.learn_target(&create.target);
            }
        });
        Some(attr)
    }

    /// Sets attributes of an inode.
    pub fn set(&mut self, set: &HeldAttrs) {
        self.changed_here(set.ino, |inode| {
            inode.attr.iter_mut().for_each(|attr| set.apply_to(attr));
        });
    }

    /// If that change is steps, the leases of what they made have come.
    pub(super) fn steps_saved(&mut self, op: &Op, stamp: LeaseStamp) {
        let Op::Steps(steps) = op else { return };
        for create in steps.iter().filter_map(Step::made) {
            self.with(create.ino, |inode| inode.heard = stamp);
        }
    }
}

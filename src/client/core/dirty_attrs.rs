//! Mode, owner and times that programs have set, and that the monitors get with the file's first commit.
//!
//! tar, `cp -a` and rsync set all three of each file that they have written, and each would wait for the monitors' disks. Nobody else
//! can look at a file whose exclusive grant is held, so its holder answers at once. That is kept to files of which something is
//! written and nothing committed:
//!
//! * a commit is certain to follow, so fsync, recalls and snapshots need nothing of their own;
//! * they go before it in the same request, so no crash leaves a secret without its `chmod`.
//!
//! Whatever else changes attributes, or could take the written data away, sends them first (`fs::held`).

use crate::types::{Attr, Timestamp};
use crate::wire::mutations::{AttrChanges, HeldAttrs};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DirtyAttrs {
    pub(crate) set: HeldAttrs,
    /// What the monitors have instead.
    over: AttrChanges,
}

impl DirtyAttrs {
    pub(crate) fn over(base: &Attr) -> Self {
        let set = HeldAttrs { ino: base.ino, changes: AttrChanges::default(), ctime: base.ctime };
        let over = AttrChanges {
            mode: Some(base.mode),
            uid: Some(base.uid),
            gid: Some(base.gid),
            atime: Some(base.atime),
            mtime: Some(base.mtime),
        };
        Self { set, over }
    }

    pub(crate) fn change(&mut self, newer: AttrChanges, now: Timestamp) {
        let older = self.set.changes;
        self.set.ctime = self.set.ctime.max(now);
        self.set.changes = AttrChanges {
            mode: newer.mode.or(older.mode),
            uid: newer.uid.or(older.uid),
            gid: newer.gid.or(older.gid),
            atime: newer.atime.or(older.atime),
            mtime: newer.mtime.or(older.mtime),
        };
    }

    /// The session was lost, and the file is held again. What others have set meanwhile came later, and stays.
    pub(crate) fn replayed_over(&self, base: &Attr) -> Self {
        let mut again = Self::over(base);
        let (ours, was, is) = (self.set.changes, self.over, again.over);
        let left = AttrChanges {
            mode: ours.mode.filter(|_| was.mode == is.mode),
            uid: ours.uid.filter(|_| was.uid == is.uid),
            gid: ours.gid.filter(|_| was.gid == is.gid),
            atime: ours.atime.filter(|_| was.atime == is.atime),
            mtime: ours.mtime.filter(|_| was.mtime == is.mtime),
        };
        again.change(left, self.set.ctime);
        again
    }
}

//! Mode, owner and times that programs have set, and that the monitors get with the file's first commit.
//!
//! tar, `cp -a` and rsync set all three of each file that they have written, and each would wait for the monitors' disks. Nobody else
//! can look at a file whose exclusive grant is held, so its holder answers at once. That is kept to files of which something is
//! written and nothing committed:
//!
//! * a commit follows within a second, and whoever waits for that waits for them;
//! * they go directly before it, so no crash leaves a secret without its `chmod`.
//!
//! Whatever else changes attributes, or could take the written data away, sends them first (`fs::held`). If the data is
//! lost, they go with the next fsync or with the release of the grant.

use crate::types::{Attr, FileKind};
use crate::wire::mutations::{AttrChanges, HeldAttrs};

/// setuid, setgid and sticky. They never wait: they mean something else when a replay finds another owner.
pub(crate) const SPECIAL_BITS: u16 = 0o7000;

/// `newer`, and of `older` what it leaves.
pub(crate) fn merged(older: Option<&HeldAttrs>, newer: HeldAttrs) -> HeldAttrs {
    let Some(older) = older else { return newer };
    let changes = AttrChanges {
        mode: newer.changes.mode.or(older.changes.mode),
        uid: newer.changes.uid.or(older.changes.uid),
        gid: newer.changes.gid.or(older.changes.gid),
        atime: newer.changes.atime.or(older.changes.atime),
        mtime: newer.changes.mtime.or(older.changes.mtime),
    };
    HeldAttrs { changes, ctime: newer.ctime.max(older.ctime), ..newer }
}

/// What was set when the session was lost.
#[derive(Clone, Debug)]
pub(crate) struct LostAttrs {
    pub(crate) set: HeldAttrs,
    /// What the monitors had then.
    pub(crate) base: Attr,
}

impl LostAttrs {
    /// What is left to set when the file is held again. What others have set meanwhile came later, and stays.
    pub(crate) fn replayed_over(&self, is: &Attr) -> HeldAttrs {
        let (ours, was) = (self.set.changes, &self.base);
        // Who has touched it may have set the mode that it had, so ours opens nothing.
        let open = if is.ctime == was.ctime { !0 } else { is.mode };
        let is_plain = is.mode & SPECIAL_BITS == 0;
        let changes = AttrChanges {
            mode: ours.mode.filter(|_| was.mode == is.mode).map(|mode| mode & open),
            uid: ours.uid.filter(|_| was.uid == is.uid && is_plain),
            gid: ours.gid.filter(|_| was.gid == is.gid && is_plain),
            atime: ours.atime.filter(|_| was.atime == is.atime),
            mtime: ours.mtime.filter(|_| was.mtime == is.mtime),
        };
        HeldAttrs { changes, ..self.set }
    }

    /// Whether the inode has every attribute that was set here once the replay is done. Times that
    /// ordinary use changes do not count: the atime, and the mtime of a directory.
    pub(crate) fn survive_over(&self, is: &Attr) -> bool {
        let (mut wanted, mut replayed) = (is.clone(), is.clone());
        self.set.changes.apply_to(&mut wanted);
        self.replayed_over(is).changes.apply_to(&mut replayed);
        (wanted.mode, wanted.uid, wanted.gid) == (replayed.mode, replayed.uid, replayed.gid)
            && (wanted.mtime == replayed.mtime || is.kind == FileKind::Directory)
    }
}

//! Dirty attributes: changes to mode, owner and times that are sent with a file's first commit.
//!
//! tar, `cp -a` and rsync set all three on every file that they write, and each call would
//! otherwise wait for the monitors' disks. No other client can see a file while this mount holds
//! its exclusive grant, so the mount replies immediately. It does this only for files that have
//! written data but no committed data, because for those files:
//!
//! * a commit follows within a second, and waiting for the commit also waits for the attributes;
//! * the attributes are sent directly before the commit, so a crash never leaves a secret without
//!   its `chmod`.
//!
//! rsync also gives each new file the mode that it already has, before it writes. That changes only
//! the ctime, so it is treated in the same way although no commit may follow.
//!
//! Any other operation that changes attributes, or could discard the written data, sends the dirty
//! attributes first (`fs::dirty_attrs`). If the data is lost, they are sent with the next fsync or when
//! the grant is released.

use bincode::{Decode, Encode};

use crate::types::{Attr, FileKind};
use crate::wire::mutations::{AttrChanges, HeldAttrs};

/// The setuid, setgid and sticky bits. They are never deferred, because their meaning changes if a
/// replay finds a different owner.
pub(crate) const SPECIAL_BITS: u16 = 0o7000;

/// Merges two sets of changes. Where both set an attribute, `newer` wins.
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

/// Attribute changes that were unsaved when the session was lost.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct LostAttrs {
    pub(crate) set: HeldAttrs,
    /// The attributes that the monitors had at that time.
    pub(crate) base: Attr,
}

impl LostAttrs {
    /// Returns the changes that still apply once the file is held again. Attributes that other
    /// clients have set in the meantime are newer, and are kept.
    pub(crate) fn replayed_over(&self, is: &Attr) -> HeldAttrs {
        let (ours, was) = (self.set.changes, &self.base);
        // If the ctime has changed, another client may have set the mode or the owner to its
        // existing value, so the replay must not give anyone more access.
        let is_untouched = is.ctime == was.ctime;
        let open = if is_untouched { !0 } else { is.mode };
        let may_give_away = is_untouched && is.mode & SPECIAL_BITS == 0;
        let changes = AttrChanges {
            mode: ours.mode.filter(|_| was.mode == is.mode).map(|mode| mode & open),
            uid: ours.uid.filter(|_| was.uid == is.uid && may_give_away),
            gid: ours.gid.filter(|_| was.gid == is.gid && may_give_away),
            atime: ours.atime.filter(|_| was.atime == is.atime),
            mtime: ours.mtime.filter(|_| was.mtime == is.mtime),
        };
        HeldAttrs { changes, ..self.set }
    }

    /// Returns true if the inode will have every attribute that this mount set once the replay is
    /// done. Ignores times that change in ordinary use: the atime, and the mtime of a directory.
    pub(crate) fn survive_over(&self, is: &Attr) -> bool {
        let (mut wanted, mut replayed) = (is.clone(), is.clone());
        self.set.changes.apply_to(&mut wanted);
        self.replayed_over(is).changes.apply_to(&mut replayed);
        (wanted.mode, wanted.uid, wanted.gid) == (replayed.mode, replayed.uid, replayed.gid)
            && (wanted.mtime == replayed.mtime || is.kind == FileKind::Directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::core::metadata_cache::tests::attr;
    use crate::types::Ino;

    #[test]
    fn a_replay_gives_no_setuid_file_away_even_if_the_ctime_is_unchanged() {
        let base = attr(Ino(7), 1);
        let changes = AttrChanges { uid: Some(8), gid: Some(8), ..AttrChanges::default() };
        let lost = LostAttrs { set: HeldAttrs { ino: base.ino, changes, ctime: base.ctime }, base };
        for (mode, owner) in [(0o755, Some(8)), (0o4755, None), (0o2755, None)] {
            let replayed = lost.replayed_over(&Attr { mode, ..lost.base.clone() }).changes;
            assert_eq!((replayed.uid, replayed.gid), (owner, owner));
        }
    }
}

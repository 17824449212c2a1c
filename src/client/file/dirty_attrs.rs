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
//! Before they write, rsync gives each new file the mode that it already has, and SQLite does the
//! same with its journal's owner. That changes only the ctime, so it is treated in the same way
//! although no commit may follow.
//!
//! Any other operation that changes attributes, or could discard the written data, sends the dirty
//! attributes first (`fs::dirty_attrs`). If the data is lost, they are sent with the next fsync or
//! when the grant is released.

use okapifs_protocol::wire::mutations::{AttrChanges, HeldAttrs};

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata_cache::tests::attr;
    use okapifs_protocol::types::{Attr, Ino};
    use okapifs_protocol::wire::lost_attrs::LostAttrs;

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

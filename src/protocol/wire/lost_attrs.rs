//! Attribute changes that a mount replays, and how they merge with other clients' later changes.

use bincode::{Decode, Encode};

use super::mutations::{AttrChanges, HeldAttrs};
use crate::types::{Attr, FileKind};

/// The setuid, setgid and sticky bits. They are never deferred, because their meaning changes if a
/// replay finds a different owner.
pub const SPECIAL_BITS: u16 = 0o7000;

/// Attribute changes that were unsaved when the session was lost.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LostAttrs {
    pub set: HeldAttrs,
    /// The attributes that the monitors had at that time.
    pub base: Attr,
}

impl LostAttrs {
    /// Returns the changes that still apply once the file is held again. Attributes that other
    /// clients have set in the meantime are newer, and are kept.
    pub fn replayed_over(&self, is: &Attr) -> HeldAttrs {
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

    /// Returns true if the inode will have every attribute that was set once the replay is done.
    pub fn survive_over(&self, is: &Attr) -> bool {
        let mut replayed = is.clone();
        self.replayed_over(is).changes.apply_to(&mut replayed);
        self.are_in(&replayed)
    }

    /// Returns true if the inode has every attribute that was set. Ignores times that change in
    /// ordinary use: the atime, and the mtime of a directory.
    pub fn are_in(&self, is: &Attr) -> bool {
        let mut wanted = is.clone();
        self.set.changes.apply_to(&mut wanted);
        (wanted.mode, wanted.uid, wanted.gid) == (is.mode, is.uid, is.gid)
            && (wanted.mtime == is.mtime || is.kind == FileKind::Directory)
    }
}

//! Changes of attributes that the holder of a file answers itself: [`dirty_attrs`](crate::client::core::dirty_attrs) says why
//! and when.

use super::Fs;
use crate::client::core::dirty_attrs::{SPECIAL_BITS, merged};
use crate::client::file::{File, FileState};
use crate::types::{Attr, Errno, Ino};
use crate::wire::mutations::{AttrChanges, HeldAttrs, Op};

impl Fs {
    /// Makes the change here, if it can go with the file's first commit; the file as it is then.
    pub(super) fn set_held(&self, ino: Ino, changes: AttrChanges) -> Option<Attr> {
        let file = self.files.find(ino).filter(|_| self.session.may_hold_attrs())?;
        let mut state = file.state.lock();
        let base = state.base.as_ref()?;
        let is_due = state.may_use() && base.size == 0 && !state.is_clean() && is_quiet(&state);
        // An ACL follows the mode, and others read it without asking the holder.
        let is_plain =
            base.xattrs == 0 && (base.mode | changes.mode.unwrap_or(0)) & SPECIAL_BITS == 0;
        // A read that the monitors hear of later would come over it.
        let is_latest = changes.atime.is_none() || state.accessed.is_none();
        if !(is_due && is_plain && is_latest) {
            return None;
        }
        let newer = HeldAttrs { ino, changes, ctime: self.session.now() };
        let dirty = &mut state.grant.holding_mut()?.attrs;
        *dirty = Some(Box::new(merged(dirty.as_deref(), newer)));
        if changes.mtime.is_some() {
            state.forget_write_times();
        }
        state.overlay()
    }

    /// Returns when the monitors have what was [set here](Self::set_held), and no copy of it is on its way that could overtake
    /// what the caller does next.
    pub(super) async fn save_held(&self, file: &File) -> Result<(), Errno> {
        if !file.state.lock().grant.has_dirty_attrs() {
            return Ok(());
        }
        loop {
            let session = self.session.id();
            self.session.wait_for_lease().await;
            let next = file.when(|state| {
                (state.grant.is_settled() && is_quiet(state)).then(|| state.dirty_attrs())
            });
            let Some(set) = next.await else { return Ok(()) };
            let _changing = file.change();
            let saved = self.session.mutate(Op::SetHeld(vec![set])).await;
            // Else they are replayed with the content.
            if self.session.id() == session {
                saved?;
                file.state.lock().attrs_saved(&set);
            }
        }
    }
}

/// Whether no command about the file is under way.
fn is_quiet(state: &FileState) -> bool {
    state.changing == 0 && !state.is_committing()
}

//! Changes that the holder of a file or of a directory answers itself. [`dirty_attrs`](crate::client::core::dirty_attrs) and
//! [`steps`](crate::client::core::steps) say why and when.

use super::Fs;
use crate::client::core::dirty_attrs::{SPECIAL_BITS, merged};
use crate::client::core::grant::Grant;
use crate::client::file::{File, FileState};
use crate::types::{Attr, Errno, FileKind, Ino, SessionId};
use crate::wire::mutations::{AttrChanges, Create, HeldAttrs, Op, Step};

impl Fs {
    /// Makes an inode here, if its directory is held. `session` has leased its number.
    pub(super) fn make_held(&self, create: &Create, session: SessionId) -> Option<Attr> {
        let (list, now) = (self.session.steps(), self.session.monotonic());
        let is_held = create.open || create.kind != FileKind::Directory;
        if !is_held || !self.session.may_write_back() || self.session.id() != session {
            return None;
        }
        let mut steps =
            Some(list.lock()).filter(|steps| steps.may_change(create.parent, session, now))?;
        let attr = self.session.leases().cache.lock().make(create, self.session.now(), now)?;
        steps.push(Step::Make { create: create.clone(), time: attr.crtime }, None, session, now);
        list.grown(&steps);
        self.session.leases().forget_space();
        Some(attr)
    }

    /// Makes the change here, if the monitors can be told later; the inode as it is then.
    pub(super) fn set_held(&self, ino: Ino, changes: AttrChanges) -> Option<Attr> {
        if !self.session.may_write_back() {
            return None;
        }
        let Some(file) = self.files.find(ino) else {
            return self.set_by_step(ino, changes).map(|(_, attr)| attr);
        };
        if !is_at_rest(&file.state.lock()) {
            return self.set_with_commit(&file, changes);
        }
        // (The kernel lets nobody write to a file while its attributes are set.)
        let (set, attr) = self.set_by_step(ino, changes)?;
        file.state.lock().base.iter_mut().for_each(|base| set.apply_to(base));
        Some(attr)
    }

    fn set_by_step(&self, ino: Ino, changes: AttrChanges) -> Option<(HeldAttrs, Attr)> {
        let (list, session, now) =
            (self.session.steps(), self.session.id(), self.session.monotonic());
        let mut steps = Some(list.lock()).filter(|steps| steps.may_change(ino, session, now))?;
        let mut cache = self.session.leases().cache.lock();
        let before = cache.attr(ino).filter(|attr| is_plain(attr, changes))?.clone();
        let set = HeldAttrs { ino, changes, ctime: self.session.now().max(before.ctime.next()) };
        cache.set(&set);
        steps.push(Step::Set(set), Some(before), session, now);
        list.grown(&steps);
        Some((set, cache.attr(ino)?.clone()))
    }

    fn set_with_commit(&self, file: &File, changes: AttrChanges) -> Option<Attr> {
        let mut state = file.state.lock();
        let base = state.base.as_ref()?;
        let is_due = state.may_use() && base.size == 0 && !state.is_clean() && is_quiet(&state);
        // A read that the monitors hear of later would come over it.
        let is_latest = changes.atime.is_none() || state.accessed.is_none();
        if !(is_due && is_plain(base, changes) && is_latest) {
            return None;
        }
        let newer = HeldAttrs { ino: file.ino, changes, ctime: self.session.now() };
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

/// An ACL follows the mode, and others read it without asking the holder.
fn is_plain(attr: &Attr, changes: AttrChanges) -> bool {
    attr.xattrs == 0 && (attr.mode | changes.mode.unwrap_or(0)) & SPECIAL_BITS == 0
}

/// Whether nothing is known of the file that the cache does not know, too.
fn is_at_rest(state: &FileState) -> bool {
    (state.may_use() || matches!(state.grant, Grant::None))
        && state.users == 0
        && state.is_clean()
        && is_quiet(state)
        && !state.grant.has_dirty_attrs()
        && state.mtime().or(state.accessed).is_none()
}

/// Whether no command about the file is under way.
fn is_quiet(state: &FileState) -> bool {
    state.changing == 0 && !state.is_committing()
}

//! Attribute changes that this mount applies locally, under a file's grant or a directory's
//! delegation.
//!
//! [`dirty_attrs`](crate::file::dirty_attrs) and
//! [`deferred_ops`](crate::deferred_ops) explain why and when.

use super::Fs;
use crate::file::dirty_attrs::merged;
use crate::file::grant::Grant;
use crate::file::{File, FileState};
use crate::journal::requests;
use crate::session::change_error::ChangeError;
use okapifs_protocol::types::limits::CAPABILITY;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};
use okapifs_protocol::wire::lost_attrs::SPECIAL_BITS;
use okapifs_protocol::wire::mutations::{AttrChanges, HeldAttrs, Op};
use okapifs_protocol::wire::queries::Query;
use okapifs_runtime::sometimes;

/// Changes of attributes in the form in which this mount may apply them itself.
#[derive(Clone, Copy)]
pub(crate) struct LocalChanges {
    pub(crate) changes: AttrChanges,
    /// A new owner or group takes a file's capabilities away, which only the monitors can do.
    may_take_capabilities: bool,
}

impl LocalChanges {
    /// Returns true if the changes need nothing but the inode's attributes and its ACL to change,
    /// and involve no special mode bits.
    pub(crate) fn suit(&self, attr: &Attr) -> bool {
        let keeps_xattrs = attr.kind == FileKind::Directory || !self.may_take_capabilities;
        (attr.xattrs == 0 || keeps_xattrs)
            && (attr.mode | self.changes.mode.unwrap_or(0)) & SPECIAL_BITS == 0
    }
}

impl Fs {
    /// Returns `None` if the running request must send these changes to the monitors.
    pub(crate) fn local_changes(&self, ino: Ino, changes: AttrChanges) -> Option<LocalChanges> {
        if !self.may_defer() || requests::is_resent() {
            return None;
        }
        let capability =
            || self.session.cached(&Query::GetXattr { ino, name: CAPABILITY.to_vec() });
        Some(LocalChanges {
            changes: self.session.id_map().as_shown(changes)?,
            may_take_capabilities: changes.uid.or(changes.gid).is_some()
                && !matches!(capability(), Some(Err(Errno::NoAttribute))),
        })
    }

    /// Sets attributes locally if the monitors can be told later, and returns the updated
    /// attributes.
    pub(super) fn set_locally(&self, ino: Ino, changes: AttrChanges) -> Option<Attr> {
        let changes = self.local_changes(ino, changes)?;
        let Some(file) = self.files.find(ino) else {
            return self.set_deferred(ino, changes).map(|(_, attr)| attr);
        };
        // The kernel blocks writes to a file while its attributes are being set.
        let is_at_rest = is_at_rest(&file.state());
        if is_at_rest && let Some((set, attr)) = self.set_deferred(ino, changes) {
            file.change().base.iter_mut().for_each(|base| set.apply_to(base));
            return Some(attr);
        }
        self.set_with_commit(&file, changes)
    }

    fn set_with_commit(&self, file: &File, local: LocalChanges) -> Option<Attr> {
        let changes = local.changes;
        // Two owners in the cluster can look the same through a mapping.
        let is_exact = changes.uid.or(changes.gid).is_none()
            || self.session.id_map().policy().id_map.is_empty();
        let mut state = file.change();
        let term = self.session.grant_term()?;
        let base = &state.base_as_set()?;
        let mut after = base.clone();
        changes.apply_to(&mut after);
        let only_ctime = is_exact && after == *base && changes.atime.or(changes.mtime).is_none();
        let changes = if only_ctime { AttrChanges::default() } else { changes };
        let may_wait = only_ctime || !state.is_clean();
        let is_due = state.may_use() && base.size == 0 && may_wait;
        // A pending access time would later overwrite the one that is set here.
        let is_latest = changes.atime.is_none() || state.accessed.is_none();
        if !(is_due && local.suit(base) && is_latest) {
            return None;
        }
        if !is_quiet(&state) {
            sometimes!("attributes are set while a command is in flight");
            return None;
        }
        let newer =
            HeldAttrs { ino: file.ino, changes, ctime: state.next_change(self.session.now()) };
        let dirty = &mut state.grant.holding_mut()?.attrs;
        *dirty = Some(Box::new(merged(dirty.as_deref(), newer)));
        if changes.mtime.is_some() {
            state.forget_write_times();
        }
        state.last_write = self.session.monotonic();
        self.session.journal.set_attrs(file.ino, &state);
        state.overlay(&term)
    }

    /// Waits until the monitors have the attributes that were [set locally](Self::set_locally), and
    /// no copy of them is in flight that could overtake the caller's next change.
    pub(super) async fn save_dirty_attrs(&self, file: &File) -> Result<(), Errno> {
        if !file.state().grant.has_dirty_attrs() {
            return Ok(());
        }
        loop {
            self.session.wait_for_grant_term().await;
            let next = file.when(|state| {
                let is_ready = state.grant.is_settled() && is_quiet(state);
                is_ready.then(|| (state.session, state.dirty_attrs()))
            });
            let (session, Some(set)) = next.await else { return Ok(()) };
            let _changing = file.begin_command();
            let saved = self.session.mutate(session, Op::SetHeld(vec![set])).await;
            // If the session has ended, the attributes are replayed with the content.
            if self.session.id() == session {
                saved.map_err(ChangeError::errno)?;
                let mut state = file.change();
                state.attrs_saved(&set);
                self.session.journal.attrs_saved(file.ino);
            }
        }
    }
}

/// Returns true if the file's state has nothing that the metadata cache lacks.
fn is_at_rest(state: &FileState) -> bool {
    (state.may_use() || matches!(state.grant, Grant::None))
        && state.users == 0
        && state.is_clean()
        && is_quiet(state)
        && !state.grant.has_dirty_attrs()
        && state.mtime().or(state.accessed).is_none()
}

/// Returns true if no command about the file is in flight.
pub(crate) fn is_quiet(state: &FileState) -> bool {
    state.changing == 0 && !state.is_committing()
}

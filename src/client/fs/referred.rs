//! Inodes that the kernel refers to without having them open, while other mounts rename or remove
//! them.

use std::sync::atomic::Ordering;

use super::Fs;
use crate::files::Unlinking;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};
use okapifs_protocol::wire::queries::Query;

impl Fs {
    /// Returns true if a lookup that finds this inode must [pin](Self::pin_for_use) it.
    pub fn needs_pin(&self, attr: &Attr) -> bool {
        // The removal is checked first, because the file has lost its name by the time it ends.
        let is_safe =
            |ino| !self.files.is_unlinking(ino) && self.is_leased(ino) && self.has_name(ino);
        attr.kind == FileKind::Regular && !is_safe(attr.ino)
    }

    /// Announces that this mount removes the file's last name, against which no lease protects it.
    pub fn unlinking(&self, ino: Ino) -> Unlinking<'_> {
        self.files.unlinking(Some(ino))
    }

    /// Returns true if a leased file is known to have a name. The monitors free a nameless file
    /// without recalling its leases.
    fn has_name(&self, ino: Ino) -> bool {
        let cached = self.session.leases.cache.lock().attr(ino).map(|attr| attr.nlink);
        // A change may remove a file's attributes from the cache, but its holder knows them.
        let held = || {
            let file = self.files.find(ino)?;
            let state = file.state();
            state.base.as_ref().filter(|_| state.grant.is_held()).map(|base| base.nlink)
        };
        ino.is_past() || cached.or_else(held).is_some_and(|links| links > 0)
    }

    /// Returns true if another mount cannot remove the file without a recall, which pins it if the
    /// kernel is using it. Leases do not outlast a handover.
    pub fn is_leased(&self, ino: Ino) -> bool {
        let leases = &self.session.leases;
        ino.is_past()
            || !leases.is_leaving.load(Ordering::SeqCst) && leases.cache.lock().contains(ino)
    }

    /// If only its pin protects a file, keeps the pin until the kernel forgets the file. A lease
    /// does not protect a file that has no name left.
    pub(super) fn keep_pin_after_close(&self, ino: Ino) {
        if !self.is_leased(ino) || !self.has_name(ino) || self.was_removed_here(ino) {
            self.session.leases.kernel.get().inspect(|kernel| kernel.closes(ino));
        }
    }

    /// Pins a file until [`Self::forget`]. Returns false if it has been removed meanwhile.
    pub async fn pin_for_use(&self, ino: Ino) -> bool {
        self.refers(ino);
        let file = self.files.get(ino);
        if file.state().pin.is_confirmed() {
            return true;
        }
        let pinned = self.pin(&file).await;
        let pinned = pinned.inspect_err(|errno| log::debug!("inode {ino} is not pinned: {errno}"));
        !matches!(pinned, Err(Errno::Stale | Errno::NotFound))
    }

    /// The closed files that are pinned because the kernel may refer to them.
    pub fn referred(&self) -> Vec<Ino> {
        let files = self.files.all().into_iter().filter(|file| {
            let state = file.state();
            state.is_referred && state.handles == 0
        });
        files.map(|file| file.ino).collect()
    }

    /// Whether a file is among [`Self::referred`], or would be if it were closed.
    pub fn is_referred(&self, ino: Ino) -> bool {
        self.files.find(ino).is_some_and(|file| file.state().is_referred)
    }

    /// Whether this mount removed the last name of a regular file that the kernel still knows.
    pub fn was_removed_here(&self, ino: Ino) -> bool {
        self.removed.find(ino).is_some()
    }

    /// The last attributes of an inode that the kernel still knows, if the inode has been removed.
    pub async fn if_removed(&self, ino: Ino) -> Option<Attr> {
        match self.session.query(Query::Attr { ino }).await {
            Err(Errno::Stale) => self.last_of(ino).await,
            _ => None,
        }
    }

    /// Returns true if another mount has changed a directory a moment ago, or is about to.
    pub fn is_contended(&self, dir: Ino) -> bool {
        self.session.leases.is_contended(dir, self.session.monotonic())
    }

    /// The inode that has this name, if the cache knows it.
    pub fn cached_ino(&self, parent: Ino, name: &[u8]) -> Option<Ino> {
        self.session.leases.named(parent, name, &self.session.shared_term()?)
    }
}

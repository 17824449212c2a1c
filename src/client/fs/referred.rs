//! Inodes that the kernel refers to without having them open, while other mounts rename or remove
//! them.

use std::sync::atomic::Ordering;

use super::Fs;
use crate::client::core::grant::Grant;
use crate::types::{Attr, Errno, FileKind, Ino};
use crate::wire::queries::Query;

/// How many files in a row may be removed between a lookup and its pin before the lookup is
/// answered without a pin.
const PIN_ATTEMPTS: usize = 8;

impl Fs {
    /// [`Self::lookup`] for a kernel that may go on to open or change the file.
    ///
    /// A file that comes with a lease cannot be removed without a recall, which pins it if the
    /// kernel is using it. A file that comes without one is being changed by another mount, so it
    /// is pinned here, until [`Self::forget`].
    pub(crate) async fn lookup_for_use(&self, parent: Ino, name: &[u8]) -> Result<Attr, Errno> {
        for _ in 0..PIN_ATTEMPTS {
            let attr = self.lookup(parent, name).await?;
            if attr.kind != FileKind::Regular || self.is_protected(attr.ino) {
                return Ok(attr);
            }
            self.refers(attr.ino);
            match self.pin(&self.files.get(attr.ino)).await {
                Ok(()) => return Ok(attr),
                Err(Errno::Stale | Errno::NotFound) => self.forget(attr.ino),
                Err(errno) => {
                    log::debug!("inode {} is not pinned: {errno}", attr.ino);
                    return Ok(attr);
                }
            }
        }
        self.lookup(parent, name).await
    }

    /// Whether the monitors will ask this mount before they free the file. Leases and grants do not
    /// outlast a handover.
    fn is_protected(&self, ino: Ino) -> bool {
        let stays = !self.session.leases.is_leaving.load(Ordering::SeqCst);
        stays && self.session.cached_attr(ino).is_some()
            || self.files.find(ino).is_some_and(|file| {
                let state = file.state.lock();
                state.is_used() || stays && !matches!(state.grant, Grant::None)
            })
    }

    /// The closed files that are pinned because the kernel may refer to them.
    pub(crate) fn referred(&self) -> Vec<Ino> {
        let files = self.files.all().into_iter().filter(|file| {
            let state = file.state.lock();
            state.is_referred && state.handles == 0
        });
        files.map(|file| file.ino).collect()
    }

    /// Whether a file is among [`Self::referred`], or would be if it were closed.
    pub(crate) fn is_referred(&self, ino: Ino) -> bool {
        self.files.find(ino).is_some_and(|file| file.state.lock().is_referred)
    }

    /// Whether this mount removed the last name of a regular file that the kernel still knows.
    pub(crate) fn was_removed_here(&self, ino: Ino) -> bool {
        self.removed.find(ino).is_some()
    }

    /// The last attributes of an inode that the kernel still knows, if the inode has been removed.
    pub(crate) async fn if_removed(&self, ino: Ino) -> Option<Attr> {
        match self.session.query(Query::Attr { ino }).await {
            Err(Errno::Stale) => self.last_of(ino).await,
            _ => None,
        }
    }

    /// The inode that has this name, if the cache knows it.
    pub(crate) fn cached_ino(&self, parent: Ino, name: &[u8]) -> Option<Ino> {
        self.session.leases.named(parent, name, &self.session.shared_term()?)
    }
}

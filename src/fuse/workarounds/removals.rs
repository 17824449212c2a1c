//! Finds out whether the kernel still uses a file before the file's last name is removed.
//!
//! A file can be in use without an open handle: it may be bind-mounted into a container, or opened
//! with O_PATH. It must stay readable when its name is removed or replaced. The kernel does not
//! report such use. It reports that it *forgets* an inode as soon as nothing refers to it, but by
//! then the name and the content would be gone. Having the monitors keep every file until it is
//! forgotten would cost two more calls per file. So the kernel is made to drop the name first:
//!
//! ```text
//!   unlink ──▶ ESTALE    the system call restarts and bypasses the name cache
//!   lookup ──▶ ESTALE    the name leaves the cache; an otherwise unused inode is forgotten
//!   lookup ──▶ the file  the name is not cached, so any later use of it needs a lookup
//!   unlink ──▶ if it was not forgotten, the monitors are told to keep it; then the name is removed
//! ```
//!
//! A lookup that finds the file before the removal has ended also makes the monitors keep it.
//!
//! This exchange involves only the kernel and the daemon. Open files do not need it. Neither do
//! files in a delegated directory, because the mount knows whether the kernel has forgotten the
//! file by the time the removal is sent to the monitors.
//!
//! The exchange needs a system call that restarts on this mount. Without one, the monitors keep
//! every file until it is forgotten:
//!
//! * While the mount is being replaced, the call would restart on the successor.
//! * A request that is resent after a crash may have used up the restart.
//! * So may an earlier reply in the same system call ([`retries`](crate::retries)).
//! * While another mount changes the directory, any thread's lookup can drop the name first. The
//!   second ESTALE would then reach the program.
//! * The NFS server and other kernel threads would pass the error on.
//! * So would overlayfs, which acts in the thread of any program. It tries a whiteout whenever it
//!   is mounted, and until then it removes only its own temporary files.
//!
//! Delete this when an unlink request says whether the kernel still uses the file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bincode::{Decode, Encode};
use parking_lot::Mutex;

use crate::inode_table::NameKey;
use crate::mount_state::Shared;
use crate::thread::Thread;
use okapifs_client::fs::Unlinking;
use okapifs_client::journal::{Journal, JournaledMap, requests, tables};
use okapifs_protocol::types::{Errno, Ino};

/// A removal: the calling thread, the directory and the name. A thread makes only one system call
/// at a time.
type Removal = (u32, Ino, Vec<u8>);

/// The removals in progress.
pub(crate) struct Removals {
    overlayfs: Mutex<JournaledMap<ServesOverlayfs>>,
    steps: Mutex<JournaledMap<Step>>,
    gives_way: Arc<AtomicBool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) enum Step {
    /// The kernel was told to restart the system call.
    Begun,
    /// The kernel has dropped the name.
    Dropped,
}

fn key(thread: u32, dir: Ino, name: &[u8]) -> (u64, u64) {
    (thread.into(), NameKey::of(dir, name).0)
}

#[derive(Clone, PartialEq, Debug, Encode, Decode)]
struct ServesOverlayfs;

tables! {
    Removals: (u64, u64) => Step,
    Overlayfs: () => ServesOverlayfs,
}

impl Removals {
    pub(crate) fn new(journal: &Journal) -> Self {
        Self {
            overlayfs: Mutex::new(JournaledMap::new(journal)),
            steps: Mutex::new(JournaledMap::new(journal)),
            gives_way: Arc::default(),
        }
    }

    /// Called on each lookup. Returns the last step of the removal that it belongs to, if any.
    pub(crate) fn looks_up(&self, thread: u32, dir: Ino, name: &[u8]) -> Option<Step> {
        let mut steps = self.steps.lock();
        if steps.is_empty() {
            return None;
        }
        steps.change(key(thread, dir, name), |step| std::mem::replace(step, Step::Dropped))
    }

    /// Returns the flag that the caller sets while the mount is being replaced.
    pub(crate) fn gives_way(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.gives_way)
    }

    pub(crate) fn inherit(&self) {
        self.steps.lock().inherit();
        self.overlayfs.lock().inherit();
    }

    /// Records that overlayfs has an upper directory on this mount.
    pub(crate) fn serves_overlayfs(&self) {
        self.overlayfs.lock().insert((), ServesOverlayfs);
    }

    /// Returns true if ESTALE makes the kernel try this removal again.
    fn restarts(&self, (thread, _, name): &Removal) -> bool {
        let is_temporary =
            name.strip_prefix(b"#").is_some_and(|number| number.iter().all(u8::is_ascii_hexdigit));
        !self.gives_way.load(Ordering::SeqCst)
            && self.overlayfs.lock().is_empty()
            && !requests::is_resent()
            && !is_temporary
            && Thread::of(*thread).is_some()
    }

    /// Ends the tracking of a removal. Returns true if the kernel has dropped the name.
    fn end(&self, (thread, dir, name): &Removal) -> bool {
        self.steps.lock().remove(key(*thread, *dir, name)) == Some(Step::Dropped)
    }

    fn begin(&self, (thread, dir, name): Removal) {
        self.steps.lock().insert(key(thread, dir, &name), Step::Begun);
    }
}

impl Shared {
    /// Removes the name of an inode that is not a directory.
    pub(crate) async fn unlink(self: &Arc<Self>, removal: Removal) -> Result<(), Errno> {
        let (thread, dir, name) = &removal;
        self.unless_pid_file_is_in_use(*thread, (*dir, name), self.remove_name(&removal)).await
    }

    async fn remove_name(&self, removal: &Removal) -> Result<(), Errno> {
        let (_, dir, name) = removal;
        let Some(ino) = self.fs.remove_deferred(*dir, name, false).await else {
            let _unlinking = self.keep_referred(removal.clone()).await?;
            return self.unless_removed(&[*dir], self.fs.unlink(*dir, name).await).await;
        };
        self.removals.end(removal);
        // The calling program may have been killed in the meantime.
        self.release_unless_known(ino);
        Ok(())
    }

    /// Called before a name is removed or replaced. Has the monitors keep the file if the kernel
    /// still uses it. Returns [`Errno::Stale`] to make the kernel restart the system call. The
    /// guard must live until the removal has ended.
    pub(crate) async fn keep_referred(
        &self,
        removal: Removal,
    ) -> Result<Option<Unlinking<'_>>, Errno> {
        let (thread, dir, name) = &removal;
        let is_retry = self.retries.take(*thread);
        let is_dropped = self.removals.end(&removal);
        let Some(ino) = self.fs.loses_last_name(*dir, name).await else { return Ok(None) };
        if !is_dropped {
            if is_retry || self.fs.is_contended(*dir) || !self.removals.restarts(&removal) {
                return self.fs.keep(ino).await.map(|()| None);
            }
            self.removals.begin(removal);
            return Err(Errno::Stale);
        }
        // Each other lookup is either counted below, or finds this guard.
        let unlinking = self.fs.unlinking(ino);
        // One lookup is expected: the one made after the name was dropped.
        if self.known.refers_to(self.nodes.node(ino), 1).await {
            self.fs.keep(ino).await?;
        }
        Ok(Some(unlinking))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_dropped_once_and_only_for_the_caller_that_removes_it() {
        let removals = Removals::new(&Journal::default());
        let removal = || (5, Ino(7), b"a".to_vec());
        let looks_up = |thread, name| removals.looks_up(thread, Ino(7), name);
        assert!(looks_up(5, b"a").is_none() && !removals.end(&removal()));
        removals.begin(removal());
        assert_eq!((looks_up(6, b"a"), looks_up(5, b"b")), (None, None));
        assert_eq!(looks_up(5, b"a"), Some(Step::Begun));
        assert_eq!(looks_up(5, b"a"), Some(Step::Dropped));
        assert!(removals.end(&removal()) && !removals.end(&removal()));
    }
}

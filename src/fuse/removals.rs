//! Removes the last name of a file only after it is known whether the kernel refers to the file otherwise.
//!
//! A single file is mounted into a container, or a program has opened it with O_PATH: no handle is open, and yet it is to stay
//! readable when its name is removed or taken by another file. The kernel says nothing of that. It says when it *forgets* an
//! inode, at once when nothing refers to it any more, but by then the name would be gone, and the content with it. And to
//! have the monitors keep every file until it is forgotten would cost two calls more for each. So the kernel is made to
//! drop the name before:
//!
//! ```text
//!   unlink ──▶ ESTALE    the system call begins anew, and looks nothing up in its cache
//!   lookup ──▶ ESTALE    the name leaves the cache; if nothing else refers to the inode, it is forgotten
//!   lookup ──▶ the file
//!   unlink ──▶ if it was not forgotten, the monitors are told to keep it; then the name is removed
//! ```
//!
//! That is between the kernel and us: nobody else is asked anything. Files that are open need none of it, nor do those in a
//! directory that is held: by the time that the monitors hear of the removal, the kernel has forgotten the file or has not.
//!
//! A mount that gives way to a newer program does not begin with it: the system call would begin anew at its successor, which
//! knows nothing of that. For the moment the monitors keep every file until it is forgotten.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::shared::Shared;
use crate::types::{Errno, Ino};

/// A name that is being removed, and the thread that does it: it makes one system call at a time.
type Removal = (u32, Ino, Vec<u8>);

/// Removals that have begun.
#[derive(Default)]
pub(super) struct Removals {
    steps: Mutex<HashMap<Removal, Step>>,
    gives_way: Arc<AtomicBool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// The kernel was told to begin anew.
    Begun,
    /// It has dropped the name.
    Dropped,
}

impl Removals {
    /// Somebody looks a name up: whether the kernel is to drop it first.
    pub(super) fn drops(&self, thread: u32, dir: Ino, name: &[u8]) -> bool {
        let mut steps = self.steps.lock();
        if steps.is_empty() {
            return false;
        }
        let step = steps.get_mut(&(thread, dir, name.to_vec()));
        step.is_some_and(|step| std::mem::replace(step, Step::Dropped) == Step::Begun)
    }

    /// Whether the mount is giving way: whoever has this says so.
    pub(super) fn gives_way(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.gives_way)
    }

    /// Somebody removes a name: whether the kernel has dropped it.
    fn is_dropped(&self, removal: &Removal) -> bool {
        self.steps.lock().remove(removal) == Some(Step::Dropped)
    }

    fn begin(&self, removal: Removal) {
        self.steps.lock().insert(removal, Step::Begun);
    }
}

impl Shared {
    /// Removes a name of something that is no directory.
    pub(super) async fn unlink(&self, removal: Removal) -> Result<(), Errno> {
        let (_, dir, name) = &removal;
        let Some(ino) = self.fs.remove_held(*dir, name, false).await else {
            self.keep_referred(removal.clone()).await?;
            return self.unless_removed(&[*dir], self.fs.unlink(*dir, name).await).await;
        };
        self.removals.steps.lock().remove(&removal);
        // Its program was killed meanwhile.
        if !self.known.knows(self.nodes.node(ino)) {
            self.fs.forget(ino);
        }
        Ok(())
    }

    /// A name is about to be removed, or taken by another file. What the kernel refers to otherwise the monitors keep from now on.
    /// [`Errno::Stale`] has the kernel begin anew.
    pub(super) async fn keep_referred(&self, removal: Removal) -> Result<(), Errno> {
        let (_, dir, name) = &removal;
        let is_dropped = self.removals.is_dropped(&removal);
        let Some(ino) = self.fs.loses_last_name(*dir, name).await else { return Ok(()) };
        if !is_dropped {
            if self.removals.gives_way.load(Ordering::SeqCst) {
                return self.fs.keep(ino).await;
            }
            self.removals.begin(removal);
            return Err(Errno::Stale);
        }
        // The lookup after the name was dropped is one.
        if self.known.refers_to(self.nodes.node(ino), 1).await {
            self.fs.keep(ino).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_dropped_once_for_whoever_removes_it() {
        let removals = Removals::default();
        let removal = || (5, Ino(7), b"a".to_vec());
        assert!(!removals.drops(5, Ino(7), b"a") && !removals.is_dropped(&removal()));
        removals.begin(removal());
        assert!(!removals.drops(6, Ino(7), b"a") && !removals.drops(5, Ino(7), b"b"));
        assert!(removals.drops(5, Ino(7), b"a"));
        assert!(!removals.drops(5, Ino(7), b"a"), "it is wanted now");
        assert!(removals.is_dropped(&removal()) && !removals.is_dropped(&removal()));
    }
}

//! Brings changes that were made through mmap to this mount before a lock leaves it.
//!
//! The next holder of a lock must see what the last one wrote. A `write` has reached this mount by
//! then, and the next holder's read recalls it. But a mapped page stays in the kernel, and no other
//! mount can learn that it is dirty.
//!
//! So the kernel writes such pages back before an unlock reaches the monitors, and before a
//! delegation is returned. That also drops the file's other pages. It is therefore limited to the
//! files that the lock's users have mapped, and an unlock under a delegation skips it.

use std::collections::BTreeSet;

use super::{FileLocks, Locks};
use okapifs_protocol::types::{Ino, SessionId};

/// With more callers than this, it is quicker to write all files back than to examine each caller.
const CALLERS_MAX: usize = 256;

/// The processes and threads that have locked, unlocked or closed a file since its last write-back.
#[derive(Default)]
pub(super) struct Callers(BTreeSet<u32>);

impl Callers {
    /// ID 0 stands for an unknown process.
    pub(super) fn note(&mut self, pid: u32) {
        self.0.insert(if self.0.len() < CALLERS_MAX { pid } else { 0 });
    }
}

impl Locks {
    /// Waits for the mapped pages of the programs that use a file's locks. Gives up when `session`
    /// ends, because the pages would then wait for the reconnect, which waits for the caller.
    pub(super) async fn write_mappings_back(
        &self,
        (ino, file): (Ino, &FileLocks),
        session: SessionId,
    ) {
        let Some(kernel) = self.session.leases.kernel.get() else { return };
        let Callers(callers) = std::mem::take(&mut *file.callers.lock());
        let written_back = async {
            // A write-back of LMDB's data file may be waiting for this lock.
            if self.lmdb.is_lock_file(ino) {
                return self.files.get(ino).when_merged().await;
            }
            kernel.write_back(callers.iter().copied().collect()).await;
            self.files.when_merged().await;
        };
        tokio::select! {
            biased;
            () = written_back => {}
            _ = self.session.when(|contact| contact.session() != session || contact.is_revoked()) => {
                callers.into_iter().for_each(|pid| file.callers.lock().note(pid));
            }
        }
    }
}

//! Makes the kernel write back the pages that programs have changed through shared mappings.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use fuser::INodeNo;

use super::forget::is_mounted;
use super::mount_state::Shared;
use okapifs_protocol::types::Ino;
use okapifs_runtime::system::proc;
use okapifs_runtime::task;

impl Shared {
    /// Writes back the changes that local programs have made to the file through mappings.
    pub(super) async fn take_from_mappings(&self, node: INodeNo, ino: Ino) {
        if !self.open_files.lock().may_be_mapped_for_writing(ino) {
            return;
        }
        // The kernel writes dirty pages back before it drops them.
        let notifier = Arc::clone(&self.notifier);
        let taken = task::blocking(move || notifier.inval_inode(node, 0, 0)).await;
        if let Err(error) = taken.map_err(io::Error::other).flatten()
            && is_mounted(self)
        {
            log::warn!(
                "changes to memory mappings of inode {ino} may become visible late: {error}"
            );
        }
    }

    /// Writes back the files that these processes or threads have mapped for writing. If one of
    /// them cannot be examined, that is every file that is open for reading and writing.
    pub(super) async fn take_from_processes(&self, pids: Vec<u32>) {
        let mut files = self.open_files.lock().mappable_for_writing();
        // No other mount can use a SQLite index while this one does.
        files.retain(|ino| !self.fs.is_sqlite_index(*ino));
        if files.is_empty() || pids.is_empty() {
            return;
        }
        let device = self.device.clone();
        // Reading `maps` can wait for a page fault of the process.
        let mapped = task::blocking(move || {
            let all = pids.into_iter().map(|pid| proc::mapped_for_writing(pid, &device));
            Some(all.collect::<Option<Vec<_>>>()?.into_iter().flatten().collect::<BTreeSet<_>>())
        });
        let mapped = mapped.await.ok().flatten();
        for ino in files {
            let node = self.nodes.node(ino);
            if mapped.as_ref().is_none_or(|mapped| mapped.contains(&node.0)) {
                self.take_from_mappings(node, ino).await;
            }
        }
    }
}

//! Releases the files and handles that the kernel does not have, although the journal says so.
//!
//! A dead daemon may have read a FORGET without applying it, or have counted a lookup and opened a
//! handle for a reply that it never sent. Such a file would keep its space after its removal. So
//! the kernel is asked about each inherited file once, and again whenever it forgets a part of the
//! count. It must deny knowing the file twice, because a reply may be on its way.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fuser::INodeNo;

use super::mount_state::Shared;
use okapifs_runtime::task;

const INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the mount ends.
pub(super) async fn release(weak: Weak<Shared>) {
    let Some(session) = weak.upgrade().map(|mine| Arc::clone(&mine.fs.session)) else { return };
    let mut denied: HashMap<INodeNo, u64> = HashMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !session.is_working() {
            continue;
        }
        if !session.requests.unreturned().is_empty() {
            session.leases.hear_kernel_out().await;
            session.requests.forget_unreturned();
        }
        let Some(mine) = weak.upgrade() else { return };
        match ask(&mine, mine.known.take_doubted().into_iter().chain(denied.keys().copied())).await
        {
            Ok(mut unknown) => {
                let twice = unknown.extract_if(|node, lookups| denied.get(node) == Some(lookups));
                for (node, lookups) in Vec::from_iter(twice) {
                    forget(&mine, node, lookups).await;
                }
                denied = unknown;
            }
            Err(error) => log::debug!("the kernel's inodes were not checked: {error}"),
        }
    }
}

/// Returns the files that the kernel does not have, each with its lookup count before the question.
async fn ask(
    mine: &Arc<Shared>,
    nodes: impl Iterator<Item = INodeNo>,
) -> io::Result<HashMap<INodeNo, u64>> {
    let (mine, nodes) = (Arc::clone(mine), Vec::from_iter(nodes));
    let asking = move || {
        let counted = nodes.into_iter().map(|node| (node, mine.known.lookups(node)));
        counted.filter(|(node, _)| mine.notifier.lacks_file(*node)).collect()
    };
    Ok(task::blocking(asking).await?)
}

async fn forget(mine: &Shared, node: INodeNo, lookups: u64) {
    let ino = mine.nodes.ino(node);
    let mut handles = mine.fs.handles_of(ino);
    // The handle of a resent `create` exists before the kernel knows its file.
    handles.retain(|handle| !mine.fs.session.requests.is_waiting(handle.0));
    handles.retain(|handle| mine.pid_files.get(*handle).is_none());
    if mine.known.lookups(node) == lookups {
        mine.forget(node, lookups);
        for handle in handles {
            mine.close(ino, handle).await;
        }
    }
}

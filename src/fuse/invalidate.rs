//! A dedicated thread (K2) that drops cached pages after a direct write has bypassed them (K6).
//!
//! To drop pages, the kernel waits for each page's lock, which a reader may hold until its read is
//! answered, and it writes dirty pages back to the daemon. On a FUSE thread or in a runtime task,
//! the invalidation could therefore wait for a request that only the same thread would answer. Two
//! Rust filesystems have hung that way in production. Only the writes in the queue depend on this
//! thread, and page write-back never enters the queue.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread;

use fuser::INodeNo;

use super::cache_mode::StaleRange;
use super::notify::Notifier;

/// A write whose reply is delayed until no page in its range is cached.
pub(super) struct Invalidation {
    /// The file.
    pub node: INodeNo,
    /// The range that was written.
    pub range: StaleRange,
    /// Sends the reply.
    pub answer: Box<dyn FnOnce() + Send>,
}

/// Starts the thread. It ends when the last sender is gone.
pub(super) fn start(notifier: Arc<Notifier>, queue: Receiver<Invalidation>) -> io::Result<()> {
    let work = move || queue.into_iter().for_each(|write| serve(&notifier, write));
    thread::Builder::new().name("okapifs-inval".to_owned()).spawn(work).map(drop)
}

fn serve(notifier: &Notifier, write: Invalidation) {
    let StaleRange { offset, length } = write.range;
    if let Err(error) = notifier.inval_inode(write.node, clamp(offset), clamp(length)) {
        log::warn!("cached pages of inode {} may be stale: {error}", write.node);
    }
    (write.answer)();
}

/// Converts an offset to the kernel's signed type, saturating at the maximum.
pub(super) fn clamp(offset: u64) -> i64 {
    i64::try_from(offset).unwrap_or(i64::MAX)
}

//! Orders the pieces of a large append, which the kernel sends together.

use std::sync::Arc;

use fuser::INodeNo;
use parking_lot::Mutex;
use tokio::sync::Notify;

use okapifs_runtime::wait;

/// The files and offsets of the direct appends that are waiting.
#[derive(Default)]
pub(super) struct Pieces {
    waiting: Mutex<Vec<(INodeNo, u64)>>,
    ended: Notify,
}

/// Holds back the later pieces of an append.
pub(super) struct Piece(Arc<Pieces>, (INodeNo, u64));

impl Pieces {
    pub(super) fn begin(self: &Arc<Self>, node: INodeNo, offset: u64) -> Piece {
        self.waiting.lock().push((node, offset));
        Piece(Arc::clone(self), (node, offset))
    }

    /// Waits until the file has no piece with a lower offset.
    pub(super) async fn when_first(&self, node: INodeNo, offset: u64) {
        let is_earlier = |other: &(INodeNo, u64)| other.0 == node && other.1 < offset;
        let is_first = || (!self.waiting.lock().iter().any(is_earlier)).then_some(());
        wait::until(&self.ended, is_first).await;
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        let at = waiting.iter().position(|piece| *piece == self.1).expect("it was added");
        waiting.swap_remove(at);
        self.0.ended.notify_waiters();
    }
}

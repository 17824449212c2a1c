//! Backpressure for replies: limits the memory held for callers that do not read them.
//!
//! A client may request a thousand shards and then stop reading, because its host hangs or because
//! it is malicious. The data that was read for it waits in memory to be sent. So each connection
//! has a limit on data that is read but not yet sent, and more is read only after some has been
//! sent.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use okapifs_protocol::types::limits::{BLOCK, STRIPE_BYTES_MAX};

/// How much may be read for one connection and not yet sent, in bytes.
const UNSENT_BYTES_MAX: usize = 64 << 20;

/// Tracks how much data has been read for each connection but not yet sent.
#[derive(Default)]
pub(super) struct Unsent {
    connections: Mutex<HashMap<u64, Arc<Semaphore>>>,
}

/// The permission to keep a reply in memory until it is sent or discarded.
pub(super) struct Credit {
    _permit: OwnedSemaphorePermit,
}

/// A reply's payload, with a guard that lives until the payload is sent.
struct Held<T> {
    bytes: Bytes,
    _with: T,
}

/// Keeps `with` alive until the last reference to the bytes is dropped, which is when they have
/// been sent or discarded.
pub(super) fn hold<T: Send + 'static>(with: T, bytes: Bytes) -> Bytes {
    Bytes::from_owner(Held { bytes, _with: with })
}

impl Unsent {
    /// Waits until this many blocks may be read for the connection. Returns `None` if `is_closed`
    /// returns true.
    pub(super) async fn take(
        &self,
        connection: u64,
        is_closed: impl FnOnce() -> bool,
        blocks: u32,
    ) -> Option<Credit> {
        let room = {
            let mut connections = self.connections.lock();
            // Check under the lock. A connection is closed before `forget` runs, so this cannot
            // recreate a removed entry.
            if is_closed() {
                return None;
            }
            let new = || Arc::new(Semaphore::new(UNSENT_BYTES_MAX));
            Arc::clone(connections.entry(connection).or_insert_with(new))
        };
        let bytes = blocks.saturating_mul(BLOCK).min(STRIPE_BYTES_MAX);
        let permit = room.acquire_many_owned(bytes).await.ok()?;
        Some(Credit { _permit: permit })
    }

    /// Removes the entry of a closed connection.
    pub(super) fn forget(&self, connection: u64) {
        self.connections.lock().remove(&connection);
    }
}

impl<T> AsRef<[u8]> for Held<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn is_waiting(future: &mut (impl Future + Unpin)) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        matches!(std::pin::Pin::new(future).poll(&mut context), Poll::Pending)
    }

    #[tokio::test]
    async fn a_connection_that_does_not_read_waits_and_no_other_does() {
        let unsent = Unsent::default();
        let take = |connection| unsent.take(connection, || false, u32::MAX);
        let mut answers = Vec::new();
        for _ in 0..UNSENT_BYTES_MAX / STRIPE_BYTES_MAX as usize {
            answers.push(hold(take(1).await.unwrap(), Bytes::from_static(b"read")));
        }
        let mut next = Box::pin(take(1));
        assert!(is_waiting(&mut next));
        take(2).await.unwrap();
        assert_eq!(answers.pop().unwrap(), b"read"[..]);
        next.await.unwrap();
        unsent.forget(1);
        assert!(unsent.take(1, || true, 1).await.is_none());
        assert_eq!(unsent.connections.lock().len(), 1);
    }
}

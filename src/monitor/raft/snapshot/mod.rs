//! Raft snapshot transfer: sends the whole state to a member that lags behind the start of the log.
//!
//! The leader takes a frozen view of its store, which costs nothing, and keeps serving while it
//! streams the view's key-value pairs ([`send`]). They are sent one
//! [`Chunk`](okapifs_protocol::wire::peers::Chunk) at a time, each with its own timeout. However large the
//! state is, neither end holds more than a few chunks in memory. The receiver appends the chunks to
//! a spool file in its Raft directory ([`Receiver`]). When the last chunk has arrived and the
//! checksum matches, it fills a new store from the file, and that store replaces the old one.
//!
//! A chunk whose reply was lost is sent again, and recognized by its offset. A receiver that has
//! restarted replies that it does not know the transfer, which then starts again from the first
//! pair.
//!
//! ```text
//! spool   pairs in the order of their keys, each: key length u32 | value length u32 | key | value
//! ```

mod receive;
mod send;
mod spool;
#[cfg(test)]
mod tests;

pub(super) use receive::Receiver;
pub(crate) use receive::remove_spool;
pub use receive::spooled_bytes;
pub(super) use send::send;
use spool::Spool;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::network::DELIVERY_TIMEOUT;
use crate::store::{Incoming, Read, StoreError, prefix_end};

/// Tracks this member's outgoing snapshot transfers. The entries after a snapshot must be kept
/// while it is sent, or the receiver would immediately need another snapshot.
#[derive(Default)]
pub(super) struct Transfers(Mutex<Option<Instant>>);

impl Transfers {
    /// Records that a transfer has made progress.
    pub(super) fn advanced(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Returns true if a transfer has made progress recently.
    pub(super) fn are_under_way(&self) -> bool {
        self.0.lock().is_some_and(|last| last.elapsed() < DELIVERY_TIMEOUT)
    }
}

/// A point-in-time image of all key-value pairs.
pub(super) enum StateImage {
    /// A frozen view of this member's own store.
    Frozen(Box<dyn Read + Send>),
    /// The pairs received from another member.
    Spooled(Spool),
}

impl StateImage {
    /// The pairs, in the order of their keys.
    pub(super) fn pairs(&self) -> Result<Incoming<'_>, StoreError> {
        match self {
            Self::Frozen(read) => Ok(read.scan(&[], &prefix_end(&[]))),
            Self::Spooled(spool) => spool.pairs(),
        }
    }
}

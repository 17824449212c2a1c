//! Messages for waiting on file locks.
//!
//! Taking a lock is an ordinary mutation ([`Op::Lock`](super::mutations::Op::Lock)), which either
//! succeeds immediately or fails with [`Errno::WouldBlock`]. Waiting is not part of the replicated
//! state, and does not keep a call open:
//!
//! ```text
//!   client                                                leader
//!     │ Op::Lock(range, ticket 7) ──────────────────────▶ │ WouldBlock
//!     │ AwaitLocks [7] ─────────────────────────────────▶ │ Waiting: 7 is in that file's queue
//!     │                                                   │ … the holder unlocks …
//!     │ ◀─────────────────────────── notice LocksFree [7] │ 7 keeps its turn for a moment
//!     │ Op::Lock(range, ticket 7) ──────────────────────▶ │ done, 7 leaves the queue
//! ```
//!
//! A queue can be lost at any moment, so the client reports its waits again whenever it attaches to
//! a leader, and periodically as a precaution.
//! [`ForgetLocks`](super::metadata::Request::ForgetLocks) removes a ticket from the queue.

use bincode::{Decode, Encode};

use crate::types::{Errno, Ino, LockRequest};

/// The maximum number of waits in one request.
pub const WAITS_MAX: usize = 512;

/// A request to acquire or release a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SetLock {
    /// The lock to acquire or release.
    pub request: LockRequest,
    /// The caller's number for its wait; `None` when it does not want to wait.
    pub ticket: Option<u64>,
}

/// A waiting lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LockWait {
    /// The caller's number for this wait, never reused within a session.
    pub ticket: u64,
    /// The lock that the caller is waiting for.
    pub request: LockRequest,
}

/// The leader's reply to one [`LockWait`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Awaited {
    /// The ticket is in the queue; a notice follows.
    Waiting,
    /// The caller should try to take the lock now.
    Free,
    /// The wait fails with this error.
    Refused(Errno),
}

/// The file and the ticket of an abandoned wait.
pub type Forgotten = (Ino, u64);

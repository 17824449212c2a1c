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

/// Most waits in one request.
pub(crate) const WAITS_MAX: usize = 512;

/// Take or give up a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SetLock {
    /// What is wanted.
    pub request: LockRequest,
    /// The caller's number for its wait; `None` when it does not want to wait.
    pub ticket: Option<u64>,
}

/// A waiting lock request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LockWait {
    /// The caller's number for it, never used twice in a session.
    pub ticket: u64,
    /// What is wanted.
    pub request: LockRequest,
}

/// What came of announcing a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Awaited {
    /// The ticket is in the queue; a notice follows.
    Waiting,
    /// Try now.
    Free,
    /// There is nothing to wait for.
    Refused(Errno),
}

/// A ticket that nobody waits with any more, and the file that it was for.
pub(crate) type Forgotten = (Ino, u64);

//! Remote procedure calls (RPC) between OkapiFS processes.
//!
//! # The life of a call
//!
//! Suppose that a client writes 1 MiB and must send half of it, one shard, to a storage server.
//! [`Connection::call`] takes an encoded header and the shard as a list of [`Bytes`](bytes::Bytes),
//! registers the pending call and queues a frame. The shard is not copied until TLS encrypts it, in
//! records of 16 KiB, with many records per system call. A small call does not even wait for
//! another task: if the queue is empty, the caller's own thread encrypts and sends it.
//!
//! On the server, one task per connection decrypts directly into page-aligned, pooled memory
//! ([`buffers`](okapifs_protocol::codec::buffers)), spawns a task for the call and continues reading. The
//! server can write that memory to disk without copying it. Replies are sent in the order in which
//! they become ready.
//!
//! # Failures
//!
//! * *A peer dies silently.* The kernel drops a connection if sent bytes or keepalive probes stay
//!   unacknowledged for ten seconds, or if the peer reads nothing for that long. All calls on the
//!   connection then fail at once with [`CallError::Closed`]. A caller that wants to fail over
//!   sooner watches [`Connection::fell_silent`].
//! * *A peer hangs.* Calls to it fail with [`CallError::Timeout`]. The timeout includes sending,
//!   and a call that is cancelled while it is queued is never sent. [`Connection::transfer`] tells
//!   a slow link from a hung peer.
//! * *A peer floods the server.* A connection may have [`IN_FLIGHT_BYTES`] of calls in progress.
//!   Beyond that the server stops reading, and TCP makes the peer wait. All lengths are checked
//!   before memory is allocated for them.
//! * *An unrelated program connects.* The TLS handshake and the hello must finish within
//!   [`HELLO_TIMEOUT`]. Garbage produces one log line and closes the connection.
//!
//! Every connection starts with TLS 1.3 and a certificate on both ends (except for a monitor's
//! guests), followed by one [`Hello`](okapifs_protocol::wire::hello::Hello) and one
//! [`Welcome`](okapifs_protocol::wire::hello::Welcome). After that, the connecting end sends calls, and the
//! accepting end sends replies and notices. Between processes of one user on one host, TLS ends
//! after the welcome (`local`).

mod bound;
mod clock_step;
mod connection;
mod echo;
mod errors;
mod hello;
mod limited_log;
mod link;
mod listener;
mod local;
mod silence;
mod socket;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use connection::Connection;
pub use echo::serve_echo;
pub use errors::{BindError, CallError, ConnectError};
pub use limited_log::LimitedLog;
pub use link::Progress;
pub use listener::{Answer, Caller, Guest, Listener, Service};
#[cfg(any(test, feature = "testing"))]
pub(crate) use socket::DEAD_AFTER;

/// How long an accepted connection may take for TLS and the hello.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How many connections a listener holds at a time. Every server, mount and agent connects to each
/// monitor. A listener also leaves half of the process's descriptors for files.
pub(crate) const CONNECTIONS_MAX: usize = 16_384;
/// How many of a listener's connections may be from guests, which have no valid certificate.
pub(crate) const GUESTS_MAX: usize = 32;
/// How long a guest may stay.
pub(crate) const GUEST_TIME: Duration = Duration::from_secs(20);
/// The maximum size of a guest's call, in bytes. A guest only requests a few certificates.
pub(crate) const GUEST_CALL_BYTES_MAX: u32 = 16 << 10;
/// How many bytes of unanswered calls a connection accepts before it stops reading.
pub const IN_FLIGHT_BYTES: usize = 64 << 20;
/// The minimum that a call counts against [`IN_FLIGHT_BYTES`]. This allows 4,096 small calls, far
/// more than a session has slots, so calls that wait for each other cannot block the connection.
pub const CALL_BYTES_MIN: usize = 16 << 10;

/// Returns how much a call with this many bytes of header and payload counts against
/// [`IN_FLIGHT_BYTES`].
pub fn call_cost(bytes: u64) -> u32 {
    u32::try_from(bytes.max(CALL_BYTES_MIN as u64)).expect("frames are limited")
}

//! Tickets, which the monitors issue to authorize requests to a storage server. `crypto::ticket`
//! describes how they are signed.

use std::fmt;
use std::time::Duration;

use bincode::{Decode, Encode};

use super::{ServerId, SessionId, StripeId, Timestamp};

/// The maximum number of tickets that one holder has for one server.
pub const TICKETS_MAX: usize = 256;

/// The secret key that the monitors share with one storage server.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct TicketKey(pub [u8; 32]);

/// The kind of access that a ticket allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode)]
pub enum Operation {
    /// Read and verify shards.
    Read,
    /// Put shards.
    Write,
}

/// A temporary permission to read or write a range of stripes on one server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode)]
pub struct Ticket {
    pub server: ServerId,
    /// The session that the ticket was issued to. It is 0 for work that no program is waiting for:
    /// an administrator's command, a rebuild, or the janitor.
    pub session: SessionId,
    pub operation: Operation,
    /// The first stripe that the ticket covers.
    pub from: StripeId,
    /// The end of the range of stripes (exclusive).
    pub to: StripeId,
    /// The expiry time, by the monitors' clock.
    pub expires: Timestamp,
}

/// A ticket with the proof that the monitors issued it to a particular holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode)]
pub struct SignedTicket {
    /// The permission that was signed.
    pub ticket: Ticket,
    /// HMAC-SHA256 with the server's key.
    pub mac: [u8; 32],
}

impl Ticket {
    /// Returns true if the ticket allows `operation` on `stripe`.
    pub fn covers(&self, operation: Operation, stripe: StripeId) -> bool {
        self.operation == operation && (self.from..self.to).contains(&stripe)
    }

    /// Returns true if the ticket has expired, allowing for a clock skew of `slack`.
    pub fn has_expired(&self, now: Timestamp, slack: Duration) -> bool {
        let slack = i64::try_from(slack.as_secs()).unwrap_or(i64::MAX);
        now.seconds > self.expires.seconds.saturating_add(slack)
    }
}

/// Omits the secret.
impl fmt::Debug for TicketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketKey")
    }
}

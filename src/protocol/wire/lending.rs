//! Messages for lent servers, which run on computers that come and go.
//!
//! A client with permission to change everything can get a certificate for such a server without an
//! administrator. The name identifies the server as lent. The monitors give it the class `lent`, so
//! it stores only the volumes that ask for that class.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::types::Epoch;

/// The prefix of every lent server's name.
pub const PREFIX: &str = "lent-";

/// A lent server's announcement to the monitors.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Lending {
    /// The process with this epoch is exiting. The server will return with the same shards.
    Goodbye(Epoch),
    /// Drain the server, and remove it once it is empty. The server repeats this until it is
    /// removed.
    End,
    /// Cancel the drain, and keep the server.
    Stay,
}

/// A lent server that has announced that it is going offline.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Away {
    pub name: String,
    /// When the server left, in seconds since 1970.
    pub since: i64,
    /// When its shards will be rebuilt elsewhere; `None` for never.
    pub until: Option<i64>,
}

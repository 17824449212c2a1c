//! Messages for lent servers, which run on computers that come and go. All were introduced at
//! level 3.
//!
//! A client with permission to change everything can get a certificate for such a server without an
//! administrator. The name identifies the server as lent. The monitors give it the class `lent`, so
//! it stores only the volumes that ask for that class.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::types::Epoch;

/// What the names of lent servers begin with.
pub(crate) const PREFIX: &str = "lent-";

/// What a lent server says of itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Lending {
    /// Its process of that epoch ends, and another will come with the same shards.
    Goodbye(Epoch),
    /// It is to be drained, and removed when it is empty. Asked until it is.
    End,
    /// It is to stay after all.
    Stay,
}

/// A server that has said goodbye.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Away {
    pub name: String,
    /// In seconds since 1970.
    pub since: i64,
    /// When what it has will be rebuilt elsewhere; `None`: never.
    pub until: Option<i64>,
}

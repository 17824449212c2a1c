//! The messages of a recovery from the loss of the monitors.
//!
//! Monitors and servers answer the same [`Request`], whether or not the monitors have a leader. It
//! travels in a variant of the callee's usual request.

use bincode::{Decode, Encode};

use super::backup::Change;
use crate::types::{OpSeq, Position, SignedNotice, Timestamp};

/// The name in the monitor's certificate that `okapifs recover` issues for itself. Issuing
/// such a certificate takes the authority's key.
pub const OPERATOR: &str = "recovery";

/// The records of a state that name its members, and say where it stands in the cluster's history.
pub type Roster = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Shows the notice that the caller follows. Any member may send this. Answered by
    /// [`Response::Notice`], after the callee has recorded the caller's notice if that is newer.
    Compare(Option<SignedNotice>),
    /// Which states does the callee have? Answered by [`Response::Report`].
    Survey {
        /// The key prefixes of the [`Roster`]. A server does not interpret its backups.
        roster: Vec<Vec<u8>>,
    },
    /// Reads the next changes from a backup that the latest census reported. Answered by
    /// [`Response::Changes`].
    Read { backup: OpSeq, offset: u64 },
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    Notice(Option<SignedNotice>),
    Report(Report),
    Changes {
        changes: Vec<Change>,
        /// The offset for the next read.
        next: u64,
    },
    /// A sentence that says why the request cannot be answered.
    Unable(String),
}

/// A monitor's or server's answer to a census.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Report {
    /// The name in its certificate.
    pub name: String,
    pub notice: Option<SignedNotice>,
    pub states: Vec<State>,
    /// A server heard of this state at least half a minute before its last contact with a leader.
    pub settled: OpSeq,
    /// The latest command for which a server has deleted a shard.
    pub obeyed: OpSeq,
}

/// A monitor's state, or a backup on a server.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum State {
    Monitor {
        roster: Roster,
        /// The last entry of its log.
        last: Position,
    },
    Backup {
        roster: Roster,
        /// The file, in the server's directory.
        path: String,
        state: OpSeq,
        /// When the leader sent its last change.
        time: Timestamp,
        /// The offset at which its last complete state ends.
        end: u64,
    },
}

/// A server's report on the recovery that it follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Following {
    /// The ID in the notice.
    pub recovery: u128,
    /// The latest state from before the recovery that it has witnessed, or has a backup of.
    pub latest: OpSeq,
    /// Whether it still keeps all shards from before the recovery.
    pub spares: bool,
}

//! Messages for the metadata backups that servers store next to their shards.
//!
//! ```text
//!   server                                   leader
//!     │ Ask: its progress, every second ───▶ │ usually Unchanged or Later
//!     │ ◀──── First: a copy begins ───────── │ this server should have a backup
//!     │ ◀──── Next: more of the copy, then the changes since
//!     │ ◀──── Elsewhere ──────────────────── │ enough other servers have one
//! ```
//!
//! A backup is an ordered sequence of [`Part`]s. Each part contains the changes since the previous
//! part. Until the initial copy is complete, a part also contains the next key-value pairs of that
//! copy. The changes and the pairs come from the same state. After any part, everything copied so
//! far is therefore consistent as of [`Progress::at`], so a backup may end with any part.

use bincode::{Decode, Encode};

use crate::types::{OpSeq, ServerId, Timestamp};

/// See [`Request::Backup`](super::metadata::Request::Backup).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Ask {
    pub server: ServerId,
    /// True if the server has a complete backup, however old.
    pub is_holder: bool,
    /// The progress of the backup that the server is writing; `None` if it wants to start over.
    pub progress: Option<Progress>,
}

/// The leader's instruction to a server about its backup.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Turn {
    /// The server has nothing to do, and should ask again later.
    Later,
    /// No backed-up data has changed up to this mark. The server reports the mark in later
    /// requests, so that a leader that remembers only recent changes can tell that the backup has
    /// no gap.
    Unchanged(Mark),
    /// Start a new backup with this part.
    First(Part),
    /// Append this part.
    Next(Part),
    /// Delete the backup, because enough other servers have a newer one.
    Elsewhere,
}

/// The progress of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Progress {
    /// The backup contains all changes up to this mark.
    pub at: Mark,
    /// The initial copy has all pairs below this key; `None` once the copy is complete.
    pub copied: Option<Vec<u8>>,
}

/// A position in the history of the metadata. A state with many changes is sent in several parts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct Mark {
    pub state: OpSeq,
    /// The number of the part within the state's changes; [`Mark::LAST`] for the last part.
    pub part: u32,
}

/// One increment of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Part {
    /// The changes to apply on top of the earlier parts, in order.
    pub changes: Vec<Change>,
    /// The backup's progress after this part.
    pub progress: Progress,
    /// The time of this part, by the leader's clock.
    pub time: Timestamp,
}

/// A key and its value; `None` if the key was removed.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

impl Mark {
    /// The part that ends a state.
    pub const LAST: u32 = u32::MAX;

    pub fn whole(state: OpSeq) -> Self {
        Self { state, part: Self::LAST }
    }
}

impl Progress {
    /// Returns true if the backup is a complete, consistent copy of one state.
    pub fn is_whole(&self) -> bool {
        self.copied.is_none() && self.at.part == Mark::LAST
    }
}

//! The ways in which a simulated disk can return EIO while its process keeps running.

use serde::{Deserialize, Serialize};

/// The calls that fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DiskErrors {
    /// Every call fails, as on an XFS that has shut down.
    All,
    /// Every call that needs the medium fails, as on ext4. Files can be opened, and cached pages
    /// stay readable.
    Medium,
    /// Only reads from the medium fail.
    Reads,
    /// A random one in this many calls that need the medium fails.
    OneIn(u64),
}

/// The work that a call needs from the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    /// The kernel answers from its memory.
    Cached,
    Read,
    Change,
}

impl DiskErrors {
    /// Returns true if the call fails, given a random number.
    pub(super) fn fails(self, call: Call, random: u64) -> bool {
        match self {
            Self::All => true,
            Self::Medium => call != Call::Cached,
            Self::Reads => call == Call::Read,
            Self::OneIn(calls) => call != Call::Cached && random.is_multiple_of(calls),
        }
    }
}

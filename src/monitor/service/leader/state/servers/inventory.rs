//! How far a server has come in listing all its shards for this leader.

use std::time::Duration;

use okapifs_protocol::wire::servers::Listing;
use okapifs_protocol::wire::shards::ShardId;

/// A server lists its shards at this interval, and also after it registers and after an election.
pub(super) const LIST_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// A server's progress in listing all its shards for this leader.
#[derive(Clone, Copy, Debug)]
pub(super) enum Inventory {
    /// It has listed its shards from the first one up to `up_to`. Parts that it sent to an earlier
    /// leader do not count.
    Partial { up_to: ShardId, cause: Cause },
    /// It finished the listing at this time.
    Complete { at: Duration },
}

/// Why a server must list all its shards, from the most urgent cause to the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Cause {
    /// It has just registered, perhaps with an empty disk. Its shards do not count yet.
    Registered,
    /// This leader is new. The shards count, although the previous leader may have known of losses.
    NewLeader,
    /// Its last listing is [`LIST_INTERVAL`] old.
    Routine,
}

impl Inventory {
    pub(super) fn start(cause: Cause) -> Self {
        Self::Partial { up_to: Listing::ALL.first(), cause }
    }

    /// Why the server is listing all its shards, or `None` if it has finished.
    pub(super) fn cause(self) -> Option<Cause> {
        match self {
            Self::Partial { cause, .. } => Some(cause),
            Self::Complete { .. } => None,
        }
    }
}

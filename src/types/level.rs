//! Compatibility levels, which version the protocol and the stored formats.
//!
//! One number, the **level**, versions everything that two processes must interpret identically:
//! messages, log entries and records. Each release supports a range of levels, so that nodes can be
//! upgraded one at a time. Two processes use the highest level that both support. The cluster as a
//! whole runs at a level that all members support, which rises when the last member has been
//! upgraded.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

// Each constant is the lowest level at which its sentence is true.

/// Volumes have snapshots and history.
pub(crate) const SNAPSHOTS_LEVEL: u32 = 3;
/// Volumes can be encrypted.
pub(crate) const ENCRYPTION_LEVEL: u32 = 3;
/// All members keep the data of other storage classes away from lent servers.
pub(crate) const LENDING_LEVEL: u32 = 3;
/// The monitors report which failures the cluster can tolerate.
pub(crate) const OUTLOOK_LEVEL: u32 = 3;
/// An agent's heartbeat describes its node.
pub(crate) const NODE_LEVEL: u32 = 3;
/// The leader can ask a client which locks it still holds.
pub(crate) const LOCK_CHECK_LEVEL: u32 = 3;
/// The leader tells a client which directories other clients also use.
pub(crate) const COMMON_LEVEL: u32 = 3;

/// An administrative command can carry an ID, and is then applied only once.
pub(crate) const ONCE_LEVEL: u32 = 4;
/// The leader knows which session last locked a file.
pub(crate) const LAST_LOCKERS_LEVEL: u32 = 4;
/// A replay fails if its effect is already present. The client never repeats a deferred operation
/// that may have been applied, so that effect is another machine's work.
pub(crate) const STRICT_REDO_LEVEL: u32 = 4;
/// A leader that has forgotten a session's replies says so, instead of answering "not applied".
pub(crate) const FORGOTTEN_REPLIES_LEVEL: u32 = 4;
/// Volumes can be protected, and the state counts the bytes that snapshots hold.
pub(crate) const RETENTION_LEVEL: u32 = 4;
/// The monitors record and report the [`Gates`](super::Gates) of old versions.
pub(crate) const GATES_LEVEL: u32 = 4;
/// The leader relies on the short term of shared leases. The level cannot rise while an older
/// client has a session, so no lease with the old, long term remains by then.
pub(crate) const SHORT_TERM_LEVEL: u32 = 4;
/// A client can send a rename before the last piece of its file is accepted.
pub(crate) const RENAME_AFTER_LEVEL: u32 = 4;
/// The servers' metadata backups hold everything that a recovery needs.
pub(crate) const RECOVERY_LEVEL: u32 = 4;
/// Servers describe their machines and disks.
pub(crate) const DESCRIPTION_LEVEL: u32 = 4;
/// A rename can leave a whiteout.
pub(crate) const WHITEOUT_LEVEL: u32 = 4;
/// A new process can take over a session.
pub(crate) const TAKE_OVER_LEVEL: u32 = 4;
/// A new process can cancel the unanswered mutations of a dead one.
pub(crate) const CANCEL_LEVEL: u32 = 4;
/// The monitors answer surveys, and keep records of mirrors.
pub(crate) const SURVEY_LEVEL: u32 = 4;
/// The cluster has container volumes and reusable tokens.
pub(crate) const CONTAINERS_LEVEL: u32 = 4;

/// The state records which members and tokens each machine has, and agents send full reports.
pub(crate) const MACHINES_LEVEL: u32 = 5;
/// The monitors report when a container volume was created.
pub(crate) const CREATED_LEVEL: u32 = 5;
/// A new leader counts its grace period from the last time that a majority supported an earlier
/// one.
pub(crate) const LAST_SUPPORT_LEVEL: u32 = 5;
/// A lost master key can be replaced once no file depends on it.
pub(crate) const NEW_MASTER_KEY_LEVEL: u32 = 5;
/// One command compares and sets the attributes that a mount replays.
pub(crate) const REDO_ATTRS_LEVEL: u32 = 5;
/// A truncation or hole punch that its session leaves unfinished fails, and is not repeated.
pub(crate) const PARTIAL_CUT_LEVEL: u32 = 5;
/// A move replaces a deletion order that has been withheld since a recovery.
pub(crate) const WITHHELD_ORDERS_LEVEL: u32 = 5;
/// Mutations that depend on each other can share one request and one log entry.
pub(crate) const CHAINS_LEVEL: u32 = 5;
/// A clone can name its source's version, and the replies to clones and commits have attributes.
pub(crate) const CLONE_VERSION_LEVEL: u32 = 5;
/// The locks of a file can be delegated to a mount.
pub(crate) const LOCK_DELEGATIONS_LEVEL: u32 = 5;
/// Mounts also defer operations with a subtree, mapped IDs, ACLs or a file quota, and they defer
/// changes of attributes in existing directories.
pub(crate) const ALL_DEFER_LEVEL: u32 = 5;
/// Mounts report their programs' locks, waits and load, and the leader has a change feed.
pub(crate) const ACTIVITY_LEVEL: u32 = 5;
/// Fast servers take the small writes of the volumes that have no class.
pub(crate) const FAST_LEVEL: u32 = 5;
/// Kubernetes claims can be exclusive, and can have snapshots and copies.
pub(crate) const CLAIMS_LEVEL: u32 = 5;

/// Servers report the model and serial number of their drives.
pub(crate) const DRIVE_LEVEL: u32 = 6;
/// The leader can ask other monitors to ping a server.
pub(crate) const PING_LEVEL: u32 = 6;
/// The leader lists the files and snapshots that have data in given stripes.
pub(crate) const HOLDERS_LEVEL: u32 = 6;
/// A server can be draining and in maintenance at the same time.
pub(crate) const LASTING_DRAIN_LEVEL: u32 = 6;
/// A restricted mount keeps its subtree when that directory is renamed.
pub(crate) const SUBTREE_LEVEL: u32 = 6;
/// Nodes that shut down together wait for each other's mounts.
pub(crate) const SHUTDOWN_LEVEL: u32 = 6;
/// The monitors remember ended locks, and a returning mount can reclaim them.
pub(crate) const COURTESY_LEVEL: u32 = 6;
/// A change of owner needs no grant, unless the file has privileges to lose.
pub(crate) const SET_OWNER_LEVEL: u32 = 6;

/// A truncation, a hole punch or a clone sets the ctime even if that moves it back.
pub(crate) const CTIME_LEVEL: u32 = 7;

/// The inclusive range of levels that a program supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Levels {
    /// The lowest supported level.
    pub oldest: u32,
    /// The highest supported level.
    pub newest: u32,
}

impl Levels {
    /// The levels of this program. Level 6 is released and fixed; level 7 may still change.
    pub const OURS: Self = Self { oldest: 1, newest: 7 };

    pub fn only(level: u32) -> Self {
        Self { oldest: level, newest: level }
    }

    /// Returns the highest level that both ranges include.
    pub fn common(self, other: Self) -> Option<u32> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

/// The version of the program that a member runs, as it reports it to other members.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct Program {
    /// The release number, for display.
    pub release: String,
    /// The highest level that the program will use.
    pub level: u32,
}

impl Program {
    /// The program that is running here.
    pub fn this() -> Self {
        Self { release: env!("CARGO_PKG_VERSION").to_owned(), level: Levels::OURS.newest }
    }

    /// Returns this version with its level capped at `level`.
    pub fn held_at(self, level: u32) -> Self {
        Self { level: self.level.min(level), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_speak_the_highest_level_that_both_know() {
        let levels = |oldest, newest| Levels { oldest, newest };
        let cases = [
            (levels(1, 2), levels(1, 2), Some(2)),
            (levels(1, 2), levels(2, 3), Some(2)),
            (levels(1, 4), levels(2, 3), Some(3)),
            (levels(1, 2), levels(3, 4), None),
            (levels(1, 2), Levels::only(1), Some(1)),
        ];
        for (one, other, common) in cases {
            assert_eq!((one.common(other), other.common(one)), (common, common));
        }
    }
}

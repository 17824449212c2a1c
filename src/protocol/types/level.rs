//! Compatibility levels, which version the protocol and the stored formats.
//!
//! One number, the **level**, versions everything that two processes must interpret identically:
//! messages, log entries and records. Each release supports a range of levels, so that nodes can be
//! upgraded one at a time. Two processes use the highest level that both support. The cluster as a
//! whole runs at a level that all members support, which rises when the last member has been
//! upgraded. A release supports its own level and the previous one. It opens the data of older
//! levels only in a stopped cluster (`monitor::migrations`).

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The release from which a running cluster can be upgraded.
pub const PREVIOUS_RELEASE: &str = "0.4.0";

// Each constant below is the lowest level at which its sentence is true.

/// A truncation, a hole punch or a clone sets the ctime even if that moves it back.
pub const CTIME_LEVEL: u32 = 7;
/// A client may reserve space beyond a quota, for the write-back of mapped pages.
pub const OVERDRAFT_LEVEL: u32 = 7;
/// A renewal tells the client the leader's time.
pub const CLUSTER_TIME_LEVEL: u32 = 7;
/// An fsync waits until the changes of a sole voter are in a second place.
pub const SECOND_PLACE_LEVEL: u32 = 7;
/// A mount may replay the parked journal of an earlier mount, and reports what stays parked.
pub const PARKING_LEVEL: u32 = 7;
/// A named snapshot can cover the nested volumes.
pub const NESTED_LEVEL: u32 = 7;
/// The state records the cluster's running time.
pub const RUNNING_TIME_LEVEL: u32 = 7;
/// The state records the volumes in which an evicted session held grants.
pub const EVICTED_GRANTS_LEVEL: u32 = 7;
/// The leader answers the question whether members can stop, and logs duties and removals.
pub const STOPPAGE_LEVEL: u32 = 7;
/// The leader lists the references of stripes.
pub const REFERENCES_LEVEL: u32 = 7;
/// A server compares the names on its disk with its index on request.
pub const COMPARE_NAMES_LEVEL: u32 = 7;
/// A directory can be moved at any depth, and the extended attributes of a file have a total limit.
pub const LIMITS_LEVEL: u32 = 7;
/// A server can derive a parity shard from the data shards on other servers.
pub const DERIVE_LEVEL: u32 = 7;
/// A query can get a file's size from its writer, who keeps the grant.
pub const GLIMPSE_LEVEL: u32 = 7;
/// Users and groups can have quotas.
pub const OWNER_QUOTA_LEVEL: u32 = 7;
/// A client can ask for the name of a file.
pub const FIRST_NAME_LEVEL: u32 = 7;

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
    pub const OURS: Self = Self { oldest: 6, newest: 7 };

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

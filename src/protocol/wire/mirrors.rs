//! The monitors' record of a mirror, and the requests of `okapifs mirror`.
//!
//! `diff` and `mirror` read *temporary snapshots*. Like history, such a snapshot is dropped when
//! space is short, but it is not part of the history. It is deleted about ten minutes after its
//! last use, unless it is a mirror's base.

use bincode::{Decode, Encode};

use crate::types::Ino;

/// The name of a temporary snapshot begins with this character, and no other name does.
pub const TEMPORARY: char = '_';

pub const TOO_MANY_SNAPSHOTS: &str =
    "`okapifs diff` and `okapifs mirror` have made too many snapshots: try again in ten minutes";

/// The beginning of the refusal to change another client's record.
pub const OF_ANOTHER_MACHINE: &str = "another machine has recorded this mirror";

/// Follows the name of a mount in the answer to [`Request::Snapshot`], if that mount is connected
/// but may not have saved its writes.
pub const STALLED: &str = " (its writes are waiting)";

/// A failed run is repeated after this many seconds, unless its period is shorter.
pub const RETRY_DELAY_S: u64 = 300;

/// The maximum length of each string in a [`Mirror`], in bytes.
pub const TEXT_BYTES_MAX: usize = 1024;

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Lists the mirrors that the client may see.
    List,
    /// Creates a temporary snapshot of a directory's volume and of all volumes below it.
    Snapshot {
        directory: Ino,
        name: String,
    },
    /// Adds or replaces the record of a mirror.
    Record(Mirror),
    Forget {
        id: u32,
    },
    /// Lists the mirrors that the client itself has recorded.
    ListOwn,
}

/// A copy of a directory outside the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Mirror {
    /// Chosen at random, and also stored in the destination.
    pub id: u32,
    /// The machine that makes the copy. Both paths are printable, and refer to that machine.
    pub host: String,
    pub source: String,
    pub destination: String,
    /// The time between two runs; 0 if the mirror has no schedule.
    pub every_s: u64,
    /// The temporary snapshots that its next run may need, at most two.
    pub bases: Vec<String>,
    /// The time of its first snapshot, in seconds since 1970.
    pub created: i64,
    /// The time of the latest snapshot that was copied completely.
    pub copied: Option<i64>,
    /// Why the latest run failed, if it did. Every client can read this, so it names no file.
    pub trouble: Option<String>,
}

impl Mirror {
    /// Returns true if it has a schedule, and no complete copy from the last two periods. After a
    /// failed run it is overdue sooner: when the repetition is due, or at once if it runs daily.
    pub fn is_overdue(&self, now: i64) -> bool {
        let age_s = now.saturating_sub(self.copied.unwrap_or(self.created)).max(0);
        let patience_s = match self.trouble {
            None => self.every_s.saturating_mul(2),
            Some(_) if self.every_s >= 24 * 3600 => 0,
            Some(_) => self.every_s + self.every_s.min(RETRY_DELAY_S),
        };
        self.every_s > 0 && age_s.cast_unsigned() > patience_s
    }

    /// Says what to do about a schedule that no machine follows.
    pub fn how_to_continue(&self) -> String {
        let Self { id, source, destination, every_s, .. } = self;
        let units = [(24 * 3600, 'd'), (3600, 'h'), (60, 'm')];
        let (seconds, unit) =
            units.into_iter().find(|(it, _)| every_s.is_multiple_of(*it)).unwrap_or((1, 's'));
        format!(
            "schedule it again with `okapifs mirror {source} {destination} --every {}{unit}`, or give it up with `okapifs mirror --forget {id:08x}`",
            every_s / seconds
        )
    }

    pub fn is_at(&self, host: &str, destination: &str) -> bool {
        self.host == host && self.destination == destination
    }
}

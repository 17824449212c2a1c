//! The protection of volumes, as the monitors report it.

use std::fmt;
use std::mem::discriminant;

use bincode::{Decode, Encode};

use super::admin::counted;
use crate::types::VolumeId;

/// The protection of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Protection {
    pub volume: VolumeId,
    /// How long each daily snapshot is protected.
    pub days: u32,
    /// The names of the protected snapshots, oldest first, each with the seconds that it has left.
    pub snapshots: Vec<(String, u64)>,
    /// The postponed changes, each with the seconds until it takes effect.
    pub pending: Vec<(Weakening, u64)>,
    /// How many more monitors would have to vote to lift the protection.
    pub votes_missing: u64,
}

/// A change that a protected volume postpones for the length of its period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Weakening {
    /// A shorter period, in days; 0 ends the protection.
    Period(u32),
    HistoryOff,
    /// Fewer parity shards.
    Parity(u8),
}

impl Weakening {
    /// Returns true if both change the same setting.
    pub fn is_like(self, other: Self) -> bool {
        discriminant(&self) == discriminant(&other)
    }
}

/// Prints the option of `okapifs volume set` that requests the change.
impl fmt::Display for Weakening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Period(0) => f.write_str("--protect off"),
            Self::Period(days) => write!(f, "--protect {days}d"),
            Self::HistoryOff => f.write_str("--history off"),
            Self::Parity(parity) => write!(f, "--parity {parity}"),
        }
    }
}

/// Formats the time left on a timer, rounded up: `5 hours`, `7 days`.
pub fn time_left(seconds: u64) -> String {
    match seconds.div_ceil(3600) {
        hours @ ..48 => counted(hours, "hour"),
        hours => counted(hours.div_ceil(24), "day"),
    }
}

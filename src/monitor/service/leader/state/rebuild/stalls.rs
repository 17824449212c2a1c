//! Tracks the servers on which rebuilds keep getting stuck, so that `status` can name them.
//!
//! A single setback is normal, and the next pass overcomes it. A stall is reported once it has
//! recurred, until the server rebuilds a shard or the setbacks stop.

use std::collections::BTreeMap;
use std::time::Duration;

use okapifs_protocol::types::ServerId;

/// Setbacks are reported once they have gone on for this long.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
/// A stall is over after this long without a setback. That is enough for two passes.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(90);

/// The reason why a server does not rebuild a shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Stall {
    /// The server must first delete an earlier copy, and no other server can take the shard.
    StaleCopy,
    /// The server has tried and failed.
    Failure,
}

/// The times of the first and the latest setback of each kind.
#[derive(Debug, Default)]
pub(super) struct Stalls(BTreeMap<(ServerId, Stall), (Duration, Duration)>);

impl Stalls {
    pub(super) fn note(&mut self, server: ServerId, stall: Stall, now: Duration) {
        let recent = self.0.get(&(server, stall)).filter(|(_, last)| now < *last + FORGOTTEN_AFTER);
        let first = recent.map_or(now, |(first, _)| *first);
        self.0.insert((server, stall), (first, now));
    }

    pub(super) fn clear(&mut self, server: ServerId) {
        self.0.retain(|(stalled, _), _| *stalled != server);
    }

    pub(super) fn current(&self, now: Duration) -> Vec<(ServerId, Stall)> {
        let lasts = |(first, last): (Duration, Duration)| {
            last >= first + REPORTED_AFTER && now < last + FORGOTTEN_AFTER
        };
        self.0.iter().filter(|(_, times)| lasts(**times)).map(|(stall, _)| *stall).collect()
    }
}

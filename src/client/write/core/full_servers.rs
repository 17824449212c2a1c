//! Tracks the servers whose disks are full.
//!
//! A full server is healthy: it still serves reads and is not reported as hung. It only receives no
//! new data for a while. Full disks are the one condition that ends in an error for the program, so
//! the client does not rely on old information: before it gives up on a stripe, it has asked every
//! server to store that particular stripe.
//!
//! Servers that filled up together regain space one after another. Writing narrower stripes to the
//! first ones would use more space than necessary, and would fill them again while the last one
//! stays empty. The client therefore waits briefly for the remaining servers.

use std::collections::HashMap;
use std::time::Duration;

use okapifs_protocol::types::ServerId;

/// A server that was full gets no new data for this long, provided that there is an alternative.
const FULL_TIMEOUT: Duration = Duration::from_secs(30);

/// Long enough for a server to catch up with the other servers' deletions and report its free
/// space.
const CATCH_UP: Duration = Duration::from_secs(3);

#[derive(Default, Debug)]
pub(crate) struct FullServers {
    /// When each server last reported that it was full.
    said: HashMap<ServerId, Duration>,
    /// The servers that were full when the last stripe was placed, and when that set last changed.
    waited_for: (Vec<ServerId>, Duration),
}

impl FullServers {
    /// Records that a server reported being full. Returns true if it had not done so recently.
    pub(crate) fn note(&mut self, server: ServerId, now: Duration) -> bool {
        let before = self.said.insert(server, now);
        before.is_none_or(|before| now.saturating_sub(before) > FULL_TIMEOUT)
    }

    pub(crate) fn recent(&self, now: Duration) -> Vec<ServerId> {
        self.since(now.saturating_sub(FULL_TIMEOUT))
    }

    pub(crate) fn since(&self, moment: Duration) -> Vec<ServerId> {
        let said = self.said.iter().filter(|(_, at)| **at >= moment);
        said.map(|(server, _)| *server).collect()
    }

    /// Records the current set of full servers. Returns true if the set changed so recently that
    /// they may have space again shortly.
    pub(crate) fn may_catch_up(&mut self, full: Vec<ServerId>, now: Duration) -> bool {
        if full != self.waited_for.0 {
            self.waited_for = (full, now);
        }
        !self.waited_for.0.is_empty() && now < self.waited_for.1 + CATCH_UP
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_full_server_is_left_alone_for_a_while() {
        let (mut full, one) = (FullServers::default(), ServerId(1));
        assert!(full.note(one, at(100)));
        assert!(!full.note(one, at(101)));
        assert_eq!(full.recent(at(131)), [one]);
        assert_eq!(full.since(at(102)), [], "whoever began later asks it again");
        assert_eq!(full.recent(at(132)), []);
        assert!(full.note(one, at(132)));
    }

    #[test]
    fn a_full_server_is_waited_for_once() {
        let mut full = FullServers::default();
        let mut waits = |ids: &[u64], second| {
            full.may_catch_up(ids.iter().copied().map(ServerId).collect(), at(second))
        };
        assert!(waits(&[1], 10) && waits(&[1], 12));
        assert!(!waits(&[1], 13) && !waits(&[1], 500));
        assert!(!waits(&[], 501) && waits(&[1], 502), "it had room in between");
    }
}

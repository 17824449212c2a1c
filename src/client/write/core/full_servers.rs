//! Servers whose disks are full.
//!
//! One that is full is well: it is read from, and nobody is told that it hangs. It only gets nothing new for a while. And
//! it is the one thing that ends with an error for a program, so it is not recent for longer than it has to
//! be: before a stripe is given up, each server has been asked about that very stripe.
//!
//! Servers that filled up together get room again one after the other. Narrower stripes on the first ones would take more room than
//! they need, and fill those while the last one stands empty. So it is waited for a little.

use std::collections::HashMap;
use std::time::Duration;

use crate::types::ServerId;

/// For so long a server that had no room gets nothing new while there is another way.
const FULL_TIMEOUT: Duration = Duration::from_secs(30);

/// Enough for a server to delete what the others have deleted, and to say so.
const CATCH_UP: Duration = Duration::from_secs(3);

#[derive(Default, Debug)]
pub(crate) struct FullServers {
    /// When each server last said that it had no room.
    said: HashMap<ServerId, Duration>,
    /// Those that were full when the last stripe was placed, and since when it is these.
    waited_for: (Vec<ServerId>, Duration),
}

impl FullServers {
    /// A server says that it has no room. Returns whether that is new.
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

    /// These are full. Whether that is so new that they may have room in a moment.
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

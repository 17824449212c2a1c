//! Straggler detection: distinguishes one hung server from a cluster that is slow as a whole.
//!
//! A late call can be hedged by also sending it to another server. If one server hangs, hedging
//! keeps the program running. If all servers are busy, hedging adds load until every server is
//! asked for everything. A missing reply looks the same in both cases, so the client compares the
//! server with the others, and hedges only while most of them reply in half the time. Hedging is
//! also limited to one call in twenty, unless the late call has waited very long.

use std::collections::HashMap;
use std::time::Duration;

use okapifs_protocol::types::ServerId;

/// The hedging budget that each answered call earns.
const HEDGE_EARNED: u32 = 1;
/// The budget that one hedged call costs.
const HEDGE_COST: u32 = 20;
/// The largest budget that can be saved up. A server that starts to hang has many calls in flight.
const HEDGE_SAVED_MAX: u32 = 16 * HEDGE_COST;
/// A call that has waited this long may always be hedged if other servers are replying, so that no
/// program waits more than two seconds for a server.
const HEDGE_ALWAYS_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Pace {
    servers: HashMap<ServerId, Server>,
    next: u64,
    saved: u32,
}

#[derive(Debug, Default)]
struct Server {
    /// The number and start time of each call in flight.
    calls: Vec<(u64, Duration)>,
    /// When the server last replied.
    answered: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self { servers: HashMap::new(), next: 0, saved: HEDGE_SAVED_MAX }
    }
}

impl Pace {
    /// Records a call to a server and returns its number. [`Self::ended`] must follow with that
    /// number.
    pub(crate) fn called(&mut self, server: ServerId, now: Duration) -> u64 {
        self.next += 1;
        self.servers.entry(server).or_default().calls.push((self.next, now));
        self.next
    }

    /// Records that the caller has stopped waiting for a call. `answered` is the time of the reply,
    /// if there was one.
    pub(crate) fn ended(&mut self, server: ServerId, number: u64, answered: Option<Duration>) {
        let server = self.servers.entry(server).or_default();
        server.calls.retain(|(call, _)| *call != number);
        if let Some(answered) = answered {
            server.answered = answered;
            self.saved = (self.saved + HEDGE_EARNED).min(HEDGE_SAVED_MAX);
        }
    }

    pub(crate) fn is_silent(&self, server: ServerId, since: Duration) -> bool {
        self.servers.get(&server).is_none_or(|server| server.answered <= since)
    }

    /// Returns true if a late call, sent to `server` at `since`, should be hedged.
    pub(crate) fn is_straggler(
        &mut self,
        server: ServerId,
        since: Duration,
        now: Duration,
    ) -> bool {
        let waited = now.saturating_sub(since);
        let is_slow = |server: &Server| {
            server.calls.iter().any(|(_, since)| now.saturating_sub(*since) > waited / 2)
        };
        let others: Vec<bool> = self
            .servers
            .iter()
            .filter(|(other, _)| **other != server)
            .map(|(_, other)| is_slow(other))
            .collect();
        let slow = others.iter().filter(|is_slow| **is_slow).count();
        if slow > 0 && slow * 2 >= others.len() {
            return false;
        }
        if waited < HEDGE_ALWAYS_AFTER {
            let Some(left) = self.saved.checked_sub(HEDGE_COST) else {
                return false;
            };
            self.saved = left;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    /// Three servers that have each replied before.
    fn three() -> Pace {
        let mut pace = Pace::default();
        for server in 1..=3 {
            let call = pace.called(ServerId(server), ms(0));
            pace.ended(ServerId(server), call, Some(ms(1)));
        }
        pace
    }

    #[test]
    fn a_server_is_left_behind_only_while_others_are_faster() {
        let mut pace = three();
        pace.called(ServerId(1), ms(1000));
        assert!(
            pace.is_straggler(ServerId(1), ms(1000), ms(1100)),
            "the others have nothing to do"
        );
        let call = pace.called(ServerId(2), ms(1010));
        assert!(!pace.is_straggler(ServerId(1), ms(1000), ms(1100)), "another is as slow");
        assert!(!pace.is_straggler(ServerId(1), ms(1000), ms(9000)), "however long it takes");
        pace.ended(ServerId(2), call, Some(ms(1080)));
        pace.called(ServerId(2), ms(1090));
        assert!(pace.is_straggler(ServerId(1), ms(1000), ms(1100)));
        assert!(pace.is_silent(ServerId(1), ms(1000)) && !pace.is_silent(ServerId(2), ms(1000)));
    }

    #[test]
    fn one_call_in_twenty_may_be_made_twice() {
        let mut pace = three();
        let mut twice = 0;
        for at in (0..1_000_000).step_by(100) {
            let call = pace.called(ServerId(1), ms(at));
            twice += u32::from(pace.is_straggler(ServerId(1), ms(at), ms(at + 60)));
            pace.ended(ServerId(1), call, Some(ms(at + 70)));
        }
        assert!((500..520).contains(&twice), "{twice} of 10,000");
        assert!(pace.is_straggler(ServerId(1), ms(0), ms(1000)), "nobody waits for very long");
    }
}

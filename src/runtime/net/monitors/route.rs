//! Chooses the monitor to send calls to. This module does no I/O.
//!
//! Any monitor accepts any call, so the only questions are which one is best and when to switch.
//! The leader is best. Every monitor that knows the leader announces it with its term, and the
//! highest term wins. Without a connection to the leader, another monitor forwards the calls. That
//! monitor stays in use as long as its connection lasts, unless it reports that it knows no leader
//! while other monitors might.

use std::collections::BTreeMap;

#[derive(Default, Debug)]
pub(super) struct Route {
    monitors: BTreeMap<String, Monitor>,
    leader: Option<(u64, String)>,
    /// The monitor that forwards calls while the leader is unreachable.
    helper: Option<String>,
    /// The total number of refusals, used to order them.
    refusals: u64,
}

#[derive(Default, Debug)]
struct Monitor {
    is_connected: bool,
    /// The sequence number of its last refusal. The monitor that refused longest ago is asked
    /// first.
    refused: u64,
}

/// The monitor to call, and the latest known term. State that was sent to a monitor in an earlier
/// term must be sent again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Choice {
    pub(super) address: String,
    /// 0 until a leader has been announced.
    pub(super) term: u64,
}

impl Route {
    /// Adds a monitor, and returns true if it was not known before.
    pub(super) fn learn(&mut self, address: &str) -> bool {
        let is_new = !self.monitors.contains_key(address);
        if is_new {
            self.monitors.insert(address.to_owned(), Monitor::default());
        }
        is_new
    }

    pub(super) fn forget(&mut self, address: &str) {
        self.monitors.remove(address);
        self.helper.take_if(|helper| helper == address);
    }

    /// Another group of monitors has taken over, whose terms have nothing to do with the old ones.
    pub(super) fn forget_leader(&mut self) {
        self.leader = None;
    }

    pub(super) fn connected(&mut self, address: &str) {
        if let Some(monitor) = self.monitors.get_mut(address) {
            monitor.is_connected = true;
        }
    }

    /// Records that the connection to a monitor has closed.
    pub(super) fn lost(&mut self, address: &str) {
        if let Some(monitor) = self.monitors.get_mut(address) {
            monitor.is_connected = false;
        }
    }

    /// Records an announcement of the leader for `term`. Returns true if the term or the address is
    /// new.
    pub(super) fn told(&mut self, term: u64, address: &str) -> bool {
        let is_news = self.leader.as_ref().is_none_or(|(known, before)| {
            // The leader may have moved within its term, and the monitors learn that at different
            // times.
            *known < term || (*known == term && before != address)
        });
        if is_news
            && let Some((_, before)) = self.leader.replace((term, address.to_owned()))
            && before != address
        {
            // The old leader was replaced for a reason, so it is the last choice for forwarding
            // calls.
            self.refused(&before);
        }
        is_news
    }

    /// A monitor has answered that it knows no leader. (If we think that it is the leader itself,
    /// we wait for news of another.)
    pub(super) fn refused(&mut self, address: &str) {
        self.refusals += 1;
        if let Some(monitor) = self.monitors.get_mut(address) {
            monitor.refused = self.refusals;
        }
        self.helper.take_if(|helper| helper == address);
    }

    /// Returns the monitor to call now, or `None` if no monitor is connected.
    pub(super) fn choose(&mut self) -> Option<Choice> {
        let term = self.leader.as_ref().map_or(0, |(term, _)| *term);
        let leader = self.leader.as_ref().map(|(_, address)| address);
        if let Some(leader) = leader.filter(|leader| self.is_connected(leader)) {
            return Some(Choice { address: leader.clone(), term });
        }
        let stays = self.helper.take().filter(|helper| self.is_connected(helper));
        self.helper = stays.or_else(|| self.least_refused());
        self.helper.clone().map(|address| Choice { address, term })
    }

    fn is_connected(&self, address: &str) -> bool {
        self.monitors.get(address).is_some_and(|monitor| monitor.is_connected)
    }

    fn least_refused(&self) -> Option<String> {
        let connected = self.monitors.iter().filter(|(_, monitor)| monitor.is_connected);
        connected.min_by_key(|(_, monitor)| monitor.refused).map(|(address, _)| address.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choice(address: &str, term: u64) -> Option<Choice> {
        Some(Choice { address: address.to_owned(), term })
    }

    fn connected(addresses: &[&str]) -> Route {
        let mut route = Route::default();
        for address in addresses {
            assert!(route.learn(address));
            route.connected(address);
        }
        route
    }

    #[test]
    fn one_that_is_gone_is_not_asked() {
        let mut route = Route::default();
        ["a", "b"].iter().for_each(|address| assert!(route.learn(address)));
        route.connected("a");
        assert_eq!(route.choose().map(|choice| choice.address), Some("a".to_owned()));
        route.forget("a");
        assert_eq!(route.choose(), None);
        assert!(route.learn("a"));
    }

    #[test]
    fn any_connected_monitor_is_used_until_the_leader_is_connected() {
        let mut route = Route::default();
        ["a", "b", "c"].iter().for_each(|address| assert!(route.learn(address)));
        assert_eq!(route.choose(), None);
        route.connected("b");
        assert_eq!(route.choose(), choice("b", 0));
        route.connected("a");
        assert_eq!(route.choose(), choice("b", 0), "no reason to change");
        assert!(route.told(3, "c"));
        assert_eq!(route.choose(), choice("b", 3), "it passes calls on");
        route.connected("c");
        assert_eq!(route.choose(), choice("c", 3));
        assert!(!route.learn("c"));
    }

    #[test]
    fn the_highest_term_wins_regardless_of_the_order_of_notices() {
        let mut route = connected(&["a", "b"]);
        assert!(route.told(4, "b"));
        assert!(!route.told(3, "a"), "one that lags behind");
        assert!(!route.told(4, "b"), "said by the second monitor");
        assert_eq!(route.choose(), choice("b", 4));
        assert!(route.told(4, "a"), "it was not there any more");
        assert_eq!(route.choose(), choice("a", 4));
        assert!(route.told(5, "b"));
        assert_eq!(route.choose(), choice("b", 5), "the same monitor, another leadership");
    }

    #[test]
    fn without_the_leader_one_helps_until_it_is_lost_or_refuses() {
        let mut route = connected(&["a", "b", "c"]);
        route.told(1, "c");
        route.lost("c");
        assert_eq!(route.choose(), choice("a", 1));
        route.refused("a");
        assert_eq!(route.choose(), choice("b", 1));
        assert_eq!(route.choose(), choice("b", 1), "it did not refuse");
        route.refused("b");
        assert_eq!(route.choose(), choice("a", 1), "in turn");
        route.lost("a");
        assert_eq!(route.choose(), choice("b", 1));
        route.lost("b");
        assert_eq!(route.choose(), None);
        route.connected("c");
        assert_eq!(route.choose(), choice("c", 1));
    }

    #[test]
    fn a_leader_that_was_replaced_is_the_last_to_help() {
        let mut route = connected(&["a", "b"]);
        route.told(1, "a");
        route.told(2, "c");
        assert_eq!(route.choose(), choice("b", 2));
        route.lost("b");
        assert_eq!(route.choose(), choice("a", 2));
    }

    #[test]
    fn a_leader_that_refuses_is_kept_until_there_is_another() {
        let mut route = connected(&["a", "b"]);
        route.told(1, "a");
        route.refused("a");
        assert_eq!(route.choose(), choice("a", 1));
        route.told(2, "b");
        assert_eq!(route.choose(), choice("b", 2));
    }
}

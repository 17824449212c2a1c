//! Decides when a permanently lost monitor is replaced, and on which node.
//!
//! A monitor that dies is back within a second, and a rebooting machine within minutes. A monitor
//! that has been missing for `Member::replace_after` is considered lost: with one of three monitors
//! missing, the next failure would stop the cluster. If there is a non-voting monitor, it takes
//! over the lost monitor's vote. Otherwise the leader looks for a **standby** node, which has no
//! monitor. Agents say in their heartbeats whether their node is willing to run one, and the leader
//! sends the order to one agent in the reply to its next heartbeat. That agent generates a key,
//! requests the certificate ([`Enroll`](okapifs_protocol::wire::trust)) and starts the monitor, which joins
//! with a new name and ID. Issuing the certificate marks the lost monitor for removal as soon as
//! another can take its place, and the group does the rest (`members`).
//!
//! **Exactly one replacement.** Only the leader gives orders, one at a time, and it waits as long
//! for the replacement as it waited for the lost monitor. All of this is kept in the leader's
//! memory. A new leader waits the full time again, and a command that an old leader logs too late
//! is not applied.
//!
//! [`Replacements`] decides, and `leader::standby` carries out the decisions.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::namespace::records::MonitorState;
use okapifs_protocol::types::MonitorId;

/// A gap this long between two ticks means that this monitor was stalled, so the others' silence
/// does not count.
const STALL_MIN: Duration = Duration::from_secs(5);
/// An agent that is silent for this long may be gone. Agents send a heartbeat every five seconds.
const AGENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an agent that has taken an order may ask again, because the answer was lost.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

/// A monitor, as the leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Seen {
    pub(crate) id: MonitorId,
    pub(crate) state: MonitorState,
    pub(crate) answers: bool,
    pub(crate) votes: bool,
}

/// The missing monitors, and the agents that could replace them.
#[derive(Debug, Default)]
pub(crate) struct Replacements {
    agents: BTreeMap<String, Agent>,
    missed: BTreeMap<MonitorId, Duration>,
    ticked: Option<Duration>,
    order: Option<Order>,
    /// The time at which the order expires, if an administrator has asked for it.
    requested: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Agent {
    is_standby: bool,
    heard: Duration,
}

/// An order for `agent` to create a monitor that replaces `lost`.
#[derive(Clone, Debug)]
struct Order {
    agent: String,
    lost: MonitorId,
    taken: Option<Duration>,
}

impl Replacements {
    /// Records an agent's heartbeat. Returns the monitor to replace, if this agent was chosen.
    pub(crate) fn heartbeat(
        &mut self,
        agent: &str,
        is_standby: bool,
        now: Duration,
    ) -> Option<MonitorId> {
        self.agents.insert(agent.to_owned(), Agent { is_standby, heard: now });
        let order = self.order.as_ref()?;
        let is_meant = order.agent == agent && order.taken.is_none() && is_standby;
        is_meant.then_some(order.lost)
    }

    /// Orders a standby to replace that monitor at once. Returns false if there is no standby.
    pub(crate) fn request(&mut self, old: MonitorId, now: Duration) -> bool {
        let Some((agent, _)) = self.agents.iter().find(|(_, agent)| agent.is_standby) else {
            return false;
        };
        if self.order.as_ref().is_none_or(|order| order.lost != old) {
            self.order = Some(Order { agent: agent.clone(), lost: old, taken: None });
        }
        self.requested = Some(now + AGENT_TIMEOUT);
        true
    }

    /// Records that an agent is carrying out its order. Returns false if it has no such order.
    pub(crate) fn take(&mut self, agent: &str, lost: MonitorId, now: Duration) -> bool {
        match &mut self.order {
            Some(order) if order.agent == agent && order.lost == lost => {
                order.taken.get_or_insert(now);
                true
            }
            _ => false,
        }
    }

    /// Checks all monitors. Returns a lost monitor to remove, if a non-voting one can take its
    /// place.
    pub(crate) fn tick(
        &mut self,
        all: &[Seen],
        after: Duration,
        now: Duration,
    ) -> Option<MonitorId> {
        let ticked = self.ticked.replace(now);
        if ticked.is_some_and(|ticked| now.saturating_sub(ticked) >= STALL_MIN) {
            self.missed.clear();
        }
        self.miss(all, now);
        self.agents.retain(|_, agent| now.saturating_sub(agent.heard) < AGENT_TIMEOUT);
        if self
            .order
            .as_ref()
            .and_then(|order| order.taken)
            .is_some_and(|at| now < at + ORDER_TIMEOUT)
            || self.requested.is_some_and(|until| now < until)
        {
            return None;
        }
        self.order = None;
        let is_late = |seen: &&Seen| {
            self.missed.get(&seen.id).is_some_and(|since| now.saturating_sub(*since) >= after)
        };
        let is_awaited = |seen: &Seen| seen.state == MonitorState::Joining && !is_late(&seen);
        let copies =
            |seen: &Seen| seen.state == MonitorState::Member && seen.answers && !seen.votes;
        if all.iter().any(is_awaited) {
            return None;
        }
        let lost = all.iter().filter(is_late).filter(|seen| seen.state != MonitorState::Joining);
        let mut lost: Vec<&Seen> = lost.collect();
        lost.sort_by_key(|seen| seen.state != MonitorState::Replaced);
        // Each lost monitor gets a successor without waiting for the others. If there is a master
        // key, votes move only when all of them have a successor.
        let (provided, rest) =
            lost.split_at(all.iter().filter(|seen| copies(seen)).count().min(lost.len()));
        if let Some(lost) = provided.iter().find(|seen| seen.state == MonitorState::Member) {
            return Some(lost.id);
        }
        let lost = rest.first()?;
        let (agent, _) = self.agents.iter().find(|(_, agent)| agent.is_standby)?;
        self.order = Some(Order { agent: agent.clone(), lost: lost.id, taken: None });
        None
    }

    fn miss(&mut self, all: &[Seen], now: Duration) {
        let is_missed = |seen: &&Seen| match seen.state {
            MonitorState::Joining => true,
            MonitorState::Member | MonitorState::Replaced => !seen.answers,
            MonitorState::Leaving | MonitorState::Gone => false,
        };
        let missed: Vec<MonitorId> = all.iter().filter(is_missed).map(|seen| seen.id).collect();
        self.missed.retain(|id, _| missed.contains(id));
        for id in missed {
            self.missed.entry(id).or_insert(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use MonitorState::{Gone, Joining, Member, Replaced};

    use super::*;
    use okapifs_runtime::fixtures::at;

    const AFTER: Duration = Duration::from_secs(600);

    /// Returns voters in these states, of which only the `silent` ones do not answer.
    fn voters(states: &[MonitorState], silent: &[u64]) -> Vec<Seen> {
        let seen = |(id, state): (u64, &MonitorState)| {
            let answers = !silent.contains(&id) && *state != Joining;
            Seen { id: MonitorId(id), state: *state, answers, votes: true }
        };
        (1..).zip(states).map(seen).collect()
    }

    /// The second of an order, the agent that got it, and the monitor to replace.
    type Ordered = (u64, String, MonitorId);

    /// Ticks once a second, with these agents as standbys. Returns the orders that they got, and
    /// the monitors to remove.
    fn pass(
        replacements: &mut Replacements,
        all: &[Seen],
        agents: &[&str],
        until: u64,
    ) -> (Vec<Ordered>, Vec<(u64, MonitorId)>) {
        let (mut orders, mut goes) = (Vec::new(), Vec::new());
        let from = replacements.ticked.map_or(0, |ticked| ticked.as_secs() + 1);
        for now in from..=until {
            goes.extend(replacements.tick(all, AFTER, at(now)).map(|id| (now, id)));
            for agent in agents {
                if let Some(lost) = replacements.heartbeat(agent, true, at(now)) {
                    orders.push((now, (*agent).to_owned(), lost));
                }
            }
        }
        (orders, goes)
    }

    #[test]
    fn one_spare_is_told_and_only_after_ten_minutes() {
        let mut replacements = Replacements::default();
        let all = voters(&[Member; 3], &[3]);
        let (orders, goes) = pass(&mut replacements, &all, &["b", "c"], 605);
        let told: Vec<u64> = orders.iter().map(|(at, ..)| *at).collect();
        assert_eq!(told, [600, 601, 602, 603, 604, 605], "until it takes the order");
        assert!(orders.iter().all(|(_, agent, lost)| agent == "b" && *lost == MonitorId(3)));
        assert!(goes.is_empty());

        assert!(!replacements.take("c", MonitorId(3), at(605)), "it was not told");
        assert!(!replacements.take("b", MonitorId(2), at(605)));
        assert!(replacements.take("b", MonitorId(3), at(605)));
        assert!(replacements.take("b", MonitorId(3), at(606)), "its answer was lost");
        let all = voters(&[Member, Member, Replaced, Joining], &[3]);
        let (orders, _) = pass(&mut replacements, &all, &["b", "c"], 1200);
        assert!(orders.is_empty(), "one is awaited: {orders:?}");
        // The replacement never joined.
        let (orders, _) = pass(&mut replacements, &all, &["c"], 1220);
        assert_eq!(orders[0], (1215, "c".to_owned(), MonitorId(3)), "b is silent since 1200");
        let all = voters(&[Member, Member, Gone, Gone, Member], &[]);
        let (orders, goes) = pass(&mut replacements, &all, &["c"], 3000);
        assert!(orders.is_empty() && goes.is_empty(), "all is well");
    }

    #[test]
    fn the_second_of_two_that_are_lost_does_not_wait_for_the_first() {
        let mut all = voters(&[Member, Member, Member, Replaced, Member, Member], &[4, 5]);
        all[5].votes = false;
        let (orders, goes) = pass(&mut Replacements::default(), &all, &["b"], 600);
        assert_eq!((orders, goes), (vec![(600, "b".to_owned(), MonitorId(5))], vec![]));
    }

    #[test]
    fn a_monitor_that_returns_in_time_is_not_replaced() {
        let mut replacements = Replacements::default();
        let (away, back) = (voters(&[Member; 3], &[3]), voters(&[Member; 3], &[]));
        pass(&mut replacements, &away, &["b"], 599);
        pass(&mut replacements, &back, &["b"], 600);
        let (orders, _) = pass(&mut replacements, &away, &["b"], 1199);
        assert!(orders.is_empty(), "{orders:?}");
    }

    #[test]
    fn a_stall_of_the_leader_does_not_count_towards_replacing_monitors() {
        let mut replacements = Replacements::default();
        let away = voters(&[Member; 3], &[2, 3]);
        pass(&mut replacements, &away, &["b"], 1);
        replacements.tick(&away, AFTER, at(2000));
        assert_eq!(replacements.heartbeat("b", true, at(2000)), None);
        let (orders, _) = pass(&mut replacements, &away, &["b"], 2599);
        assert!(orders.is_empty(), "{orders:?}");
    }

    #[test]
    fn without_a_living_spare_nothing_happens() {
        let mut replacements = Replacements::default();
        let away = voters(&[Member; 3], &[3]);
        replacements.heartbeat("gone", true, at(0));
        for now in 0..700 {
            assert_eq!(replacements.tick(&away, AFTER, at(now)), None);
            assert_eq!(replacements.heartbeat("has one", false, at(now)), None);
        }
        assert!(replacements.order.is_none());
    }

    #[test]
    fn a_monitor_that_copies_goes_before_a_spare() {
        let mut replacements = Replacements::default();
        let mut all = voters(&[Member; 4], &[3]);
        all[3].votes = false;
        let (orders, goes) = pass(&mut replacements, &all, &["b"], 600);
        assert_eq!((orders.len(), goes), (0, vec![(600, MonitorId(3))]));
        all[2].state = Replaced;
        let (orders, goes) = pass(&mut replacements, &all, &["b"], 700);
        assert!(orders.is_empty() && goes.is_empty(), "the group does the rest");
    }
}

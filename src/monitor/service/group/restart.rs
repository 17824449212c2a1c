//! Asks a peer's agent to restart a monitor that has gone silent.
//!
//! If a monitor dies, its node's agent restarts it within a second, and its peers need not act. But
//! the process may still answer its agent while it has lost contact with everything else, or the
//! agent may be backing off. So a monitor that has not heard from a peer for five seconds asks the
//! peer's agent to restart it, and names the last start that it saw. The agent starts the process
//! once, however many peers ask (`wire::agent`). The peers therefore need not agree first, and this
//! works without a majority.
//!
//! [`Restarter`] decides from the peers' status and the time, and [`run`] sends the requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use super::peers::Peers;
use crate::raft::Raft;
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::{Incarnation, MonitorId};
use okapifs_protocol::wire::agent::{Outcome, Request, Response};
use okapifs_protocol::wire::peers::Profile;
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::clock::Clock;
use okapifs_runtime::net::rpc::Connection;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::task::JoinSet;

const TICK: Duration = Duration::from_millis(500);
/// How long a peer may be silent. Its own agent restarts a dead monitor in less time.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a restarted monitor may take to make contact.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// The retry delay if a monitor answers its agent but not this monitor, which points to a network
/// fault.
const ALIVE_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The retry delay if the agent does not know the monitor, which must have been moved.
const UNKNOWN_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The retry delay if the agent did not answer. It doubles with each attempt, up to
/// [`RETRY_DELAY_MAX`].
const RETRY_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(80);
/// The timeout for connecting to an agent, and again for its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// A peer that this monitor expects to hear from. The leader hears from all members, and the other
/// members hear from the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Peer {
    /// The name in its certificate, by which its agent knows it.
    pub(crate) name: String,
    /// `host:port` of its agent, if it has one.
    pub(crate) agent: Option<String>,
    /// The start number that it reported when it introduced itself.
    pub(crate) start: u64,
    /// When this monitor last heard from it, or began to expect to, on the local monotonic clock.
    pub(crate) heard: Duration,
}

/// A restart request for an agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Ask {
    /// The agent's `host:port`.
    pub(crate) agent: String,
    /// The monitor to restart.
    pub(crate) name: String,
    /// That monitor's last known start number.
    pub(crate) seen_start: u64,
}

/// Tracks the restart requests sent so far, and when to repeat them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Restarter {
    ticked: Option<Duration>,
    /// When this monitor last resumed after a stall. A peer's silence before then does not count.
    awake: Duration,
    missing: BTreeMap<String, Missing>,
}

#[derive(Clone, Copy, Debug)]
struct Missing {
    /// `None` while an answer is awaited.
    ask_at: Option<Duration>,
    /// The number of consecutive unanswered requests.
    unanswered: u32,
}

impl Restarter {
    /// Returns the requests to send now. Call this about every half second, and report each
    /// request's result to [`Self::answered`].
    pub(crate) fn tick(&mut self, peers: &[Peer], now: Duration) -> Vec<Ask> {
        let slept = self.ticked.replace(now).is_some_and(|ticked| now - ticked >= PEER_TIMEOUT / 2);
        if slept {
            self.awake = now;
        }
        let awake = self.awake;
        let missed: Vec<&Peer> = peers
            .iter()
            .filter(|peer| now.saturating_sub(peer.heard.max(awake)) >= PEER_TIMEOUT)
            .collect();
        self.missing.retain(|name, _| missed.iter().any(|peer| peer.name == *name));
        missed.into_iter().filter_map(|peer| self.ask(peer, now)).collect()
    }

    /// Records an agent's answer about a peer, or `None` if it gave none. `random` adds jitter, so
    /// that monitors do not retry at the same time.
    pub(crate) fn answered(
        &mut self,
        name: &str,
        outcome: Option<Outcome>,
        now: Duration,
        random: u64,
    ) {
        // The peer may be back by now.
        let Some(missing) = self.missing.get_mut(name) else { return };
        let pause = match outcome {
            Some(Outcome::Started(_) | Outcome::Already(_)) => START_TIMEOUT,
            Some(Outcome::Alive(_)) => ALIVE_RETRY_DELAY,
            Some(Outcome::NotMine) => UNKNOWN_RETRY_DELAY,
            None => RETRY_DELAY_MAX.min(RETRY_DELAY * (1 << missing.unanswered.min(8))),
        };
        missing.unanswered = if outcome.is_none() { missing.unanswered + 1 } else { 0 };
        let spread = u32::try_from(75 + random % 51).expect("at most 125");
        missing.ask_at = Some(now + pause * spread / 100);
    }

    fn ask(&mut self, peer: &Peer, now: Duration) -> Option<Ask> {
        let agent = peer.agent.clone()?;
        let first = Missing { ask_at: Some(now), unanswered: 0 };
        let missing = self.missing.entry(peer.name.clone()).or_insert(first);
        missing.ask_at.take_if(|at| *at <= now)?;
        Some(Ask { agent, name: peer.name.clone(), seen_start: peer.start })
    }
}

/// Determines when this monitor last heard from each peer. The leader hears from all members. Other
/// members hear only from the leader, so they consider all peers missing once there has been no
/// leader for a while.
struct Hearing {
    peers: Arc<Peers>,
    id: MonitorId,
    raft: Raft,
    /// When this monitor last knew of a leader.
    led: Duration,
}

impl Hearing {
    fn peers(&mut self, now: Duration) -> Vec<Peer> {
        let leadership = self.raft.status().borrow().clone();
        if leadership.leader.is_some() {
            self.led = now;
        }
        let group = self.raft.group();
        let members = group.voters.iter().flatten().chain(&group.learners);
        let others: BTreeSet<MonitorId> = members.copied().filter(|id| *id != self.id).collect();
        let peer = |id: MonitorId| {
            let record = self.peers.links.record(id)?;
            let heard = match group.heard.get(&id) {
                Some(heard) if leadership.is_leader() => now.saturating_sub(heard.silent),
                _ => self.led,
            };
            let Profile { agent, start, .. } = record.profile;
            Some(Peer { name: record.name, agent, start, heard })
        };
        others.into_iter().filter_map(peer).collect()
    }
}

/// Watches the peers and sends restart requests, for as long as it is polled.
pub(crate) async fn run(
    peers: Arc<Peers>,
    id: MonitorId,
    raft: Raft,
    credentials: Credentials,
    clock: Arc<dyn Clock>,
) {
    let mut hearing = Hearing { peers, id, raft, led: clock.monotonic() };
    let mut restarter = Restarter::default();
    let mut asking = JoinSet::new();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let now = clock.monotonic();
                for ask in restarter.tick(&hearing.peers(now), now) {
                    log::warn!("{} is missing: asking its agent at {}", ask.name, ask.agent);
                    let credentials = credentials.clone();
                    asking.spawn(async move {
                        let outcome = restart(&ask, &credentials).await;
                        (ask.name, outcome)
                    });
                }
            }
            Some(Ok((name, outcome))) = asking.join_next() => {
                match &outcome {
                    Ok(outcome) => log::info!("the agent of {name} says: {outcome:?}"),
                    Err(why) => log::warn!("the agent of {name} does not help: {why}"),
                }
                restarter.answered(&name, outcome.ok(), clock.monotonic(), SystemRandom.u64());
            }
        }
    }
}

/// Sends a restart request to an agent. The error is a message for the log.
async fn restart(ask: &Ask, credentials: &Credentials) -> Result<Outcome, String> {
    let request = Request::Restart { unit: ask.name.clone(), seen_start: ask.seen_start };
    match call_agent(&ask.agent, credentials, &request).await? {
        Response::Restart(outcome) => Ok(outcome),
        Response::Refused(refusal) => Err(refusal.to_string()),
        other => Err(format!("its response does not match the request: {other:?}")),
    }
}

pub(crate) async fn call_agent(
    address: &str,
    credentials: &Credentials,
    request: &Request,
) -> Result<Response, String> {
    let any = Incarnation::default();
    let opened = Connection::open(address, credentials, Role::Agent, any, ANSWER_TIMEOUT).await;
    let (connection, _) = opened.map_err(|error| error.to_string())?;
    let called = connection.call(encode(request), Vec::new(), ANSWER_TIMEOUT).await;
    let (answer, _) = called.map_err(|error| error.to_string())?;
    decode(&answer).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::at;

    /// The random value that adds no jitter.
    const EVEN: u64 = 25;

    fn peer(heard: Duration) -> Peer {
        let agent = Some("b:7000".to_owned());
        Peer { name: "monitor-2".to_owned(), agent, start: 5, heard }
    }

    /// Ticks until `end`, and returns the times of the requests in seconds.
    fn until(
        restarter: &mut Restarter,
        peer: &Peer,
        end: Duration,
        answer: Option<Outcome>,
    ) -> Vec<u64> {
        let mut now = restarter.ticked.unwrap_or_default();
        let mut asked = Vec::new();
        while now < end {
            now += TICK;
            for ask in restarter.tick(std::slice::from_ref(peer), now) {
                assert_eq!((ask.name.as_str(), ask.seen_start), ("monitor-2", 5));
                asked.push(now.as_secs());
                restarter.answered(&ask.name, answer, now, EVEN);
            }
        }
        asked
    }

    #[test]
    fn its_own_agent_has_five_seconds_and_a_start_has_fifteen() {
        let mut restarter = Restarter::default();
        let dead = peer(at(1));
        assert_eq!(until(&mut restarter, &dead, at(40), Some(Outcome::Started(6))), [6, 21, 36]);
        // It is back, and dies again.
        let back = peer(at(40));
        assert!(until(&mut restarter, &back, at(44), None).is_empty());
        assert_eq!(until(&mut restarter, &back, at(46), None), [45]);
    }

    #[test]
    fn each_answer_has_its_pause() {
        let asked = |answer, end| until(&mut Restarter::default(), &peer(at(0)), end, answer);
        assert_eq!(asked(Some(Outcome::Alive(5)), at(70)), [5, 35, 65]);
        assert_eq!(asked(Some(Outcome::NotMine), at(310)), [5, 305]);
        assert_eq!(asked(None, at(250)), [5, 10, 20, 40, 80, 160, 240]);
    }

    #[test]
    fn an_unanswered_question_is_not_asked_twice() {
        let mut restarter = Restarter::default();
        let dead = [peer(at(0))];
        let ticks = (0..100).map(|tick| restarter.tick(&dead, TICK * tick).len());
        assert_eq!(ticks.sum::<usize>(), 1);
    }

    #[test]
    fn a_peer_without_an_agent_is_not_restarted() {
        let alone = Peer { agent: None, ..peer(at(0)) };
        assert!(until(&mut Restarter::default(), &alone, at(60), None).is_empty());
    }

    #[test]
    fn a_stall_of_this_monitor_does_not_count_as_a_peers_silence() {
        let mut restarter = Restarter::default();
        let quiet = peer(at(0));
        until(&mut restarter, &quiet, at(4), None);
        assert!(restarter.tick(std::slice::from_ref(&quiet), at(100)).is_empty());
        assert_eq!(until(&mut restarter, &quiet, at(106), None), [105]);
    }
}

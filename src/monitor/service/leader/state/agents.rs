//! The status of the nodes, as their agents report it every few seconds.
//!
//! If an agent is silent, a process that dies on its node is not restarted. If its reports
//! alternate between two places, its machine was cloned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use okapifs_protocol::types::MonitorId;
use okapifs_protocol::wire::registry::Place;

/// An agent has missed a heartbeat after this time.
const LATE: Duration = Duration::from_secs(7);
/// An agent that is silent for this long counts as not running.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a refused copy of a server is reported. Its agent restarts it at least every 30 s.
const COPY_REMEMBERED: Duration = Duration::from_secs(45);

/// Times are the leader's monotonic clock.
#[derive(Debug)]
pub(crate) struct Agents {
    began: Duration,
    /// Keyed by machine ID.
    agents: BTreeMap<String, Agent>,
    /// The addresses of each server that runs twice, and when its copy was last refused.
    cloned_servers: BTreeMap<String, ([String; 2], Duration)>,
}

#[derive(Debug, Default)]
struct Agent {
    heard: Duration,
    troubles: BTreeMap<String, String>,
    /// The machine's monitors whose disks have failed.
    monitors_without_disk: Vec<MonitorId>,
    /// The different places that it has reported from within [`AGENT_TIMEOUT`], the latest last.
    places: Vec<(Place, Duration)>,
    /// When it last returned to an earlier place, which a restarted machine never does.
    alternated: Option<Duration>,
}

impl Agents {
    pub(crate) fn new(began: Duration) -> Self {
        Self { began, agents: BTreeMap::new(), cloned_servers: BTreeMap::new() }
    }

    /// Discounts a time in which this process was paused.
    pub(crate) fn excuse(&mut self, pause: Duration) {
        self.began += pause;
        self.agents.values_mut().for_each(|agent| agent.heard += pause);
    }

    pub(crate) fn heard(&mut self, machine: &str, now: Duration) {
        self.agents.entry(machine.to_owned()).or_default().heard = now;
    }

    pub(crate) fn reported(
        &mut self,
        machine: &str,
        place: Place,
        troubles: BTreeMap<String, String>,
        now: Duration,
    ) {
        let agent = self.agents.entry(machine.to_owned()).or_default();
        (agent.heard, agent.troubles) = (now, troubles);
        if agent.places.iter().rev().skip(1).any(|(earlier, _)| *earlier == place) {
            agent.alternated = Some(now);
        }
        agent.places.retain(|(earlier, at)| *earlier != place && now < *at + AGENT_TIMEOUT);
        agent.places.push((place, now));
    }

    pub(crate) fn set_monitors_without_disk(&mut self, machine: &str, monitors: Vec<MonitorId>) {
        self.agents.entry(machine.to_owned()).or_default().monitors_without_disk = monitors;
    }

    /// Returns the monitors whose disks have failed, according to their agents' last reports.
    pub(crate) fn monitors_without_disk(&self) -> BTreeSet<MonitorId> {
        self.agents.values().flat_map(|agent| &agent.monitors_without_disk).copied().collect()
    }

    pub(crate) fn address(&self, machine: &str) -> Option<String> {
        Some(self.agents.get(machine)?.places.last()?.0.address.clone())
    }

    /// Returns the addresses of the agents that are not silent.
    pub(crate) fn addresses(&self, now: Duration) -> Vec<String> {
        let running = self.agents.keys().filter(|machine| !self.is_silent(machine, now));
        running.filter_map(|machine| self.address(machine)).collect()
    }

    pub(crate) fn was_heard(&self, machine: &str) -> bool {
        self.agents.contains_key(machine)
    }

    fn silence(&self, machine: &str, now: Duration) -> Duration {
        now.saturating_sub(self.agents.get(machine).map_or(self.began, |agent| agent.heard))
    }

    pub(crate) fn answers(&self, machine: &str, now: Duration) -> bool {
        self.silence(machine, now) < LATE
    }

    pub(crate) fn is_silent(&self, machine: &str, now: Duration) -> bool {
        self.silence(machine, now) >= AGENT_TIMEOUT
    }

    /// Returns the troubles that a machine's agent reports, by subject.
    pub(crate) fn troubles(&self, machine: &str, now: Duration) -> BTreeMap<String, String> {
        let agent = self.agents.get(machine).filter(|_| !self.is_silent(machine, now));
        agent.map(|agent| agent.troubles.clone()).unwrap_or_default()
    }

    pub(crate) fn is_cloned(&self, machine: &str, now: Duration) -> bool {
        self.agents.get(machine).is_some_and(|agent| {
            agent.places.len() > 1 && agent.alternated.is_some_and(|at| now < at + AGENT_TIMEOUT)
        })
    }

    pub(crate) fn note_cloned_server(&mut self, name: &str, addresses: [String; 2], now: Duration) {
        self.cloned_servers.insert(name.to_owned(), (addresses, now));
    }

    /// Returns the addresses of each machine and server that runs more than once.
    pub(crate) fn clones(&self, now: Duration) -> BTreeMap<String, Vec<String>> {
        let machines = self.agents.iter().filter(|(id, _)| self.is_cloned(id, now));
        let machines = machines.map(|(id, agent)| {
            (id.clone(), agent.places.iter().map(|(place, _)| place.address.clone()).collect())
        });
        let servers = self.cloned_servers.iter().filter(|(_, (_, at))| now < *at + COPY_REMEMBERED);
        machines.chain(servers.map(|(name, (both, _))| (name.clone(), both.to_vec()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a report every two seconds, with the next letter of `boots` as its boot ID.
    fn is_cloned(boots: &str) -> bool {
        let (mut agents, mut now) = (Agents::new(Duration::ZERO), Duration::ZERO);
        for boot in boots.chars() {
            now += Duration::from_secs(2);
            let place = Place { address: "192.0.2.1:7003".to_owned(), boot: boot.to_string() };
            agents.reported("pc", place, BTreeMap::new(), now);
        }
        agents.clones(now).contains_key("pc")
    }

    #[test]
    fn alternating_reports_reveal_a_clone_but_a_reboot_does_not() {
        assert!(is_cloned("aba") && is_cloned("abcabc"));
        assert!(!is_cloned("aabbcc") && !is_cloned("ababaaaaaaaaaaaa"));
    }
}

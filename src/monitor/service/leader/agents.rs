//! Handles the agents' reports about their nodes.

use std::collections::BTreeSet;

use super::Leadership;
use crate::namespace::query;
use crate::namespace::trust::Fact;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::types::ServerId;
use okapifs_protocol::wire::machines::Machine;
use okapifs_protocol::wire::metadata::{
    Absence, AgentHeartbeat, AgentReport, NodeHeartbeat, Refusal, Response,
};
use okapifs_protocol::wire::registry::{FIRST_MACHINE, Registry, machine_of_agent};

/// The leader keeps at most this many troubles per agent, and `TEXT_MAX` characters of each text.
const TROUBLES_MAX: usize = 16;
const TEXT_MAX: usize = 600;

impl Leadership {
    pub(crate) async fn agent_report(
        &self,
        agent: &Identity,
        report: AgentReport,
    ) -> Result<Response, Refusal> {
        let AgentReport { heartbeat, host_name, mut place, running, troubles } = report;
        let (machine, now) = (machine_of_agent(&agent.name), self.clock.monotonic());
        let troubles = troubles.iter().take(TROUBLES_MAX);
        let troubles =
            troubles.map(|(subject, text)| (one_line(subject), one_line(text))).collect();
        place.address = one_line(&place.address);
        self.state.lock().agents.reported(machine, place, troubles, now);
        if !self.state.lock().agents.is_cloned(machine, now) {
            for fact in self.news(machine, &heartbeat.node, one_line(&host_name), running)? {
                self.note_fact(machine, fact).await?;
            }
        }
        self.node_heartbeat(agent, heartbeat)
    }

    /// Returns the facts in a report that the state lacks. An agent alone cannot claim a member:
    /// the member must say that it runs there, too.
    fn news(
        &self,
        machine: &str,
        node: &str,
        host_name: String,
        mut running: Vec<String>,
    ) -> Result<Vec<Fact>, Refusal> {
        let (facts, mut news) = (query::facts(&*self.store, machine)?, Vec::new());
        if facts.host_name.as_ref() != Some(&host_name) {
            news.push(Fact::HostName(host_name));
        }
        running.retain(|name| !facts.members.contains(name));
        if running.is_empty() {
            return Ok(news);
        }
        for (id, server) in query::servers(&*self.store)? {
            if running.contains(&server.name) && self.described_on(id)?.as_deref() == Some(machine)
            {
                news.push(Fact::Member(server.name));
            }
        }
        for (_, monitor) in query::monitors(&*self.store)? {
            if running.contains(&monitor.name) && monitor.profile.node == node {
                news.push(Fact::Member(monitor.name));
            }
        }
        Ok(news)
    }

    fn described_on(&self, server: ServerId) -> Result<Option<String>, Refusal> {
        Ok(query::description(&*self.store, server)?.and_then(|description| description.client))
    }

    pub(crate) fn node_heartbeat(
        &self,
        agent: &Identity,
        heartbeat: NodeHeartbeat,
    ) -> Result<Response, Refusal> {
        let NodeHeartbeat { is_standby, absent, .. } = heartbeat;
        let (id, now) = (machine_of_agent(&agent.name), self.clock.monotonic());
        self.state.lock().agents.heard(id, now);
        let absence = |member: &str| absent.iter().rfind(|it| it.0 == member).map(|it| &it.1);
        let mut without_disk = Vec::new();
        if !absent.is_empty() && !self.state.lock().agents.is_cloned(id, now) {
            let members = self.members("")?;
            // A server that has moved is its new agent's concern.
            let own = members.machines().into_iter().find(|it| it.id == id).unwrap_or_default();
            for server in own.servers {
                if let Some(absence) = absence(&server.name) {
                    self.state.lock().servers.told_absent(server.id, absence.clone());
                }
            }
            let has_failed = |name| absence(name).is_some_and(Absence::is_disk_failure);
            without_disk
                .extend(own.monitors.iter().filter(|it| has_failed(&it.name)).map(|it| it.id));
        }
        self.state.lock().agents.set_monitors_without_disk(id, without_disk);
        self.agent_heartbeat(agent, AgentHeartbeat { is_standby })
    }

    /// Returns the agents' addresses. The monitors' agents are known even before they report.
    pub(crate) fn agent_addresses(&self) -> Result<Vec<String>, Refusal> {
        let monitors = query::monitors(&*self.store)?;
        let mut addresses = self.state.lock().agents.addresses(self.clock.monotonic());
        addresses.extend(monitors.into_iter().filter_map(|(_, monitor)| monitor.profile.agent));
        Ok(addresses)
    }

    pub(crate) fn registry(&self) -> Result<Registry, Refusal> {
        let mut registry = query::registry(&*self.store)?;
        let (now, state) = (self.clock.monotonic(), self.state.lock());
        for (id, entry) in &mut registry.machines {
            entry.agent_answers = entry.is_node && state.agents.answers(id, now);
        }
        Ok(registry)
    }

    /// Returns the IDs of the machines whose agent is silent, although it should run.
    pub(crate) fn without_agent(&self, all: &[Machine<'_>]) -> Result<BTreeSet<String>, Refusal> {
        let mut supervised = query::monitors(&*self.store)?;
        supervised.retain(|(_, monitor)| monitor.profile.agent.is_some());
        let (now, state) = (self.clock.monotonic(), self.state.lock());
        // The first machine's processes may be started by hand.
        let has_agent = |machine: &&Machine<'_>| {
            machine.entry.is_some_and(|entry| entry.is_node)
                && (machine.id != FIRST_MACHINE
                    || state.agents.was_heard(machine.id)
                    || supervised.iter().any(|(_, monitor)| machine.has_member(&monitor.name)))
        };
        let silent = all.iter().filter(has_agent).filter(|one| state.agents.is_silent(one.id, now));
        Ok(silent.map(|machine| machine.id.to_owned()).collect())
    }
}

fn one_line(text: &str) -> String {
    text.chars().take(TEXT_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

//! Handles the agents' reports about their nodes.

use std::collections::BTreeSet;

use super::Leadership;
use super::admin::health;
use crate::crypto::{Identity, Role};
use crate::monitor::namespace::query;
use crate::monitor::namespace::records::Server;
use crate::types::ServerId;
use crate::types::level::NODE_LEVEL;
use crate::wire::metadata::{AgentHeartbeat, NodeHeartbeat, Refusal, Response};
use crate::wire::peers::Profile;

impl Leadership {
    /// An agent tells of its node.
    pub(crate) fn node_heartbeat(
        &self,
        agent: &Identity,
        heartbeat: NodeHeartbeat,
    ) -> Result<Response, Refusal> {
        let NodeHeartbeat { is_standby, node, absent } = heartbeat;
        let servers = query::servers(&*self.store)?;
        let mut state = self.state.lock();
        for (name, absence) in absent {
            // One that has moved to another node is that one's.
            let is_it =
                |(_, record): &&(ServerId, Server)| record.name == name && record.info.node == node;
            if let Some((id, _)) = servers.iter().find(is_it) {
                state.servers.told_absent(*id, absence);
            }
        }
        state.agents.heard.insert(node, self.clock.monotonic());
        drop(state);
        self.agent_heartbeat(agent, AgentHeartbeat { is_standby })
    }

    /// Nodes whose agent is silent, although it should run.
    pub(crate) fn without_agent(
        &self,
        servers: &[health::Server],
        monitors: &[health::Monitor],
    ) -> Result<BTreeSet<String>, Refusal> {
        if query::level(&*self.store)? < NODE_LEVEL {
            return Ok(BTreeSet::new());
        }
        let staying = servers.iter().filter(|server| !server.status.is_lent());
        let nodes = staying.map(|server| &server.node);
        let nodes = nodes.chain(monitors.iter().map(|monitor| &monitor.node));
        let silent: BTreeSet<&String> = {
            let (now, state) = (self.clock.monotonic(), self.state.lock());
            nodes.filter(|node| state.agents.is_silent(node, now)).collect()
        };
        let mut without = BTreeSet::new();
        for node in silent {
            if self.has_agent(node, servers)? {
                without.insert(node.clone());
            }
        }
        Ok(without)
    }

    /// Whether a node is one that an agent looks after, and not one where somebody starts servers by hand.
    fn has_agent(&self, node: &str, servers: &[health::Server]) -> Result<bool, Refusal> {
        if self.state.lock().agents.heard.contains_key(node) {
            return Ok(true);
        }
        let monitors = query::monitors(&*self.store)?;
        let is_there = |profile: &Profile| profile.node == node && profile.agent.is_some();
        if monitors.iter().any(|(_, record)| is_there(&record.profile)) {
            return Ok(true);
        }
        for server in servers.iter().filter(|server| server.node == node) {
            // `server-host2`, or `server-host2-3` on its third disk.
            let Some(name) = server.status.name.strip_prefix("server-") else { continue };
            let numbered = name.rsplit_once('-').map_or(name, |(agent, _)| agent);
            for agent in [name, numbered] {
                if query::member(&*self.store, Role::Agent, agent)?.is_some() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

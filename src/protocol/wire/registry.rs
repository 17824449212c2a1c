//! The monitors' knowledge of machines.
//!
//! A machine's ID is the name of the client that it got when it joined. Such a name is never
//! reused.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};

use crate::types::{ServerId, TokenHash};

/// The ID of the machine that created the cluster.
pub const FIRST_MACHINE: &str = "admin";
/// The name of the first machine's agent. Every other agent has the name of its machine.
const FIRST_AGENT: &str = "agent";

pub fn machine_of_agent(agent: &str) -> &str {
    if agent == FIRST_AGENT { FIRST_MACHINE } else { agent }
}

pub fn agent_of_machine(machine: &str) -> &str {
    if machine == FIRST_MACHINE { FIRST_AGENT } else { machine }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Registry {
    /// The machines by their IDs, including removed ones.
    pub machines: BTreeMap<String, Entry>,
    /// The machine that each server names in its description; `None` if it runs outside any node.
    pub described: BTreeMap<ServerId, Option<String>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Entry {
    pub facts: Facts,
    /// Whether its client was revoked.
    pub is_revoked: bool,
    /// Whether it has joined with an agent.
    pub is_node: bool,
    pub agent_answers: bool,
    /// The IDs of its mirrors.
    pub mirrors: Vec<u32>,
}

/// The replicated facts about one machine.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Facts {
    /// The names of its servers and monitors, including those that have never run.
    pub members: BTreeSet<String>,
    /// The host name that its agent has last reported.
    pub host_name: Option<String>,
    /// The names, addresses and failure domains of its servers that were removed or moved away.
    pub former_labels: BTreeSet<String>,
    /// The tokens that it has created or used.
    pub tokens: BTreeSet<TokenHash>,
    pub joined_with: Option<TokenHash>,
}

/// Tells apart two copies of a machine that have the same keys.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Place {
    /// The agent's `host:port`.
    pub address: String,
    pub boot: String,
}

//! The agent: a per-node supervisor that starts, watches and restarts the node's monitor, servers
//! and mounts. Start reading at [`plan`].
//!
//! # Lifecycle of a node
//!
//! At boot, systemd starts `okapifs agent DIR` (on a single machine, `okapifs up` does). The agent
//! locks the directory, checks which of its units are already running (an earlier agent may have
//! died and left them behind), and starts the others: monitors, then servers, then mounts. From
//! then on it watches them. It restarts a unit that dies, and kills and restarts one that stops
//! responding. If the agent itself dies, its units are unaffected: each leads its own session, and
//! the next agent adopts them.
//!
//! When peers lose contact with a process, they ask its agent to restart it
//! ([`wire::agent`](okapifs_protocol::wire::agent)). The process is started once, however many peers ask.
//!
//! # Modules
//!
//! * [`plan`] is the pure logic that decides from events and the time. [`restarts`] computes the
//!   delays, and [`stages`] the order.
//! * `supervisor` carries out the decisions. It is a single task that owns the plan and receives
//!   all events.
//! * [`processes`] starts, identifies and stops processes. `pidfd` detects their exit. `probes`
//!   checks that they respond, and answers those checks for a mount.
//! * [`daemon`] and [`metrics`] are the supervised side: how a process reports that it is ready,
//!   serves its metrics and shuts down.
//! * [`logs`] rotates the log files.
//! * [`starts`] stores the start numbers on disk. They are the agent's only persistent state.
//! * `heartbeats` tells the monitors that the node is up, and creates a monitor when one is lost
//!   elsewhere. `peers` remembers where the other agents listen.
//! * [`run`](run()) listens for requests (`service`), and [`notify`] reports to systemd.
//!
//! The caller knows the node's directory, and tells the agent which units the node has and how to
//! start each: see [`Node`] and [`Site`].

pub mod daemon;
mod heartbeats;
mod holders;
pub mod logs;
pub mod metrics;
pub mod notify;
mod peers;
mod pidfd;
pub mod plan;
mod probes;
pub mod processes;
pub mod restarts;
mod run;
mod service;
pub mod stages;
pub mod starts;
mod supervisor;
mod watch;

pub use heartbeats::Site;
pub use probes::answer;
pub use run::{Config, run};
pub use service::Alerts;
pub use supervisor::Node;

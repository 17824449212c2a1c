//! Cluster administration, shared by the command line and the web UI.
//!
//! [`Admin`] is the connection to the monitors, and [`agent_link`] is the connection to a node's
//! agent. The other modules build questions and changes on them, and put the answers into words.

pub(crate) mod agent_link;
pub(crate) mod check;
mod client;
pub(crate) mod duties;
pub(crate) mod extents;
pub(crate) mod fleet;
pub(crate) mod forecast;
pub(crate) mod losses;
pub(crate) mod machines;
pub(crate) mod mirrors;
pub(crate) mod protection;
pub(crate) mod quorum;
pub(crate) mod report;
pub(crate) mod retirement;
pub(crate) mod safety;
pub(crate) mod showing;
pub(crate) mod snapshots;
pub(crate) mod summary;
pub(crate) mod tables;
pub(crate) mod tokens;
pub(crate) mod unequal;
pub(crate) mod volumes;

pub(crate) use client::{Admin, OutcomeUnknown, block_on, payload, run, unexpected};

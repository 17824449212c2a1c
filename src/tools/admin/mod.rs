//! Cluster administration, shared by the command line and the web UI.
//!
//! [`Admin`] is the connection to the monitors, and [`agent_link`] is the connection to a node's
//! agent. The other modules build questions and changes on them, and put the answers into words.

pub mod agent_link;
pub mod check;
mod client;
pub mod duties;
pub mod extents;
pub mod fleet;
pub mod forecast;
pub mod losses;
pub mod machines;
pub mod mirrors;
pub mod protection;
pub mod quorum;
pub mod quotas;
pub mod report;
pub mod retirement;
pub mod safety;
pub mod showing;
pub mod snapshots;
pub mod summary;
pub mod tables;
pub mod tokens;
pub mod unequal;
pub mod volumes;

pub use client::{Admin, OutcomeUnknown, block_on, payload, run, unexpected};

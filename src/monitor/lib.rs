//! The monitor: the replicated metadata service that owns the namespace.

mod backup;
pub(crate) mod counted;
mod feed;
pub(crate) mod founding;
pub mod leases;
pub(crate) mod metrics;
pub(crate) mod migrations;
pub mod namespace;
pub(crate) mod raft;
mod service;
pub mod store;

#[cfg(test)]
pub(crate) use service::run_with;
pub(crate) use service::{Bootstrap, Config, Milestone, RunError, run};

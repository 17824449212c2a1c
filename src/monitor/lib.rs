//! The monitor: the replicated metadata service that owns the namespace.
//!
//! Start reading at [`namespace`], the pure state machine. [`raft`] replicates its commands,
//! [`store`] keeps its records, and `service` answers the requests.

#![cfg_attr(
    not(feature = "testing"),
    allow(unreachable_pub, reason = "some items are exported only for the simulator")
)]

mod backup;
pub mod counted;
mod feed;
mod files;
pub mod founding;
pub mod leases;
pub mod metrics;
pub mod migrations;
pub mod namespace;
pub mod raft;
mod service;
pub mod store;

#[cfg(any(test, feature = "testing"))]
pub use service::run_with;
pub use service::{Bootstrap, Config, Milestone, RunError, is_outdated, run};

#[cfg(test)]
okapifs_runtime::interpose_libc!();

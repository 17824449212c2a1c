//! Provisions and runs a node.

pub(crate) mod agent;
pub(crate) mod create;
pub(crate) mod domains;
mod enroll;
pub(crate) mod join;
pub(crate) mod lend;
pub(crate) mod listen;
pub(crate) mod new_monitor;
pub(crate) mod new_server;
pub(crate) mod ports;
pub(crate) mod prepare;
pub(crate) mod readiness;
pub(crate) mod stop;
pub(crate) mod systemd;
pub(crate) mod units;
pub(crate) mod upgrade;

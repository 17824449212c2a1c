//! Provisions and runs a node.

pub(crate) mod agent;
pub(crate) mod create;
pub(crate) mod domains;
mod enroll;
pub(crate) mod listen;
pub(crate) mod new_monitor;
pub(crate) mod new_server;
pub(crate) mod ports;
pub(crate) mod stop;
pub(crate) mod systemd;
pub(crate) mod units;

//! The deterministic simulator: a whole cluster in one thread, on simulated time, disks and network.
//!
//! A seed becomes a [`plan`]: a cluster, programs that use it, and faults. [`run`] starts the real
//! monitors, servers, janitors and clients on simulated machines ([`cluster`]), injects the
//! [`faults`] while each [`program`] compares every answer with a [`model`], heals everything, and
//! [`checks`] the cluster at rest. The same plan always gives the same run. [`search`] runs plans in
//! child processes and shrinks those that fail.
//!
//! The machines are in [`crate::env::sim`]. Only fjall ([`store`]), the agent and the kernel are
//! replaced. `CONTRIBUTING.md` explains how to run seeds and read a failure, and
//! `docs/reliability.md` lists what the simulator checks and what it cannot see.

#![allow(clippy::print_stdout, reason = "a run reports to the process that started it")]

mod checker;
mod checks;
mod cluster;
mod faults;
mod model;
mod plan;
mod program;
mod run;
mod scenarios;
mod search;
mod store;

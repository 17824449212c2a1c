//! The deterministic simulator: a whole cluster in one thread, on simulated time, disks and
//! network. Start reading at [`run`].
//!
//! A seed becomes a [`plan`]: a cluster with its [`setup`], programs that use it, and faults.
//! [`run`] starts the real
//! monitors, servers, janitors and clients on simulated machines ([`cluster`]), and injects the
//! [`faults`] while the [`programs`] record a [`history`] of their calls. It then heals everything,
//! compares the histories with the [`models`], and [`checks`] the cluster at rest. The same plan
//! always gives the same run. [`search`] runs many plans and shrinks those that fail, and the
//! [`scenarios`] script single stories. A [`lasting`] fault is also checked before it is healed.
//! Plans with small disks run out of [`space`], and others check what is kept of the [`past`].
//!
//! The machines are in [`okapifs_runtime::sim`]. Only fjall ([`store`]), the agent and the [`kernel`]
//! are replaced. `CONTRIBUTING.md` explains how to run seeds and read a failure, and
//! `docs/internals/reliability.md` lists the faults, and what the simulator cannot see.

#![cfg(test)]
#![allow(clippy::print_stdout, reason = "a run reports to the process that started it")]

mod administrator;
mod checker;
mod checks;
mod choices;
mod claims;
mod cluster;
mod coverage;
mod crash;
mod durability;
mod faults;
mod files;
mod handover;
mod history;
mod journal;
mod kernel;
mod lasting;
mod models;
mod mount_setup;
mod observer;
mod overdue;
mod past;
mod plan;
mod programs;
mod run;
mod scenarios;
mod search;
mod setup;
mod shutdowns;
mod space;
mod stops;
mod store;
mod tiers;

use okapifs_runtime::system::allocator::Allocator;

/// The tests use the program's allocator, because a run spent a tenth of its time in malloc.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

okapifs_runtime::interpose_libc!();

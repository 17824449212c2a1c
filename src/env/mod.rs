//! Interfaces to the environment of a process: time, randomness, disks and the network.
//!
//! Decision logic lives in pure cores elsewhere, and reaches the environment only through the small
//! interfaces in this folder. [`system`] has the real implementations, and [`sim`] has seeded
//! simulations of them for tests.

pub(crate) mod clock;
pub(crate) mod disk;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod metrics;
pub mod random;
pub mod sim;
pub(crate) mod steady;
pub mod system;

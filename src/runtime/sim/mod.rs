//! A deterministic environment for tests, in which the test or a seed drives every implementation.
//!
//! The clock, the disk and the generator serve single tests. The other modules are the machines on
//! which the simulator (`crate::sim`) runs a whole cluster, and `run::simulate` any other test.

mod clock;
pub mod disk;
mod disk_errors;
#[cfg(test)]
pub(crate) mod libc;
#[cfg(test)]
pub(crate) mod marks;
#[cfg(test)]
pub(crate) mod net;
#[cfg(test)]
pub(crate) mod process;
mod random;
#[cfg(test)]
pub(crate) mod reached;
#[cfg(test)]
pub(crate) mod run;
#[cfg(test)]
pub(crate) mod world;

pub use clock::ManualClock;
pub use disk_errors::DiskErrors;
pub use random::SeededRandom;

//! A deterministic environment for tests, in which the test or a seed drives every implementation.
//!
//! The clock, the disk and the generator serve single tests. The other modules are the machines on
//! which the simulator (`okapifs_sim`) runs a whole cluster, and `run::simulate` any other test.

mod clock;
pub mod disk;
mod disk_errors;
#[cfg(any(test, feature = "testing"))]
pub mod libc;
#[cfg(any(test, feature = "testing"))]
pub mod marks;
#[cfg(any(test, feature = "testing"))]
pub mod net;
#[cfg(any(test, feature = "testing"))]
pub mod process;
mod random;
#[cfg(any(test, feature = "testing"))]
pub mod reached;
#[cfg(any(test, feature = "testing"))]
pub mod run;
#[cfg(any(test, feature = "testing"))]
pub mod world;

pub use clock::ManualClock;
pub use disk_errors::DiskErrors;
pub use random::SeededRandom;

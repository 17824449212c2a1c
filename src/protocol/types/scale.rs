//! Shrinks the thresholds and the long waits that concern space, in a simulation with small disks.
//!
//! Filling real amounts of space would take a simulation minutes of CPU time. Everywhere else,
//! these functions return their argument.

#[cfg(any(test, feature = "testing"))]
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

const BYTES_DIVISOR: u64 = 64;
const TIME_DIVISOR: u32 = 15;

/// Each simulation has its own process.
#[cfg(any(test, feature = "testing"))]
static IS_SMALL: AtomicBool = AtomicBool::new(false);

/// Scales an amount of disk space, or the size of a stripe.
pub fn bytes(real: u64) -> u64 {
    if is_small() { real / BYTES_DIVISOR } else { real }
}

/// Scales a wait of several minutes or more.
pub fn time(real: Duration) -> Duration {
    if is_small() { real / TIME_DIVISOR } else { real }
}

/// Turns the scaling on for the rest of this process.
#[cfg(any(test, feature = "testing"))]
pub fn shrink() {
    IS_SMALL.store(true, Relaxed);
}

fn is_small() -> bool {
    #[cfg(any(test, feature = "testing"))]
    return IS_SMALL.load(Relaxed);
    #[cfg(not(any(test, feature = "testing")))]
    false
}

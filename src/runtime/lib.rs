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
pub(crate) mod task;
pub(crate) mod wait;
pub(crate) mod worker;

/// In the simulator, returns this value from the calling function; the pattern gets the simulated
/// process. Outside `cfg(test)` it expands to nothing.
macro_rules! simulated {
    ($process:pat => $value:expr) => {
        #[cfg(test)]
        if let Some($process) = $crate::env::sim::process::current() {
            return $value;
        }
    };
}
use simulated;

/// Marks a path that the simulator must reach sometimes, and at which it can inject a fault. The
/// names are listed in `sim::marks`. A system test can kill a debug build at any mark
/// (`system::traps`), so a path that only real processes take can have an unlisted mark. In a
/// release build it expands to nothing.
macro_rules! sometimes {
    ($name:literal) => {
        #[cfg(test)]
        $crate::env::sim::process::reach($name);
        #[cfg(debug_assertions)]
        $crate::env::system::traps::reach($name);
    };
}
pub(crate) use sometimes;

/// Returns true in a process that the simulator has killed. Its current task runs on until it
/// waits, and its destructors run too.
pub(crate) fn is_killed() -> bool {
    simulated!(process => process.is_dead());
    false
}

/// Marks a point between two waits at which the simulator can kill the process, and returns true if
/// it has.
pub(crate) fn may_be_killed() -> bool {
    simulated!(process => process.pass_kill_point());
    false
}

/// Returns `usual`, or `small` in a simulation that shrinks sizes to make rare paths common.
pub(crate) fn knob<T>(usual: T, small: T) -> T {
    if has_small_sizes() { small } else { usual }
}

/// Returns true if a read or write of this many bytes should overtake larger ones. A disk needs
/// about as long for it as for a single block. Servers put shards of this size into packs.
pub(crate) fn is_small(bytes: u64) -> bool {
    bytes <= knob(256 << 10, 12 << 10)
}

fn has_small_sizes() -> bool {
    simulated!(_ => sim::world::get().has_small_sizes);
    false
}

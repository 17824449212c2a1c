//! Interfaces to the environment of a process: time, randomness, disks and the network.
//!
//! Decision logic lives in pure cores elsewhere, and reaches the environment only through the small
//! interfaces in this crate. [`system`] has the real implementations, and [`sim`] has seeded
//! simulations of them for tests. [`net`] connects the processes. Start reading at [`disk`].

pub mod backoff;
pub mod clock;
pub mod disk;
#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
pub mod metrics;
pub mod net;
pub mod random;
pub mod sim;
pub mod steady;
pub mod system;
pub mod task;
pub mod wait;
pub mod worker;

/// In the simulator, returns this value from the calling function; the pattern gets the simulated
/// process. Outside tests it expands to nothing.
macro_rules! simulated {
    ($process:pat => $value:expr) => {
        #[cfg(any(test, feature = "testing"))]
        if let Some($process) = $crate::sim::process::current() {
            return $value;
        }
    };
}
use simulated;

#[cfg(test)]
crate::interpose_libc!();

/// Marks a path that the simulator must reach sometimes, and at which it can inject a fault. The
/// names are listed in `sim::marks`. A system test can kill a debug build at any mark
/// (`system::traps`), so a path that only real processes take can have an unlisted mark. In a
/// release build it does nothing.
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {
        $crate::reach($name);
    };
}

/// The body of [`sometimes`]. A macro would look at the features of the crate that uses it.
#[inline]
#[cfg_attr(not(debug_assertions), allow(unused_variables))]
pub fn reach(mark: &'static str) {
    #[cfg(any(test, feature = "testing"))]
    sim::process::reach(mark);
    #[cfg(debug_assertions)]
    system::traps::reach(mark);
}

/// Returns true in a process that the simulator has killed. Its current task runs on until it
/// waits, and its destructors run too.
#[inline]
pub fn is_killed() -> bool {
    simulated!(process => process.is_dead());
    false
}

/// Marks a point between two waits at which the simulator can kill the process, and returns true if
/// it has.
#[inline]
pub fn may_be_killed() -> bool {
    simulated!(process => process.pass_kill_point());
    false
}

/// Returns data that was kept in memory. The simulator may flip its last bit.
#[inline]
pub fn remembered(data: bytes::Bytes) -> bytes::Bytes {
    simulated!(process => process.machine.hardware.lock().remembered(data));
    data
}

/// Returns `usual`, or `small` in a simulation that shrinks sizes to make rare paths common.
pub fn knob<T>(usual: T, small: T) -> T {
    if has_small_sizes() { small } else { usual }
}

/// Returns true if a read or write of this many bytes should overtake larger ones. A disk needs
/// about as long for it as for a single block. Servers put shards of this size into packs.
#[inline]
pub fn is_small(bytes: u64) -> bool {
    bytes <= knob(256 << 10, 12 << 10)
}

/// Returns true on the simulator's thread.
#[inline]
pub fn is_simulated() -> bool {
    #[cfg(any(test, feature = "testing"))]
    return sim::libc::is_interposed();
    #[cfg(not(any(test, feature = "testing")))]
    false
}

fn has_small_sizes() -> bool {
    simulated!(_ => sim::world::get().has_small_sizes);
    false
}

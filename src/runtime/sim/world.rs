//! The state that all simulated machines share: time, randomness, the network and the trace.
//!
//! An operating system process runs at most one simulation, so this state is global.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::SeededRandom;
use super::marks::Marks;
use super::net::Network;
use super::reached::Reached;
use crate::random::Random;

static WORLD: OnceLock<World> = OnceLock::new();

pub struct World {
    /// See [`knob`](crate::knob).
    pub(crate) has_small_sizes: bool,
    pub network: Mutex<Network>,
    pub marks: Marks,
    pub reached: Mutex<Reached>,
    /// Turns the network's latency spikes off, for tests in which no server may seem to stall.
    pub is_calm: AtomicBool,
    /// Each purpose has its own stream, so that a changed plan shifts little else.
    pub scheduler: SeededRandom,
    pub disks: SeededRandom,
    pub(super) latency: SeededRandom,
    began: Instant,
    trace: Mutex<DefaultHasher>,
}

/// Creates the world. The caller runs in a paused tokio runtime, after [`super::libc::interpose`].
pub(crate) fn create(seed: u64, has_small_sizes: bool) -> &'static World {
    let seeds = SeededRandom::new(seed);
    WORLD.get_or_init(|| World {
        has_small_sizes,
        network: Mutex::default(),
        marks: Marks::default(),
        reached: Mutex::default(),
        is_calm: AtomicBool::new(false),
        scheduler: SeededRandom::new(seeds.u64()),
        disks: SeededRandom::new(seeds.u64()),
        latency: SeededRandom::new(seeds.u64()),
        began: Instant::now(),
        trace: Mutex::default(),
    })
}

pub fn get() -> &'static World {
    WORLD.get().expect("only a simulation has simulated processes")
}

impl World {
    /// The simulated time since the world was created.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Adds an event and its time to the trace.
    pub fn record(&self, event: impl Hash) {
        (self.elapsed(), event).hash(&mut *self.trace.lock());
    }

    /// A hash of all recorded events. Two runs of one plan must give the same hash.
    pub(crate) fn trace(&self) -> u64 {
        self.trace.lock().finish()
    }
}

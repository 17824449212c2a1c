//! Decides when each system test may start.
//!
//! Too many tests at once starve each other and miss their deadlines, and too few leave the CPUs
//! idle while they wait for timeouts. So one test per CPU and one more always run, and a further
//! one starts whenever the CPUs have been idle.

use std::collections::VecDeque;
use std::fs;
use std::sync::{Condvar, Mutex};
use std::thread;

/// A further test starts if the CPUs were idle for this part of the last tick.
const IDLE_PERCENT_MIN: u64 = 25;
/// Working tests that pause may all continue at once, so their number is limited too.
const TESTS_PER_CPU_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    Working,
    /// The test needs little CPU time, so [`TESTS_PER_CPU_MAX`] does not apply to it.
    Waiting,
    /// The test has the machine to itself.
    Quiet,
}

pub(super) struct Schedule {
    cpus: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The names of the tests that have not started, in their order.
    queue: VecDeque<String>,
    running: usize,
    /// How many of the running tests are [`Load::Working`].
    working: usize,
    /// The CPUs were idle during the last tick, and no test has started since.
    has_spare_time: bool,
    last_tick: CpuTimes,
}

impl Schedule {
    /// The quiet tests must be the last in the queue.
    pub(super) fn new(queue: VecDeque<String>) -> Self {
        let cpus = thread::available_parallelism().map_or(2, usize::from);
        let state = State { queue, last_tick: CpuTimes::now(), ..State::default() };
        Self { cpus, state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Waits for a test's turn, and runs it. `test` must not panic.
    pub(super) fn run<T>(&self, name: &str, load: Load, test: impl FnOnce() -> T) -> T {
        let working = usize::from(load == Load::Working);
        let must_wait = |state: &mut State| {
            let fits = match load {
                Load::Quiet => state.running == 0,
                _ if state.running <= self.cpus => true,
                _ => {
                    state.has_spare_time && state.working + working <= self.cpus * TESTS_PER_CPU_MAX
                }
            };
            state.queue[0] != name || !fits
        };
        drop(self.changed.wait_while(self.state.lock().expect("no panic"), must_wait));
        self.change(|state| {
            state.queue.pop_front();
            state.running += 1;
            state.working += working;
            state.has_spare_time = false;
        });
        let result = test();
        self.change(|state| {
            state.running -= 1;
            state.working -= working;
        });
        result
    }

    /// Measures how idle the CPUs have been since the last call.
    pub(super) fn tick(&self) {
        let now = CpuTimes::now();
        self.change(|state| {
            let before = std::mem::replace(&mut state.last_tick, now);
            let idle = now.idle.saturating_sub(before.idle);
            state.has_spare_time =
                idle * 100 > now.total.saturating_sub(before.total) * IDLE_PERCENT_MIN;
        });
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock().expect("no panic"));
        self.changed.notify_all();
    }
}

/// The clock ticks of all CPUs since the boot. Waiting for a disk does not count as idle.
#[derive(Clone, Copy, Default)]
struct CpuTimes {
    idle: u64,
    total: u64,
}

impl CpuTimes {
    fn now() -> Self {
        let stat = fs::read_to_string("/proc/stat").expect("there is /proc");
        let ticks: Vec<u64> =
            stat.split_whitespace().skip(1).map_while(|it| it.parse().ok()).collect();
        Self { idle: ticks[3], total: ticks.iter().sum() }
    }
}

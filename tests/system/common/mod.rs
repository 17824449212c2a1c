//! Shared infrastructure for the system tests.
//!
//! * [`runner`] runs the tests, [`schedule`] decides when, and [`record`] notes which have passed.
//! * [`tested`] chooses the program under test.
//! * [`cluster`] starts clusters in temporary directories and always shuts them down.
//! * [`net`] simulates several hosts, and [`hosts`] runs a cluster on them.
//! * [`nodes`] runs a cluster of several machines with their agents.
//! * [`files`] creates and compares trees, and [`disks`] provides small disks that fill up.
//! * [`load`] has background workloads, [`ledger`] has workloads that record acknowledged
//!   operations, and [`programs`] is the basis of both.
//! * [`workloads`] runs real programs in a loop, and checks them through a second mount.
//! * [`daemons`] upgrades and kills the processes of a mount.
//! * [`faults`] has faults that can be injected into any test.
//! * [`tools`] provides third-party test suites.

pub(crate) mod cluster;
pub(crate) mod daemons;
pub(crate) mod disks;
pub(crate) mod faults;
pub(crate) mod files;
pub(crate) mod hosts;
pub(crate) mod ledger;
pub(crate) mod load;
pub(crate) mod mounts;
pub(crate) mod net;
pub(crate) mod nodes;
pub(crate) mod parked;
pub(crate) mod programs;
pub(crate) mod record;
pub(crate) mod releases;
pub(crate) mod runner;
mod schedule;
pub(crate) mod stopped_thread;
pub(crate) mod tested;
pub(crate) mod tools;
pub(crate) mod workloads;

use std::fmt;
use std::time::{Duration, Instant};

/// Waits until `done` gives something, and fails loudly when it does not in time.
pub(crate) fn wait_for<T>(what: &str, at_most: Duration, mut done: impl FnMut() -> Option<T>) -> T {
    wait_until(what, at_most, || done().ok_or(""))
}

/// The same; what is not there yet says why, and the last reason is in the failure.
pub(crate) fn wait_until<T, E: fmt::Display>(
    what: &str,
    at_most: Duration,
    mut done: impl FnMut() -> Result<T, E>,
) -> T {
    let since = Instant::now();
    loop {
        let began = Instant::now();
        match done() {
            Ok(value) => return value,
            Err(why) => assert!(since.elapsed() < at_most, "not within {at_most:?}: {what} {why}"),
        }
        // A check that starts `okapifs status` would keep half a CPU busy. Such checks become rarer
        // during a long wait, so that other tests can use the time.
        let pause = (began.elapsed() * 10).min(since.elapsed() / 5);
        let pause = pause.min(at_most.saturating_sub(since.elapsed()));
        std::thread::sleep(pause.clamp(Duration::from_millis(50), Duration::from_millis(600)));
    }
}

/// Looks for so long, again and again, and fails as soon as it is not so any more: for what must
/// not happen there is nothing that could be waited for.
pub(crate) fn stays(what: &str, so_long: Duration, mut is_so: impl FnMut() -> bool) {
    let since = Instant::now();
    while since.elapsed() < so_long {
        assert!(is_so(), "after {:?} not any more: {what}", since.elapsed());
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns true if the kernel has at least this version.
pub(crate) fn has_linux(version: [u32; 2]) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux");
    let numbers = release.split('.').map_while(|number| number.parse().ok());
    numbers.collect::<Vec<u32>>().as_slice() >= version.as_slice()
}

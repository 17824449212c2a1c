//! Reports the outcome of a run on standard output, and logs in simulated time.

use std::fmt::Display;
use std::io::Write;

use crate::env::sim::{process, world};

/// Begins the line that names the checker of a failed run.
pub(super) const BROKEN: &str = "BROKEN ";
/// Begins the line with the trace hash of a run that passed.
pub(super) const PASSED: &str = "PASSED ";

/// The kinds of promises that a run can break.
#[derive(Clone, Copy, Debug)]
pub(super) enum Checker {
    /// A read returned bytes or a size that the writes before it cannot explain.
    Content,
    /// A name was missing, or was there after its removal.
    Names,
    /// Two mounts had the same lock, or a free lock was refused.
    Locks,
    /// A snapshot did not show the file as it was, or changed afterwards.
    Snapshots,
    /// A call failed, and no documented exception explains it.
    Errors,
    /// The cluster did not make progress after all faults were healed.
    Liveness,
    /// A shard that a stripe names would not survive a power cut, or `status` claims too much.
    Redundancy,
    /// The monitors' states differ, or contradict themselves.
    State,
    /// Something is still allocated after all files were removed.
    Leaks,
    /// A process panicked, or exited although its disk works.
    Crash,
}

impl Checker {
    /// Ends the run as failed.
    pub(super) fn fail(self, what: impl Display) -> ! {
        println!("\n{BROKEN}{self:?} at {} s\n{what}", now());
        std::process::exit(1)
    }
}

/// Ends the run without running destructors: the simulated processes are still alive.
pub(super) fn pass() -> ! {
    println!("\n{PASSED}{:016x} after {} s", world::get().trace(), now());
    std::process::exit(0)
}

/// The simulated time, in seconds.
pub(super) fn now() -> String {
    format!("{:.3}", world::get().elapsed().as_secs_f64())
}

/// Makes panics fail the run, and merges the logs of all processes if `OKAPIFS_LOG` is set.
pub(super) fn begin() {
    std::panic::set_hook(Box::new(|panic| {
        Checker::Crash.fail(format_args!("{panic}\n{}", std::backtrace::Backtrace::capture()))
    }));
    env_logger::Builder::from_env(env_logger::Env::new().filter_or("OKAPIFS_LOG", "off"))
        .target(env_logger::Target::Stdout)
        .format(|out, record| {
            let machine = process::current().map(|process| process.machine.name.clone());
            writeln!(out, "{:>8} {:<9} {}", now(), machine.unwrap_or_default(), record.args())
        })
        .init();
}

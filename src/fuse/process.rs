//! Reads `/proc` to find out whether a program that is waiting for a reply is about to die.
//!
//! The kernel reports that a waiting thread got a signal, but not which one. `/proc/PID/status`
//! shows it: when any signal is fatal to a process, each of its threads has SIGKILL pending until
//! it handles its signals. Signals that also dump core (SIGQUIT, SIGABRT) are not converted to
//! SIGKILL before they are handled. They appear as pending signals that are not blocked, ignored or
//! caught.
//!
//! A thread that has handled the signal and is exiting has no pending signals. `/proc/PID/stat`
//! shows that it is exiting, and its exit code.

use okapifs_runtime::system::proc::{self, signal_bit};
use procfs::process::{Stat, Status};

/// The expected fate of a waiting thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    /// It continues when it gets its reply.
    Lives,
    /// It dies as soon as it gets any reply.
    Dies,
    /// It is exiting normally and closing its files. It waits for its reply regardless of any
    /// signal.
    Exits,
    /// It is outside this PID namespace, or `/proc` is unavailable.
    Unknown,
}

/// Returns a thread's fate. ID 0 stands for a thread that is not visible to this process.
pub(super) fn fate(thread: u32) -> Fate {
    match proc::status(thread).map_or(Fate::Unknown, |status| fate_of(&status)) {
        Fate::Lives => exit(thread).unwrap_or(Fate::Lives),
        fate => fate,
    }
}

/// Returns a thread's fate if it is exiting.
fn exit(thread: u32) -> Option<Fate> {
    exit_of(&proc::stat(&proc::dir(thread))?)
}

fn exit_of(stat: &Stat) -> Option<Fate> {
    let was_killed = libc::WIFSIGNALED(stat.exit_code?);
    proc::is_exiting(stat).then_some(if was_killed { Fate::Dies } else { Fate::Exits })
}

/// Signals whose default action is to end the process with a core dump.
const DUMPING: [i32; 10] = [
    libc::SIGQUIT,
    libc::SIGILL,
    libc::SIGTRAP,
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGSEGV,
    libc::SIGXCPU,
    libc::SIGXFSZ,
    libc::SIGSYS,
];

fn fate_of(status: &Status) -> Fate {
    let pending = status.sigpnd | status.shdpnd;
    let dumping = DUMPING.iter().fold(0, |all, signal| all | signal_bit(*signal));
    // A debugger may suppress a signal before it is delivered.
    let is_traced = status.tracerpid != 0;
    let dumps =
        pending & !(status.sigblk | status.sigign | status.sigcgt) & dumping != 0 && !is_traced;
    if pending & signal_bit(libc::SIGKILL) != 0 || dumps { Fate::Dies } else { Fate::Lives }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a status with these signal sets: pending for the thread, pending for the process,
    /// blocked, ignored and caught.
    fn status(tracer: i32, sets: [&[i32]; 5]) -> Status {
        let sets = sets.map(|set| set.iter().fold(0, |all, signal| all | signal_bit(*signal)));
        let mut status = proc::status("self").unwrap();
        [status.sigpnd, status.shdpnd, status.sigblk, status.sigign, status.sigcgt] = sets;
        status.tracerpid = tracer;
        status
    }

    #[test]
    fn a_process_dies_only_if_a_pending_signal_is_fatal() {
        use Fate::{Dies, Lives};
        use libc::{SIGCHLD, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGWINCH};
        for (sets, expected) in [
            ([&[][..], &[], &[], &[], &[]], Lives),
            ([&[SIGKILL], &[], &[], &[], &[]], Dies),
            ([&[], &[SIGKILL], &[], &[], &[]], Dies),
            // A fatal SIGTERM always comes with a pending SIGKILL. A blocked or caught one merely
            // stays pending.
            ([&[SIGKILL], &[SIGTERM], &[], &[], &[]], Dies),
            ([&[], &[SIGTERM], &[SIGTERM], &[], &[]], Lives),
            ([&[], &[SIGINT], &[], &[], &[SIGINT]], Lives),
            ([&[], &[SIGCHLD, SIGWINCH], &[], &[], &[]], Lives),
            ([&[], &[SIGQUIT], &[], &[], &[]], Dies),
            ([&[], &[SIGQUIT], &[SIGQUIT], &[], &[]], Lives),
            ([&[], &[SIGQUIT], &[], &[SIGQUIT], &[]], Lives),
            ([&[], &[SIGQUIT], &[], &[], &[SIGQUIT]], Lives),
        ] {
            assert_eq!(fate_of(&status(0, sets)), expected, "{sets:?}");
        }
        assert_eq!(fate_of(&status(9, [&[SIGQUIT], &[], &[], &[], &[]])), Lives);
        assert_eq!(fate_of(&status(9, [&[SIGKILL], &[], &[], &[], &[]])), Dies);
    }

    #[test]
    fn an_exiting_process_is_recognized_from_its_stat_line() {
        let stat = |flags: u32, code: i32| {
            let mut stat = proc::stat(&proc::dir("self")).unwrap();
            (stat.flags, stat.exit_code) = (flags, Some(code));
            exit_of(&stat)
        };
        assert_eq!(stat(0x40_0000, 0), None);
        assert_eq!(stat(0x40_0004, 0), Some(Fate::Exits));
        assert_eq!(stat(0x40_0004, 3 << 8), Some(Fate::Exits));
        assert_eq!(stat(0x40_0004, libc::SIGKILL), Some(Fate::Dies));
        assert_eq!(exit(std::process::id()), None, "this one lives");
    }

    #[test]
    fn the_fate_of_an_invisible_process_is_unknown() {
        assert_eq!(fate(0), Fate::Unknown);
        assert_eq!(fate(u32::MAX), Fate::Unknown);
        assert_eq!(fate(std::process::id()), Fate::Lives);
    }
}

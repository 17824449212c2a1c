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

use okapifs_runtime::system::proc::{self, Stat, field, mask, signal_bit};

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
    exit_of(&Stat::read(&proc::dir(thread))?)
}

fn exit_of(stat: &Stat) -> Option<Fate> {
    let was_killed = libc::WIFSIGNALED(stat.exit_status);
    stat.is_exiting.then_some(if was_killed { Fate::Dies } else { Fate::Exits })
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

fn fate_of(status: &str) -> Fate {
    let [Some(own), Some(shared), Some(blocked), Some(ignored), Some(caught)] =
        ["SigPnd", "ShdPnd", "SigBlk", "SigIgn", "SigCgt"].map(|name| mask(status, name))
    else {
        return Fate::Unknown;
    };
    let pending = own | shared;
    let dumping = DUMPING.iter().fold(0, |all, signal| all | signal_bit(*signal));
    // A debugger may suppress a signal before it is delivered.
    let is_traced = field(status, "TracerPid").is_some_and(|tracer| tracer != "0");
    let dumps = pending & !blocked & !ignored & !caught & dumping != 0 && !is_traced;
    if pending & signal_bit(libc::SIGKILL) != 0 || dumps { Fate::Dies } else { Fate::Lives }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a status with these signal sets: pending for the thread, pending for the process,
    /// blocked, ignored and caught.
    fn status(tracer: u32, sets: [&[i32]; 5]) -> String {
        let sets = sets.map(|set| set.iter().fold(0, |all, signal| all | signal_bit(*signal)));
        let [own, shared, blocked, ignored, caught] = sets;
        format!(
            "Name:\tcat\nTracerPid:\t{tracer}\nThreads:\t1\nSigQ:\t0/6\nSigPnd:\t{own:016x}\nShdPnd:\t\
             {shared:016x}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{ignored:016x}\nSigCgt:\t{caught:016x}\n"
        )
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
            let zeros = "0 ".repeat(42);
            exit_of(&Stat::parse(&format!("7 (a) D 1 7 7 0 -1 {flags} {zeros}{code}\n")).unwrap())
        };
        assert_eq!(stat(0x40_0000, 0), None);
        assert_eq!(stat(0x40_0004, 0), Some(Fate::Exits));
        assert_eq!(stat(0x40_0004, 3 << 8), Some(Fate::Exits));
        assert_eq!(stat(0x40_0004, libc::SIGKILL), Some(Fate::Dies));
        assert_eq!(exit(std::process::id()), None, "this one lives");
    }

    #[test]
    fn the_fate_of_an_invisible_process_is_unknown() {
        assert_eq!(fate_of("Name:\tcat\n"), Fate::Unknown);
        assert_eq!(fate(0), Fate::Unknown);
        assert_eq!(fate(u32::MAX), Fate::Unknown);
        assert_eq!(fate(std::process::id()), Fate::Lives);
    }
}

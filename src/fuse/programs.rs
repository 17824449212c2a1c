//! Describes this machine's programs for `okapifs who` and `okapifs top`.
//!
//! It never reads `/proc/PID/cmdline`, which can contain passwords and can block on this mount.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::watch::Watch;
use okapifs_client::activity::{Programs, WaitingCall};
use okapifs_protocol::wire::activity::{Process, ProcessState};
use okapifs_runtime::system::proc;

/// `USER_HZ`, the unit of the times in `/proc`.
const TICKS_PER_SECOND: u64 = 100;

impl Programs for Watch {
    fn waiting_calls(&self) -> Vec<WaitingCall> {
        self.requests().iter().filter_map(|request| request.describe()).collect()
    }

    fn process(&self, thread: u32, age: Duration) -> Process {
        running(thread, age).unwrap_or(Process { pid: thread, state: ProcessState::Ended })
    }
}

fn running(thread: u32, age: Duration) -> Option<Process> {
    let status = proc::status(thread)?;
    let (pid, uid) = (status.tgid.cast_unsigned(), status.fuid);
    let stat = proc::stat(&proc::dir(pid))?;
    let uptime = clock_gettime(ClockId::Boottime).tv_sec.cast_unsigned();
    let has_reused_id = stat.starttime / TICKS_PER_SECOND + age.as_secs() > uptime + 1;
    let has_ended = has_reused_id || proc::is_dead(&stat) && status.threads == 1;
    (!has_ended).then_some(Process { pid, state: ProcessState::Running { name: stat.comm, uid } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_leads_to_its_process_unless_that_is_younger_than_the_lock() {
        let thread = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        assert_eq!(running(thread, Duration::ZERO).unwrap().pid, std::process::id());
        assert_eq!(running(thread, Duration::from_secs(1 << 30)), None);
    }
}

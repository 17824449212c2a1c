//! Stops one thread of another process, as if it were waiting for a CPU.

use std::{fs, io, ptr};

use super::runner::skip;

/// The thread continues when this is dropped.
pub(crate) struct StoppedThread(libc::pid_t);

impl StoppedThread {
    pub(crate) fn of(pid: u32, name: &str) -> Self {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("listed");
        let thread = threads.map(|entry| entry.expect("read")).find(|entry| {
            fs::read_to_string(entry.path().join("comm")).is_ok_and(|it| it.trim_end() == name)
        });
        let id = thread.expect("the thread exists").file_name();
        let id: libc::pid_t = id.to_string_lossy().parse().expect("a number");
        // SAFETY: these calls access no memory.
        let has_stopped = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, id, 0_usize, 0_usize) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, id, 0_usize, 0_usize) == 0
                && libc::waitpid(id, ptr::null_mut(), libc::__WALL) == id
        };
        if !has_stopped {
            skip(&format!("ptrace(2) cannot stop {name}: {}", io::Error::last_os_error()));
        }
        Self(id)
    }
}

impl Drop for StoppedThread {
    fn drop(&mut self) {
        // SAFETY: this call accesses no memory.
        let result = unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, 0_usize, 0_usize) };
        assert!(result == 0 || std::thread::panicking(), "{}", io::Error::last_os_error());
    }
}

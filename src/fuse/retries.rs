//! Remembers which threads have used up the kernel's retry.
//!
//! After ESTALE the kernel runs a system call again, but only once.
//! [`removals`](super::workarounds::removals) causes such a retry on purpose, and must not do so if
//! any other reply has caused it already. FUSE does not say when a system call ends, so a record
//! can outlive its call. The thread's next removal then merely takes the slower way.

use std::collections::VecDeque;

use parking_lot::Mutex;

/// Older records are dropped, because their threads may have exited.
const THREADS_MAX: usize = 4096;

/// The threads that have got ESTALE since their last removal, the latest last.
#[derive(Default)]
pub(super) struct Retries(Mutex<VecDeque<u32>>);

impl Retries {
    /// Call this before a request of `thread` is answered with ESTALE.
    pub(super) fn spend(&self, thread: u32) {
        let mut threads = self.0.lock();
        threads.retain(|other| *other != thread);
        if threads.len() == THREADS_MAX {
            threads.pop_front();
        }
        threads.push_back(thread);
    }

    /// Returns true if the thread's system call may have been retried, and clears the record.
    pub(super) fn take(&self, thread: u32) -> bool {
        let mut threads = self.0.lock();
        let at = threads.iter().rposition(|other| *other == thread);
        at.and_then(|at| threads.remove(at)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_recent_thread_has_one_record() {
        let retries = Retries::default();
        (0..=THREADS_MAX as u32).chain([7]).for_each(|thread| retries.spend(thread));
        assert_eq!([0, 1, 7, 7].map(|thread| retries.take(thread)), [false, true, true, false]);
    }
}

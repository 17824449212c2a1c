//! Warns if the kernel's NFS server uses the mount while it can grant delegations.
//!
//! A delegation lets an NFS client cache a file and grant locks on it. The kernel grants one
//! without asking the daemon, so a change through another mount never recalls it.

use std::fs;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Identifying a caller takes longer than many requests, so only a sample of them is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct NfsWarning {
    /// `None` once the warning has been logged.
    next_check: Mutex<Option<Instant>>,
}

impl NfsWarning {
    pub(super) fn new() -> Self {
        Self { next_check: Mutex::new(Some(Instant::now())) }
    }

    /// `thread` has made a request.
    pub(super) fn check(&self, thread: u32) {
        let Some(mut next_check) = self.next_check.try_lock() else { return };
        let now = Instant::now();
        if next_check.is_none_or(|due| now < due) {
            return;
        }
        *next_check = Some(now + CHECK_INTERVAL);
        let says = |path: &str, line| fs::read_to_string(path).is_ok_and(|it| it.trim() == line);
        if says(&format!("/proc/{thread}/comm"), "nfsd") && says("/proc/sys/fs/leases-enable", "1")
        {
            *next_check = None;
            log::warn!(
                "this mount is exported over NFS with delegations, so NFS clients can miss other \
                 machines' changes and locks: set the sysctl fs.leases-enable=0, and restart the NFS server"
            );
        }
    }
}

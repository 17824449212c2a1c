//! Recognizes the kernel's NFS server, and warns if it can grant delegations on the mount.
//!
//! A delegation lets an NFS client cache a file and grant locks on it. The kernel grants one
//! without asking the daemon, so a change through another mount never recalls it.

use std::collections::HashMap;
use std::fs;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Identifying a caller takes longer than many requests, so only a sample of them is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How long the identity of a thread is remembered. Its ID may be reused later.
const REMEMBERED: Duration = Duration::from_secs(1);

pub(super) struct NfsServer {
    /// `None` once the warning has been logged.
    next_check: Mutex<Option<Instant>>,
    /// For each thread that was seen since that time, whether it belongs to the server.
    threads: Mutex<(Instant, HashMap<u32, bool>)>,
}

impl NfsServer {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self { next_check: Mutex::new(Some(now)), threads: Mutex::new((now, HashMap::new())) }
    }

    pub(super) fn has_thread(&self, thread: u32) -> bool {
        let (since, threads) = &mut *self.threads.lock();
        if since.elapsed() >= REMEMBERED {
            (*since, *threads) = (Instant::now(), HashMap::new());
        }
        *threads.entry(thread).or_insert_with(|| says(&format!("/proc/{thread}/comm"), "nfsd"))
    }

    /// `thread` has made a request.
    pub(super) fn check(&self, thread: u32) {
        let Some(mut next_check) = self.next_check.try_lock() else { return };
        let now = Instant::now();
        if next_check.is_none_or(|due| now < due) {
            return;
        }
        *next_check = Some(now + CHECK_INTERVAL);
        if self.has_thread(thread) && says("/proc/sys/fs/leases-enable", "1") {
            *next_check = None;
            log::warn!(
                "this mount is exported over NFS with delegations, so NFS clients can miss other \
                 machines' changes and locks: set the sysctl fs.leases-enable=0, and restart the NFS server"
            );
        }
    }
}

fn says(path: &str, line: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|it| it.trim() == line)
}

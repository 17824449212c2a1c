//! Recognizes the kernel's NFS server, and refuses it while it can grant delegations on the mount.
//!
//! A delegation lets an NFS client cache a file and grant locks on it. The kernel grants one
//! without asking the daemon, so a change through another mount never recalls it.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use okapifs_client::fs::Fs;
use okapifs_protocol::types::Errno;
use okapifs_protocol::wire::admin::NFS_LEASES;

/// How long the identity of a thread is remembered. Its ID may be reused later.
const REMEMBERED: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Thread {
    Other,
    Server,
    DelegatingServer,
}

pub(super) struct NfsServer {
    warning: Once,
    /// The threads that were seen since that time.
    threads: Mutex<(Instant, HashMap<u32, Thread>)>,
}

impl NfsServer {
    pub(super) fn new() -> Self {
        Self { warning: Once::new(), threads: Mutex::new((Instant::now(), HashMap::new())) }
    }

    pub(super) fn has_thread(&self, thread: u32) -> bool {
        self.identify(thread) != Thread::Other
    }

    /// Fails if this thread may open or change nothing.
    pub(super) fn admit(&self, fs: &Fs, thread: u32) -> Result<(), Errno> {
        if self.identify(thread) != Thread::DelegatingServer {
            return Ok(());
        }
        self.warning.call_once(|| log::warn!("the NFS server is refused, because {NFS_LEASES}"));
        fs.session.has_refused_nfs.store(true, Ordering::Relaxed);
        Err(Errno::AccessDenied)
    }

    fn identify(&self, thread: u32) -> Thread {
        let (since, threads) = &mut *self.threads.lock();
        if since.elapsed() >= REMEMBERED {
            (*since, *threads) = (Instant::now(), HashMap::new());
        }
        *threads.entry(thread).or_insert_with(|| match &*read(&format!("/proc/{thread}/comm")) {
            "nfsd" if may_delegate() => Thread::DelegatingServer,
            "nfsd" => Thread::Server,
            _ => Thread::Other,
        })
    }
}

/// Returns one of these mountpoints if the NFS server exports it now, and would be refused.
pub fn refused_export(mountpoints: impl IntoIterator<Item = PathBuf>) -> Option<PathBuf> {
    let is_running = !matches!(&*read("/proc/fs/nfsd/threads"), "" | "0");
    let exports = (is_running && may_delegate()).then(|| read("/var/lib/nfs/etab"))?;
    mountpoints.into_iter().find(|mountpoint| is_exported(&exports, mountpoint))
}

/// `exports` is the table of exportfs(8), which writes blanks in a path as octal escapes.
fn is_exported(exports: &str, mountpoint: &Path) -> bool {
    exports.lines().filter_map(|line| line.split_once('\t')).any(|(path, options)| {
        let path = PathBuf::from(path.replace(r"\040", " "));
        path.starts_with(mountpoint)
            || mountpoint.starts_with(path) && options.contains(",crossmnt")
    })
}

/// Only version 4 has delegations. It is assumed to be on if this process cannot see the list.
fn may_delegate() -> bool {
    let versions = read("/proc/fs/nfsd/versions");
    read("/proc/sys/fs/leases-enable") == "1" && (versions.is_empty() || versions.contains("+4"))
}

/// A thread that has ended, or a server that is not installed, has no such file.
fn read(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_exported_by_a_path_in_it_or_by_crossmnt() {
        let exports = "/mnt/my\\040okapi/films\t*(rw,nocrossmnt)\n/srv\t*(ro,crossmnt)\n/data\t*(rw,nocrossmnt)";
        let found = ["/mnt/my okapi", "/srv/okapi", "/data/okapi", "/mnt/my"];
        assert_eq!(found.map(|it| is_exported(exports, it.as_ref())), [true, true, false, false]);
    }
}

//! Deals with the requests that a dead daemon has read and not answered.
//!
//! From Linux 6.9 on, the kernel sends them again. An older kernel cannot even list them, so every
//! number that may be outstanding is answered with EIO.
//!
//! That kernel truncates a file to its cached size after a failed direct write, which could cut off
//! another machine's appends. So `ftruncate` fails for the next two seconds.
//!
//! Delete the EIO replies when the oldest supported kernel is 6.9. The wait for threads can go when
//! the kernel resends only after the readers of a dead process have exited.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::listening::READERS;
use crate::mount_state::Shared;
use okapifs_runtime::system::proc;

/// A request that never had to wait has a number this close to the latest one.
const NUMBERS_NEARBY: u64 = 100_000;
/// A killed thread that still runs after this long is stuck elsewhere.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

impl Shared {
    /// Call this before any request is read.
    pub(crate) fn recall_requests(&self) -> io::Result<()> {
        if self.notifier.resend()? {
            return Ok(());
        }
        // The kernel gives its requests even numbers.
        let latest = self.fs.journal().latest_request() & !1;
        let nearby =
            (latest.saturating_sub(NUMBERS_NEARBY).max(2)..latest + NUMBERS_NEARBY).step_by(2);
        let mut failed = 0;
        for unique in self.fs.session.requests.unreturned().into_iter().chain(nearby) {
            if self.notifier.fail(unique)? {
                if failed == 0 {
                    self.fs.fail_mappings();
                }
                failed += 1;
            }
        }
        // This process may also follow one that has died right after failing requests.
        self.failed_writes.record(None);
        if failed > 0 {
            log::error!(
                "{failed} calls have failed with EIO; from Linux 6.9 on they would continue"
            );
        }
        Ok(())
    }
}

/// Returns false once the filesystem is unmounted everywhere, or its connection is aborted.
pub fn is_connected(device: impl AsFd) -> io::Result<bool> {
    let mut device = [PollFd::new(&device, PollFlags::empty())];
    poll(&mut device, Some(&Timespec::default()))?;
    Ok(!device[0].revents().contains(PollFlags::ERR))
}

/// Waits until no thread of a killed daemon can read a request or change its journal.
pub fn wait_for_dead_threads(pid: u32) {
    let since = Instant::now();
    let threads = || proc::threads(pid).into_iter().flatten();
    while threads().any(|thread| may_act(&thread)) && since.elapsed() < EXIT_TIMEOUT {
        thread::sleep(Duration::from_millis(1));
    }
}

fn may_act(thread: &Path) -> bool {
    proc::stat(thread).is_some_and(|stat| stat.comm.starts_with(READERS) || stat.state == 'R')
}

//! Decides when the log's writer must wait for free space.
//!
//! After a failed write the log normally accepts no more writes, because the state of the file's
//! pages is unknown. But a full disk will have space again, and a monitor that exited because of it
//! would only restart and exit again. So the writer postpones a job that would use the last of the
//! disk, or that failed for lack of space. It later repeats the failed write in full, so the result
//! of the partial write does not matter. Callers that wait for those entries wait too, and the
//! other members see this one as slow.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::super::room::Gauge;
use okapifs_protocol::types::DiskRoom;
use okapifs_runtime::disk::is_full;

/// How often a postponed job is tried again.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct FullDisk {
    gauge: Arc<Gauge>,
    /// Set when the log is closing, after which jobs no longer wait for space.
    is_closing: Arc<AtomicBool>,
    is_waiting: bool,
}

impl FullDisk {
    pub(super) fn new(gauge: Arc<Gauge>, is_closing: Arc<AtomicBool>) -> Self {
        Self { gauge, is_closing, is_waiting: false }
    }

    /// Fails with `StorageFull`, as a write would, if the disk is almost completely full.
    pub(super) fn check(&self) -> io::Result<()> {
        let is_full = self.gauge.seen() == DiskRoom::Full && self.gauge.look() == DiskRoom::Full;
        if is_full && self.may_wait() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    /// Returns true if the job with this result must be tried again.
    pub(super) fn postpones(&mut self, result: &io::Result<()>) -> bool {
        let must_wait = result.as_ref().is_err_and(is_full) && self.may_wait();
        match (std::mem::replace(&mut self.is_waiting, must_wait), must_wait) {
            (false, true) => log::error!(
                "the disk of the Raft log is full: nothing is added until it has free space again"
            ),
            (true, false) if result.is_ok() => log::info!("the Raft log is written again"),
            _ => {}
        }
        must_wait
    }

    fn may_wait(&self) -> bool {
        !self.is_closing.load(Ordering::Relaxed)
    }
}

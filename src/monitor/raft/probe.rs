//! Tests a member's disk by writing a small file.
//!
//! An idle cluster appends nothing to its logs. Without this test, a member with a dead or hung
//! disk would count as healthy until the next change or election needed it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::flushes::Flushes;
use super::log::Log;
use super::room::Gauge;
use okapifs_protocol::types::DiskRoom;
use okapifs_runtime::disk::is_shortage;
use okapifs_runtime::task;

const INTERVAL: Duration = Duration::from_secs(30);

/// Tests the disk periodically, and returns its first I/O error. `flushes` shows a test that hangs.
pub(super) async fn until_failure(log: &Arc<Log>, flushes: &Flushes, gauge: &Gauge) -> io::Error {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if gauge.seen() == DiskRoom::Full {
            continue;
        }
        let log = Arc::clone(log);
        let written = flushes.test_file.time(task::blocking(move || log.write_test_file())).await;
        match written.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            Ok(()) => {}
            Err(error) if is_shortage(&error) => log::debug!("the disk was not tested: {error}"),
            Err(error) => return error,
        }
    }
}

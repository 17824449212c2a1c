//! The requests and reads of a mirror, which must work while space is short or writers are stalled.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::drops;
use super::files::Files;
use crate::checker::Checker;
use crate::cluster::Cluster;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::mirrors::{self, TEMPORARY};
use okapifs_runtime::sim::world;

const SNAPSHOT_TIME_MAX: Duration = Duration::from_secs(30);
const FILES_READ: usize = 8;
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// Creates a temporary snapshot, and returns its name.
pub(super) async fn snapshot(cluster: &Cluster) -> String {
    let name = format!("{TEMPORARY}mirror-{}", world::get().elapsed().as_millis());
    let request = mirrors::Request::Snapshot { directory: Ino::ROOT, name: name.clone() };
    match timeout(SNAPSHOT_TIME_MAX, cluster.admin.change(Request::Mirror(request))).await {
        Ok(Ok(_)) => name,
        Ok(Err(error)) => Checker::Space.fail(format_args!("a mirror gets no snapshot: {error:#}")),
        Err(_) => Checker::Space
            .fail(format_args!("a mirror still has no snapshot after {SNAPSHOT_TIME_MAX:?}")),
    }
}

/// Reads a new snapshot slowly, while a program overwrites a few of its blocks.
pub(super) async fn run_slowly(files: &Files<'_>) {
    let (since, name) = (Instant::now(), snapshot(files.cluster).await);
    for (number, length) in files.lengths().into_iter().take(FILES_READ) {
        files.rewrite(number).await;
        sleep(READ_INTERVAL).await;
        if let Err(errno) = files.read(Some(&name), (number, length)).await
            && !drops::has_writer_waited(files.cluster, since)
        {
            Checker::Space.fail(format_args!(
                "a running mirror has lost its snapshot, although no writer waits: {errno}"
            ));
        }
    }
}

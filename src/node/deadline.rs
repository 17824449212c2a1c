//! Limits the wait for a starting node, without counting the time in which a monitor loads
//! metadata.
//!
//! Loading has no upper bound: a monitor replays its journal, and a new one receives the whole
//! store. But a starting monitor can also wait forever, for example for disk space. It answers no
//! status request in either case, so its file I/O tells the two apart.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::env::system::proc;
use crate::host::agent::processes::Running;
use crate::host::agent::stages::{Role, Unit};
use crate::host::config::node_dir::NodeDir;
use crate::host::text::print;
use crate::monitor::raft::spooled_bytes;

/// How long the node may take to become ready.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(45);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The time at which a node that is not ready counts as stuck.
pub(crate) struct Deadline(Cell<Instant>);

impl Deadline {
    pub(crate) fn new() -> Self {
        Self(Cell::new(Instant::now() + READY_TIMEOUT))
    }

    pub(crate) fn has_passed(&self) -> bool {
        Instant::now() > self.0.get()
    }

    /// Restarts the timeout whenever a monitor makes progress or becomes ready, and shows the
    /// progress.
    pub(crate) async fn extend_while_monitors_load(&self, dir: &NodeDir) -> Infallible {
        let status = print::Status::new();
        // Only a monitor's furthest stage counts, so that a start or a transfer that keeps failing
        // cannot extend the deadline forever.
        let mut furthest: BTreeMap<String, Stage> = BTreeMap::new();
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let monitors = dir.running().into_iter().filter(|(unit, _)| unit.role == Role::Monitor);
            for (Unit { name, .. }, process) in monitors {
                let stage = Stage::of(&process, &dir.of(&name));
                if stage > *furthest.get(&name).unwrap_or(&Stage::Loading { mib: 0 }) {
                    self.0.set(Instant::now() + READY_TIMEOUT);
                    if let Stage::Loading { mib } = stage {
                        status.show(format_args!("{name} is loading metadata: {mib} MiB so far"));
                    }
                    furthest.insert(name, stage);
                }
            }
        }
    }
}

/// How far a monitor's start has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The monitor has read or received this much. The retries of a monitor that only waits read
    /// far less than a MiB within [`READY_TIMEOUT`].
    Loading {
        mib: u64,
    },
    Ready,
}

impl Stage {
    fn of(process: &Running, dir: &Path) -> Self {
        if !process.address.is_empty() {
            return Self::Ready;
        }
        let read = proc::bytes_read(process.pid).unwrap_or(0);
        Self::Loading { mib: (read + spooled_bytes(&dir.join("raft"))) >> 20 }
    }
}

//! Limits the wait for a starting node, without counting the time in which a monitor loads
//! metadata.
//!
//! Loading has no upper bound: a monitor replays its journal, and a new one receives the whole
//! store. But a starting monitor can also wait forever, for example for disk space. It answers no
//! status request in either case, so its file I/O tells the two apart.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use okapifs_agent::processes::Running;
use okapifs_agent::stages::{Role, Unit};
use okapifs_config::node_dir::NodeDir;
use okapifs_monitor::raft::spooled_bytes;
use okapifs_runtime::system::proc;
use okapifs_text::print;

/// How long the node may take to become ready.
pub const READY_TIMEOUT: Duration = Duration::from_secs(45);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The time at which a node that is not ready counts as stuck.
pub struct Deadline {
    at: Cell<Instant>,
    /// Only a monitor's furthest stage counts, so that a start or a transfer that keeps failing
    /// cannot extend the deadline forever.
    furthest: RefCell<BTreeMap<String, Stage>>,
}

/// How far a monitor's start has come. A later stage is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Stage {
    /// The monitor has read or received this much. The retries of a monitor that only waits read
    /// far less than a MiB within [`READY_TIMEOUT`].
    Loading { mib: u64 },
    /// The monitor answers requests.
    Ready,
    /// The monitor is a learner, and trails the leader by this many log entries.
    CatchingUp { lag: Reverse<u64> },
}

impl Default for Deadline {
    fn default() -> Self {
        Self { at: Cell::new(Instant::now() + READY_TIMEOUT), furthest: RefCell::default() }
    }
}

impl Deadline {
    pub(super) fn has_passed(&self) -> bool {
        Instant::now() > self.at.get()
    }

    /// Restarts the timeout if the monitor has never come this far.
    pub(super) fn observe(&self, monitor: &str, stage: Stage) {
        let mut furthest = self.furthest.borrow_mut();
        if furthest.get(monitor) < Some(&stage) {
            furthest.insert(monitor.to_owned(), stage);
            self.at.set(Instant::now() + READY_TIMEOUT);
        }
    }

    /// Observes the node's monitors, and shows the progress of those that are not ready.
    pub async fn extend_while_monitors_load(&self, dir: &NodeDir) -> ! {
        let mut progress: Option<print::Status> = None;
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let mut loading: Vec<String> = Vec::new();
            let monitors = dir.running().into_iter().filter(|(unit, _)| unit.role == Role::Monitor);
            for (Unit { name, .. }, process) in monitors {
                let stage = Stage::of(&process, &dir.of(&name));
                self.observe(&name, stage);
                if let Stage::Loading { mib } = stage {
                    loading.push(format!("{name} is starting: {mib} MiB loaded"));
                }
            }
            match loading.is_empty() {
                true => progress = None,
                false => {
                    progress.get_or_insert_with(print::Status::default).show(loading.join("; "));
                }
            }
        }
    }
}

impl Stage {
    fn of(process: &Running, dir: &Path) -> Self {
        if !process.address.is_empty() {
            return Self::Ready;
        }
        let read = proc::io(&proc::dir(process.pid)).map_or(0, |io| io.rchar);
        Self::Loading { mib: (read + spooled_bytes(&dir.join("raft"))) >> 20 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stage_that_a_monitor_has_never_reached_extends_the_deadline() {
        let loading = |mib| Stage::Loading { mib };
        let behind = |lag| Stage::CatchingUp { lag: Reverse(lag) };
        let deadline = Deadline::default();
        for (monitor, stage, extends) in [
            ("monitor-1", loading(9), true),
            ("monitor-1", loading(0), false),
            ("monitor-1", loading(9), false),
            ("monitor-2", loading(1), true),
            ("monitor-1", loading(10), true),
            ("monitor-1", Stage::Ready, true),
            ("monitor-1", Stage::Ready, false),
            ("monitor-1", behind(500), true),
            ("monitor-1", behind(600), false),
            ("monitor-1", behind(499), true),
        ] {
            let before = Instant::now();
            deadline.at.set(before);
            deadline.observe(monitor, stage);
            assert_eq!(deadline.at.get() > before, extends, "{monitor} at {stage:?}");
        }
    }
}

//! The monitor's metrics: how fast changes are committed to the replicated log, and which monitor
//! leads.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::env::metrics::{Durations, Page};

/// How long a change took from its arrival here until it was applied.
pub(super) static COMMITS: Durations = Durations::new();
/// How long the disk took to make a part of the log durable.
pub(super) static LOG_SYNCS: Durations = Durations::new();
/// Whether this monitor leads.
pub(super) static LEADS: AtomicBool = AtomicBool::new(false);

/// The name of the figure that says who leads.
pub(crate) const LEADER: &str = "leader";

/// What this monitor has counted.
pub(crate) fn page(page: &mut Page) {
    page.gauges(
        LEADER,
        "1 if this monitor is the leader.",
        [(None, u8::from(LEADS.load(Ordering::Relaxed)))],
    );
    page.durations(
        "commit_duration_seconds",
        "Time until a change is committed on a majority, measured by the leader.",
        [(None, &COMMITS)],
    );
    page.durations(
        "log_sync_duration_seconds",
        "Latency of syncing the Raft log to disk.",
        [(None, &LOG_SYNCS)],
    );
}

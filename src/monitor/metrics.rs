//! The monitor's metrics: how fast changes are committed to the replicated log, which monitor
//! leads, and how many records are read from the store.

use std::sync::atomic::{AtomicBool, Ordering};

use okapifs_runtime::metrics::{Counter, Durations, Page};

/// How long a change took from its arrival here until it was applied.
pub(super) static COMMITS: Durations = Durations::new();
/// How long the disk took to make a part of the log durable.
pub(super) static LOG_SYNCS: Durations = Durations::new();
/// Keys looked up in the on-disk store, plus the records that scans have returned.
pub(super) static RECORDS_READ: Counter = Counter::new();
/// Whether this monitor leads.
pub(super) static LEADS: AtomicBool = AtomicBool::new(false);

/// The name of the metric that shows whether this monitor is the leader.
pub const LEADER: &str = "leader";

/// Adds this monitor's metrics to `page`.
pub fn page(page: &mut Page) {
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
    page.counters(
        "store_records_read_total",
        "Records read from the metadata store, whether cached or not.",
        [(None, RECORDS_READ.get())],
    );
}

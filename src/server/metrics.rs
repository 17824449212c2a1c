//! The server's metrics for client requests and for its disk.

use std::time::Duration;

use okapifs_protocol::wire::shards::Request;
use okapifs_runtime::metrics::{Counter, Durations, Page};

/// Request latencies, in the order of `KINDS`.
static CALLS: [Durations; KINDS.len()] = [const { Durations::new() }; KINDS.len()];
const KINDS: [&str; 4] = ["put", "get", "rebuild", "verify"];

/// The latency of disk syncs.
pub(super) static SYNCS: Durations = Durations::new();
/// The number of shards that were found damaged or missing.
pub(super) static DAMAGED: Counter = Counter::new();

/// Returns the request's index in `KINDS`, or `None` for cheap requests, which are not timed.
pub(super) fn kind(request: &Request) -> Option<usize> {
    match request {
        Request::Put(_) | Request::PutSource(..) | Request::Derive(_) => Some(0),
        Request::Get { .. } => Some(1),
        Request::Image { .. } => Some(2),
        Request::Verify { .. } | Request::CompareNames { .. } => Some(3),
        Request::Admit(_) | Request::Fetch(..) | Request::Ping | Request::Recovery(_) => None,
    }
}

pub(super) fn answered(kind: Option<usize>, took: Duration) {
    if let Some(kind) = kind {
        CALLS[kind].add(took);
    }
}

/// Adds this server's metrics to the page.
pub fn page(page: &mut Page) {
    page.durations(
        "shard_request_duration_seconds",
        "Latency of requests from clients and other servers.",
        KINDS.iter().zip(&CALLS).map(|(name, took)| (Some(("op", *name)), took)),
    );
    page.durations(
        "disk_sync_duration_seconds",
        "Latency of syncing shards to disk.",
        [(None, &SYNCS)],
    );
    page.counters(
        "damaged_shards_total",
        "Shards that were found damaged or missing.",
        [(None, DAMAGED.get())],
    );
}

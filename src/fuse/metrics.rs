//! Metrics for a mount: request counts, latencies, errors, and bytes read and written.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use okapifs_client::activity::WaitingCall;
use okapifs_client::fs::{Fs, Handle};
use okapifs_protocol::types::{Errno, Ino, LockMode};
use okapifs_protocol::wire::activity::Call;
use okapifs_runtime::metrics::{Counter, Durations, Page};

/// The category of a request in the metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// Reads names or attributes.
    Lookup,
    /// Lists a directory.
    List,
    /// Opens or closes a file.
    Open,
    Read,
    Write,
    /// Makes changes durable.
    Sync,
    /// Changes names, attributes or sizes.
    Change,
    Lock,
}

impl Kind {
    const NAMES: [&str; 8] = ["lookup", "list", "open", "read", "write", "sync", "change", "lock"];

    pub(super) fn on(self, ino: Ino) -> Subject {
        Subject { kind: self, ino, handle: None, lock: None }
    }
}

/// The facts about a request that metrics, `okapifs who` and `okapifs top` need.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subject {
    pub(super) kind: Kind,
    pub(super) ino: Ino,
    /// This is needed only if the request may name no thread.
    pub(super) handle: Option<Handle>,
    /// The lock that the request takes.
    pub(super) lock: Option<LockMode>,
}

struct Requests {
    took: Durations,
    failed: Counter,
}

static REQUESTS: [Requests; Kind::NAMES.len()] =
    [const { Requests { took: Durations::new(), failed: Counter::new() } }; Kind::NAMES.len()];
/// Bytes that programs have read.
pub(super) static READ: Counter = Counter::new();
/// Bytes that programs have written.
pub(super) static WRITTEN: Counter = Counter::new();
/// The number of inodes that the kernel knows.
pub(super) static KERNEL_INODES: AtomicUsize = AtomicUsize::new(0);

/// Measures the latency of one request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Wait {
    subject: Subject,
    since: Instant,
}

impl Wait {
    pub(super) fn begin(subject: Subject) -> Self {
        Self { subject, since: Instant::now() }
    }

    pub(super) fn of_thread(self, thread: u32) -> WaitingCall {
        let call = match self.subject.kind {
            Kind::Lookup => Call::Lookup,
            Kind::List => Call::List,
            Kind::Open => Call::Open,
            Kind::Read => Call::Read,
            Kind::Write => Call::Write,
            Kind::Sync => Call::Sync,
            Kind::Change => Call::Change,
            Kind::Lock => Call::Lock(self.subject.lock),
        };
        WaitingCall { thread, ino: self.subject.ino, call, waited: self.since.elapsed() }
    }

    pub(super) fn end(self) {
        REQUESTS[self.subject.kind as usize].took.add(self.since.elapsed());
    }

    /// Counts a failure, but only if the error is caused by the cluster rather than by the request.
    pub(super) fn fails(self, errno: Errno) {
        if matches!(errno, Errno::Io | Errno::Unreachable | Errno::NoSpace) {
            REQUESTS[self.subject.kind as usize].failed.add(1);
        }
    }
}

/// Adds this mount's metrics to `page`.
pub fn page(page: &mut Page, fs: &Fs) {
    let by_kind = || Kind::NAMES.iter().map(|name| Some(("op", *name))).zip(&REQUESTS);
    page.durations(
        "fuse_request_duration_seconds",
        "Latency of programs' requests to the mount.",
        by_kind().map(|(label, requests)| (label, &requests.took)),
    );
    page.counters(
        "fuse_errors_total",
        "Requests that ended with EIO, ETIMEDOUT or ENOSPC.",
        by_kind().map(|(label, requests)| (label, requests.failed.get())),
    );
    page.counters("read_bytes_total", "Bytes that programs have read.", [(None, READ.get())]);
    page.counters(
        "written_bytes_total",
        "Bytes that programs have written.",
        [(None, WRITTEN.get())],
    );
    page.counters(
        "page_timeouts_total",
        "Recalls that have stopped waiting for the kernel to drop a file's pages.",
        [(None, fs.page_timeouts())],
    );
    page.counters(
        "mapped_conflicts_total",
        "Blocks of mapped pages that were parked, because they could not be merged.",
        [(None, fs.mapped_conflicts())],
    );
    let unsaved = [(None, fs.unsaved())];
    page.gauges("dirty_bytes", "Written bytes that are not in the cluster yet.", unsaved);
    let inodes = [(None, KERNEL_INODES.load(Ordering::Relaxed))];
    page.gauges(
        "kernel_inodes",
        "Inodes that the kernel has cached, and the mount must keep.",
        inodes,
    );
}

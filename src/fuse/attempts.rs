//! Limits how long a request races with other mounts that keep creating and removing its name.

use std::time::{Duration, Instant};

/// A request makes at least this many attempts, because one may wait long for the cluster.
const ATTEMPTS_MIN: usize = 16;
const PATIENCE: Duration = Duration::from_secs(5);

/// The attempts of one request.
pub(super) struct Attempts {
    began: Instant,
    failed: usize,
}

impl Attempts {
    pub(super) fn begin() -> Self {
        Self { began: Instant::now(), failed: 0 }
    }

    /// Counts a failed attempt. Returns true if the request should stop trying.
    pub(super) fn gives_up(&mut self) -> bool {
        self.failed += 1;
        self.failed >= ATTEMPTS_MIN && self.began.elapsed() >= PATIENCE
    }
}

//! The recent writes that have failed before the kernel was told their file's size.
//!
//! The kernel may then truncate the file to a stale size ([`file_size`](super::file_size)). That
//! looks like an ftruncate(2) by the writing thread, which must therefore be refused.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use okapifs_protocol::types::Ino;

/// The time within which the kernel truncates a file after a direct write has failed.
const TRUNCATED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct FailedWrites(Mutex<Vec<(Option<Writer>, Instant)>>);

/// A thread and its file.
pub(super) type Writer = (u32, Ino);

impl FailedWrites {
    /// `None` stands for any writer.
    pub(super) fn record(&self, writer: Option<Writer>) {
        self.0.lock().push((writer, Instant::now()));
    }

    pub(super) fn may_include(&self, writer: Writer) -> bool {
        let mut failed = self.0.lock();
        failed.retain(|(_, at)| at.elapsed() < TRUNCATED_WITHIN);
        failed.iter().any(|(failed, _)| failed.is_none_or(|failed| failed == writer))
    }
}

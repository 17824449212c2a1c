//! Tracks the writes that are not yet durable on this member.
//!
//! openraft does not wait for the local disk. A leader replicates an entry while it flushes it, so
//! a change waits for one flush instead of two in series. Two things must still wait:
//!
//! * **Apply.** The store must not be written while the disk is full. Also, a member whose store
//!   is ahead of its log after a crash must drop the whole log.
//! * **A leader whose flush has stalled** sends nothing, so that another member takes over.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::log::Done;

/// A flush that takes longer than this has stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for the test file. No program waits for it, so it may take longer on a busy disk.
const TEST_FILE_TIMEOUT: Duration = Duration::from_secs(10);

/// The unfinished flushes of one log. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Flushes {
    appends: watch::Sender<State>,
    pub(super) vote: Stopwatch,
    pub(super) test_file: Stopwatch,
}

/// Shows how long a write has been running. It times one write at a time.
#[derive(Clone, Default)]
pub(super) struct Stopwatch(Arc<Mutex<Option<Instant>>>);

impl Stopwatch {
    pub(super) async fn time<T>(&self, write: impl Future<Output = T>) -> T {
        *self.0.lock() = Some(Instant::now());
        let result = write.await;
        *self.0.lock() = None;
        result
    }

    /// Returns zero if no write is running.
    pub(super) fn elapsed(&self) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |since| since.elapsed())
    }
}

#[derive(Default)]
struct State {
    /// The first index and the start time of each append. The log finishes them in this order.
    pending: VecDeque<(u64, Instant)>,
    failure: Option<String>,
}

impl State {
    fn is_pending(&self, index: u64) -> bool {
        self.pending.front().is_some_and(|(first, _)| *first <= index)
    }
}

impl Flushes {
    /// Registers an append whose first entry is `first`. Returns the callback for the log, which
    /// passes its result on to `done`.
    pub(super) fn begin(&self, first: u64, done: Done) -> Done {
        self.appends.send_if_modified(|state| {
            state.pending.push_back((first, Instant::now()));
            // A new append ends no wait.
            false
        });
        let mut flush = Flush { flushes: self.clone(), done: Some(done) };
        Box::new(move |result| flush.finish(result))
    }

    /// Returns true if this entry of the log is not durable yet.
    pub(super) fn is_pending(&self, index: u64) -> bool {
        self.appends.borrow().is_pending(index)
    }

    pub(super) fn has_stalled(&self) -> bool {
        let oldest = self.appends.borrow().pending.front().map(|(_, since)| since.elapsed());
        oldest > Some(STALL_TIMEOUT) || self.test_file_hangs()
    }

    pub(super) fn test_file_hangs(&self) -> bool {
        self.test_file.elapsed() > TEST_FILE_TIMEOUT
    }

    /// Waits until this entry of the log is durable. Fails once any flush has failed.
    pub(super) async fn wait_for(&self, index: u64) -> io::Result<()> {
        let mut state = self.appends.subscribe();
        let state = state.wait_for(|state| state.failure.is_some() || !state.is_pending(index));
        let failure = state.await.expect("`self` owns a sender").failure.clone();
        failure.map_or(Ok(()), |why| Err(io::Error::other(why)))
    }
}

/// One pending append. It fails if it is dropped, because openraft would wait for it forever.
struct Flush {
    flushes: Flushes,
    done: Option<Done>,
}

impl Flush {
    fn finish(&mut self, result: io::Result<()>) {
        let Some(done) = self.done.take() else { return };
        self.flushes.appends.send_modify(|state| match &result {
            Ok(()) => _ = state.pending.pop_front(),
            Err(error) => state.failure = Some(error.to_string()),
        });
        done(result);
    }
}

impl Drop for Flush {
    fn drop(&mut self) {
        if self.done.is_some() {
            self.finish(Err(io::Error::other("the Raft log's writer has ended")));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn an_entry_waits_only_for_its_own_append_and_fails_if_that_is_dropped() {
        let flushes = Flushes::default();
        let first = flushes.begin(5, Box::new(|result| result.unwrap()));
        let second = flushes.begin(7, Box::new(|result| assert!(result.is_err())));
        assert!(flushes.wait_for(6).now_or_never().is_none());
        first(Ok(()));
        flushes.wait_for(6).await.unwrap();
        assert!(flushes.wait_for(7).now_or_never().is_none());
        drop(second);
        flushes.wait_for(7).await.unwrap_err();
    }
}

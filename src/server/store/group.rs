//! Group commit: one sync serves all threads that are waiting for one.
//!
//! A sync takes the disk a fraction of a millisecond, whether it makes one write durable or a
//! hundred. So threads that need a sync while one is running all wait for the next one together.
//! (The running sync proves nothing, because it may have started before their writes.)

use std::io;

use parking_lot::{Condvar, Mutex};

/// Shares the syncs of one file or directory among threads.
#[derive(Default)]
pub(super) struct GroupSync {
    state: Mutex<State>,
    finished: Condvar,
}

#[derive(Default)]
struct State {
    is_running: bool,
    /// Syncs are numbered from 1. These fields hold the last sync that began, the last that ended,
    /// and the last that failed, with its error.
    begun: u64,
    ended: u64,
    failed: u64,
    failure: Option<(io::ErrorKind, String)>,
}

impl GroupSync {
    /// Waits for the end of a sync that began after this call. If it is this thread's turn, it runs
    /// `sync` on behalf of all waiting threads.
    pub(super) fn run(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state.lock();
        let wanted = state.begun + 1;
        self.finished.wait_while(&mut state, |state| state.is_running && state.ended < wanted);
        if state.ended >= wanted {
            return state.outcome(wanted);
        }
        state.is_running = true;
        state.begun += 1;
        let number = state.begun;
        drop(state);
        let outcome = sync();
        let mut state = self.state.lock();
        state.is_running = false;
        state.ended = number;
        if let Err(error) = &outcome {
            state.failed = number;
            state.failure = Some((error.kind(), error.to_string()));
        }
        self.finished.notify_all();
        outcome
    }
}

impl State {
    /// Returns the result for a waiting thread: an error if sync number `wanted` or a later one
    /// failed.
    fn outcome(&self, wanted: u64) -> io::Result<()> {
        match &self.failure {
            Some((kind, text)) if self.failed >= wanted => Err(io::Error::new(*kind, text.clone())),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn every_write_is_covered_by_a_sync_that_began_after_it() {
        let group = GroupSync::default();
        let written = AtomicU64::new(0);
        let synced = AtomicU64::new(0);
        let syncs = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        let mine = written.fetch_add(1, Ordering::SeqCst) + 1;
                        let sync = || {
                            let covered = written.load(Ordering::SeqCst);
                            std::thread::yield_now();
                            syncs.fetch_add(1, Ordering::SeqCst);
                            synced.fetch_max(covered, Ordering::SeqCst);
                            Ok(())
                        };
                        group.run(sync).unwrap();
                        assert!(synced.load(Ordering::SeqCst) >= mine);
                    }
                });
            }
        });
        assert!(syncs.load(Ordering::SeqCst) <= 1600);
    }

    #[test]
    fn a_failure_reaches_the_caller_and_not_the_next_one() {
        let group = GroupSync::default();
        group.run(|| Err(io::Error::other("no"))).unwrap_err();
        group.run(|| Ok(())).unwrap();
    }
}

//! Preallocates the next segment file.
//!
//! When a file grows, fdatasync must also write its new length and block allocation. On ext4 that
//! means a journal commit: a second write, a second wait behind all other changes on that
//! filesystem, and a handoff to a kernel thread. If the blocks already exist, fdatasync needs a
//! single write. So while one segment is being filled, a background thread fills the next one with
//! zeros.
//!
//! Zeros are not a valid record, so they do not move the end of the log (`load`). The spare is
//! optional: without one, a segment simply grows.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::files::Files;
use okapifs_runtime::worker::{self, Event, Next, Queue, Thread};

/// The spare's name until it is a segment.
const NAME: &str = "spare";
/// How many bytes are written between syncs, so that other writes never wait for a large sync.
const PORTION: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    None,
    Wanted,
    Ready,
    /// Preallocation failed. It is tried again for the next segment.
    Failed,
    /// The log is closed.
    Closed,
}

/// A log's preallocated next segment.
pub(super) struct Spare {
    layer: Layer,
    /// Wakes the background thread. Without a thread, the caller preallocates the file itself.
    wake: Option<Queue<()>>,
    thread: Option<Thread>,
}

/// Writes the spare file. Shared with the background thread.
#[derive(Clone)]
struct Layer {
    files: Arc<Files>,
    bytes: u64,
    state: Arc<Mutex<State>>,
}

impl Spare {
    /// Starts a thread that preallocates spares of `bytes` bytes on request.
    pub(super) fn ahead(files: Arc<Files>, bytes: u64) -> io::Result<Self> {
        let layer = Layer { files, bytes, state: Arc::new(Mutex::new(State::None)) };
        let writer = layer.clone();
        let (wake, thread) = worker::start("raft-log-spare", Next::Job, move |event, _| {
            if let Event::Job(()) = event {
                writer.lay_out();
            }
            Next::Job
        })?;
        Ok(Self { layer, wake: Some(wake), thread: Some(thread) })
    }

    /// Preallocates spares synchronously, without a thread.
    #[cfg(test)]
    pub(super) fn at_once(files: Arc<Files>, bytes: u64) -> Self {
        let layer = Layer { files, bytes, state: Arc::new(Mutex::new(State::None)) };
        Self { layer, wake: None, thread: None }
    }

    /// Requests a spare, unless one was already requested for the next segment.
    pub(super) fn want(&self) {
        {
            let mut state = self.layer.state.lock();
            if *state != State::None {
                return;
            }
            *state = State::Wanted;
        }
        match &self.wake {
            // The send fails only if the thread was told to stop.
            Some(wake) => wake.send(()).unwrap_or(()),
            None => self.layer.lay_out(),
        }
    }

    /// Renames the spare to `name`, if it is ready. The rename is durable once the directory is
    /// synced.
    pub(super) fn become_segment(&self, name: &str) -> io::Result<()> {
        let is_ready = {
            let mut state = self.layer.state.lock();
            match *state {
                State::Ready | State::Failed => std::mem::replace(&mut *state, State::None),
                other => other,
            }
        };
        if is_ready == State::Ready { self.layer.files.rename(NAME, name) } else { Ok(()) }
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        *self.layer.state.lock() = State::Closed;
        drop(self.wake.take());
        self.thread.take().into_iter().for_each(Thread::join);
    }
}

impl Layer {
    fn lay_out(&self) {
        let result = self.write_zeros();
        let mut state = self.state.lock();
        match (result, *state) {
            (Ok(()), State::Wanted) => *state = State::Ready,
            (Err(error), State::Wanted) => {
                log::warn!("no segment of the Raft log could be preallocated: {error}");
                *state = State::Failed;
            }
            _ => {}
        }
    }

    fn write_zeros(&self) -> io::Result<()> {
        forget(self.files.as_ref())?;
        let zeros = vec![0; PORTION.min(usize::try_from(self.bytes).unwrap_or(PORTION))];
        let mut written = 0;
        while written < self.bytes && *self.state.lock() == State::Wanted {
            self.files.write_at(NAME, written, &zeros)?;
            self.files.sync(NAME)?;
            written += zeros.len() as u64;
        }
        Ok(())
    }
}

/// Removes a spare that another process has left.
pub(super) fn forget(files: &Files) -> io::Result<()> {
    files.remove_left(NAME)
}

//! A watchdog that aborts the requests of programs that are about to die.
//!
//! A program sleeps in the kernel until its request is answered, even after SIGKILL. If the cluster
//! is unreachable, that could be forever. The kernel reports a signal (FUSE_INTERRUPT) once per
//! request, and does not distinguish SIGCHLD from SIGKILL. But programs expect that SIGCHLD has no
//! effect on a `read`, and that SIGKILL ends it. So:
//!
//! * [`process`] checks whether the program is dying. If it is, the request gets EINTR at once,
//!   which the program does not live to see.
//! * Otherwise the request keeps waiting. A thread checks again every [`TICK`], because the kernel
//!   will report no further signal. The thread also checks every request that has waited for a
//!   while, because the kernel never reports signals for direct reads and writes that it splits.
//! * As a compromise, a program that is not visible (in another PID namespace) gets EINTR if it is
//!   still waiting most of a second after a signal.
//! * Waits that any signal may interrupt under POSIX (those for locks) end at
//!   [`Waiting::interrupt`].
//!
//! The operation continues in the background, as it would on a server whose client died after
//! sending the request. A dead program may therefore still create a file. The reply is discarded,
//! and any handle in it is closed, because the kernel does not know the handle and will never
//! release it.
//!
//! An exiting process closes its files, and no signal can end *that* wait, because the kernel
//! accepts no more signals for the process. If FLUSH waits for the cluster (`sync_on_close`),
//! [`process`] distinguishes killed processes, which do not wait, from those that exit normally,
//! which wait for a few seconds. In all other cases FLUSH must not wait.
//!
//! The thread does not wake up while the mount is idle.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::interrupts::{Suspect, UnderWay};
use super::process::{self, Fate};
use okapifs_client::activity::WaitingCall;

/// The interval between checks. It allows several within the second that SIGKILL may take to work.
const TICK: Duration = Duration::from_millis(150);

/// A request whose program waits for the answer.
pub(super) trait Waiting: Send + Sync {
    /// Returns the ID of the waiting thread, or 0 if it is not visible to this process.
    fn thread(&self) -> u32;

    /// Returns `None` if the request has been answered.
    fn describe(&self) -> Option<WaitingCall>;

    /// Wakes an operation that ends when its program gets a signal.
    fn interrupt(&self);

    /// Replies with EINTR because the program or the mount is ending, unless there was a reply.
    fn abandon(&self);
}

/// The watchdog of one mount.
pub(super) struct Watch {
    state: Mutex<State>,
    /// Signalled when a request starts to wait, and at shutdown.
    changed: Condvar,
}

struct State {
    under_way: UnderWay<Arc<dyn Waiting>>,
    /// True while the thread sleeps until `changed` is signalled.
    idle: bool,
    ended: bool,
}

impl Watch {
    /// Creates a watchdog with no requests.
    pub(super) fn new() -> Self {
        let state = State { under_way: UnderWay::new(), idle: false, ended: false };
        Self { state: Mutex::new(state), changed: Condvar::new() }
    }

    /// Starts watching a request that could not be answered at once.
    pub(super) fn enter(&self, unique: u64, request: Arc<dyn Waiting>) {
        let mut state = self.state.lock();
        if state.idle {
            state.idle = false;
            self.changed.notify_one();
        }
        state.under_way.enter(unique, request, Instant::now());
    }

    pub(super) fn requests(&self) -> Vec<Arc<dyn Waiting>> {
        self.state.lock().under_way.all()
    }

    /// Stops watching a request that has been answered.
    pub(super) fn leave(&self, unique: u64) {
        self.state.lock().under_way.leave(unique);
    }

    /// Handles a signal to the program that waits for this request. The signal is usually SIGKILL
    /// or equally fatal, so the program is checked at once.
    ///
    /// If the request has not been entered yet, either it is answered at once or this is called
    /// again: fuser repeats the interrupt when the request's handler returns.
    pub(super) fn interrupt(&self, unique: u64) {
        let Some(request) = self.state.lock().under_way.interrupt(unique, Instant::now()) else {
            return;
        };
        request.interrupt();
        let (waited_for, interrupted_for) = (Duration::ZERO, Some(Duration::ZERO));
        end_waits(&[Suspect { request, waited_for, interrupted_for }]);
    }

    /// Checks suspect requests until [`Self::end`] is called.
    pub(super) fn run(&self) {
        while self.wait() {
            let suspects = self.state.lock().under_way.suspects(Instant::now());
            end_waits(&suspects);
            self.pause();
        }
    }

    /// Blocks until a request is waiting. Returns false at shutdown.
    fn wait(&self) -> bool {
        let mut state = self.state.lock();
        while state.under_way.is_empty() && !state.ended {
            state.idle = true;
            self.changed.wait(&mut state);
        }
        !state.ended
    }

    /// Sleeps for one tick or until shutdown.
    fn pause(&self) {
        let mut state = self.state.lock();
        if !state.ended {
            self.changed.wait_for(&mut state, TICK);
        }
    }

    /// Stops the watchdog when the mount ends.
    pub(super) fn end(&self) {
        self.state.lock().ended = true;
        self.changed.notify_all();
    }
}

/// Abandons the requests of dying programs. Each thread is checked once, even if it has several
/// requests.
fn end_waits(suspects: &[Suspect<Arc<dyn Waiting>>]) {
    let mut fates: HashMap<u32, Fate> = HashMap::new();
    for suspect in suspects {
        let thread = suspect.request.thread();
        let fate = *fates.entry(thread).or_insert_with(|| process::fate(thread));
        if suspect.must_end(fate) {
            suspect.request.abandon();
        }
    }
}

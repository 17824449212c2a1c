//! The state machine that Raft runs: the namespace, with a stopwatch for sweeps.
//!
//! The leader paces sweeps by the time that applying them takes. It cannot infer that time from a
//! commit's latency, most of which is spent waiting for disks and the network.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::env::clock::Clock;
use crate::monitor::namespace;
use crate::monitor::namespace::command::{Action, Applied, Command};
use crate::monitor::raft::Machine;
use crate::monitor::store::{Read, StoreError};

pub(crate) struct TimedMachine {
    clock: Arc<dyn Clock>,
    swept: Mutex<Duration>,
}

impl TimedMachine {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, swept: Mutex::default() }
    }

    /// Returns the total time spent applying commands that contain sweeps.
    pub(crate) fn time_swept(&self) -> Duration {
        *self.swept.lock()
    }
}

impl Machine for TimedMachine {
    fn apply(&self, read: &dyn Read, command: &Command) -> Result<Applied, StoreError> {
        let begun = self.clock.monotonic();
        let applied = namespace::apply(read, command);
        if command.actions.iter().any(|action| matches!(action, Action::Sweep { .. })) {
            *self.swept.lock() += self.clock.monotonic().saturating_sub(begun);
        }
        applied
    }
}

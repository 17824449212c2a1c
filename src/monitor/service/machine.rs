//! The state machine that Raft runs: the namespace, with a stopwatch for sweeps and the change
//! feed.
//!
//! The leader paces sweeps by the time that applying them takes. It cannot infer that time from a
//! commit's latency, most of which is spent waiting for disks and the network.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::feed::Recording;
use crate::namespace;
use crate::namespace::command::{Action, Applied, Command};
use crate::raft::Machine;
use crate::store::{Read, StoreError};
use okapifs_runtime::clock::Clock;

pub(crate) struct TimedMachine {
    clock: Arc<dyn Clock>,
    swept: Mutex<Duration>,
    /// Only a leader has one, and only while clients watch.
    pub(crate) recording: Mutex<Option<Recording>>,
}

impl TimedMachine {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, swept: Mutex::default(), recording: Mutex::default() }
    }

    /// Returns the total time spent applying commands that contain sweeps.
    pub(crate) fn time_swept(&self) -> Duration {
        *self.swept.lock()
    }
}

impl Machine for TimedMachine {
    fn apply(&self, read: &dyn Read, command: &Command) -> Result<Applied, StoreError> {
        let begun = self.clock.monotonic();
        let mut feed = {
            let mut recording = self.recording.lock();
            recording.take_if(|recording| recording.term < command.term);
            recording.is_some().then(Vec::new)
        };
        let applied = namespace::apply_with_feed(read, command, &mut feed);
        if let Some(changes) = feed
            && let Some(recording) = &mut *self.recording.lock()
        {
            changes.iter().for_each(|(op, change)| recording.push(*op, change));
        }
        if command.actions.iter().any(|action| matches!(action, Action::Sweep { .. })) {
            *self.swept.lock() += self.clock.monotonic().saturating_sub(begun);
        }
        applied
    }
}

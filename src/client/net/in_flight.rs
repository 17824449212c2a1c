//! Tracks the calls in flight to storage servers, to detect servers that are too slow to wait for.
//!
//! [`pace`](crate::net::pace) makes the decision. This module wraps its state in a mutex,
//! and records the end of each call, even if the call was cancelled.

use std::sync::Arc;
use std::time::Duration;

use crate::mutex::Mutex;
use crate::net::pace::Pace;
use okapifs_protocol::types::ServerId;

#[derive(Clone, Default)]
pub(crate) struct InFlight(Arc<Mutex<Pace>>);

/// A call in flight. Dropping it records that the caller has stopped waiting.
pub(crate) struct Call {
    pace: Arc<Mutex<Pace>>,
    server: ServerId,
    number: u64,
    answered: Option<Duration>,
}

impl InFlight {
    pub(crate) fn call(&self, server: ServerId, now: Duration) -> Call {
        let number = self.0.lock().called(server, now);
        Call { pace: Arc::clone(&self.0), server, number, answered: None }
    }

    pub(crate) fn is_silent(&self, server: ServerId, since: Duration) -> bool {
        self.0.lock().is_silent(server, since)
    }

    pub(crate) fn is_straggler(&self, server: ServerId, since: Duration, now: Duration) -> bool {
        self.0.lock().is_straggler(server, since, now)
    }
}

impl Call {
    pub(crate) fn answered(mut self, now: Duration) {
        self.answered = Some(now);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.pace.lock().ended(self.server, self.number, self.answered);
    }
}

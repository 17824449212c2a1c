//! Backoff with jitter between retries.

use std::time::Duration;

use crate::random::{Random, SystemRandom};

/// The range of delays between retries while there is no leader.
const ELECTION_DELAY_MIN: Duration = Duration::from_millis(20);
const ELECTION_DELAY_MAX: Duration = Duration::from_millis(200);

/// An exponentially growing delay. Random jitter keeps processes from retrying at the same moment.
pub struct Pause {
    next: Duration,
    most: Duration,
}

impl Pause {
    /// The first delay is about `first`, and no delay is much longer than `most`.
    pub(crate) fn new(first: Duration, most: Duration) -> Self {
        Self { next: first, most }
    }

    /// Returns the backoff for waiting until a leader is elected.
    pub fn for_election() -> Self {
        Self::new(ELECTION_DELAY_MIN, ELECTION_DELAY_MAX)
    }

    /// Returns the next delay, and lengthens the one after it.
    pub(crate) fn take(&mut self) -> Duration {
        let now = self.next;
        self.next = (now * 2).min(self.most);
        now.mul_f64(0.75 + (SystemRandom.u64() % 1024) as f64 / 2048.0)
    }

    /// Sleeps for the next delay.
    pub async fn rest(&mut self) {
        tokio::time::sleep(self.take()).await;
    }
}

//! Exponential backoff between retries.

use std::time::Duration;

use crate::random::{Random, SystemRandom};

/// A delay that doubles with each retry. Jitter keeps processes from retrying at the same moment.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    most: Duration,
    retries: usize,
}

impl Backoff {
    /// For waiting until a leader is elected.
    pub const ELECTION: Self = Self::new(Duration::from_millis(20), Duration::from_millis(200));

    /// The first delay is about `first`, and no delay is much longer than `most`.
    pub const fn new(first: Duration, most: Duration) -> Self {
        Self { first, most, retries: 0 }
    }

    /// Returns the delay after this many retries. `random` moves it by up to 25 % either way.
    pub fn after(&self, retries: usize, random: u64) -> Duration {
        let delay = (self.first * (1 << retries.min(16))).min(self.most);
        delay * (75 + (random % 51) as u32) / 100
    }

    /// Returns the next delay, and lengthens the one after it.
    pub fn take(&mut self) -> Duration {
        self.retries += 1;
        self.after(self.retries - 1, SystemRandom.u64())
    }

    /// Sleeps for the next delay.
    pub async fn rest(&mut self) {
        tokio::time::sleep(self.take()).await;
    }

    /// Begins again with the first delay, after a success.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_a_limit_and_differ() {
        let about = |delay: Duration| delay * 3 / 4..=delay * 5 / 4;
        let (first, most) = (Duration::from_millis(100), Duration::from_secs(1));
        let mut backoff = Backoff::new(first, most);
        let delays: Vec<Duration> = (0..50).map(|_| backoff.take()).collect();
        assert!(about(first).contains(&delays[0]) && about(first * 2).contains(&delays[1]));
        assert!(delays[4..].iter().all(|delay| about(most).contains(delay)));
        assert!(delays[4..].iter().any(|delay| *delay != delays[4]));
        backoff.reset();
        assert!(about(first).contains(&backoff.take()));
    }
}

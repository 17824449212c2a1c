//! Decides whether servers should derive a stream's parity, or the mount should send it.
//!
//! A derive relieves the mount's link, but loads the servers' links and processors. So it pays only
//! while the mount's link is the bottleneck. Stripes queue at the bottleneck: their data shards then
//! take longer than their derives. If the servers are the bottleneck, as with several writers or a
//! desktop with a faster link, derives queue there too and take longer.

use std::time::Duration;

/// After this time, the mount stops waiting for a derive and sends the shard itself.
pub(crate) const DERIVE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the mount derives nothing after derives have failed or not paid. Each attempt adds
/// latency if the disks are slow, so attempts must be rare.
const PAUSE: Duration = Duration::from_secs(15);
/// Single derives may be slow, until they have together lost this much time.
const LAG_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct Derives {
    /// The time by which the latest derives were slower than their stripes' data shards.
    lag: Duration,
    paused_until: Duration,
}

impl Derives {
    pub(crate) fn are_wanted(&self, now: Duration) -> bool {
        now >= self.paused_until
    }

    /// Records the time that a stripe's data shards took, and the time of a derive from them.
    pub(crate) fn finished(&mut self, data: Duration, derive: Duration, now: Duration) {
        self.lag = (self.lag + derive).saturating_sub(data);
        if self.lag > LAG_MAX {
            self.pause(now);
        }
    }

    pub(crate) fn pause(&mut self, now: Duration) {
        *self = Self { lag: Duration::ZERO, paused_until: now + PAUSE };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_pause_only_if_they_keep_taking_longer_than_the_data() {
        let (mut derives, now, ms) = (Derives::default(), PAUSE, Duration::from_millis);
        for derive in [100, 400, 100, 100, 450, 450] {
            derives.finished(ms(250), ms(derive), now);
            assert!(derives.are_wanted(now));
        }
        derives.finished(ms(250), ms(400), now);
        assert!(!derives.are_wanted(now) && derives.are_wanted(now + PAUSE));
    }
}

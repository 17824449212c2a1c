//! Recent server latencies, used to decide when a request is late enough to be hedged.

use std::time::Duration;

const SAMPLES: usize = 32;
/// A request is never late before this time.
const HEDGE_MIN: Duration = Duration::from_millis(50);
/// A request is late after this time, unless that is less than twice the usual time.
const HEDGE_MAX: Duration = Duration::from_millis(300);
/// The longest wait for a silent server, and the shortest for one that keeps sending.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const LATE_FACTOR: u32 = 6;

#[derive(Debug, Default)]
pub(crate) struct Latency {
    recent: Vec<Duration>,
    next: usize,
}

impl Latency {
    pub(crate) fn record(&mut self, took: Duration) {
        if self.recent.len() < SAMPLES {
            self.recent.push(took);
        } else {
            self.recent[self.next] = took;
            self.next = (self.next + 1) % SAMPLES;
        }
    }

    /// Returns how long to wait before also asking another server.
    pub(crate) fn hedge_after(&self) -> Duration {
        if self.recent.is_empty() {
            // The first request also waits for its connection, perhaps on a distant link.
            return HEDGE_MAX;
        }
        let usual = median(&self.recent);
        (usual * LATE_FACTOR).clamp(HEDGE_MIN, (usual * 2).clamp(HEDGE_MAX, SILENCE_MAX))
    }

    /// Like [`Self::hedge_after`], while the server's data keeps arriving. The client's own link is
    /// probably full then, and decoding would need several times as much of it.
    pub(crate) fn hedge_sender_after(&self) -> Duration {
        (median(&self.recent) * LATE_FACTOR).max(SILENCE_MAX)
    }
}

/// Returns the median, or zero for an empty slice.
pub(crate) fn median(durations: &[Duration]) -> Duration {
    let mut sorted = durations.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hedge_delay_follows_the_typical_latency_and_ignores_an_outlier() {
        let mut latency = Latency::default();
        assert_eq!(latency.hedge_after(), HEDGE_MAX);
        latency.record(Duration::from_millis(1));
        assert_eq!(latency.hedge_after(), HEDGE_MIN);
        for _ in 0..100 {
            latency.record(Duration::from_millis(30));
        }
        latency.record(Duration::from_secs(60));
        assert_eq!(latency.hedge_after(), Duration::from_millis(180));
    }
}

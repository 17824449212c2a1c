//! A rate-limited log for warnings about unknown peers, which writes few lines however many peers
//! there are.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// At most one line is logged in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A rate-limited log.
#[derive(Default)]
pub struct LimitedLog(Mutex<State>);

#[derive(Default)]
struct State {
    last: Option<Instant>,
    suppressed: u64,
}

impl LimitedLog {
    /// Logs the line, or suppresses it. The next logged line reports how many were suppressed.
    pub fn warn(&self, line: &str) {
        match self.0.lock().admit(Instant::now()) {
            Some(0) => log::warn!("{line}"),
            Some(more) => log::warn!("{line} ({more} like this since the last one reported)"),
            None => {}
        }
    }
}

impl State {
    /// Returns how many lines were suppressed before this one, or `None` to suppress this one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.last.is_some_and(|last| now < last + LOG_INTERVAL) {
            self.suppressed += 1;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_in_ten_seconds_that_counts_the_others() {
        let start = Instant::now();
        let mut state = State::default();
        assert_eq!(state.admit(start), Some(0));
        assert_eq!(state.admit(start + LOG_INTERVAL / 3), None);
        assert_eq!(state.admit(start + LOG_INTERVAL / 2), None);
        assert_eq!(state.admit(start + LOG_INTERVAL), Some(2));
        assert_eq!(state.admit(start + LOG_INTERVAL * 2), Some(0));
    }
}

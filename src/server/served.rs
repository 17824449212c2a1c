//! Tracks whether and how heavily clients use the server, so that background work can yield to
//! them.
//!
//! A program that alternates between writing, syncing and computing is active the whole time, even
//! if none of its calls is in progress on this server at a given moment. So the server counts as
//! busy for a while after the last call.
//!
//! A program that appends one line a second keeps the server busy too, but hardly needs its disk.
//! The **load** tells the two apart: it is the fraction of the recent time with a call in progress.
//! The number of calls would not do, because a client that is starved makes few.

use std::time::Duration;

use parking_lot::Mutex;

use okapifs_runtime::clock::Clock;

/// The server counts as busy for this long after the last call.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// A call adds to the load for this long after its end. A program that runs at full speed spends
/// most of its time on the network, the monitors and the other servers.
const TURNAROUND: Duration = Duration::from_millis(20);
/// The time constant of the load's moving average.
const LOAD_WINDOW: Duration = Duration::from_secs(1);

/// Tracks the read and write calls of clients.
#[derive(Default)]
pub(super) struct Served(Mutex<Activity>);

/// Recent client activity. Times come from a monotonic clock.
#[derive(Default)]
struct Activity {
    under_way: usize,
    /// When the last call ended.
    ended: Option<Duration>,
    /// The load at the time `measured`.
    load: f64,
    measured: Duration,
}

/// A guard that counts a client's call as in progress until it is dropped.
pub(super) struct Call<'a> {
    served: &'a Served,
    clock: &'a dyn Clock,
}

impl Served {
    pub(super) fn begin<'a>(&'a self, clock: &'a dyn Clock) -> Call<'a> {
        let mut activity = self.0.lock();
        activity.advance(clock.monotonic());
        activity.under_way += 1;
        Call { served: self, clock }
    }

    /// Returns true if a call is in progress, or has ended recently.
    pub(super) fn is_busy(&self, now: Duration) -> bool {
        let activity = self.0.lock();
        activity.under_way > 0 || activity.ended.is_some_and(|ended| now < ended + IDLE_AFTER)
    }

    /// Returns the load, from 0 to 1.
    pub(super) fn load(&self, now: Duration) -> f64 {
        let mut activity = self.0.lock();
        activity.advance(now);
        activity.load
    }
}

impl Activity {
    /// Adds the time since the last measurement to the average: first the busy part, then the idle
    /// part.
    fn advance(&mut self, now: Duration) {
        let now = now.max(self.measured);
        let used_until = match self.ended {
            _ if self.under_way > 0 => now,
            Some(ended) => (ended + TURNAROUND).clamp(self.measured, now),
            None => self.measured,
        };
        let decay = |time: Duration| (-time.div_duration_f64(LOAD_WINDOW)).exp();
        self.load = 1.0 - (1.0 - self.load) * decay(used_until - self.measured);
        self.load *= decay(now - used_until);
        self.measured = now;
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut activity = self.served.0.lock();
        let now = self.clock.monotonic();
        activity.advance(now);
        activity.under_way -= 1;
        activity.ended = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Timestamp;
    use okapifs_runtime::fixtures::ms;
    use okapifs_runtime::sim::ManualClock;

    #[test]
    fn a_pause_between_two_calls_is_not_idleness() {
        let clock = ManualClock::new(Timestamp::default());
        let served = Served::default();
        assert!(!served.is_busy(clock.monotonic()), "nobody has ever called");
        let (one, other) = (served.begin(&clock), served.begin(&clock));
        clock.advance(Duration::from_secs(60));
        drop(one);
        clock.advance(Duration::from_secs(60));
        assert!(served.is_busy(clock.monotonic()), "one is under way");
        drop(other);
        clock.advance(Duration::from_millis(1500));
        assert!(served.is_busy(clock.monotonic()), "the program thinks");
        clock.advance(Duration::from_millis(500));
        assert!(!served.is_busy(clock.monotonic()));
    }

    #[test]
    fn the_load_depends_on_the_time_in_use_and_not_on_the_number_of_calls() {
        let load = |call: Duration, pause: Duration| {
            let (clock, served) = (ManualClock::new(Timestamp::default()), Served::default());
            while clock.monotonic() < Duration::from_secs(10) {
                clock.advance(pause);
                let _call = served.begin(&clock);
                clock.advance(call);
            }
            served.load(clock.monotonic())
        };
        assert!(load(ms(10), ms(990)) < 0.05, "a log");
        assert!(load(ms(990), ms(10)) > 0.99, "a starved client makes as few calls");
        assert!(load(Duration::from_micros(20), ms(5)) > 0.99, "reads from the page cache");
        assert!((0.4..0.6).contains(&load(ms(30), ms(70))), "a client that needs half the time");
    }
}

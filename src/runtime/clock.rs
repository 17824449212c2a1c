//! The wall clock and the monotonic clock, which must not be confused.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

use super::simulated;
use okapifs_protocol::types::Timestamp;

/// How times are shown to people: `2026-12-20 18:00:00 +01:00`.
pub const LOCAL_FORMAT: &str = "%Y-%m-%d %H:%M:%S %:z";

/// Formats a time for display, in this machine's time zone.
pub fn local(time: SystemTime) -> String {
    match jiff::ZonedDateTime::try_from(time) {
        Ok(time) => time.strftime(LOCAL_FORMAT).to_string(),
        Err(error) => error.to_string(),
    }
}

/// A source of time. Tests use [`ManualClock`](super::sim::ManualClock).
pub trait Clock: Send + Sync + 'static {
    /// Returns the wall-clock time, which is stored in inodes. It jumps when the clock is set.
    fn now(&self) -> Timestamp;

    /// Returns the time since an arbitrary start, for measuring leases and timeouts. It never jumps
    /// or goes back.
    fn monotonic(&self) -> Duration;
}

/// The machine's clock.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock {
    started: Instant,
}

impl SystemClock {
    /// A clock whose [`Clock::monotonic`] starts at zero.
    pub fn new() -> Self {
        Self { started: Instant::now() }
    }
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "this is the clock that everybody else asks")]
    fn now(&self) -> Timestamp {
        timestamp(SystemTime::now())
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}

/// The clock for clients. Its [`Clock::monotonic`] keeps counting while the machine is suspended,
/// because the monitors keep running and give the client's leases to other clients. [`SystemClock`]
/// stops during a suspend, which is right for processes that serve others: a suspended monitor
/// could not hear its clients, so it must not conclude that they are gone.
#[derive(Clone, Copy, Debug, Default)]
pub struct SleeplessClock;

impl Clock for SleeplessClock {
    fn now(&self) -> Timestamp {
        SystemClock::new().now()
    }

    fn monotonic(&self) -> Duration {
        simulated!(_ => super::sim::world::get().elapsed());
        let since_boot = clock_gettime(ClockId::Boottime);
        Duration::try_from(since_boot).expect("it counts from the boot on")
    }
}

/// Converts a `SystemTime` to the form that the filesystem stores.
pub fn timestamp(time: SystemTime) -> Timestamp {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => Timestamp {
            seconds: i64::try_from(after.as_secs()).unwrap_or(i64::MAX),
            nanos: after.subsec_nanos(),
        },
        Err(before) => before_1970(before.duration()),
    }
}

/// Nanoseconds count upwards on both sides of 1970: half a second before it is (-1, 500,000,000).
fn before_1970(before: Duration) -> Timestamp {
    let borrow = u32::from(before.subsec_nanos() > 0);
    let seconds = i64::try_from(before.as_secs()).unwrap_or(i64::MAX - 1);
    Timestamp {
        seconds: -seconds - i64::from(borrow),
        nanos: borrow * 1_000_000_000 - before.subsec_nanos(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_on_both_sides_of_1970() {
        let half = Duration::from_millis(500);
        let at = |seconds, nanos| Timestamp { seconds, nanos };
        assert_eq!(timestamp(UNIX_EPOCH + half), at(0, 500_000_000));
        assert_eq!(timestamp(UNIX_EPOCH - half), at(-1, 500_000_000));
        assert_eq!(timestamp(UNIX_EPOCH - half * 4), at(-2, 0));
    }

    #[test]
    fn the_monotonic_clock_never_goes_back() {
        let clocks: [&dyn Clock; 2] = [&SystemClock::new(), &SleeplessClock];
        for clock in clocks {
            let first = clock.monotonic();
            assert!(clock.monotonic() >= first);
        }
    }
}

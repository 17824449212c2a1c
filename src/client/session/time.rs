//! The cluster's time, with which a mount stamps its changes.
//!
//! The leader stamps some changes, and the mount stamps others. With two clocks, a later change
//! could get the earlier time, and `make` would miss it. So the mount follows the leader's clock.
//!
//! The leader reads its clock between the moments at which a renewal is sent and answered. That
//! bounds the offset from the mount's monotonic clock. The offset moves only as far as these bounds
//! demand, so a slow renewal changes nothing.

use std::ops::Range;
use std::time::Duration;

use okapifs_protocol::types::Timestamp;

/// The cluster's time at monotonic time zero, in nanoseconds, if the leader has told its time.
#[derive(Default)]
pub(super) struct ClusterTime(Option<i128>);

impl ClusterTime {
    /// Records that the leader's clock showed `told` during a call. `local` is the machine's own
    /// time at the end of the call, which is kept if it fits.
    pub(super) fn learn(&mut self, told: Timestamp, call: Range<Duration>, local: Timestamp) {
        let offset = |time: Timestamp, at: Duration| time.as_nanos() - at.as_nanos().cast_signed();
        let assumed = self.0.unwrap_or(offset(local, call.end));
        self.0 = Some(assumed.clamp(offset(told, call.end), offset(told, call.start)));
    }

    pub(super) fn at(&self, monotonic: Duration) -> Option<Timestamp> {
        Some(Timestamp::from_nanos(self.0? + monotonic.as_nanos().cast_signed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_moves_only_if_the_leader_contradicts_it() {
        let (at, time) = (Duration::from_secs, |seconds| Timestamp { seconds, nanos: 0 });
        let mut cluster = ClusterTime::default();
        assert_eq!(cluster.at(at(0)), None);
        for (told, call, local, expected) in [
            (1001, 0..2, 1002, 1100),
            (1011, 10..40, 7, 1100),
            (2050, 50..51, 7, 2099),
            (60, 60..61, 7, 100),
        ] {
            cluster.learn(time(told), at(call.start)..at(call.end), time(local));
            assert_eq!(cluster.at(at(100)), Some(time(expected)), "after {told}");
        }
    }
}

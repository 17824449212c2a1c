//! Measures a flow of large transfers, so that its queue can be limited in time instead of bytes.
//!
//! A queue that suits a gigabit link holds half a minute of Wi-Fi, and other calls wait for it. As
//! in BBR (Cardwell et al., 2016), two figures describe the path: its rate, and the time that one
//! transfer takes if it does not queue. Their product must be in flight to keep the path busy.
//! Anything more only adds waiting.

use std::time::Duration;

/// A flow that has been idle for this long is measured from scratch, because a laptop's link
/// changes.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// A lower rate replaces a higher one that is this old, or twice the quickest time if that is longer.
const RATE_KEPT: Duration = Duration::from_millis(500);
/// The quickest time is measured again this often, because the disks may have become busier.
const QUICKEST_KEPT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Flow {
    in_flight: u64,
    delivered: Delivered,
    bytes_per_second: f64,
    rated_at: Duration,
    /// The shortest time of the transfers that began at `quickest_since` or later.
    quickest: Option<Duration>,
    quickest_since: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
struct Delivered {
    /// The bytes of all finished transfers.
    bytes: u64,
    /// When the latest of them began and ended, or when the flow resumed.
    began: Duration,
    ended: Duration,
}

/// A transfer in flight, with the state of its flow when it began.
#[derive(Debug)]
#[must_use]
pub(crate) struct Transfer {
    bytes: u64,
    began: Duration,
    before: Delivered,
}

impl Flow {
    pub(crate) fn in_flight(&self) -> u64 {
        self.in_flight
    }

    /// Forgets the measurements if the flow has been idle.
    pub(crate) fn expire(&mut self, now: Duration) {
        if self.in_flight == 0 && now >= self.delivered.ended + IDLE_MAX {
            *self = Self { quickest_since: now, ..Self::default() };
        }
    }

    pub(crate) fn begin(&mut self, bytes: u64, now: Duration) -> Transfer {
        self.expire(now);
        if self.in_flight == 0 {
            (self.delivered.began, self.delivered.ended) = (now, now);
        }
        self.in_flight += bytes;
        Transfer { bytes, began: now, before: self.delivered }
    }

    /// Ends a transfer. One that has failed or stalled can only lower the rate.
    pub(crate) fn end(&mut self, transfer: Transfer, has_stalled: bool, now: Duration) {
        let Transfer { bytes, began, before } = transfer;
        self.in_flight -= bytes;
        self.delivered = Delivered { bytes: self.delivered.bytes + bytes, began, ended: now };
        // Transfers often end in bursts, but the path is not faster than they were started.
        let interval = now.saturating_sub(before.ended).max(began.saturating_sub(before.began));
        let rate = (self.delivered.bytes - before.bytes) as f64 / interval.as_secs_f64().max(1e-4);
        if has_stalled {
            self.bytes_per_second = self.bytes_per_second.min(rate);
            return;
        }
        let kept = RATE_KEPT.max(self.quickest.unwrap_or_default() * 2);
        if rate >= self.bytes_per_second || now >= self.rated_at + kept {
            (self.bytes_per_second, self.rated_at) = (rate, now);
        }
        if now >= self.quickest_since + QUICKEST_KEPT {
            (self.quickest, self.quickest_since) = (None, now);
        } else if began >= self.quickest_since {
            let took = now.saturating_sub(began);
            self.quickest = Some(self.quickest.map_or(took, |quickest| quickest.min(took)));
        }
    }

    /// Returns the bytes that the path delivers in this time.
    pub(crate) fn bytes_in(&self, time: Duration) -> u64 {
        (self.bytes_per_second * time.as_secs_f64()) as u64
    }

    /// Returns the bytes that drain in `time`, or more if a slow disk or a distant server needs
    /// more in flight. Returns zero until the quickest time is known, so that the caller empties
    /// its queue for that measurement.
    pub(crate) fn window(&self, time: Duration) -> u64 {
        self.quickest.map_or(0, |quickest| self.bytes_in(time.max(quickest * 3 / 2)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn send(flow: &mut Flow, from: u32, to: u32, has_stalled: bool) -> u64 {
        let transfer = flow.begin(1000, SECOND * from);
        flow.end(transfer, has_stalled, SECOND * to);
        flow.window(SECOND)
    }

    #[test]
    fn a_stalled_transfer_is_not_measured_and_an_idle_flow_starts_again() {
        let mut flow = Flow::default();
        assert_eq!(send(&mut flow, 10, 15, true), 0);
        assert_eq!(send(&mut flow, 15, 16, false), 1500);
        flow.expire(SECOND * 17);
        assert_eq!((flow.window(SECOND), flow.bytes_in(SECOND)), (0, 0));
    }

    #[test]
    fn the_window_recovers_after_the_disks_have_become_slow() {
        let mut flow = Flow::default();
        send(&mut flow, 9, 10, false);
        let windows = [10, 20, 30, 40].map(|at| send(&mut flow, at, at + 10, false));
        assert_eq!(windows, [150, 150, 0, 1500]);
    }
}

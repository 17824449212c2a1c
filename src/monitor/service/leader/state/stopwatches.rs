//! Measures how long this leader has seen each protected volume, for the timers in the state.
//!
//! Every stretch of time is reported at most once. A report that fails is not repeated, because
//! counting it twice would end protection early.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::namespace::command::Action;
use okapifs_protocol::types::{OpSeq, VolumeId};

/// How often elapsed time is reported. When a leader dies, up to this much goes uncounted.
const REPORT_INTERVAL: Duration = Duration::from_secs(300);

/// For each protected volume, the state and the monotonic time at which its stretch began.
#[derive(Debug, Default)]
pub(crate) struct Stopwatches(BTreeMap<VolumeId, (OpSeq, Duration)>);

impl Stopwatches {
    /// Returns the reports that are due. Each volume comes with the last action that started a
    /// timer in it: a new timer begins a new stretch.
    pub(crate) fn read(
        &mut self,
        volumes: &[(VolumeId, OpSeq)],
        state: OpSeq,
        now: Duration,
    ) -> Vec<Action> {
        let (before, mut reports) = (std::mem::take(&mut self.0), Vec::new());
        for &(volume, changed) in volumes {
            let (mut since, mut began) = before.get(&volume).copied().unwrap_or((state, now));
            let elapsed = now.saturating_sub(began);
            if elapsed >= REPORT_INTERVAL || changed > since {
                reports.push(Action::AgeProtection { volume, since, seconds: elapsed.as_secs() });
                (since, began) = (state, now);
            }
            self.0.insert(volume, (since, began));
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stretch_of_time_is_reported_once_and_only_from_the_first_look() {
        let (volume, mut stopwatches) = (VolumeId::ROOT, Stopwatches::default());
        let mut read = |changed, state, seconds| {
            stopwatches.read(
                &[(volume, OpSeq(changed))],
                OpSeq(state),
                Duration::from_secs(seconds),
            )
        };
        let report =
            |since, seconds| [Action::AgeProtection { volume, since: OpSeq(since), seconds }];
        assert_eq!(read(1, 5, 9000), []);
        assert_eq!(read(1, 6, 9299), []);
        assert_eq!(read(1, 7, 9300), report(5, 300));
        assert_eq!(read(8, 9, 9310), report(7, 10));
        assert_eq!(read(8, 9, 9311), []);
    }
}

//! Measures the age of snapshots by the cluster's running time, which no wrong date can advance.
//!
//! The leader adds the time of its monotonic clock to a list of marks, and stores the list now and
//! then. Time that it has not stored is lost with it, so every age is a lower bound.

use super::keys;
use super::records::{RunningTime, Snapshot};
use super::thinning::DAY;
use super::txn::get;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::OpSeq;
use okapifs_runtime::steady::Aging;

/// An age may be too low by this fraction of itself, which keeps the list of marks short.
const PRECISION: u64 = 32;

/// The two measures of a snapshot's age. The lower one counts.
pub(crate) struct Clocks {
    pub(crate) dates: Aging,
    pub(crate) running: RunningTime,
}

impl Clocks {
    pub(super) fn is_of_last_day(&self, op: OpSeq, snapshot: &Snapshot) -> bool {
        self.dates.of(snapshot.time.seconds).min(self.running.since(op)) <= DAY
    }

    /// Returns the clocks of a cluster that has always run, and whose date is right.
    #[cfg(test)]
    pub(crate) fn settled(seconds: i64) -> Self {
        let running = RunningTime { marks: vec![(OpSeq(u64::MAX), u64::MAX / 2)] };
        Self { dates: Aging::settled(seconds), running }
    }
}

/// Returns the running time that was last stored.
pub(crate) fn running_time(read: &dyn Read) -> Result<RunningTime, StoreError> {
    Ok(get(read, &keys::running_time())?.unwrap_or(RunningTime { marks: Vec::new() }))
}

impl RunningTime {
    /// Returns the seconds since the snapshot of that state was created.
    pub(super) fn since(&self, snapshot: OpSeq) -> i64 {
        let next = self.marks.partition_point(|(state, _)| *state <= snapshot);
        self.marks.get(next).map_or(0, |(_, seconds)| seconds.cast_signed())
    }

    /// Lets time pass, at whose end the cluster is in this state.
    pub(crate) fn advance(&mut self, seconds: u64, state: OpSeq) {
        let mut marks: Vec<(OpSeq, u64)> = Vec::new();
        let aged = self.marks.iter().map(|(state, age)| (*state, age + seconds));
        for (state, age) in aged.chain([(state, 0)]) {
            match marks[..] {
                [.., (last, _)] if last >= state => continue,
                [.., (_, older), _] if older - age <= age / PRECISION => drop(marks.pop()),
                _ => {}
            }
            marks.push((state, age));
        }
        self.marks = marks;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_marks_bound_every_age_closely_from_below() {
        let (mut time, minutes) = (RunningTime { marks: Vec::new() }, 10_000);
        (1..=minutes).for_each(|minute| time.advance(60, OpSeq(minute)));
        assert!(time.marks.len() < 400, "{}", time.marks.len());
        for minute in 0..minutes {
            let (age, truth) = (time.since(OpSeq(minute)).cast_unsigned(), (minutes - minute) * 60);
            assert!(age <= truth && truth <= age + age / PRECISION + 60, "{age} for {truth}");
        }
    }
}

//! The pure state machine that decides when to probe the disk, and whether the disk works.
//!
//! | evidence | verdict | withdrawn by |
//! |---|---|---|
//! | a probe can neither read nor write | dead | one probe that can |
//! | a probe gets no answer for 15 s | failing | an answer |
//! | a probe gets no answer for 40 s | dead | one probe that can read or write, or a finished write |
//! | most reads of a probe fail | failing | three good probes in a row |
//! | a note waits for 10 s, and no write finishes | failing | a write that takes less time |
//!
//! A busy disk is slow but keeps finishing calls. So each finished write restarts both waits, and
//! they may last three times as long while the server is serving reads. Reads cannot restart them,
//! because they may come from the page cache.
//!
//! The judge counts ticks and reads no clock. If the process is paused or the machine sleeps, all
//! of that time is a single tick.

use std::time::Duration;

use crate::store::{Activity, DiskState};

/// The time between two calls of [`Judge::tick`].
pub(super) const TICK: Duration = Duration::from_secs(1);
/// The time between two probes of a disk that has no errors.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_OVERDUE: Duration = Duration::from_secs(15);
/// Linux waits 30 s before it resets a disk and repeats a command.
const PROBE_TIMEOUT: Duration = Duration::from_secs(40);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeouts are this many times as long while reads are being served.
const BUSY_FACTOR: u32 = 3;
/// The number of good probes in a row that clear a failing disk.
const GOOD_PROBES: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct DiskVerdict {
    pub(crate) state: DiskState,
    /// A write is overdue at this moment, so clients should put their shards elsewhere.
    pub(crate) is_stalled: bool,
}

/// An order to probe the disk, and to pass the result to [`Judge::probed`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Probe {
    pub(super) is_suspect: bool,
}

#[derive(Default)]
pub(super) struct Judge {
    /// The activity at the previous tick.
    seen: Activity,
    /// The count of errors when the latest probe began.
    probed_errors: u64,
    since_probe: Duration,
    /// How long the running probe has waited for the disk, if one is running.
    probe_wait: Option<Duration>,
    write_wait: Duration,
    is_dead: bool,
    /// The number of good probes that are still needed.
    probes_owed: u32,
    /// The latest write was overdue.
    is_slow: bool,
}

impl Judge {
    /// Advances the judge by one tick. `is_writing` is true while a note is being written.
    pub(super) fn tick(&mut self, activity: Activity, is_writing: bool) -> Option<Probe> {
        let before = std::mem::replace(&mut self.seen, activity);
        let has_written = activity.writes != before.writes;
        let waited = if activity.reads == before.reads { TICK } else { TICK / BUSY_FACTOR };

        if has_written {
            self.is_slow = self.is_stalled();
        }
        self.write_wait =
            if is_writing && !has_written { self.write_wait + waited } else { Duration::ZERO };
        self.is_slow |= self.is_stalled();

        self.since_probe += TICK;
        let Some(wait) = &mut self.probe_wait else { return self.next_probe() };
        let has_answered = has_written || activity.samples != before.samples;
        *wait = if has_answered { Duration::ZERO } else { *wait + waited };
        self.is_dead = (self.is_dead && !has_written) || *wait >= PROBE_TIMEOUT;
        None
    }

    fn next_probe(&mut self) -> Option<Probe> {
        let is_suspect =
            self.seen.errors != self.probed_errors || self.verdict().state != DiskState::Working;
        if !is_suspect && self.since_probe < PROBE_INTERVAL {
            return None;
        }
        self.probed_errors = self.seen.errors;
        (self.since_probe, self.probe_wait) = (Duration::ZERO, Some(Duration::ZERO));
        Some(Probe { is_suspect })
    }

    pub(super) fn probed(&mut self, found: DiskState) {
        self.probe_wait = None;
        self.is_dead = found == DiskState::Dead;
        self.probes_owed = match found {
            DiskState::Working => self.probes_owed.saturating_sub(1),
            DiskState::Dead => self.probes_owed,
            DiskState::Failing => GOOD_PROBES,
        };
    }

    pub(super) fn verdict(&self) -> DiskVerdict {
        let is_overdue = self.probe_wait.is_some_and(|wait| wait >= PROBE_OVERDUE);
        let state = if self.is_dead {
            DiskState::Dead
        } else if self.probes_owed > 0 || self.is_slow || is_overdue {
            DiskState::Failing
        } else {
            DiskState::Working
        };
        DiskVerdict { state, is_stalled: self.is_stalled() }
    }

    fn is_stalled(&self) -> bool {
        self.write_wait >= WRITE_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::DiskState::{Dead, Failing, Working};
    use super::*;

    /// Lets seconds pass in which no probe ends, and returns the worst verdict among them.
    fn pass(
        judge: &mut Judge,
        seconds: u32,
        is_writing: bool,
        each: fn(&mut Activity),
    ) -> DiskState {
        let tick = |_| {
            let mut activity = judge.seen;
            each(&mut activity);
            judge.tick(activity, is_writing);
            judge.verdict().state
        };
        (0..seconds).map(tick).max().unwrap()
    }

    #[test]
    fn errors_bring_a_probe_each_second_until_the_verdict_is_withdrawn() {
        let (mut judge, quiet) = (Judge::default(), Activity::default());
        assert_eq!((1..).find(|_| judge.tick(quiet, false).is_some()), Some(10));
        judge.probed(Working);
        let failed = Activity { errors: 1, ..quiet };
        let verdicts = [Dead, Failing, Working, Working, Working].map(|found| {
            assert_eq!(judge.tick(failed, false), Some(Probe { is_suspect: true }));
            judge.probed(found);
            judge.verdict().state
        });
        assert_eq!(verdicts, [Dead, Failing, Failing, Failing, Working]);
        assert_eq!(judge.tick(failed, false), None);
    }

    #[test]
    fn a_hung_disk_is_dead_until_a_probe_succeeds() {
        let judge = &mut Judge::default();
        assert_eq!(pass(judge, 24, false, |_| {}), Working);
        assert_eq!(pass(judge, 25, false, |_| {}), Failing, "Linux may yet repeat the command");
        assert_eq!(pass(judge, 1, false, |_| {}), Dead);
        assert_eq!(pass(judge, 1, false, |it| it.samples += 1), Dead, "the read may have failed");
        judge.probed(Working);
        assert_eq!(judge.verdict().state, Working);
    }

    #[test]
    fn a_saturated_disk_that_finishes_writes_gets_no_verdict() {
        let judge = &mut Judge::default();
        for _ in 0..100 {
            assert_eq!(pass(judge, 29, true, |it| it.reads += 1), Working);
            assert_eq!(pass(judge, 1, true, |it| it.writes += 1), Working);
        }
        assert_eq!(pass(judge, 121, true, |it| it.reads += 1), Dead, "cached reads prove nothing");
    }

    #[test]
    fn a_disk_that_reads_but_flushes_slowly_is_failing_until_a_write_is_quick() {
        let judge = &mut Judge::default();
        assert_eq!(pass(judge, 9, true, |it| it.samples += 1), Working);
        assert_eq!(pass(judge, 100, true, |it| it.samples += 1), Failing);
        assert!(judge.verdict().is_stalled);
        assert_eq!(pass(judge, 1, false, |it| it.writes += 1), Failing);
        assert!(!judge.verdict().is_stalled);
        assert_eq!(pass(judge, 1, false, |it| it.writes += 1), Working);
    }
}

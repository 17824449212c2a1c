//! The lost writes of one file, and whether programs have been told about them.
//!
//! Losses are counted, and each handle remembers the count that it has seen. Every handle therefore
//! reports a loss once, as with the kernel's `errseq_t`.

use std::time::Duration;

use bincode::{Decode, Encode};

use okapifs_protocol::types::{DataVersion, Errno};

#[derive(Debug, Default)]
pub struct FileLosses {
    failures: Failures,
    /// How many of the failures have left a gap, behind which a writer must not continue.
    gaps: u64,
    /// When the file's data was last replayed, and the value of `gaps` then.
    replayed: Option<(Duration, u64)>,
}

#[derive(Clone, Copy, PartialEq, Debug, Default, Encode, Decode)]
pub(crate) struct Failures {
    /// The latest failure, unless the content that it concerned has been discarded.
    last: Option<Failure>,
    count: u64,
    /// The count at the last [`FileCall::SyncOfMount`].
    collected: u64,
}

/// A write that was lost.
#[derive(Clone, Copy, PartialEq, Debug, Encode, Decode)]
struct Failure {
    errno: Errno,
    is_reported: bool,
    /// The latest content version that lacks the lost data, which is our own. A later version
    /// written by another mount is complete.
    dv: DataVersion,
}

/// The counts that calls through one handle have reported.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seen {
    pub(crate) failures: u64,
    pub(crate) gaps: u64,
}

/// A call that reports the losses of one file.
pub(crate) enum FileCall<'a> {
    /// Fails once after each gap.
    Write(&'a mut Seen),
    /// Fails until an fsync has, because a child process closes its copy and ignores the result.
    Close(&'a Seen),
    /// Fails once after each loss.
    Fsync(&'a mut Seen),
    /// `okapifs sync` fails once for a loss that no handle has reported.
    SyncOfMount,
}

impl FileLosses {
    pub(crate) fn record(&mut self, errno: Errno, dv: DataVersion, leaves_gap: bool) {
        self.failures.count += 1;
        self.failures.last = Some(Failure { errno, is_reported: false, dv });
        self.gaps += u64::from(leaves_gap);
    }

    /// Decides the result of a call, and notes what it has reported.
    pub(crate) fn must_fail(&mut self, call: FileCall<'_>) -> Result<(), Errno> {
        let Failures { last, count, collected } = self.failures;
        let seen = match call {
            FileCall::Write(seen) if !self.has_new_gap(seen) => return Ok(()),
            FileCall::Write(seen) => {
                seen.gaps = self.gaps;
                return Err(last.map_or(Errno::Io, |failure| failure.errno));
            }
            FileCall::SyncOfMount => {
                self.failures.collected = count;
                let is_news = collected < count && self.unreported().is_some();
                return if is_news { Err(Errno::Io) } else { Ok(()) };
            }
            FileCall::Close(seen) => seen.failures,
            FileCall::Fsync(seen) => std::mem::replace(&mut seen.failures, count),
        };
        let report =
            |_: &Errno| self.failures.last = last.map(|it| Failure { is_reported: true, ..it });
        last.filter(|_| seen < count).map_or(Ok(()), |it| Err(it.errno)).inspect_err(report)
    }

    /// The number of losses so far. A call passes it to [`Self::since`] after it has waited.
    pub(crate) fn count(&self) -> u64 {
        self.failures.count
    }

    /// Fails if there have been more losses than `count`. This does not count as a report.
    pub fn since(&self, count: u64) -> Result<(), Errno> {
        let last = self.failures.last.filter(|_| count < self.failures.count);
        last.map_or(Ok(()), |failure| Err(failure.errno))
    }

    /// Decides whether version `dv` of the file may replace another file. Apart from the losses
    /// [`since`](Self::since) `count`, it must not lack a write whose loss no program knows of.
    pub(crate) fn may_replace(&self, count: u64, dv: DataVersion) -> Result<(), Errno> {
        self.since(count)?;
        let lacks_write = self.failures.last.is_some_and(|failure| dv <= failure.dv);
        self.unreported().filter(|_| lacks_write).map_or(Ok(()), Err)
    }

    /// Returns the error of the last loss if no handle has reported it.
    pub(crate) fn unreported(&self) -> Option<Errno> {
        self.failures.last.filter(|failure| !failure.is_reported).map(|failure| failure.errno)
    }

    pub(crate) fn has_new_gap(&self, seen: &Seen) -> bool {
        seen.gaps < self.gaps
    }

    /// A new handle reports the last loss if no other has.
    pub(crate) fn seen_by_new_handle(&self) -> Seen {
        let failures = self.failures.count - u64::from(self.unreported().is_some());
        Seen { failures, gaps: self.gaps }
    }

    /// This mount has committed version `dv`, which still lacks the lost data.
    pub(crate) fn committed(&mut self, dv: DataVersion) {
        self.failures.last.iter_mut().for_each(|failure| failure.dv = failure.dv.max(dv));
    }

    /// The content was discarded, so its losses no longer matter.
    pub(crate) fn discard(&mut self) {
        self.failures.last = None;
    }

    /// Notes when the file's data was replayed, or with `None` that it was not.
    pub(crate) fn set_replayed(&mut self, at: Option<Duration>) {
        self.replayed = at.map(|at| (at, self.gaps));
    }

    /// Whether data that was written at this time may have been replayed.
    pub(crate) fn is_replayed(&self, written: Duration) -> bool {
        self.replayed.is_some_and(|(at, _)| written <= at)
    }

    /// Whether the cluster has refused data of the last replay.
    pub(crate) fn has_lost_replay(&self) -> bool {
        self.replayed.is_some_and(|(_, gaps)| gaps < self.gaps)
    }

    /// Returns the fields for the journal.
    pub(crate) fn for_successor(&self) -> (Failures, u64) {
        (self.failures, self.gaps)
    }

    pub(crate) fn inherited(failures: Failures, gaps: u64) -> Self {
        Self { failures, gaps, replayed: None }
    }

    pub(crate) fn check(&self) {
        assert!(self.replayed.is_none_or(|(_, gaps)| gaps <= self.gaps));
        assert!(self.gaps.max(self.failures.collected) <= self.failures.count, "{self:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILS: Result<(), Errno> = Err(Errno::NoSpace);

    #[test]
    fn each_call_reports_a_loss_as_often_as_its_rule_says() {
        let mut losses = FileLosses::default();
        let (mut seen, mut other) = (losses.seen_by_new_handle(), losses.seen_by_new_handle());
        losses.record(Errno::NoSpace, DataVersion(1), true);
        assert_eq!([(); 2].map(|()| losses.must_fail(FileCall::Write(&mut seen))), [FAILS, Ok(())]);
        assert_eq!([1, 2].map(|dv| losses.may_replace(1, DataVersion(dv))), [FAILS, Ok(())]);
        assert_eq!(
            [(); 2].map(|()| losses.must_fail(FileCall::SyncOfMount)),
            [Err(Errno::Io), Ok(())]
        );
        assert_eq!([(); 2].map(|()| losses.must_fail(FileCall::Close(&seen))), [FAILS, FAILS]);
        assert_eq!([(); 2].map(|()| losses.must_fail(FileCall::Fsync(&mut seen))), [FAILS, Ok(())]);
        assert_eq!(losses.must_fail(FileCall::Close(&seen)), Ok(()));
        assert_eq!(losses.must_fail(FileCall::Fsync(&mut other)), FAILS, "each handle is told");
        assert_eq!(losses.must_fail(FileCall::Fsync(&mut losses.seen_by_new_handle())), Ok(()));
    }
}

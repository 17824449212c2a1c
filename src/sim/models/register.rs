//! The model of one value of a file: a range of its content, its size or its mode.
//!
//! The model keeps the last value that is *saved*, and the writes after it. The rules are those of
//! `docs/reference/coherence.md` and `docs/reference/mount-failures.md`:
//!
//! 1. Every mount sees a write as soon as it has returned.
//! 2. A write is saved once fsync has returned, or another mount has seen or overwritten it. A
//!    saved write is never lost, and the writes before it never come back.
//! 3. Exception to 1: a write that is not saved may be missing if its mount has died or lost its
//!    session, or if the write or a later call on that file and mount has failed. The mount that
//!    lost its session still reads the write itself, unless it has recorded a loss.
//! 4. One mount at a time has the file's lock, until it unlocks or loses its session. If the
//!    handle still works in a later session, it has the lock again.
//! 5. A write that was made under the lock is not replayed after another mount has had the lock,
//!    even if the writer had released it. The next fsync on its mount fails, unless another call
//!    has failed first.

use std::collections::BTreeSet;
use std::hash::Hash;
use std::ops::RangeInclusive;

use super::{Fates, Model};
use crate::history::{Fate, Owner, Span};
use okapifs_client::fs::Handle;

/// How many of the latest writes keep their exact values.
const EXACT_WRITES: usize = 4;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Call {
    Write(u64),
    /// Raises the value to at least this, as a write does with the size.
    Extend(u64),
    /// A write begins that will fail. From now on, a read may show any of these values.
    Attempt(RangeInclusive<u64>),
    /// That write has failed, and the next write hides it.
    Abandon(RangeInclusive<u64>),
    /// Has several values if only a part of a lost write was saved.
    Read(BTreeSet<u64>),
    /// A snapshot is incomplete if a mount was out of reach (docs/reference/history.md).
    Snapshot {
        values: BTreeSet<u64>,
        is_complete: bool,
    },
    /// The gates of an old version have judged another user by the present mode. They leave a mode
    /// that has not changed to the kernel.
    Gates {
        old_mode: u64,
        admit: bool,
    },
    Sync,
    Failed,
    Lock {
        handle: Handle,
        is_granted: bool,
    },
    Unlock(Handle),
    /// The handle has worked after a recovery, so it has lost no lock.
    Survives(Handle),
    /// A lock call whose outcome is unknown, or a close, which unlocks a moment later.
    MayBeLocked(Handle),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Register {
    /// The saved value, and then the later writes.
    writes: Vec<Write>,
    /// The values of the failing writes that are in progress.
    attempts: Vec<RangeInclusive<u64>>,
    /// The handle that got the lock last, unless it may have released it.
    holder: Option<(Owner, Handle)>,
    /// The processes that have lost a write, and have not been told.
    untold: BTreeSet<i32>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Write {
    /// A size is known only within these bounds if an earlier write may be lost.
    least: u64,
    most: u64,
    /// `None` once it is saved.
    by: Option<Owner>,
    /// If such a write is lost in part, the size is smaller.
    extends: bool,
    standing: Standing,
}

/// From the one that allows the fewest answers to the one that allows the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Standing {
    /// It was made under the lock, and another mount has had the lock since.
    LockLost,
    UnderLock,
    Plain,
    /// A call has failed, so a later fsync says nothing about this write.
    Doubted,
}

impl Register {
    pub(crate) fn new(value: u64) -> Self {
        let saved = Write {
            least: value,
            most: value,
            by: None,
            extends: false,
            standing: Standing::Plain,
        };
        Self { writes: vec![saved], attempts: Vec::new(), holder: None, untold: BTreeSet::new() }
    }

    /// Returns the writes that a read may see, each with its position and the values it may show.
    fn visible(&self, is_intact: &impl Fn(Owner) -> bool) -> Vec<(usize, RangeInclusive<u64>)> {
        let is_certain = |write: &Write| {
            write.by.is_none_or(|by| write.standing != Standing::Doubted && is_intact(by))
        };
        let oldest = self.writes.iter().rposition(is_certain).expect("the first is saved");
        let values = |write: &Write| match write.extends && !is_certain(write) {
            true => 0..=write.most,
            false => write.least..=write.most,
        };
        self.writes.iter().map(values).enumerate().skip(oldest).collect()
    }

    /// Returns the positions of the earliest and the latest write that can explain these values.
    fn explain(
        &self,
        values: &BTreeSet<u64>,
        is_intact: &impl Fn(Owner) -> bool,
    ) -> Option<(usize, usize)> {
        let visible = self.visible(is_intact);
        let (mut earliest, mut latest) = (usize::MAX, 0);
        for value in values {
            let showing =
                || visible.iter().filter(|(_, values)| values.contains(value)).map(|(at, _)| *at);
            (earliest, latest) =
                (earliest.min(showing().next()?), latest.max(showing().next_back()?));
        }
        Some((earliest, latest))
    }

    fn read(
        &mut self,
        values: &BTreeSet<u64>,
        reader: i32,
        is_intact: &impl Fn(Owner) -> bool,
    ) -> Option<()> {
        let (earliest, latest) = self.explain(values, is_intact)?;
        let lost =
            self.writes.extract_if(latest + 1.., |write| write.standing == Standing::LockLost);
        self.untold.extend(lost.filter_map(|write| Some(write.by?.pid)));
        if self.writes[earliest].by.is_none_or(|by| by.pid != reader) {
            let (_, shown) = self.visible(is_intact).into_iter().find(|(at, _)| *at == earliest)?;
            let (&least, &most) =
                values.range(shown.clone()).next().zip(values.range(shown).last())?;
            let may_grow = self.writes[earliest].by.is_some_and(|by| !is_intact(by));
            self.save(earliest);
            let saved = &mut self.writes[0];
            let is_open = may_grow || saved.extends && latest > earliest;
            (saved.least, saved.most) = (least, if is_open { saved.most } else { most });
        }
        Some(())
    }

    fn write(&mut self, by: Owner, (least, most): (u64, u64), extends: bool) {
        let has_lock = self.holder.is_some_and(|(holder, _)| holder == by);
        let standing = if has_lock { Standing::UnderLock } else { Standing::Plain };
        self.writes.push(Write { least, most, by: Some(by), extends, standing });
        // A long run of unsaved writes would multiply the states, so the older ones become a range.
        if let Some(at) = self.writes.len().checked_sub(EXACT_WRITES)
            && let [.., older, newer] = &mut self.writes[..at]
            && (older.by, older.standing) == (newer.by, newer.standing)
        {
            (older.least, older.most) = (older.least.min(newer.least), older.most.max(newer.most));
            older.extends |= newer.extends;
            self.writes.remove(at - 1);
        }
    }

    fn sync(&mut self, pid: i32, is_intact: &impl Fn(Owner) -> bool) -> Option<()> {
        let is_saved = |write: &Write| {
            write.by.is_none_or(|by| {
                write.standing != Standing::Doubted && (by.pid == pid || is_intact(by))
            })
        };
        self.save(self.writes.iter().rposition(is_saved).expect("the first is saved"));
        (!self.untold.contains(&pid)).then_some(())
    }

    fn save(&mut self, at: usize) {
        // Doubted writes that follow one another may have been applied in any order.
        let run = self.writes[..=at]
            .iter()
            .rev()
            .take_while(|write| write.standing == Standing::Doubted)
            .count();
        let first = at + 1 - run.max(1);
        self.writes.swap(first, at);
        self.writes.drain(..first);
        (self.writes[0].by, self.writes[0].standing) = (None, Standing::Plain);
    }

    /// Rule 5 holds for writes under a lock until their handle is closed, whatever fails meanwhile.
    fn fail(&mut self, pid: i32, is_closed: bool) {
        self.untold.remove(&pid);
        self.restate(|by, standing| {
            (by.pid == pid && (is_closed || standing == Standing::Plain))
                .then_some(Standing::Doubted)
        });
    }

    fn lock(
        &mut self,
        handle: Handle,
        by: Owner,
        is_intact: &impl Fn(Owner) -> bool,
    ) -> Option<()> {
        let before = self.holder.replace((by, handle));
        if before.is_some_and(|holder| holder != (by, handle) && is_intact(holder.0)) {
            return None;
        }
        self.restate(|writer, standing| match (standing, writer.pid == by.pid) {
            (Standing::UnderLock, false) => Some(Standing::LockLost),
            // The holder in between has not looked at the file.
            (Standing::LockLost, true) => Some(Standing::UnderLock),
            _ => None,
        });
        Some(())
    }

    /// Returns true if the handle had the lock.
    fn unlock(&mut self, pid: i32, handle: Handle) -> bool {
        self.holder.take_if(|holder| (holder.0.pid, holder.1) == (pid, handle)).is_some()
    }

    fn restate(&mut self, new: impl Fn(Owner, Standing) -> Option<Standing>) {
        for write in &mut self.writes {
            write.standing =
                write.by.and_then(|by| new(by, write.standing)).unwrap_or(write.standing);
        }
    }

    fn apply(&mut self, call: &Call, by: Owner, is_intact: &impl Fn(Owner) -> bool) -> Option<()> {
        if let Call::Write(_) | Call::Extend(_) = call {
            // The writer has taken the file from the mount that wrote before it.
            let (oldest, _) = self.visible(is_intact)[0];
            if self.writes[oldest].by.is_some_and(|other| other.pid != by.pid) {
                self.save(oldest);
            }
        }
        match *call {
            Call::Write(value) => self.write(by, (value, value), false),
            Call::Extend(to) => {
                let visible = self.visible(is_intact).into_iter().map(|(_, sizes)| sizes);
                let sizes = Vec::from_iter(visible.chain(self.attempts.iter().cloned()));
                let least = sizes.iter().map(|sizes| *sizes.start()).min()?;
                let most = sizes.iter().map(|sizes| *sizes.end()).max()?;
                self.write(by, (least.max(to), most.max(to)), true);
            }
            Call::Attempt(ref values) => self.attempts.push(values.clone()),
            Call::Abandon(ref values) => {
                self.attempts.remove(self.attempts.iter().position(|attempt| attempt == values)?);
                let ((least, most), standing) = (values.clone().into_inner(), Standing::Doubted);
                self.writes.push(Write {
                    least,
                    most,
                    by: Some(by),
                    extends: least < most,
                    standing,
                });
            }
            Call::Read(ref values) | Call::Snapshot { ref values, .. }
                if self
                    .attempts
                    .iter()
                    .any(|attempt| values.iter().any(|value| attempt.contains(value))) => {}
            Call::Read(ref values) => self.read(values, by.pid, is_intact)?,
            Call::Snapshot { ref values, is_complete } => {
                self.explain(values, &|owner| is_complete && is_intact(owner))?;
            }
            Call::Gates { old_mode, admit } => {
                let visible = self.visible(is_intact).into_iter().map(|(_, modes)| modes);
                let mut modes = visible.chain(self.attempts.iter().cloned()).flatten();
                modes.find(|mode| (mode & 0o4 != 0 || *mode == old_mode) == admit)?;
            }
            Call::Sync => self.sync(by.pid, is_intact)?,
            Call::Failed => self.fail(by.pid, false),
            Call::Lock { handle, is_granted: true } => self.lock(handle, by, is_intact)?,
            Call::Lock { is_granted: false, .. } => _ = self.holder?,
            Call::Unlock(handle) => _ = self.unlock(by.pid, handle),
            Call::Survives(handle) => {
                if self.unlock(by.pid, handle) {
                    self.holder = Some((by, handle));
                }
            }
            Call::MayBeLocked(handle) => {
                self.unlock(by.pid, handle);
                self.fail(by.pid, true);
            }
        }
        Some(())
    }
}

impl Model for Register {
    type Call = Call;

    fn step(&self, call: &Call, span: Span, fates: Fates<'_>) -> Vec<Self> {
        let reads_own_writes = matches!(call, Call::Read(_)) && !span.follows_loss;
        let is_intact = |owner: Owner| {
            fates(owner, span.ended) == Fate::Intact || reads_own_writes && owner.pid == span.by.pid
        };
        // With `dirsync`, a buffered write waits for the monitors and can outlast its session.
        let outlasts = matches!(call, Call::Write(_) | Call::Extend(_))
            && span.first != span.by
            && fates(span.first, span.began) == Fate::Intact;
        let applied = |owner| {
            let mut next = self.clone();
            next.apply(call, owner, &is_intact).map(|()| next)
        };
        [span.by].into_iter().chain(outlasts.then_some(span.first)).filter_map(applied).collect()
    }

    fn is_observation(call: &Call) -> bool {
        matches!(
            call,
            Call::Read(_)
                | Call::Snapshot { .. }
                | Call::Gates { .. }
                | Call::Sync
                | Call::Lock { is_granted: false, .. }
        )
    }

    fn core(&self) -> impl Hash {
        (self.holder, &self.attempts)
    }

    fn covers(&self, other: &Self) -> bool {
        // More history before the saved value, and more or later doubted writes, allow more
        // answers.
        let (mut ours, mut doubted) = (self.writes.iter().rev().peekable(), Vec::new());
        let is_matched = |theirs: &Write| {
            doubted.extend(std::iter::from_fn(|| {
                ours.next_if(|write| write.standing == Standing::Doubted)
            }));
            match theirs.standing {
                Standing::Doubted => doubted.iter().any(|write| write.covers(theirs)),
                _ => ours.next().is_some_and(|write| write.covers(theirs)),
            }
        };
        (self.holder, &self.attempts) == (other.holder, &other.attempts)
            && other.writes.iter().rev().all(is_matched)
            && self.untold.is_subset(&other.untold)
    }
}

impl Write {
    fn covers(&self, other: &Self) -> bool {
        let is_like =
            (self.by, self.extends) == (other.by, other.extends) && self.standing >= other.standing;
        let is_doubted = self.standing == Standing::Doubted;
        let least = |write: &Self| if is_doubted && write.extends { 0 } else { write.least };
        least(self) <= least(other)
            && self.most >= other.most
            && (other.by.is_none() || is_doubted || is_like)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::{span, unexplained};

    const LOCK: Call = Call::Lock { handle: Handle(1), is_granted: true };

    fn read(value: u64) -> Call {
        Call::Read([value].into())
    }

    /// Each call is made by the process of that number, after the call before it has returned.
    fn is_explained(gone: &[i32], calls: &[(i32, Call)]) -> bool {
        let timed = |(at, (pid, call)): (usize, &(i32, Call))| {
            (span(*pid, 1, 2 * at, 2 * at + 1), call.clone())
        };
        let calls = Vec::from_iter(calls.iter().enumerate().map(timed));
        unexplained(Register::new(0), &calls, &|owner, _| {
            if gone.contains(&owner.pid) { Fate::Evicted } else { Fate::Intact }
        })
        .is_none()
    }

    #[test]
    fn a_write_may_be_missing_only_while_it_is_unsaved_and_its_session_is_gone() {
        assert!(!is_explained(&[], &[(1, Call::Write(5)), (2, read(0))]));
        assert!(is_explained(&[1], &[(1, Call::Write(5)), (2, read(0)), (2, read(5))]));
        assert!(!is_explained(&[1], &[(1, Call::Write(5)), (2, read(5)), (2, read(0))]));
        assert!(!is_explained(&[1], &[(1, Call::Write(5)), (1, Call::Sync), (2, read(0))]));
        assert!(is_explained(
            &[1],
            &[(1, Call::Write(5)), (1, Call::Failed), (1, Call::Sync), (2, read(0))]
        ));
        assert!(!is_explained(&[1], &[(1, Call::Write(5)), (2, Call::Write(6)), (2, read(5))]));
    }

    #[test]
    fn an_evicted_mount_reads_its_own_write_unless_it_has_recorded_a_loss() {
        for follows_loss in [false, true] {
            let missed = (Span { follows_loss, ..span(1, 2, 2, 3) }, read(0));
            let calls = [(span(1, 1, 0, 1), Call::Write(5)), missed];
            let wrong = unexplained(Register::new(0), &calls, &|_, _| Fate::Evicted);
            assert_eq!(wrong.is_none(), follows_loss);
        }
    }

    #[test]
    fn a_write_that_outlasts_its_session_may_have_been_buffered_in_it() {
        let is_explained = |evicted_at| {
            let (old, new) = (span(1, 1, 2, 3), span(1, 2, 1, 9));
            let calls = [
                (Span { first: old.by, ..new }, Call::Write(5)),
                (old, read(5)),
                (span(2, 3, 6, 7), read(0)),
            ];
            let fates = |owner, at| {
                if owner == old.by && at >= evicted_at { Fate::Evicted } else { Fate::Intact }
            };
            unexplained(Register::new(0), &calls, &fates).is_none()
        };
        assert!(is_explained(5) && !is_explained(0) && !is_explained(8));
    }

    #[test]
    fn a_partly_applied_change_can_be_read_twice() {
        let torn = (2, Call::Read([0, 5].into()));
        let failed = [(1, Call::Attempt(0..=0)), (1, Call::Abandon(0..=0))];
        let saved = [(1, Call::Write(5)), (1, Call::Sync)];
        assert!(is_explained(&[], &[saved, failed, [torn.clone(), torn]].concat()));
    }

    #[test]
    fn a_write_under_a_lost_lock_stays_lost_and_is_reported() {
        let lost = [(1, LOCK), (1, Call::Write(5)), (2, LOCK), (2, read(0))];
        assert!(is_explained(&[1], &lost) && !is_explained(&[], &lost[..3]));
        for wrong in [(2, read(5)), (1, Call::Sync)] {
            assert!(!is_explained(&[1], &[&lost[..], &[wrong]].concat()));
        }
    }

    #[test]
    fn a_write_under_a_released_lock_does_not_appear_to_the_next_holder() {
        let unlock = (1, Call::Unlock(Handle(1)));
        let calls = [(1, LOCK), (1, Call::Write(5)), unlock, (2, LOCK), (2, read(0)), (2, read(5))];
        assert!(is_explained(&[1], &calls[..5]) && !is_explained(&[1], &calls));
    }

    #[test]
    fn a_call_in_progress_takes_effect_once_at_any_moment() {
        let is_explained = |values: [u64; 2]| {
            let calls = [
                (span(1, 1, 0, 9), Call::Write(5)),
                (span(2, 1, 1, 2), read(values[0])),
                (span(2, 1, 3, 4), Call::Write(6)),
                (span(2, 1, 5, 6), read(values[1])),
            ];
            unexplained(Register::new(0), &calls, &|_, _| Fate::Intact).is_none()
        };
        assert!(is_explained([0, 5]) && is_explained([5, 6]) && is_explained([0, 6]));
        assert!(!is_explained([5, 5]) && !is_explained([0, 0]));
    }
}

//! Decides which calls fail after this mount has lost a change. The module is pure.
//!
//! The [`Ledger`] records each [`Loss`] of the mount, and judges each [`Call`] that may depend on
//! one. [`file`](mod@file) does the same for the calls on the file that has lost data.
//!
//! Programs were told that these changes had succeeded, and may have gone on to something that
//! depends on them. `mv` between volumes is the typical case: it copies a file and then removes the
//! original. The mount cannot see such dependencies, so it refuses the calls that could do harm.
//! Every refusal ends by itself, so the mount stays usable without an administrator.
//!
//! Programs may ignore a refusal, and SQLite ignores a failed sync of a directory. So the mount
//! also remembers each loss until `okapifs sync`, or the file's own fsync or close, has failed.

pub mod file;

use bincode::{Decode, Encode};

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use okapifs_protocol::types::{FileKind, Ino};
use okapifs_protocol::wire::deferred_ops::DeferredOp;

/// After a loss that no call has reported, removals fail for this long, counted from the first
/// attempt. One failure would not be enough, because `rm -r` continues with the next file.
const GUARD_DURATION: Duration = Duration::from_secs(10);
/// The maximum number of files that [`Reports`] lists, because no timeout removes them.
const LISTED_MAX: usize = 1024;

/// A name in a directory. The empty name stands for the content of a file.
pub(crate) type Name<'a> = (Ino, &'a [u8]);

/// The effect of a call on existing files and names.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Effect<'a> {
    /// The call writes, sets attributes, or creates these names.
    Adds(&'a [Name<'a>]),
    /// The call discards content, or removes or replaces these names.
    Destroys(&'a [Name<'a>]),
}

/// Something that programs were told had succeeded.
#[derive(Clone, Copy, Debug)]
pub enum Loss<'a> {
    /// A buffered write has failed. That alone refuses no change to other files.
    Write(Ino),
    /// A replay has lost data or attributes of a file.
    File(Ino),
    /// A replay has lost attributes of a directory.
    Directory(Ino),
    /// A replay has lost a creation, rename or removal.
    Name(&'a DeferredOp),
    /// Another machine has taken a lock that this mount held.
    Lock,
    /// The monitors have gone back to an older state, so any earlier change may be lost.
    Rollback,
}

/// A call that a loss can make fail.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call<'a> {
    /// A change that began when [`Ledger::count`] was `since`, and is about to be made `now`.
    Change { effect: Effect<'a>, since: u64, now: Duration },
    /// An fsync of this directory, which fails once for a loss.
    SyncOfDirectory(Ino),
    /// `okapifs sync`. Its failure reports every loss, and ends the guard.
    SyncOfMount,
}

#[derive(Debug, Default)]
pub struct Ledger {
    refusals: Losses,
    reports: Reports,
}

/// The losses for which programs' calls fail.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Losses {
    count: u64,
    /// The count when the latest reconnect began.
    count_before_recovery: u64,
    /// Unused, but part of the journal's format.
    has_directory_loss: bool,
    /// Inodes with a loss that no call has reported yet, until the guard ends.
    unreported: HashSet<Ino>,
    /// The removals that were refused because of the unreported losses, if any.
    guard: Option<Guard>,
    /// Names that this mount failed to create. Another machine may now use them as lock files.
    names: HashSet<(Ino, Vec<u8>)>,
    /// Directories that were lost, or have lost a change, and were not synced since.
    directories: HashSet<Ino>,
}

/// The losses for which the next `okapifs sync` fails.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(crate) struct Reports {
    /// Files that have lost a change in a replay.
    lost: BTreeSet<Ino>,
    /// Files whose present content lacks a write.
    refused: BTreeSet<Ino>,
    /// True if the mount has lost a name, a lock or anything else that a file's fsync cannot report.
    has_other_loss: bool,
    /// Whether a directory's sync has failed since the latest loss in a replay.
    has_failed_directory_sync: bool,
}

impl Reports {
    fn limit_size(&mut self) {
        if self.has_other_loss || self.lost.len().max(self.refused.len()) > LISTED_MAX {
            self.has_other_loss = true;
            self.lost.clear();
            self.refused.clear();
        }
    }
}

#[derive(Clone, Debug, Encode, Decode)]
struct Guard {
    until: Duration,
    /// A program that retries one of these removals has seen the error, so the retry is allowed.
    refused: HashSet<(Ino, Vec<u8>)>,
}

impl Ledger {
    /// The number of losses so far. A call compares it before and after it waits.
    pub fn count(&self) -> u64 {
        self.refusals.count
    }

    /// Returns true if a call that began when the count was `count` has waited through a loss.
    pub(crate) fn has_lost_since(&self, count: u64) -> bool {
        self.refusals.count > count
    }

    /// Returns the rows for another process. A running guard starts again there.
    pub(crate) fn for_successor(&self) -> (Losses, Reports) {
        (Losses { guard: None, ..self.refusals.clone() }, self.reports.clone())
    }

    /// Continues from another process's rows.
    pub(crate) fn inherited(refusals: Option<Losses>, reports: Option<Reports>) -> Self {
        Self { refusals: refusals.unwrap_or_default(), reports: reports.unwrap_or_default() }
    }

    /// Returns numbers that change whenever [`Self::for_successor`] does.
    pub(crate) fn summary(&self) -> [u64; 9] {
        let Self { refusals, reports } = self;
        [
            refusals.count,
            refusals.count_before_recovery,
            refusals.unreported.len() as u64,
            refusals.names.len() as u64,
            refusals.directories.len() as u64,
            reports.lost.len() as u64,
            reports.refused.len() as u64,
            reports.has_other_loss.into(),
            reports.has_failed_directory_sync.into(),
        ]
    }

    /// Lets no call fail for the losses so far, because their programs have ended.
    pub(crate) fn forgive(&mut self) {
        let Losses { count, count_before_recovery, .. } = self.refusals;
        let refusals = Losses { count, count_before_recovery, ..Losses::default() };
        *self = Self { refusals, reports: Reports::default() };
    }

    pub(crate) fn reconnect_begins(&mut self) {
        self.refusals.count_before_recovery = self.refusals.count;
    }

    pub(crate) fn count_before_reconnect(&self) -> u64 {
        self.refusals.count_before_recovery
    }

    pub fn record(&mut self, loss: Loss<'_>) {
        match loss {
            Loss::Write(ino) => _ = self.reports.refused.insert(ino),
            Loss::File(ino) => self.record_inode(ino),
            Loss::Directory(dir) => {
                self.record_inode(dir);
                self.refusals.directories.insert(dir);
                self.reports.has_other_loss = true;
            }
            Loss::Name(op) => {
                self.record_inode(op.ino());
                if let Some(parent) = op.parent() {
                    self.refusals.names.extend(op.new_name().map(|name| (parent, name.to_vec())));
                    let made = op.made().filter(|new| new.kind == FileKind::Directory);
                    self.refusals
                        .directories
                        .extend(made.map(|new| new.ino).into_iter().chain([parent]));
                    self.reports.has_other_loss = true;
                }
            }
            Loss::Lock => {
                self.refusals.count += 1;
                self.reports.has_other_loss = true;
            }
            Loss::Rollback => self.reports.has_other_loss = true,
        }
        self.reports.limit_size();
    }

    fn record_inode(&mut self, ino: Ino) {
        self.refusals.count += 1;
        self.refusals.unreported.insert(ino);
        self.refusals.guard = None;
        self.reports.has_failed_directory_sync = false;
        self.reports.lost.insert(ino);
    }

    /// The file was emptied or removed, so its failed writes no longer matter.
    pub(crate) fn discarded(&mut self, ino: Ino) {
        self.reports.refused.remove(&ino);
    }

    /// An fsync or a close of the file has failed.
    pub(crate) fn reported(&mut self, ino: Ino) {
        self.refusals.unreported.remove(&ino);
        self.reports.lost.remove(&ino);
        self.reports.refused.remove(&ino);
    }

    /// Returns true if the next call that removes this name may fail.
    pub(crate) fn protects(&self, (dir, name): Name<'_>) -> bool {
        !self.refusals.unreported.is_empty()
            || !self.refusals.names.is_empty()
                && self.refusals.names.contains(&(dir, name.to_vec()))
    }

    /// Decides whether a call fails, and notes what it has reported.
    pub(crate) fn must_fail(&mut self, call: Call<'_>) -> bool {
        match call {
            Call::Change { effect: Effect::Adds(_), since, .. } if self.has_lost_since(since) => {
                true
            }
            Call::Change { effect: Effect::Adds(names), .. } => {
                // The name is no longer protected, because its program knows that it was gone.
                self.take_names(names);
                false
            }
            Call::Change { effect: Effect::Destroys(names), since, now } => {
                self.take_names(names) | self.take_guarded(names, now) | self.has_lost_since(since)
            }
            Call::SyncOfDirectory(dir) => {
                self.refusals.directories.remove(&dir) | self.take_unreported()
            }
            Call::SyncOfMount => {
                self.end_guard();
                let Reports { lost, refused, has_other_loss, .. } =
                    std::mem::take(&mut self.reports);
                has_other_loss || !lost.is_empty() || !refused.is_empty()
            }
        }
    }

    fn take_guarded(&mut self, names: &[Name<'_>], now: Duration) -> bool {
        if self.refusals.guard.as_ref().is_some_and(|guard| now >= guard.until) {
            self.end_guard();
        }
        if self.refusals.unreported.is_empty() {
            return false;
        }
        let new = || Guard { until: now + GUARD_DURATION, refused: HashSet::new() };
        let refused = &mut self.refusals.guard.get_or_insert_with(new).refused;
        let before = refused.len();
        refused.extend(names.iter().map(|(dir, name)| (*dir, name.to_vec())));
        refused.len() > before
    }

    fn take_unreported(&mut self) -> bool {
        !self.refusals.unreported.is_empty()
            && !std::mem::replace(&mut self.reports.has_failed_directory_sync, true)
    }

    fn end_guard(&mut self) {
        self.refusals.guard = None;
        self.refusals.unreported.clear();
    }

    fn take_names(&mut self, names: &[Name<'_>]) -> bool {
        let before = self.refusals.names.len();
        if before > 0 {
            for (dir, name) in names {
                self.refusals.names.remove(&(*dir, name.to_vec()));
            }
        }
        self.refusals.names.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Timestamp;
    use okapifs_protocol::wire::deferred_ops::Named;

    const DIR: Ino = Ino(5);
    const FILE: Ino = Ino(6);

    fn lost_name() -> Ledger {
        let entry = Named { parent: DIR, name: b"job".to_vec(), ino: FILE };
        let new_name = b"job.taken".to_vec();
        let mut losses = Ledger::default();
        losses.record(Loss::Name(&DeferredOp::Rename {
            entry,
            new_name,
            time: Timestamp::default(),
        }));
        losses
    }

    /// Returns true if a removal that begins after the loss, at the given second, fails.
    fn refuses(losses: &mut Ledger, name: &str, second: u64) -> bool {
        let names = [(DIR, name.as_bytes())];
        let (effect, now) = (Effect::Destroys(&names), Duration::from_secs(second));
        losses.must_fail(Call::Change { effect, since: losses.count(), now })
    }

    #[test]
    fn every_change_that_waited_through_a_loss_fails() {
        let mut losses = lost_name();
        losses.reported(FILE);
        for effect in [Effect::Adds(&[]), Effect::Destroys(&[(DIR, b"other")])] {
            assert!(losses.must_fail(Call::Change { effect, since: 0, now: Duration::ZERO }));
            assert!(!losses.must_fail(Call::Change { effect, since: 1, now: Duration::ZERO }));
        }
    }

    #[test]
    fn an_unreported_loss_stops_a_whole_run_of_removals() {
        let mut losses = lost_name();
        assert!(refuses(&mut losses, "a", 500) && refuses(&mut losses, "b", 509));
        assert!(!refuses(&mut losses, "a", 509), "its program has seen the error");
        assert!(!refuses(&mut losses, "c", 510));
    }

    #[test]
    fn a_sync_of_the_mount_does_not_repeat_a_loss_that_fsync_reported() {
        let mut losses = Ledger::default();
        losses.record(Loss::File(FILE));
        losses.reported(FILE);
        assert!(!losses.must_fail(Call::SyncOfMount));
        let mut losses = lost_name();
        assert_eq!([(); 2].map(|()| losses.must_fail(Call::SyncOfMount)), [true, false]);
    }

    #[test]
    fn neither_a_directory_sync_nor_the_guard_uses_up_the_report() {
        let mut losses = Ledger::default();
        for start in [0, 100] {
            losses.record(Loss::File(FILE));
            assert_eq!(
                [(); 2].map(|()| losses.must_fail(Call::SyncOfDirectory(DIR))),
                [true, false]
            );
            assert!(refuses(&mut losses, "a", start) && !refuses(&mut losses, "b", start + 10));
        }
        losses.discarded(FILE);
        assert_eq!([(); 2].map(|()| losses.must_fail(Call::SyncOfMount)), [true, false]);
    }

    #[test]
    fn an_fsync_does_not_report_a_lost_name() {
        let mut losses = lost_name();
        losses.reported(FILE);
        assert!(losses.must_fail(Call::SyncOfMount));
    }

    #[test]
    fn failed_writes_are_remembered_in_bounded_space() {
        let mut losses = Ledger::default();
        (0..=LISTED_MAX as u64).for_each(|ino| losses.record(Loss::Write(Ino(ino))));
        assert!(losses.reports.refused.is_empty() && !refuses(&mut losses, "a", 0));
        assert!(losses.must_fail(Call::SyncOfMount));
    }

    #[test]
    fn a_lost_name_stays_protected_after_the_loss_was_reported() {
        let mut losses = lost_name();
        assert_eq!([(); 2].map(|()| losses.must_fail(Call::SyncOfDirectory(DIR))), [true, false]);
        assert!(losses.must_fail(Call::SyncOfMount));
        assert!(!refuses(&mut losses, "other", 0) && losses.protects((DIR, b"job.taken")));
        assert_eq!([(); 2].map(|()| refuses(&mut losses, "job.taken", 0)), [true, false]);
    }
}

//! The changes that a replay has lost, and the calls that must fail because of them.
//!
//! Programs were told that these changes had succeeded, and may have gone on to something that
//! depends on them. `mv` between volumes is the typical case: it copies a file and then removes the
//! original. The mount cannot see such dependencies, so it refuses the calls that could do harm.
//! Every refusal ends by itself, so the mount stays usable without an administrator.

use bincode::{Decode, Encode};

use std::collections::HashSet;
use std::time::Duration;

use crate::types::{FileKind, Ino};
use crate::wire::deferred_ops::DeferredOp;

/// After a loss that no call has reported, removals fail for this long, counted from the first
/// attempt. One failure would not be enough, because `rm -r` continues with the next file.
const GUARD_DURATION: Duration = Duration::from_secs(10);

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

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Losses {
    count: u64,
    /// The count when the latest recovery began.
    count_before_recovery: u64,
    /// Whether a directory has lost something since the last `okapifs sync`.
    has_directory_loss: bool,
    /// Inodes with a loss that no call has reported yet.
    unreported: HashSet<Ino>,
    /// The removals that were refused because of the unreported losses, if any.
    guard: Option<Guard>,
    /// Names that this mount failed to create. Another machine may now use them as lock files.
    names: HashSet<(Ino, Vec<u8>)>,
    /// Directories that were lost, or have lost a change, and were not synced since.
    directories: HashSet<Ino>,
}

#[derive(Clone, Debug, Encode, Decode)]
struct Guard {
    until: Duration,
    /// A program that retries one of these removals has seen the error, so the retry is allowed.
    refused: HashSet<(Ino, Vec<u8>)>,
}

impl Losses {
    /// The number of losses so far. A call compares it before and after it waits.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns a copy for another process. A running guard starts again there.
    pub(crate) fn for_successor(&self) -> Self {
        Self { guard: None, ..self.clone() }
    }

    /// Returns numbers that change whenever [`Self::for_successor`] does.
    pub(crate) fn summary(&self) -> [u64; 6] {
        let sizes = [self.unreported.len(), self.names.len(), self.directories.len()];
        let [unreported, names, directories] = sizes.map(|size| size as u64);
        let has_directory_loss = self.has_directory_loss.into();
        [self.count, self.count_before_recovery, has_directory_loss, unreported, names, directories]
    }

    pub(crate) fn recovery_begins(&mut self) {
        self.count_before_recovery = self.count;
    }

    pub(crate) fn count_before_recovery(&self) -> u64 {
        self.count_before_recovery
    }

    /// The monitors have gone back to an older state, so any earlier change may be lost.
    pub(crate) fn note_rollback(&mut self) {
        self.has_directory_loss = true;
    }

    /// Another machine has taken a lock that this mount held.
    pub(crate) fn note_lock(&mut self) {
        self.count += 1;
    }

    /// Data or attributes of a file are lost.
    pub(crate) fn note_file(&mut self, ino: Ino) {
        self.count += 1;
        self.unreported.insert(ino);
        self.guard = None;
    }

    /// Attributes of a directory are lost.
    pub(crate) fn note_directory(&mut self, dir: Ino) {
        self.note_file(dir);
        self.directories.insert(dir);
        self.has_directory_loss = true;
    }

    /// A creation, rename or removal is lost.
    pub(crate) fn note_op(&mut self, op: &DeferredOp) {
        self.note_file(op.ino());
        let Some(parent) = op.parent() else { return };
        self.names.extend(op.new_name().map(|name| (parent, name.to_vec())));
        self.directories.insert(parent);
        self.has_directory_loss = true;
        let directory = op.made().filter(|new| new.kind == FileKind::Directory);
        self.directories.extend(directory.map(|new| new.ino));
    }

    /// An fsync or a close of the file has failed.
    pub(crate) fn reported(&mut self, ino: Ino) {
        self.unreported.remove(&ino);
    }

    /// Returns true if the next call that removes this name may fail.
    pub(crate) fn protects(&self, (dir, name): Name<'_>) -> bool {
        !self.unreported.is_empty()
            || !self.names.is_empty() && self.names.contains(&(dir, name.to_vec()))
    }

    /// Returns true if a call that began when the count was `count_before` must fail. The failure
    /// counts as a report.
    pub(crate) fn take_refusal(
        &mut self,
        effect: Effect<'_>,
        count_before: u64,
        now: Duration,
    ) -> bool {
        let has_waited_through_loss = self.count > count_before;
        match effect {
            Effect::Adds(_) if has_waited_through_loss => true,
            Effect::Adds(names) => {
                // A program that creates a name again knows that the name was gone.
                self.take_names(names);
                false
            }
            Effect::Destroys(names) => {
                self.take_names(names) | self.take_guarded(names, now) | has_waited_through_loss
            }
        }
    }

    /// Decides whether an fsync of this directory fails. The failure counts as a report.
    pub(crate) fn take_for_directory(&mut self, dir: Ino) -> bool {
        self.directories.remove(&dir) | self.take_unreported()
    }

    /// Decides whether `okapifs sync` fails. The failure counts as a report.
    pub(crate) fn take_all(&mut self) -> bool {
        self.take_unreported() | std::mem::take(&mut self.has_directory_loss)
    }

    fn take_guarded(&mut self, names: &[Name<'_>], now: Duration) -> bool {
        if self.guard.as_ref().is_some_and(|guard| now >= guard.until) {
            self.take_unreported();
        }
        if self.unreported.is_empty() {
            return false;
        }
        let new = || Guard { until: now + GUARD_DURATION, refused: HashSet::new() };
        let refused = &mut self.guard.get_or_insert_with(new).refused;
        let before = refused.len();
        refused.extend(names.iter().map(|(dir, name)| (*dir, name.to_vec())));
        refused.len() > before
    }

    fn take_unreported(&mut self) -> bool {
        self.guard = None;
        !std::mem::take(&mut self.unreported).is_empty()
    }

    fn take_names(&mut self, names: &[Name<'_>]) -> bool {
        let before = self.names.len();
        if before > 0 {
            for (dir, name) in names {
                self.names.remove(&(*dir, name.to_vec()));
            }
        }
        self.names.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Timestamp;
    use crate::wire::deferred_ops::Named;

    const DIR: Ino = Ino(5);
    const FILE: Ino = Ino(6);

    fn lost_claim() -> Losses {
        let entry = Named { parent: DIR, name: b"job".to_vec(), ino: FILE };
        let new_name = b"job.taken".to_vec();
        let mut losses = Losses::default();
        losses.note_op(&DeferredOp::Rename { entry, new_name, time: Timestamp::default() });
        losses
    }

    /// Returns true if a removal that begins after the loss, at the given second, fails.
    fn refuses(losses: &mut Losses, name: &str, second: u64) -> bool {
        let names = [(DIR, name.as_bytes())];
        losses.take_refusal(Effect::Destroys(&names), losses.count(), Duration::from_secs(second))
    }

    #[test]
    fn every_change_that_waited_through_a_loss_fails() {
        let mut losses = lost_claim();
        losses.reported(FILE);
        for effect in [Effect::Adds(&[]), Effect::Destroys(&[(DIR, b"other")])] {
            assert!(losses.take_refusal(effect, 0, Duration::ZERO));
            assert!(!losses.take_refusal(effect, losses.count(), Duration::ZERO));
        }
    }

    #[test]
    fn an_unreported_loss_stops_a_whole_run_of_removals() {
        let mut losses = lost_claim();
        assert!(refuses(&mut losses, "a", 500) && refuses(&mut losses, "b", 509));
        assert!(!refuses(&mut losses, "a", 509), "its program has seen the error");
        assert!(!refuses(&mut losses, "c", 510));
    }

    #[test]
    fn a_sync_of_the_mount_does_not_repeat_a_loss_that_fsync_reported() {
        let mut losses = Losses::default();
        losses.note_file(FILE);
        losses.reported(FILE);
        assert!(!losses.take_all());
        let mut losses = lost_claim();
        assert_eq!([(); 2].map(|()| losses.take_all()), [true, false]);
    }

    #[test]
    fn a_lost_name_stays_protected_after_the_loss_was_reported() {
        let mut losses = lost_claim();
        assert_eq!([(); 2].map(|()| losses.take_for_directory(DIR)), [true, false]);
        assert!(!refuses(&mut losses, "other", 0) && losses.protects((DIR, b"job.taken")));
        assert_eq!([(); 2].map(|()| refuses(&mut losses, "job.taken", 0)), [true, false]);
    }
}

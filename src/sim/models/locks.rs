//! The model of the locks that a few processes hold on a few bytes.
//!
//! Each process makes one call at a time, so its locks are known between its calls. During a call,
//! they lie between two bounds.
//!
//! 1. Two processes never hold conflicting locks. A lock counts until its session ends. If the
//!    process can still use it in a later session, it counts for the whole time in between.
//! 2. A lock is reported as taken only if another process may have held it during the call.
//! 3. F_GETLK reports a lock that another process has held throughout the call, unless that
//!    process's mount is away.

use std::ops::Range;

use super::Fates;
use crate::history::{Fate, Owner, Span, Tick};

/// The number of bytes that can be locked, in all files together.
pub(crate) const BYTES: usize = 8;

pub(crate) type Held = [Strength; BYTES];
pub(crate) const NOTHING: Held = [Strength::Unlocked; BYTES];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Strength {
    Unlocked,
    Shared,
    Exclusive,
}

/// The locks of one process over time, and the answers that it has got about other locks.
pub(crate) struct Timeline {
    /// The latest session in which the process is known to have had all its locks.
    pub(crate) owner: Owner,
    phases: Vec<Phase>,
    pub(crate) probes: Vec<Probe>,
}

struct Phase {
    ticks: Range<Tick>,
    owner: Owner,
    least: Held,
    most: Held,
}

/// A refused lock, or the answer to F_GETLK.
pub(crate) struct Probe {
    pub(crate) span: Span,
    pub(crate) bytes: Range<usize>,
    pub(crate) strength: Strength,
    pub(crate) is_taken: bool,
}

impl Strength {
    fn excludes(self, other: Self) -> bool {
        self.min(other) != Self::Unlocked && self.max(other) == Self::Exclusive
    }
}

impl Timeline {
    pub(crate) fn new(owner: Owner) -> Self {
        let phases = vec![Phase { ticks: 0..Tick::MAX, owner, least: NOTHING, most: NOTHING }];
        Self { owner, phases, probes: Vec::new() }
    }

    /// Records the bounds of the process's locks from this tick on.
    pub(crate) fn holds(&mut self, from: Tick, least: Held, most: Held) {
        self.phases.last_mut().expect("it begins with one").ticks.end = from;
        self.phases.push(Phase { ticks: from..Tick::MAX, owner: self.owner, least, most });
    }

    /// Records that the process has kept its locks in a new session. It has no call in progress.
    pub(crate) fn survives(&mut self, at: Tick, owner: Owner) {
        self.owner = owner;
        self.holds(at, self.most(), self.most());
    }

    /// Returns the locks that the process may hold now.
    pub(crate) fn most(&self) -> Held {
        self.phases.last().expect("it begins with one").most
    }

    fn during(&self, ticks: Range<Tick>) -> impl Iterator<Item = &Phase> {
        self.phases
            .iter()
            .filter(move |it| it.ticks.start < ticks.end && ticks.start < it.ticks.end)
    }
}

/// Returns a broken rule and its tick. Two mounts cannot even share the `guarded` byte.
pub(crate) fn violation(
    timelines: &[Timeline],
    guarded: Option<usize>,
    fates: Fates<'_>,
) -> Option<(Tick, &'static str)> {
    let is_intact = |timeline: &Timeline, at| fates(timeline.owner, at) == Fate::Intact;
    for own in timelines {
        let others = || timelines.iter().filter(|other| !std::ptr::eq(*other, own));
        for Phase { ticks: Range { start: at, .. }, least, .. } in &own.phases {
            let conflicts = |other: &Timeline| {
                let theirs = other.during(*at..at + 1).next().expect("there is no gap").least;
                let guarded = guarded.filter(|_| other.owner.pid != own.owner.pid);
                (0..BYTES).any(|byte| least[byte].excludes(theirs[byte]))
                    || guarded
                        .is_some_and(|byte| least[byte].min(theirs[byte]) > Strength::Unlocked)
            };
            if is_intact(own, *at) && others().any(|it| is_intact(it, *at) && conflicts(it)) {
                return Some((*at, "two processes hold conflicting locks"));
            }
        }
        for Probe { span: Span { began, ended, .. }, bytes, strength, is_taken } in &own.probes {
            let mut rivals =
                others().flat_map(|other| bytes.clone().map(move |byte| (other, byte)));
            let may_block = |(other, byte): (&Timeline, usize)| {
                other.during(*began..*ended).any(|phase| phase.most[byte].excludes(*strength))
            };
            let is_present = |phase: &Phase| fates(phase.owner, *ended) == Fate::Intact;
            let blocks = |(other, byte): (&Timeline, usize)| {
                let mut phases = other.during(*began..*ended);
                phases.all(|it| is_present(it) && it.least[byte].excludes(*strength))
            };
            // A replay borrows the locks of a lost session.
            let has_losses = !timelines.iter().all(|it| is_present(&it.phases[0]));
            if *is_taken && !has_losses && !rivals.any(may_block) {
                return Some((*ended, "a free lock is reported as taken"));
            } else if !is_taken && rivals.any(blocks) {
                return Some((*ended, "a held lock is reported as free"));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::Strength::{Exclusive, Shared};
    use super::*;
    use crate::models::span;

    fn holder(pid: i32, strength: Strength, ticks: Range<Tick>) -> Timeline {
        let mut timeline = Timeline::new(span(pid, 1, 0, 0).by);
        timeline.holds(ticks.start, [strength; BYTES], [strength; BYTES]);
        timeline.holds(ticks.end, NOTHING, NOTHING);
        timeline
    }

    #[test]
    fn conflicting_locks_need_a_lost_session() {
        let is_broken = |strength, guarded, fate| {
            let both = [holder(1, Shared, 1..5), holder(2, strength, 4..6)];
            violation(&both, guarded, &|_, _| fate).is_some()
        };
        assert!(
            is_broken(Exclusive, None, Fate::Intact) && is_broken(Shared, Some(0), Fate::Intact)
        );
        assert!(
            !is_broken(Exclusive, None, Fate::Evicted) && !is_broken(Shared, None, Fate::Intact)
        );
    }

    #[test]
    fn no_lock_survives_a_brief_conflict() {
        let (old, new) = (span(1, 1, 0, 0).by, span(1, 2, 0, 0).by);
        let fates = |owner, at| if owner == old && at > 1 { Fate::Evicted } else { Fate::Intact };
        let mut both = [Timeline::new(old), holder(2, Exclusive, 3..4)];
        both[0].holds(1, [Shared; BYTES], [Shared; BYTES]);
        assert!(violation(&both, None, &fates).is_none());
        both[0].survives(5, new);
        assert!(violation(&both, None, &fates).is_some());
    }

    #[test]
    fn a_probe_may_have_either_answer_only_while_the_lock_changes() {
        let allowed = |began, ended| {
            [false, true].map(|is_taken| {
                let span = span(2, 1, began, ended);
                let mut asker = Timeline::new(span.by);
                asker.probes.push(Probe { span, bytes: 0..1, strength: Shared, is_taken });
                violation(&[holder(1, Exclusive, 1..5), asker], None, &|_, _| Fate::Intact)
                    .is_none()
            })
        };
        let answers = [allowed(2, 3), allowed(4, 6), allowed(6, 7)];
        assert_eq!(answers, [[false, true], [true, true], [true, false]]);
    }
}

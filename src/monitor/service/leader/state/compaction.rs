//! Schedules compaction: finds badly stored data, and hands it to a janitor in portions.
//!
//! The leader searches only when a janitor asks, and then continues the search for a moment
//! ([`query::find_compaction`]). So a busy janitor slows the search down, and without a janitor the
//! search costs nothing. A walk over all stripes is a **pass**. After servers have returned or
//! volumes have changed, the next pass is a fast one that looks only for stripes that could have
//! more redundancy. (Servers fill up and fall briefly silent all the time. The current pass
//! continues as long as new stripes would get the same widths.) If a pass finds nothing, and
//! nothing has changed since a while before it, the search stops until the next change.
//!
//! A pass can take hours, so it takes turns with a second walk, over the stripes that have changed
//! recently. That walk is only a shortcut: the pass finds whatever an election or an overflow makes
//! it miss. Most of a pass's cost can be in reading the maps of fragmented files that it cannot
//! improve. After a *thorough* pass has read them, passes skip the unchanged ones for a while.
//!
//! Every node with a monitor has a janitor. The janitor that receives a portion is the only worker
//! until it goes away or has not asked for [`JANITOR_TIMEOUT`]. If two ever work at once, the log
//! lets only one of them move each extent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::rewrites::Rewrites;
use crate::namespace::query::{Budget, ChangedStripes, Costs, Item, Looked, Outlook, Scope};
use crate::service::origin::OriginId;
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::{OpSeq, StorageClass, StripeId, VolumeEntry, VolumeId, Width};
use okapifs_runtime::knob;

/// How long a janitor may be at work on a portion before another is asked.
const JANITOR_TIMEOUT: Duration = Duration::from_secs(60);
/// Data that has not been written for this long counts as idle.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// Each search of a thorough pass that finds nothing delays the next thorough pass by this long.
/// An idle janitor asks once a second, so thorough passes take a tenth of the time.
const REST_PER_SEARCH: Duration = Duration::from_secs(9);
/// A walk forgets the windows that it has opened when it remembers more items than this.
const REMEMBERED_MAX: usize = 1 << 16;

/// The stripes that a search continues with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Walk {
    Pass,
    Changed,
}

/// The facts about the servers that decide which work is possible.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    /// The width of each volume's new stripes.
    pub(crate) widths: BTreeMap<VolumeId, Option<Width>>,
    /// The volumes that have too little free space for defragmentation.
    pub(crate) cramped: BTreeSet<VolumeId>,
    /// The volumes whose rewrites must cost no space.
    pub(crate) budgets: BTreeMap<VolumeId, Budget>,
}

/// Whether a pass opens the windows of all stripes.
#[derive(Clone, Copy, Debug)]
enum Depth {
    /// The pass opens all windows. When it began, data up to `quiet` was idle. It has earned this
    /// much `rest` so far.
    Thorough { quiet: OpSeq, rest: Duration },
    /// The pass skips the stripes that the last thorough pass saw, as do all passes that begin
    /// before `until`.
    Light { seen: OpSeq, until: Duration },
}

impl Default for Depth {
    fn default() -> Self {
        Self::Light { seen: OpSeq(0), until: Duration::ZERO }
    }
}

/// Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// The working janitor, and the time until which no other janitor gets work.
    worker: Option<(OriginId, Duration)>,
    /// Samples of the time and the latest action, covering the last [`QUIET_TIME`].
    moments: VecDeque<(Duration, OpSeq)>,
    conditions: Conditions,
    /// The position of the pass. The other fields of the outlook are filled in for each search.
    pass: Outlook,
    depth: Depth,
    /// The stripes of the second walk, or `None` before a janitor has asked this leader.
    changed: Option<ChangedStripes>,
    /// How far the second walk has come.
    among_changed: Outlook,
    /// The walk that found the last portion. The other one searches first.
    last_found: Option<Walk>,
    /// The latest action, if the pass can prove that there is no work: it is thorough, all data was
    /// idle when it began, and it has found nothing.
    nothing_since: Option<OpSeq>,
    /// The action at which a pass proved that there was no work.
    tidy_at: Option<OpSeq>,
    pub(crate) rewrites: Rewrites,
}

impl Compaction {
    /// Returns true if the caller is the working janitor.
    pub(crate) fn is_worker(&self, who: OriginId) -> bool {
        self.worker.is_some_and(|(worker, _)| worker == who)
    }

    /// Lets another janitor take over if the disconnected caller was the worker.
    pub(crate) fn gone(&mut self, who: OriginId) {
        self.worker.take_if(|(worker, _)| *worker == who);
    }

    /// Returns true if compaction may soon free space in a volume that has a budget now.
    pub(crate) fn may_free(&self, volume: VolumeId, freed_at: Duration, now: Duration) -> bool {
        let is_unsearched = !self.conditions.budgets.contains_key(&volume);
        self.worker.is_some_and(|(_, until)| now < until)
            && (is_unsearched || self.rewrites.may_free(volume, freed_at, now))
    }

    /// Returns the raw bytes by which a volume would grow, if its re-encoding still lacks space.
    pub(crate) fn paused(&self, volume: VolumeId) -> Option<u64> {
        let Conditions { cramped, budgets, .. } = &self.conditions;
        let is_short = cramped.contains(&volume) || budgets.contains_key(&volume);
        self.rewrites.paused(volume).filter(|_| is_short)
    }

    /// Takes the stripes for the next walk over changes, if the last one has ended.
    pub(crate) fn take_changes(&mut self, changes: &mut ChangedStripes) {
        match &mut self.changed {
            Some(changed) if changed.actions().is_some() => {}
            Some(changed) => *changed = std::mem::take(changes),
            // These changes may be as old as the monitor's process.
            None => {
                (self.changed, *changes) = (Some(ChangedStripes::default()), Default::default());
            }
        }
    }

    /// Handles a janitor's request for work, when `latest` is the latest action. Returns the walks
    /// to continue in turn, until one finds a portion.
    pub(crate) fn begin(
        &mut self,
        who: OriginId,
        now: Duration,
        latest: OpSeq,
        conditions: Conditions,
    ) -> Vec<Walk> {
        self.note(now, latest);
        if self.worker.is_some_and(|(worker, until)| worker != who && now < until) {
            return Vec::new();
        }
        self.worker = Some((who, now + JANITOR_TIMEOUT));
        self.adapt(conditions, now);
        if self.pass.only_at_risk {
            return vec![Walk::Pass];
        }
        if self.tidy_at == Some(latest) {
            self.rewrites.still_tidy(now);
            return Vec::new();
        }
        if self.pass.from == StripeId(0) {
            self.begin_pass(now, latest);
        }
        let changes = self.changed.as_ref().and_then(ChangedStripes::actions);
        let are_idle = changes.is_some_and(|actions| *actions.end() <= self.quiet(now));
        match (are_idle, self.last_found) {
            (false, _) => vec![Walk::Pass],
            (true, Some(Walk::Changed)) => vec![Walk::Pass, Walk::Changed],
            (true, _) => vec![Walk::Changed, Walk::Pass],
        }
    }

    /// Restarts as much of the search as the new conditions require.
    fn adapt(&mut self, conditions: Conditions, now: Duration) {
        let before = std::mem::replace(&mut self.conditions, conditions);
        let Conditions { widths, cramped, budgets } = &mut self.conditions;
        for &volume in budgets.keys() {
            // Nearly full servers change the widths all the time. Restarting the pass for that
            // would keep it from compacting, and there is no space for more parity anyway.
            widths.insert(volume, before.widths.get(&volume).copied().flatten());
            if !before.budgets.contains_key(&volume) {
                self.rewrites.expect_work(volume, now);
            }
        }
        if before.budgets != *budgets {
            (self.nothing_since, self.tidy_at) = (None, None);
        }
        if !before.cramped.is_subset(cramped) {
            // Windows were skipped that can now be defragmented.
            (self.depth, self.nothing_since, self.tidy_at) = (Depth::default(), None, None);
        }
        if before.widths != *widths {
            self.pass = Outlook { only_at_risk: true, ..Outlook::default() };
            (self.depth, self.nothing_since, self.tidy_at) = (Depth::default(), None, None);
        }
    }

    /// Returns the position and the limits of a walk's next search.
    pub(crate) fn resume(&mut self, walk: Walk, now: Duration) -> (Outlook, Scope) {
        let changed = self.changed.as_ref().filter(|_| walk == Walk::Changed).cloned();
        let open_from = match (changed.as_ref().and_then(ChangedStripes::actions), self.depth) {
            (Some(actions), _) => *actions.start(),
            (None, Depth::Light { seen, .. }) => seen,
            (None, Depth::Thorough { .. }) => OpSeq(0),
        };
        let outlook = Outlook { quiet: self.quiet(now), ..std::mem::take(self.position(walk)) };
        let (cramped, budgets) = (self.conditions.cramped.clone(), self.conditions.budgets.clone());
        (outlook, Scope { changed, open_from, cramped, budgets, ..Scope::default() })
    }

    /// Records the result of a search.
    pub(crate) fn looked(
        &mut self,
        walk: Walk,
        outlook: Outlook,
        looked: &Looked,
        costs: &Costs,
        now: Duration,
    ) {
        let is_full_pass = walk == Walk::Pass && !outlook.only_at_risk;
        let found = looked.portion.as_ref().map(|portion| portion.volume);
        self.rewrites.searched(found, costs, is_full_pass);
        if is_full_pass && looked.next.is_none() {
            self.rewrites.end_pass();
        }
        *self.position(walk) = looked.next.map(|next| advance(outlook, next)).unwrap_or_default();
        if looked.portion.is_some() {
            (self.nothing_since, self.last_found) = (None, Some(walk));
        } else if walk == Walk::Changed && looked.next.is_none() {
            self.changed = Some(ChangedStripes::default());
        } else if is_full_pass && let Depth::Thorough { quiet, rest } = self.depth {
            if looked.next.is_some() {
                self.depth = Depth::Thorough { quiet, rest: rest + REST_PER_SEARCH };
            } else {
                self.depth = Depth::Light { seen: quiet, until: now + rest };
                self.tidy_at = self.nothing_since;
            }
        }
    }

    fn position(&mut self, walk: Walk) -> &mut Outlook {
        match walk {
            Walk::Pass => &mut self.pass,
            Walk::Changed => &mut self.among_changed,
        }
    }

    fn begin_pass(&mut self, now: Duration, latest: OpSeq) {
        self.rewrites.begin_pass(now);
        (self.nothing_since, self.tidy_at) = (None, None);
        if !matches!(self.depth, Depth::Light { until, .. } if now < until) {
            let quiet = self.quiet(now);
            self.depth = Depth::Thorough { quiet, rest: Duration::ZERO };
            // Data that is too young now may need work later.
            self.nothing_since = (quiet >= latest).then_some(latest);
        }
    }

    /// Records the latest action, so that later searches can tell which data is idle.
    pub(crate) fn note(&mut self, now: Duration, latest: OpSeq) {
        self.moments.push_back((now, latest));
        // Keep the newest sample that is old enough.
        let quiet_time = knob(QUIET_TIME, Duration::from_secs(1));
        while self.moments.get(1).is_some_and(|(then, _)| *then + quiet_time <= now) {
            self.moments.pop_front();
        }
    }

    fn quiet(&self, now: Duration) -> OpSeq {
        let first = self.moments.front().filter(|(then, _)| *then + QUIET_TIME <= now);
        first.map_or(OpSeq(0), |(_, latest)| *latest)
    }
}

/// Moves a walk on to the stripe `next`.
fn advance(mut outlook: Outlook, next: StripeId) -> Outlook {
    // The walk does not come back to earlier stripes.
    let mut handed = outlook.handed.split_off(&Item::Stripe(next));
    // While the walk stays at one stripe, the windows that it has opened are its only progress.
    if next > outlook.from && handed.len() > REMEMBERED_MAX {
        handed.retain(|item| matches!(item, Item::Stripe(_)));
    }
    Outlook { from: next, handed, ..outlook }
}

/// Returns the width of each volume's full stripes, given the number of domains with free space in
/// each class. The widths of short stripes follow from it.
pub(crate) fn widths(
    volumes: &[VolumeEntry],
    domains: &BTreeMap<StorageClass, usize>,
) -> BTreeMap<VolumeId, Option<Width>> {
    let width = |volume: &VolumeEntry| {
        let domains = domains.get(&volume.class).copied().unwrap_or(0);
        (volume.id, volume.stripe_width(domains, STRIPE_BYTES_MAX))
    };
    volumes.iter().map(width).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::VolumePolicy;
    use okapifs_protocol::wire::compaction::Portion;
    use okapifs_runtime::fixtures::at;

    const ONE: OriginId = OriginId::Direct(1);
    const TWO: OriginId = OriginId::Direct(2);

    /// Returns the conditions for a 2+1 volume with this many failure domains.
    fn with(domains: usize) -> Conditions {
        let policy = VolumePolicy::of_width(Width { data: 2, parity: 1 });
        let domains = BTreeMap::from([(StorageClass::default(), domains)]);
        let widths = widths(&[VolumeEntry::new(VolumeId::ROOT, &policy)], &domains);
        Conditions { widths, ..Conditions::default() }
    }

    /// Returns the result of a search that found nothing, up to stripe `next` or to the end.
    fn nothing(next: Option<u64>) -> Looked {
        Looked { portion: None, next: next.map(StripeId) }
    }

    fn work(next: u64) -> Looked {
        let (volume, extents, stripes) = (VolumeId::ROOT, Vec::new(), Vec::new());
        let portion = Portion { volume, extents, stripes, is_urgent: false, is_busy: false };
        Looked { portion: Some(portion), next: Some(StripeId(next)) }
    }

    /// The inputs of a search.
    struct Search {
        walk: Walk,
        only_at_risk: bool,
        from: u64,
        quiet: u64,
        scope: Scope,
    }

    impl Compaction {
        /// Runs the first search for a janitor's request, with this result.
        fn search(
            &mut self,
            (seconds, latest): (u64, u64),
            conditions: Conditions,
            looked: &Looked,
        ) -> Option<Search> {
            let walk = *self.begin(ONE, at(seconds), OpSeq(latest), conditions).first()?;
            let (outlook, scope) = self.resume(walk, at(seconds));
            let Outlook { only_at_risk, from, quiet, .. } = outlook;
            self.looked(walk, outlook, looked, &Costs::default(), at(seconds));
            Some(Search { walk, only_at_risk, from: from.0, quiet: quiet.0, scope })
        }

        /// Returns a leader that has searched for stripes at risk at second 0 and action 5.
        fn started() -> Self {
            let mut compaction = Self::default();
            compaction.take_changes(&mut ChangedStripes::default());
            compaction.search((0, 5), with(3), &nothing(None));
            compaction
        }
    }

    #[test]
    fn one_janitor_is_at_work_at_a_time() {
        let mut compaction = Compaction::default();
        let may_work = |compaction: &mut Compaction, who, seconds| {
            !compaction.begin(who, at(seconds), OpSeq(5), with(3)).is_empty()
        };
        assert!(may_work(&mut compaction, ONE, 0));
        assert!(!may_work(&mut compaction, TWO, 1));
        assert!(compaction.is_worker(ONE) && !compaction.is_worker(TWO));
        compaction.gone(TWO);
        assert!(!may_work(&mut compaction, TWO, 2));
        compaction.gone(ONE);
        assert!(may_work(&mut compaction, TWO, 3));
        assert!(!may_work(&mut compaction, ONE, 62));
        assert!(may_work(&mut compaction, ONE, 64), "it does not come back");
    }

    #[test]
    fn tidy_stripes_are_not_searched_again_until_something_changes() {
        let mut compaction = Compaction::default();
        let mut look = |seconds, latest, domains, next| {
            let search = compaction.search((seconds, latest), with(domains), &nothing(next))?;
            Some((search.only_at_risk, search.from, search.quiet))
        };
        assert_eq!(look(0, 5, 3, Some(100)), Some((true, 0, 0)), "first what could be safer");
        assert_eq!(look(1, 5, 3, None), Some((true, 100, 0)));
        assert_eq!(look(2, 5, 3, None), Some((false, 0, 0)));
        assert_eq!(look(3, 5, 3, None), Some((false, 0, 0)), "it may have been too young");
        assert_eq!(look(6, 5, 3, None), Some((false, 0, 5)));
        assert_eq!(look(7, 5, 3, None), None);
        assert_eq!(look(8, 6, 3, None), Some((false, 0, 5)));
        assert_eq!(look(12, 6, 3, None), Some((false, 0, 5)));
        assert_eq!(look(14, 6, 3, None), Some((false, 0, 6)));
        assert_eq!(look(15, 6, 3, None), None);
        assert_eq!(look(16, 6, 2, None), Some((true, 0, 6)), "a server is gone");
        assert_eq!(look(17, 6, 3, None), Some((true, 0, 6)), "it is back");
    }

    #[test]
    fn a_pass_goes_on_though_servers_come_and_go_that_are_not_needed() {
        let mut compaction = Compaction::default();
        let mut look = |seconds, domains, next| {
            compaction.search((seconds, 5), with(domains), &nothing(Some(next))).unwrap().from
        };
        assert_eq!(look(0, 5, 100), 0);
        assert_eq!(look(1, 4, 200), 100);
        assert_eq!(look(2, 5, 300), 200);
        assert_eq!(look(3, 2, 400), 0, "now stripes become narrower");
    }

    #[test]
    fn a_pass_that_began_while_data_was_young_is_repeated() {
        let mut compaction = Compaction::started();
        compaction.search((1, 5), with(3), &nothing(Some(100)));
        compaction.search((9, 5), with(3), &nothing(None));
        assert!(compaction.search((10, 5), with(3), &nothing(None)).is_some());
    }

    #[test]
    fn the_search_resumes_when_space_becomes_free() {
        let mut compaction = Compaction::started();
        let cramped = || Conditions { cramped: [VolumeId::ROOT].into(), ..with(3) };
        let search = compaction.search((6, 5), cramped(), &nothing(None)).unwrap();
        assert_eq!(search.scope.cramped, cramped().cramped);
        assert!(compaction.search((7, 5), cramped(), &nothing(None)).is_none());
        assert!(compaction.search((8, 5), with(3), &nothing(None)).is_some());
    }

    #[test]
    fn full_servers_wake_the_search_and_do_not_restart_its_pass() {
        let mut compaction = Compaction::started();
        let full = |domains| Conditions {
            budgets: [(VolumeId::ROOT, Budget::default())].into(),
            ..with(domains)
        };
        compaction.search((6, 5), with(3), &nothing(None));
        assert!(compaction.search((7, 5), with(3), &nothing(None)).is_none());
        assert!(compaction.search((8, 5), full(3), &nothing(Some(100))).is_some());
        assert!(compaction.may_free(VolumeId::ROOT, at(0), at(8)));
        assert_eq!(compaction.search((9, 5), full(0), &nothing(None)).unwrap().from, 100);
        assert!(!compaction.may_free(VolumeId::ROOT, at(0), at(9)));
    }

    #[test]
    fn unchanged_maps_are_not_read_in_every_pass() {
        let mut compaction = Compaction::started();
        let mut open_from = |seconds, next| {
            let search = compaction.search((seconds, seconds), with(3), &nothing(next));
            search.unwrap().scope.open_from.0
        };
        assert_eq!([open_from(6, Some(100)), open_from(7, Some(200)), open_from(8, None)], [0; 3]);
        assert_eq!([open_from(9, None), open_from(25, None)], [5; 2]);
        assert_eq!(open_from(26, None), 0);
    }

    #[test]
    fn changed_stripes_take_turns_with_the_pass_once_they_are_idle() {
        let mut compaction = Compaction::started();
        let mut changes = ChangedStripes::default();
        changes.insert(StripeId(9_000_000), OpSeq(5));
        compaction.take_changes(&mut changes);
        let mut look = |seconds, domains, looked: Looked| {
            let search = compaction.search((seconds, 5), with(domains), &looked).unwrap();
            assert_eq!(search.scope.changed.is_some(), search.walk == Walk::Changed);
            (search.walk, search.from)
        };
        assert_eq!(look(1, 3, work(100)), (Walk::Pass, 0));
        assert_eq!(look(2, 3, work(200)), (Walk::Pass, 100), "the change is too young");
        assert_eq!(look(6, 3, work(9_000_000)), (Walk::Changed, 0));
        assert_eq!(look(7, 3, work(300)), (Walk::Pass, 200));
        assert_eq!(look(8, 2, work(100)), (Walk::Pass, 0), "stripes at risk come first");
        assert_eq!(look(9, 2, nothing(None)), (Walk::Pass, 100));
        assert_eq!(look(10, 2, nothing(None)), (Walk::Changed, 9_000_000));
        assert_eq!(look(11, 2, nothing(None)), (Walk::Pass, 0));
    }
}

//! Decides which volumes' history is dropped when space is short, and how much of it.
//!
//! The planner goes through the data that all histories hold, in this order, until the shortfall is
//! covered:
//!
//! 1. data that is already being deleted;
//! 2. volumes whose history of the last day exceeds their quota. The replicated state shows this,
//!    so a new leader knows it at once;
//! 3. volumes that have grown most, from just before the shortage until now;
//! 4. all other volumes together;
//! 5. the snapshot of a running mirror, but only for a waiting writer.
//!
//! In each group, snapshots older than a day go first, by age. Of the last day's, those that free
//! the most go first, and some are spared: the footprints leave their data out.
//!
//! A mild shortage drops nothing from the last day, but such history still counts towards covering
//! the shortfall. So a volume that keeps rewriting its files cannot push out the old history of
//! other volumes. Only live data can, because no history covers it.
//!
//! History gives way only for one of the [`reasons`], and in rounds. Each round waits for the
//! deletions of the previous one, which show whether dropping history frees space at all.

mod reasons;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

pub(crate) use reasons::{Allowance, Circumstances, Writer};

use self::reasons::{Reason, Reasons};
use crate::namespace::query::{Footprint, Held};
use crate::namespace::records::Size;
use okapifs_protocol::types::{StorageClass, Timestamp, VolumeEntry, VolumeId, scale};

const DAY_S: u64 = 24 * 3600;
/// Growth counts from this long before a shortage.
const GROWTH_WINDOW: Duration = Duration::from_secs(5);
/// A new leader has seen no growth. It assumes that a volume which has replaced data within this
/// many seconds is still doing so.
const INHERITED_GROWTH_S: u64 = 30;
/// How long the monitors are given to turn dropped history into free space.
const COMPACTION_WAIT: Duration = Duration::from_secs(3600);
/// A volume shares the blame if its growth is at least the largest growth divided by this.
const BLAME_PART: u64 = 4;
/// A round with several steps drops at most the history's bytes divided by this.
const ROUND_PART: u64 = 4;
/// A round waits at most this long for its deletions, because programs may keep adding others.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);

/// The resource that is running out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Shortage {
    /// These servers have little space left. Only history older than a day gives way.
    Low(StorageClass),
    /// These servers have almost no space left.
    Severe(StorageClass),
    /// The disks of the monitors are nearly full.
    Monitors,
}

impl Shortage {
    /// The pause after a drop, in which janitors and compactions turn it into free space.
    fn pause(self) -> Duration {
        Duration::from_secs(match self {
            Self::Low(_) => 60,
            Self::Severe(_) => 3,
            Self::Monitors => 10,
        })
    }

    /// How long the shortage must last before a volume that did not cause it gives way. Servers
    /// report their free space a moment late. A monitor's disk may not show for a long time what
    /// an earlier drop has freed, because its store shrinks only when it compacts.
    fn patience(self, situation: &Situation<'_>) -> Duration {
        let is_recent = |last: &Timestamp| {
            situation.time.seconds.abs_diff(last.seconds) < COMPACTION_WAIT.as_secs()
        };
        match self {
            Self::Low(_) | Self::Severe(_) => Duration::from_secs(3),
            Self::Monitors if situation.last_drop.as_ref().is_some_and(is_recent) => {
                COMPACTION_WAIT
            }
            Self::Monitors => Duration::from_secs(120),
        }
    }

    /// Returns the class of the servers that lack space, or `None` for the monitors.
    pub(crate) fn class(self) -> Option<StorageClass> {
        match self {
            Self::Low(class) | Self::Severe(class) => Some(class),
            Self::Monitors => None,
        }
    }

    fn concerns(self, volume: &VolumeEntry) -> bool {
        self.class().is_none_or(|class| class.overlaps(volume.class))
    }

    fn of(self, size: Size) -> u64 {
        if self == Self::Monitors { size.metadata } else { size.bytes }
    }
}

/// The planner's input at one moment.
pub(crate) struct Situation<'a> {
    /// The current shortages. Each shortage on servers maps to the raw bytes needed to end it.
    pub(crate) shortages: &'a BTreeMap<Shortage, u64>,
    pub(crate) classes: &'a BTreeMap<StorageClass, Circumstances>,
    pub(crate) footprints: &'a [Footprint],
    /// All volumes, by id.
    pub(crate) volumes: &'a [VolumeEntry],
    /// When any volume last lost history early.
    pub(crate) last_drop: Option<Timestamp>,
    pub(crate) time: Timestamp,
    /// The leader's monotonic clock.
    pub(crate) now: Duration,
}

impl<'a> Situation<'a> {
    fn circumstances(&self, shortage: Shortage) -> Circumstances {
        shortage.class().and_then(|class| self.classes.get(&class).copied()).unwrap_or_default()
    }

    /// Returns the writer that waits because of this shortage.
    fn writer(&self, shortage: Shortage) -> Option<Writer> {
        self.circumstances(shortage).writer.filter(|_| matches!(shortage, Shortage::Severe(_)))
    }

    fn entry(&self, footprint: &Footprint) -> Option<&'a VolumeEntry> {
        let index = self.volumes.binary_search_by_key(&footprint.volume, |one| one.id);
        Some(&self.volumes[index.ok()?])
    }

    /// Returns the volumes that use the resource which is running out.
    fn concerned(
        &self,
        shortage: Shortage,
    ) -> impl Iterator<Item = (&'a Footprint, &'a VolumeEntry)> {
        let all = self.footprints.iter().filter_map(|one| Some((one, self.entry(one)?)));
        all.filter(move |(_, entry)| shortage.concerns(entry))
    }

    /// Returns true if the servers will get more space without another drop.
    fn is_freeing(&self, shortage: Shortage) -> bool {
        let Circumstances { garbage_bytes, is_making_space, .. } = self.circumstances(shortage);
        let leaving: u64 = self.concerned(shortage).map(|(one, _)| one.leaving_bytes).sum();
        is_making_space || garbage_bytes + leaving >= negligible().bytes
    }

    fn age_s(&self, held: &Held) -> u64 {
        self.time.seconds.abs_diff(held.time)
    }

    /// Sums up what the snapshots of a volume from the last `seconds` hold.
    fn held_within(&self, footprint: &Footprint, seconds: u64) -> Size {
        let recent = footprint.snapshots.iter().filter(|held| self.age_s(held) <= seconds);
        recent.map(|held| held.size).sum()
    }
}

/// The names of the snapshots to drop, by volume.
pub(crate) type Drops = BTreeMap<VolumeId, BTreeSet<String>>;

/// A position in the order of dropping. Snapshots with smaller ranks are dropped first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Rank {
    /// Holds the size of the last day's history, as a percentage of the volume's quota.
    OverQuota(Reverse<u64>),
    Growing(Reverse<u64>),
    Bystander,
}

/// A snapshot that is a candidate for dropping.
struct Step<'a> {
    rank: Rank,
    footprint: &'a Footprint,
    index: usize,
    /// The index of the first snapshot that must go with it.
    first: usize,
    /// The most space that dropping it can free.
    cover: u64,
}

impl Step<'_> {
    fn is_of_last_day(&self) -> bool {
        self.footprint.snapshots[self.index].is_of_last_day
    }
}

/// The latest drop for a shortage.
#[derive(Clone, Copy, Debug)]
struct Round {
    began: Duration,
    /// The last time at which its space was still being freed.
    ended: Duration,
}

/// The planner, with its memory of how the volumes have grown.
#[derive(Debug, Default)]
pub(crate) struct GivingWay {
    /// The size of each volume at the last check.
    sizes: Option<BTreeMap<VolumeId, Size>>,
    /// The growth within [`GROWTH_WINDOW`].
    recent: VecDeque<(Duration, VolumeId, Size)>,
    /// The growth that is blamed for the present shortage, if there is one.
    blame: Option<BTreeMap<VolumeId, Size>>,
    pub(crate) reasons: Reasons,
    rounds: BTreeMap<Shortage, Round>,
    /// For each shortage, the time since which only the history of bystanders can end it.
    uncovered_since: BTreeMap<Shortage, Duration>,
}

impl GivingWay {
    /// Returns the snapshots to drop now.
    pub(crate) fn plan(&mut self, situation: &Situation<'_>) -> Drops {
        self.observe(situation);
        self.reasons.observe(situation);
        let (now, mut drops) = (situation.now, Drops::new());
        for (shortage, round) in &mut self.rounds {
            let is_awaited = shortage.class().is_some() && now < round.began + ROUND_TIMEOUT;
            if is_awaited && situation.is_freeing(*shortage) {
                round.ended = now;
            }
        }
        let before = std::mem::take(&mut self.uncovered_since);
        // A severe shortage gets its round before a mild one on the same servers.
        for &shortage in situation.shortages.keys().rev() {
            let Some(reason) = self.reasons.find(situation, shortage) else { continue };
            let mut steps = self.choose(situation, shortage, reason);
            if steps.iter().any(|step| step.rank == Rank::Bystander) {
                let since = before.get(&shortage).copied().unwrap_or(now);
                self.uncovered_since.insert(shortage, since);
                if now < since + shortage.patience(situation) {
                    steps.retain(|step| step.rank != Rank::Bystander);
                }
            }
            if steps.is_empty() || !self.may_begin_round(shortage, reason, now) {
                continue;
            }
            if let Some(class) = shortage.class() {
                self.reasons.dropped(class, cover(&steps).min(situation.shortages[&shortage]));
            }
            self.rounds.insert(shortage, Round { began: now, ended: now });
            for Step { footprint, index, first, .. } in steps {
                let names = footprint.snapshots[first..=index].iter().map(|held| held.name.clone());
                drops.entry(footprint.volume).or_default().extend(names);
            }
        }
        drops
    }

    fn may_begin_round(&self, shortage: Shortage, reason: Reason, now: Duration) -> bool {
        // The previous round may have satisfied a writer that has not asked again since.
        let needed_at = match reason {
            Reason::Real => now,
            Reason::Waiting(writer) => writer.asked_at,
        };
        let mut earlier = self.rounds.iter().filter(|(other, _)| other.class() == shortage.class());
        earlier.all(|(_, round)| {
            now > round.ended && needed_at > round.ended && now >= round.began + shortage.pause()
        })
    }

    fn observe(&mut self, situation: &Situation<'_>) {
        let now = situation.now;
        while self.recent.front().is_some_and(|(then, ..)| *then + GROWTH_WINDOW < now) {
            self.recent.pop_front();
        }
        let mut known = self.recent.len();
        for footprint in situation.footprints {
            let growth = match &self.sizes {
                Some(sizes) => footprint
                    .total
                    .beyond(sizes.get(&footprint.volume).copied().unwrap_or_default()),
                None => {
                    let replaced = situation.held_within(footprint, INHERITED_GROWTH_S);
                    // Removing files, unlike rewriting them, takes no space.
                    Size { bytes: replaced.bytes.min(footprint.live_bytes), ..replaced }
                }
            };
            if growth != Size::default() {
                self.recent.push_back((now, footprint.volume, growth));
                // A new leader's guess is good enough for the order, but not as a reason.
                if self.sizes.is_some()
                    && let Some(entry) = situation.entry(footprint)
                {
                    self.reasons.grown(entry, growth.bytes, now);
                }
            }
        }
        self.sizes = Some(situation.footprints.iter().map(|one| (one.volume, one.total)).collect());
        if situation.shortages.is_empty() {
            self.blame = None;
            return;
        }
        if self.blame.is_none() {
            known = 0;
        }
        let blame = self.blame.get_or_insert_default();
        for (_, volume, growth) in self.recent.range(known..) {
            *blame.entry(*volume).or_default() += *growth;
        }
    }

    /// Goes through the candidates in order, and returns the drops that are needed and allowed.
    fn choose<'a>(
        &self,
        situation: &Situation<'a>,
        shortage: Shortage,
        reason: Reason,
    ) -> Vec<Step<'a>> {
        let (line, leaving) = self.line_up(situation, shortage);
        let all = cover(&line);
        if all < negligible().bytes
            && let Some(step) = last_resort(situation, shortage)
        {
            return vec![step];
        }
        let missing = match reason {
            Reason::Real => situation.shortages[&shortage],
            Reason::Waiting(writer) => situation.shortages[&shortage].min(writer.bytes),
        };
        let (causes, bystanders): (Vec<_>, Vec<_>) =
            line.into_iter().partition(|step| step.rank != Rank::Bystander);
        let missing = missing.saturating_sub(leaving);
        let rest = missing.saturating_sub(cover(&causes));
        let (of_causes, of_bystanders) = match shortage {
            // A volume that keeps writing needs more than is missing at this moment.
            Shortage::Severe(_) if reason == Reason::Real => (missing.saturating_mul(2), rest),
            Shortage::Severe(_) | Shortage::Low(_) => (missing, rest),
            // The monitors cannot say how much is missing.
            Shortage::Monitors => (cover(&causes).div_ceil(2), cover(&bystanders).div_ceil(2)),
        };
        let is_allowed =
            |step: &Step<'_>| !matches!(shortage, Shortage::Low(_)) || !step.is_of_last_day();
        let limit = match situation.circumstances(shortage).allowance {
            _ if shortage == Shortage::Monitors => u64::MAX,
            Allowance::Round => all / ROUND_PART,
            Allowance::OneStep | Allowance::Nothing => 0,
        };
        let needed = covering(causes, of_causes).chain(covering(bystanders, of_bystanders));
        within(needed.filter(is_allowed), limit)
    }

    /// Returns the snapshots whose loss would help, in the order in which they give way, and the
    /// space that is being freed already.
    fn line_up<'a>(&self, situation: &Situation<'a>, shortage: Shortage) -> (Vec<Step<'a>>, u64) {
        let concerned: Vec<_> = situation.concerned(shortage).collect();
        let growth = |footprint: &Footprint| {
            let blame = self.blame.as_ref().and_then(|blame| blame.get(&footprint.volume));
            blame.map_or(0, |growth| shortage.of(*growth))
        };
        let most = concerned.iter().map(|(footprint, _)| growth(footprint)).max().unwrap_or(0);
        let (mut line, mut leaving) = (Vec::new(), 0);
        for (footprint, entry) in concerned {
            let mut copies = 1;
            if shortage != Shortage::Monitors {
                // Small files and narrow stripes take this much.
                copies += u64::from(entry.width.parity);
                leaving += footprint.leaving_bytes * copies;
            } else if situation.held_within(footprint, u64::MAX).metadata < negligible().metadata {
                continue;
            }
            let today = shortage.of(situation.held_within(footprint, DAY_S));
            let rank = match footprint.quota_bytes.filter(|quota| today > *quota) {
                Some(quota) => Rank::OverQuota(Reverse(today.saturating_mul(100) / quota.max(1))),
                None if growth(footprint) >= shortage.of(negligible()).max(most / BLAME_PART) => {
                    Rank::Growing(Reverse(growth(footprint)))
                }
                None => Rank::Bystander,
            };
            // A wrong clock must not reorder the snapshots of one volume.
            let mut time = i64::MIN;
            for (index, held) in footprint.snapshots.iter().enumerate() {
                time = time.max(held.time);
                let cover = shortage.of(held.size) * copies;
                if cover > 0 {
                    let first = match shortage {
                        Shortage::Monitors => held.metadata_from,
                        Shortage::Low(_) | Shortage::Severe(_) => held.bytes_from,
                    };
                    line.push((time, Step { rank, footprint, index, first, cover }));
                }
            }
        }
        line.sort_by_key(|(time, step)| {
            (step.rank, step.is_of_last_day().then_some(Reverse(step.cover)), *time)
        });
        (line.into_iter().map(|(_, step)| step).collect(), leaving)
    }
}

/// Less than this neither causes a shortage nor, on the monitors, helps against one.
fn negligible() -> Size {
    Size { bytes: scale::bytes(1 << 20), metadata: 64 << 10 }
}

/// Returns the bytes that a waiting writer can get from a volume's history.
pub(crate) fn yielding_bytes(footprint: &Footprint) -> u64 {
    footprint.yielding_bytes + worthwhile_in_use(footprint).unwrap_or(0)
}

/// Returns the bytes that running mirrors hold, if they are worth making a mirror fail.
fn worthwhile_in_use(footprint: &Footprint) -> Option<u64> {
    let bytes = footprint.snapshots.iter().map(|held| held.in_use_bytes).sum();
    (bytes >= negligible().bytes).then_some(bytes)
}

/// Returns the step that frees the most by taking a running mirror's snapshot, if a writer waits
/// and no other space is coming.
fn last_resort<'a>(situation: &Situation<'a>, shortage: Shortage) -> Option<Step<'a>> {
    situation.writer(shortage).filter(|_| !situation.is_freeing(shortage))?;
    let footprints = situation.concerned(shortage).map(|(footprint, _)| footprint);
    let steps = footprints.filter(|one| worthwhile_in_use(one).is_some()).flat_map(|footprint| {
        footprint.snapshots.iter().enumerate().map(move |(index, held)| {
            let (first, cover) = (held.in_use_from, held.in_use_bytes);
            Step { rank: Rank::Bystander, footprint, index, first, cover }
        })
    });
    steps.max_by_key(|step| step.cover)
}

fn cover(steps: &[Step<'_>]) -> u64 {
    steps.iter().map(|step| step.cover).sum()
}

/// Returns the first step, and more while together they cover at most `limit` bytes.
fn within<'a>(steps: impl Iterator<Item = Step<'a>>, limit: u64) -> Vec<Step<'a>> {
    let mut sum = 0;
    let fits = |step: &Step<'_>| {
        sum += step.cover;
        sum == step.cover || sum <= limit
    };
    steps.take_while(fits).collect()
}

/// Yields steps from the front until they cover `wanted` bytes.
fn covering(steps: Vec<Step<'_>>, mut wanted: u64) -> impl Iterator<Item = Step<'_>> {
    steps.into_iter().take_while(move |step| {
        let before = wanted;
        wanted = wanted.saturating_sub(step.cover);
        before > 0
    })
}

#[cfg(test)]
mod tests;

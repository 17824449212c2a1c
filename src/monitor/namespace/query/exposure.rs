//! Computes what an [`Outage`] means for the stripes, without making a request read all of them.
//!
//! There are three ways, from the cheapest to the most general:
//!
//! * [`Exposure::from_counts`] is exact if no stripe can have two shards on the absent servers, and
//!   few shards are lost. That covers the absence of any one failure domain.
//! * [`Figures::bounds`] is never optimistic, and always available.
//! * A [`StripeWalk`] reads every stripe, in steps. It is always exact.
//!
//! A stripe is also at risk if it has less parity than its volume requires now. Its `thin` flag
//! cannot show that, because the volume's parity may have been raised or lowered since the commit.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::super::keys;
use super::super::records::Stripe;
use super::super::stripes::shards;
use super::super::txn::get;
use super::counts::{Kind, ShardCounts, scan_step, total_stripes};
use super::lacking::{AllLacking, Lost};
use super::outage::Outage;
use super::risk::{NAMED_MAX, add_new, required_parity};
use super::{op_seq, owners};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, OpSeq, StripeId, VolumeId};
use okapifs_protocol::wire::admin::{Losses, StripesStatus};

/// The most stripes in which example files are searched.
const EXAMPLES_MAX: usize = 1000;

/// The figures that `status` reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Figures {
    pub stripes: StripesStatus,
    /// See [`to_spare`](super::to_spare).
    pub to_spare: u8,
    /// How many of the unreadable stripes are in volumes that ask for no parity.
    pub without_parity: u64,
}

impl Figures {
    /// Returns upper bounds for the stripes at risk and the missing shards, and a lower bound for
    /// the domains to spare. No stripe is reported as unreadable.
    pub(crate) fn bounds(
        read: &dyn Read,
        counts: Option<&ShardCounts>,
        outage: &Outage,
    ) -> Result<Self, StoreError> {
        let healthy = Exposure::healthy(read, counts)?;
        let Self { mut stripes, mut to_spare, without_parity } = healthy.figures();
        let lost = outage.lost.count() as u64;
        stripes.missing_shards += lost;
        stripes.at_risk += lost;
        if let Some(counts) = counts {
            for (kind, count) in outage.servers.iter().flat_map(|server| counts.on(*server)) {
                stripes.missing_shards += count;
                stripes.at_risk += if healthy.lacks_parity(kind) { 0 } else { count };
            }
            let involved = outage.servers.iter().copied().chain(outage.lost.servers()).collect();
            let left = counts.overlap(&involved).into_iter();
            let left = left.filter_map(|(kind, missing)| healthy.parity_left(kind, missing));
            to_spare = left.fold(to_spare, u8::min);
        } else {
            stripes.missing_shards += stripes.total * outage.servers.len() as u64;
        }
        stripes.at_risk = stripes.at_risk.min(stripes.total);
        Ok(Self { stripes, to_spare, without_parity })
    }
}

/// The effect of an outage on one state.
#[derive(Clone, Debug)]
pub struct Exposure {
    /// The state that it describes.
    pub(crate) state: OpSeq,
    /// The number of live stripes.
    total: u64,
    /// The parity of each volume that has any. The others are not meant to survive a loss.
    required: BTreeMap<VolumeId, u8>,
    /// The number of live stripes of each kind, as far as they have been counted.
    counted: BTreeMap<Kind, u64>,
    /// The number of affected stripes, by kind and number of missing shards.
    affected: BTreeMap<(Kind, usize), u64>,
    /// Some of the stripes that cannot be read.
    unreadable: BTreeSet<StripeId>,
    /// Some of the stripes that cannot lose another shard.
    at_risk: BTreeSet<StripeId>,
}

impl Exposure {
    fn healthy(read: &dyn Read, counts: Option<&ShardCounts>) -> Result<Self, StoreError> {
        Ok(Self {
            state: op_seq(read)?,
            total: total_stripes(read)?,
            required: required_parity(read)?,
            counted: counts.into_iter().flat_map(ShardCounts::stripes).collect(),
            affected: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            at_risk: BTreeSet::new(),
        })
    }

    /// Computes the effect from the counts for this state. Returns `None` if that takes a walk.
    /// Without counts, the losses are still exact, but the [figures](Self::figures) are not.
    pub fn from_counts(
        read: &dyn Read,
        counts: Option<&ShardCounts>,
        outage: &Outage,
    ) -> Result<Option<Self>, StoreError> {
        let are_exact = counts.map_or(outage.servers.is_empty(), |counts| {
            counts.overlap(&outage.servers).values().all(|shards| *shards == 1)
        });
        if !are_exact || outage.lost.are_many() {
            return Ok(None);
        }
        let mut exposure = Self::healthy(read, counts)?;
        for &server in &outage.servers {
            for (kind, count) in counts.into_iter().flat_map(|counts| counts.on(server)) {
                *exposure.affected.entry((kind, 1)).or_default() += count;
            }
        }
        for id in BTreeSet::from_iter(outage.lost.to_set().iter().map(|(shard, _)| shard.stripe)) {
            let Some(stripe) = get(read, &keys::stripe(id))?.filter(Stripe::is_live) else {
                continue;
            };
            if shards(&stripe.record).any(|(_, server)| outage.servers.contains(&server)) {
                // It was counted above, with one missing shard.
                exposure.affected.entry((Kind::of(&stripe), 1)).and_modify(|count| *count -= 1);
            }
            exposure.add(&stripe, outage);
        }
        exposure.affected.retain(|_, count| *count > 0);
        Ok(Some(exposure))
    }

    /// Finds the examples that the counts cannot supply, among the first stripes on the absent
    /// servers.
    pub(crate) fn find_examples(
        &mut self,
        read: &dyn Read,
        outage: &Outage,
    ) -> Result<(), StoreError> {
        if self.affected.keys().all(|(kind, missing)| *missing < kind.parity.into()) {
            return Ok(());
        }
        let no_shards = Lost::new();
        let affected = AllLacking::new(read, &outage.servers, &no_shards, StripeId(0))?;
        for lacking in affected.take(EXAMPLES_MAX) {
            if let Some(stripe) = get(read, &keys::stripe(lacking?))? {
                self.add_example(&stripe, missing(&stripe, outage));
            }
        }
        Ok(())
    }

    fn add(&mut self, stripe: &Stripe, outage: &Outage) {
        let missing = missing(stripe, outage);
        if missing > 0 {
            *self.affected.entry((Kind::of(stripe), missing)).or_default() += 1;
            self.add_example(stripe, missing);
        }
    }

    fn add_example(&mut self, stripe: &Stripe, missing: usize) {
        let examples = match missing.cmp(&stripe.record.width.parity.into()) {
            Ordering::Less => return,
            Ordering::Equal => &mut self.at_risk,
            Ordering::Greater => &mut self.unreadable,
        };
        if examples.len() < EXAMPLES_MAX / 2 {
            examples.insert(stripe.record.id);
        }
    }

    /// Returns how many more shards a stripe can lose, unless its volume requires no parity.
    /// Surplus parity is not promised, because the janitor may remove it at any moment.
    fn parity_left(&self, kind: Kind, missing: usize) -> Option<u8> {
        let left = kind.parity.saturating_sub(u8::try_from(missing).unwrap_or(u8::MAX));
        self.required.get(&kind.volume).map(|full| left.min(*full))
    }

    fn lacks_parity(&self, kind: Kind) -> bool {
        self.required.get(&kind.volume).is_some_and(|full| kind.parity < *full)
    }

    /// Returns the number of stripes whose parity is not known yet.
    fn uncounted(&self) -> u64 {
        self.total.saturating_sub(self.counted.values().sum())
    }

    /// Returns the figures. Until all stripes are counted, any of them may be at risk.
    pub fn figures(&self) -> Figures {
        let mut stripes = StripesStatus { total: self.total, ..StripesStatus::default() };
        for (&kind, &count) in &self.counted {
            stripes.at_risk += if self.lacks_parity(kind) { count } else { 0 };
        }
        for (&(kind, missing), &count) in &self.affected {
            stripes.missing_shards += count * missing as u64;
            stripes.at_risk += if self.lacks_parity(kind) { 0 } else { count };
            stripes.unreadable += if missing > kind.parity.into() { count } else { 0 };
        }
        let without_parity = self.without_parity().values().sum();
        if self.uncounted() > 0 {
            stripes.at_risk = self.total;
            return Figures { stripes, to_spare: 0, without_parity };
        }
        let all = self.counted.keys().map(|kind| (*kind, 0)).chain(self.affected.keys().copied());
        let left = all.filter_map(|(kind, missing)| self.parity_left(kind, missing));
        // An empty cluster reports the tolerance that its first data will have.
        let root = self.required.get(&VolumeId::ROOT).copied();
        Figures { stripes, to_spare: left.chain(root).min().unwrap_or(0), without_parity }
    }

    /// Returns the number of unreadable stripes in each volume that asks for no parity.
    pub(crate) fn without_parity(&self) -> BTreeMap<VolumeId, u64> {
        let mut volumes = BTreeMap::new();
        for ((kind, _), count) in &self.affected {
            if kind.parity == 0 && !self.required.contains_key(&kind.volume) {
                *volumes.entry(kind.volume).or_default() += count;
            }
        }
        volumes
    }

    /// Returns the stripes that are unreadable or cannot lose another shard, with example files.
    pub(crate) fn losses(&self, read: &dyn Read) -> Result<Losses, StoreError> {
        let affected = self.affected.iter();
        let at_risk = affected.filter(|((kind, missing), _)| *missing == usize::from(kind.parity));
        Ok(Losses {
            unreadable: self.figures().stripes.unreadable,
            at_risk: at_risk.map(|(_, count)| count).sum(),
            files_unreadable: files_in(read, &self.unreadable)?,
            files_at_risk: files_in(read, &self.at_risk)?,
            ..Losses::default()
        })
    }
}

fn missing(stripe: &Stripe, outage: &Outage) -> usize {
    shards(&stripe.record).filter(|(shard, server)| outage.affects(*shard, *server)).count()
}

fn files_in(read: &dyn Read, stripes: &BTreeSet<StripeId>) -> Result<Vec<Ino>, StoreError> {
    let mut files = Vec::new();
    for &stripe in stripes {
        if files.len() < NAMED_MAX {
            add_new(&mut files, owners(read, stripe)?);
        }
    }
    Ok(files)
}

/// A walk over all stripes of a snapshot.
pub(crate) struct StripeWalk {
    snapshot: Box<dyn Read + Send>,
    outage: Outage,
    next: StripeId,
    exposure: Exposure,
}

impl StripeWalk {
    pub(crate) fn new(snapshot: Box<dyn Read + Send>, outage: Outage) -> Result<Self, StoreError> {
        let exposure = Exposure::healthy(&*snapshot, None)?;
        Ok(Self { snapshot, outage, next: StripeId(0), exposure })
    }

    /// Reads some more stripes. Returns the result after the last one.
    pub(crate) fn step(&mut self) -> Result<Option<Exposure>, StoreError> {
        let next = scan_step(&*self.snapshot, self.next, |stripe| {
            *self.exposure.counted.entry(Kind::of(stripe)).or_default() += 1;
            self.exposure.add(stripe, &self.outage);
        })?;
        self.next = next.unwrap_or(StripeId(u64::MAX));
        Ok(next.is_none().then(|| self.exposure.clone()))
    }

    /// Returns the share of the stripes that it has read, from 0 to 1.
    pub(crate) fn progress(&self) -> f64 {
        1.0 - self.exposure.uncounted() as f64 / self.exposure.total.max(1) as f64
    }
}

//! Counts of the stripes and of each server's shards, so that `status` need not read every stripe.
//!
//! The counts are kept only in memory ([`counted`](crate::counted)). They are sums over
//! the live stripes, so a scan of a snapshot and the changes made after that snapshot can be added
//! in any order. A count can be negative until the scan is complete.
//!
//! Shards are not counted by the set of servers that their stripe uses. With wide stripes and
//! several disks in a machine, almost every stripe has a set of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};

use super::super::keys::{self, Key, Keyed, Span};
use super::super::records::{Record, Server, Shard, Stripe, Usage};
use super::super::txn::{get, parse_key, scan, take};
use super::servers;
use crate::store::{Batch, Read, StoreError};
use okapifs_protocol::types::{ServerId, StripeId, VolumeId};

/// The most stripes that one step of a scan reads.
const STEP_STRIPES: usize = 10_000;
/// The most shards of a server that are counted one by one while there are no counts.
const READ_MAX: usize = 1000;

/// The properties of a stripe that determine what the loss of a shard means for it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Kind {
    pub(super) volume: VolumeId,
    pub(super) parity: u8,
}

impl Kind {
    pub(super) fn of(stripe: &Stripe) -> Self {
        Self { volume: stripe.volume, parity: stripe.record.width.parity }
    }
}

/// The number of live stripes, and of their shards on each server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardCounts {
    /// No count is zero.
    stripes: BTreeMap<Kind, i64>,
    /// No count is zero, and no inner map is empty.
    held: BTreeMap<ServerId, BTreeMap<Kind, i64>>,
    domains: BTreeMap<ServerId, String>,
    /// Stripes with two shards in one of these domains, which happens if a server changes its
    /// domain.
    crowded: i64,
}

/// The effect of one batch on the counts.
#[derive(Debug)]
pub(crate) struct CountChanges {
    /// The live stripes as they were (-1) and as they will be (+1).
    stripes: Vec<(i64, Stripe)>,
    /// The domains of the servers whose records change; `None` if a server is removed.
    domains: Vec<(ServerId, Option<String>)>,
}

impl CountChanges {
    /// Returns the effect of writing `batch` to a state, or `None` if it has no effect.
    pub(crate) fn of(before: &dyn Read, batch: &Batch) -> Result<Option<Self>, StoreError> {
        let shards = changed(batch, &keys::all::<Shard>())?;
        let servers = changed(batch, &keys::all::<Server>())?;
        if shards.is_empty() && servers.is_empty() {
            return Ok(None);
        }
        let mut changes = Self { stripes: Vec::new(), domains: Vec::new() };
        // A stripe's shard records change whenever it is created, moves or dies.
        for id in BTreeSet::from_iter(shards.into_iter().map(|(_, stripe)| stripe)) {
            let key = keys::stripe(id);
            for (sign, stripe) in [(-1, get(before, &key)?), (1, written(batch, &key)?)] {
                changes.stripes.extend(stripe.filter(Stripe::is_live).map(|one| (sign, one)));
            }
        }
        for id in servers {
            let server = written(batch, &keys::server(id))?;
            changes.domains.push((id, server.map(|server| server.info.domain)));
        }
        Ok(Some(changes))
    }
}

/// Returns the ids of the records in a span that a batch writes or deletes.
fn changed<R: Keyed>(batch: &Batch, span: &Span<R>) -> Result<Vec<R::Id>, StoreError> {
    let range = batch.range::<[u8], _>((Included(&span.from[..]), Excluded(&span.to[..])));
    range.map(|(key, _)| parse_key::<R>(key)).collect()
}

/// Returns the record that a batch writes under `key`.
fn written<R: Record>(batch: &Batch, key: &Key<R>) -> Result<Option<R>, StoreError> {
    batch.get(key.bytes()).and_then(Option::as_ref).map(|value| R::from_bytes(value)).transpose()
}

impl ShardCounts {
    /// Returns counts for the servers of a state, without any of its stripes.
    pub fn empty(read: &dyn Read) -> Result<Self, StoreError> {
        let domains = servers(read)?.into_iter().map(|(id, server)| (id, server.info.domain));
        let (stripes, held) = Default::default();
        Ok(Self { stripes, held, domains: domains.collect(), crowded: 0 })
    }

    /// Counts some stripes, starting at `from`. Returns where to resume if there are more.
    pub fn scan(
        &mut self,
        read: &dyn Read,
        from: StripeId,
    ) -> Result<Option<StripeId>, StoreError> {
        scan_step(read, from, |stripe| self.count(stripe, 1))
    }

    /// Adds the counts of a complete scan to the changes that were made since its snapshot.
    pub(crate) fn absorb(&mut self, scanned: Self) {
        self.crowded += scanned.crowded;
        for (kind, count) in scanned.stripes {
            add_to(&mut self.stripes, kind, count);
        }
        for (server, kinds) in scanned.held {
            kinds.into_iter().for_each(|(kind, count)| self.add(server, kind, count));
        }
    }

    /// Applies changes. Returns false if the counts must be built again, because a server has
    /// changed its failure domain.
    #[must_use]
    pub(crate) fn apply(&mut self, changes: &CountChanges) -> bool {
        for (id, domain) in &changes.domains {
            if let Some(new) = domain
                && self.domains.insert(*id, new.clone()).is_some_and(|old| old != *new)
            {
                return false;
            }
        }
        changes.stripes.iter().for_each(|(sign, stripe)| self.count(stripe, *sign));
        for (id, _) in changes.domains.iter().filter(|(_, domain)| domain.is_none()) {
            self.domains.remove(id);
        }
        true
    }

    fn count(&mut self, stripe: &Stripe, sign: i64) {
        add_to(&mut self.stripes, Kind::of(stripe), sign);
        let servers = stripe.record.shards.iter().map(|place| place.server);
        if self.domains_of(servers.clone()) < servers.len() {
            self.crowded += sign;
        }
        servers.for_each(|server| self.add(server, Kind::of(stripe), sign));
    }

    fn add(&mut self, server: ServerId, kind: Kind, change: i64) {
        let kinds = self.held.entry(server).or_default();
        add_to(kinds, kind, change);
        if kinds.is_empty() {
            self.held.remove(&server);
        }
    }

    fn domains_of(&self, servers: impl Iterator<Item = ServerId>) -> usize {
        let mut domains = Vec::from_iter(servers.map(|server| self.domains.get(&server)));
        domains.sort_unstable();
        domains.dedup();
        domains.len()
    }

    /// Returns true if any stripe has two shards in one failure domain.
    pub fn has_crowds(&self) -> bool {
        self.crowded > 0
    }

    /// Returns the number of stripes of each kind.
    pub(super) fn stripes(&self) -> impl Iterator<Item = (Kind, u64)> {
        self.stripes.iter().map(|(kind, count)| (*kind, count.cast_unsigned()))
    }

    /// Returns the number of shards of each kind on a server.
    pub(super) fn on(&self, server: ServerId) -> impl Iterator<Item = (Kind, u64)> {
        let kinds = self.held.get(&server).into_iter().flatten();
        kinds.map(|(kind, count)| (*kind, count.cast_unsigned()))
    }

    /// Returns, for each kind of stripe, the most shards that one stripe can have on these servers.
    pub(super) fn overlap(&self, servers: &BTreeSet<ServerId>) -> BTreeMap<Kind, usize> {
        let mut holders: BTreeMap<Kind, Vec<ServerId>> = BTreeMap::new();
        for &server in servers {
            self.on(server).for_each(|(kind, _)| holders.entry(kind).or_default().push(server));
        }
        let most = |holders: Vec<ServerId>| match self.has_crowds() {
            true => holders.len(),
            false => self.domains_of(holders.into_iter()),
        };
        holders.into_iter().map(|(kind, holders)| (kind, most(holders))).collect()
    }
}

fn add_to(counts: &mut BTreeMap<Kind, i64>, kind: Kind, change: i64) {
    let count = counts.entry(kind).or_default();
    *count += change;
    if *count == 0 {
        counts.remove(&kind);
    }
}

/// Returns the number of live stripes in all volumes.
pub(super) fn total_stripes(read: &dyn Read) -> Result<u64, StoreError> {
    scan(read, &keys::all::<Usage>()).map(|found| Ok(found?.1.stripes)).sum()
}

/// Visits some live stripes, starting at `from`. Returns where to resume if there are more.
pub(super) fn scan_step(
    read: &dyn Read,
    from: StripeId,
    mut visit: impl FnMut(&Stripe),
) -> Result<Option<StripeId>, StoreError> {
    for (count, found) in scan(read, &keys::stripes_from(from)).enumerate() {
        let (id, stripe) = found?;
        if count == STEP_STRIPES {
            return Ok(Some(id));
        }
        if stripe.is_live() {
            visit(&stripe);
        }
    }
    Ok(None)
}

/// Returns the number of shards on a server. Without counts, a large number is an upper bound.
pub(crate) fn shards_on(
    read: &dyn Read,
    counts: Option<&ShardCounts>,
    server: ServerId,
) -> Result<u64, StoreError> {
    if let Some(counts) = counts {
        return Ok(counts.on(server).map(|(_, count)| count).sum());
    }
    match take(read, &keys::shards_from(server, StripeId(0)), READ_MAX)?.len() {
        READ_MAX => total_stripes(read),
        few => Ok(few as u64),
    }
}

//! Finds the shards that must be rebuilt.
//!
//! A stripe that cannot lose another shard comes first, whatever the cause and however long its
//! servers have been away. The remaining work can wait until those stripes are repaired: damaged
//! shards, and all shards on servers that were given up or are being drained.

use std::collections::{BTreeMap, BTreeSet};

use super::super::keys;
use super::super::moves::spared_below;
use super::super::records::{Move, Stripe};
use super::super::stripes::shards;
use super::super::txn::{exists, get, scan};
use super::lacking::{AllLacking, Lost};
use super::risk::missing;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{ServerId, StorageClass, StripeId, StripeRecord};
use okapifs_protocol::wire::shards::ShardId;

/// The servers and shards that are missing or leaving, as the leader sees them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Absences {
    /// Servers that should respond but do not.
    pub missed: BTreeSet<ServerId>,
    /// Servers that were given up, and servers that are being drained.
    pub leaving: BTreeSet<ServerId>,
    /// Shards that are missing from servers that respond.
    pub lost: Lost,
    /// Servers in maintenance. Their shards are not rebuilt, and they may be stopped at any moment.
    pub announced: BTreeSet<ServerId>,
    /// The servers in maintenance that do not respond.
    pub stopped: BTreeSet<ServerId>,
}

/// The scope of one search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Walk {
    /// Find only stripes that cannot lose another shard.
    pub urgent: bool,
    /// The first stripe to examine.
    pub from: StripeId,
    /// The maximum number of stripes to return.
    pub found_max: usize,
    /// The maximum number of stripes to examine.
    pub looked_at_max: usize,
}

/// A stripe with shards that must be rebuilt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Impaired {
    /// The stripe.
    pub stripe: StripeRecord,
    /// Its volume has data on servers of this class.
    pub class: StorageClass,
    /// The shards to rebuild.
    pub wanted: Vec<ShardId>,
    /// Shards that cannot be read.
    pub missing: Vec<ShardId>,
}

/// Returns the stripes with shards to rebuild in ascending order, and where to resume if the search
/// is incomplete.
pub fn impaired(
    read: &dyn Read,
    absences: &Absences,
    walk: Walk,
) -> Result<(Vec<Impaired>, Option<StripeId>), StoreError> {
    // Shards on leaving servers are still readable, so they put no stripe at risk.
    let leaving = absences.leaving.iter().filter(|_| !walk.urgent);
    let servers = absences.missed.iter().chain(leaving).copied().collect();
    let (mut found, mut looked_at) = (Vec::new(), 0);
    for lacking in AllLacking::new(read, &servers, &absences.lost, walk.from)? {
        let id = lacking?;
        if found.len() >= walk.found_max || looked_at >= walk.looked_at_max {
            return Ok((found, Some(id)));
        }
        looked_at += 1;
        if let Some(stripe) = get(read, &keys::stripe(id))?.filter(Stripe::is_live)
            && let Some((wanted, missing)) = look_at(&stripe.record, absences, walk.urgent)
        {
            found.push(Impaired::new(read, stripe, wanted, missing)?);
        }
    }
    Ok((found, None))
}

/// Like [`impaired`], for the shards on one server whose stripes are wanted. Stripe IDs are roughly
/// in order of age.
pub(crate) fn oldest_on(
    read: &dyn Read,
    server: ServerId,
    walk: Walk,
    is_wanted: impl Fn(&StripeRecord) -> bool,
) -> Result<(Vec<Impaired>, Option<StripeId>), StoreError> {
    let mut found = Vec::new();
    for (looked_at, next) in scan(read, &keys::shards_from(server, walk.from)).enumerate() {
        let ((_, stripe), record) = next?;
        let shard = ShardId { stripe, index: record.index };
        if found.len() >= walk.found_max || looked_at >= walk.looked_at_max {
            return Ok((found, Some(shard.stripe)));
        }
        if let Some(stripe) =
            get(read, &keys::stripe(shard.stripe))?.filter(|it| is_wanted(&it.record))
        {
            found.push(Impaired::new(read, stripe, vec![shard], Vec::new())?);
        }
    }
    Ok((found, None))
}

impl Impaired {
    fn new(
        read: &dyn Read,
        stripe: Stripe,
        wanted: Vec<ShardId>,
        missing: Vec<ShardId>,
    ) -> Result<Self, StoreError> {
        let volume = get(read, &keys::volume(stripe.volume))?;
        let class = volume.map(|volume| volume.policy.class).unwrap_or_default();
        Ok(Self { stripe: stripe.record, class, wanted, missing })
    }
}

/// Returns the shards of a stripe that must be rebuilt, if any, and the shards that cannot be read.
///
/// A stripe may have more damaged shards than parity, with all but a few on servers that respond.
/// Each may have lost different blocks, so their remains may be enough, and they count as readable.
fn look_at(
    stripe: &StripeRecord,
    absences: &Absences,
    urgent: bool,
) -> Option<(Vec<ShardId>, Vec<ShardId>)> {
    let missing: Vec<ShardId> = missing(stripe, &absences.missed, &absences.lost).collect();
    let parity = usize::from(stripe.width.parity);
    let is_away = |shard: &ShardId| {
        absences.missed.contains(&stripe.shards[usize::from(shard.index.0)].server)
    };
    let away: Vec<ShardId> = missing.iter().copied().filter(is_away).collect();
    let may_be_left = missing.len() > parity && away.len() < parity;
    let is_announced = |(shard, server): &(ShardId, ServerId)| {
        absences.announced.contains(server) && !missing.contains(shard)
    };
    let announced = shards(stripe).filter(is_announced).count();
    let is_urgent = (1..=parity).contains(&missing.len()) && missing.len() + announced >= parity;
    let is_wanted = |place @ (shard, server): &(ShardId, ServerId)| match missing.contains(shard) {
        true if missing.len() > parity => may_be_left && absences.lost.contains(place),
        true => is_urgent || absences.lost.contains(place) || absences.leaving.contains(server),
        false => !urgent && absences.leaving.contains(server),
    };
    let mut wanted = Vec::from_iter(shards(stripe).filter(is_wanted).map(|(shard, _)| shard));
    let mut unreadable = BTreeSet::from_iter(if may_be_left { away } else { missing });
    let stopped = shards(stripe).filter(|(_, server)| absences.stopped.contains(server));
    unreadable.extend(stopped.map(|(shard, _)| shard));
    if unreadable.len() > parity {
        // Too few shards are left to compute any other, but a readable one can still be copied.
        wanted.retain(|shard| !unreadable.contains(shard));
    }
    let is_due = !wanted.is_empty() && (is_urgent || !urgent);
    is_due.then(|| (wanted, Vec::from_iter(unreadable)))
}

/// Returns the stripes that have two shards in one failure domain because servers changed domains,
/// each with the shards that must move. Starting at `from`, it examines at most `looked_at_max`
/// stripes and returns at most `found_max`. Also returns where to resume if the search is
/// incomplete.
pub fn crowded(
    read: &dyn Read,
    domains: &BTreeMap<ServerId, String>,
    from: StripeId,
    looked_at_max: usize,
    found_max: usize,
) -> Result<(Vec<Impaired>, Option<StripeId>), StoreError> {
    let mut found = Vec::new();
    for (looked_at, next) in scan(read, &keys::stripes_from(from)).enumerate() {
        let (id, stripe) = next?;
        if looked_at >= looked_at_max || found.len() >= found_max {
            return Ok((found, Some(id)));
        }
        let mut taken = BTreeSet::new();
        let is_second = |(_, server): &(ShardId, ServerId)| {
            domains.get(server).is_some_and(|domain| !taken.insert(domain.clone()))
        };
        let wanted: Vec<ShardId> =
            shards(&stripe.record).filter(is_second).map(|(shard, _)| shard).collect();
        if stripe.is_live() && !wanted.is_empty() {
            found.push(Impaired::new(read, stripe, wanted, Vec::new())?);
        }
    }
    Ok((found, None))
}

/// Returns the servers that cannot receive a wanted shard until they have deleted an earlier copy.
///
/// Each server comes with whether it may be obeying orders. If so, all its orders count, because a
/// leader at a lower level may have sent them without recording that.
pub(crate) fn stale_copies(
    read: &dyn Read,
    impaired: &[Impaired],
    servers: &[(ServerId, bool)],
) -> Result<BTreeSet<(ShardId, ServerId)>, StoreError> {
    let wanted = BTreeSet::from_iter(impaired.iter().flat_map(|one| one.wanted.iter().copied()));
    let mut stale = BTreeSet::new();
    let Some(&first) = wanted.first() else { return Ok(stale) };
    for &(server, deletes) in servers {
        let next = scan(read, &keys::dead_shards_from(server, first)).next().transpose()?;
        let Some(((_, next), _)) = next else { continue };
        let spared = if deletes { StripeId(0) } else { spared_below(read, server)? };
        for &shard in wanted.range(next..).filter(|shard| shard.stripe >= spared) {
            if exists(read, &keys::dead_shard(server, shard))? {
                stale.insert((shard, server));
            }
        }
    }
    Ok(stale)
}

/// Returns the shards that are being moved, with their destinations.
pub fn moves(read: &dyn Read) -> Result<Vec<(ShardId, ServerId)>, StoreError> {
    scan(read, &keys::all::<Move>()).map(|found| found.map(|(shard, is)| (shard, is.to))).collect()
}

/// Returns a stripe if it is live.
pub fn stripe(read: &dyn Read, id: StripeId) -> Result<Option<StripeRecord>, StoreError> {
    let stripe = get(read, &keys::stripe(id))?.filter(Stripe::is_live);
    Ok(stripe.map(|stripe| stripe.record))
}

/// Returns the number of shards that these servers hold.
pub fn held_by(read: &dyn Read, servers: &BTreeSet<ServerId>) -> Result<u64, StoreError> {
    let mut held = 0;
    for &server in servers {
        for found in scan(read, &keys::shards_from(server, StripeId(0))) {
            found?;
            held += 1;
        }
    }
    Ok(held)
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{Codec, ShardHash, ShardIndex, ShardPlace, Width};

    #[test]
    fn a_stripe_that_has_lost_one_is_urgent_when_another_is_in_maintenance() {
        let place = |id| ShardPlace { server: ServerId(id), hash: ShardHash::default() };
        let stripe = StripeRecord {
            id: StripeId(7),
            width: Width { data: 2, parity: 2 },
            codec: Codec::ReedSolomon,
            length: 1,
            shards: (1..=4).map(place).collect(),
        };
        let shard = |index| ShardId { stripe: StripeId(7), index: ShardIndex(index) };
        let one = |id| BTreeSet::from([ServerId(id)]);
        let alone = Absences { missed: one(1), ..Absences::default() };
        assert_eq!(look_at(&stripe, &alone, true), None, "it can lose another");
        let both = Absences { announced: one(2), ..alone };
        assert_eq!(look_at(&stripe, &both, true), Some((vec![shard(0)], vec![shard(0)])));
        let stopped = Absences { stopped: one(2), ..both };
        let unreadable = vec![shard(0), shard(1)];
        assert_eq!(look_at(&stripe, &stopped, true), Some((vec![shard(0)], unreadable)));
        let too_many = Absences { missed: &one(1) | &one(3), ..stopped.clone() };
        assert_eq!(look_at(&stripe, &too_many, true), None, "one shard cannot rebuild the others");
        let draining = Absences { leaving: one(4), ..too_many };
        assert_eq!(look_at(&stripe, &draining, false).unwrap().0, [shard(3)]);
        let announced = Absences { missed: BTreeSet::new(), ..stopped };
        assert_eq!(look_at(&stripe, &announced, false), None, "it is to come back");
    }
}

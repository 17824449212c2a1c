//! Reports the redundancy of stripes, now and after further losses.
//!
//! These queries are simple, but read every stripe or every affected one. There can be millions, so
//! the leader uses [`exposure`](super::exposure), and the simulator checks its results against this
//! module.

use std::collections::{BTreeMap, BTreeSet};

use super::super::keys;
use super::super::records::{Stripe, Volume};
use super::super::txn::{get, scan};
use super::lacking::{AllLacking, Lost};
use super::owners;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, ServerId, StripeId, StripeRecord, VolumeId};
use okapifs_protocol::wire::admin::{Losses, StripesStatus};
use okapifs_protocol::wire::shards::ShardId;

/// Maximum number of files that are listed in each category.
pub(super) const NAMED_MAX: usize = 20;

/// Returns the health of the live stripes, given the servers that are not up and the shards that
/// are known to be lost.
pub fn stripes_status(
    read: &dyn Read,
    not_up: &BTreeSet<ServerId>,
    lost: &Lost,
) -> Result<StripesStatus, StoreError> {
    let (mut status, required) = (StripesStatus::default(), required_parity(read)?);
    for stripe in live(read) {
        let Stripe { record, volume, .. } = stripe?;
        let missing = missing(&record, not_up, lost).count() as u64;
        let lacks_parity = required.get(&volume).is_some_and(|full| record.width.parity < *full);
        status.total += 1;
        status.missing_shards += missing;
        status.at_risk += u64::from(missing > 0 || lacks_parity);
        status.unreadable += u64::from(missing > record.width.parity.into());
    }
    Ok(status)
}

/// Returns the data that would be unreadable, or unable to lose another shard, without these
/// servers and shards.
pub fn losses(
    read: &dyn Read,
    away: &BTreeSet<ServerId>,
    lost: &Lost,
) -> Result<Losses, StoreError> {
    let mut losses = Losses::default();
    for lacking in AllLacking::new(read, away, lost, StripeId(0))? {
        let id = lacking?;
        let Some(stripe) = get(read, &keys::stripe(id))?.filter(Stripe::is_live) else { continue };
        let missing = missing(&stripe.record, away, lost).count();
        let parity = usize::from(stripe.record.width.parity);
        let (count, named) = match missing.cmp(&parity) {
            std::cmp::Ordering::Less => continue,
            std::cmp::Ordering::Equal => (&mut losses.at_risk, &mut losses.files_at_risk),
            std::cmp::Ordering::Greater => (&mut losses.unreadable, &mut losses.files_unreadable),
        };
        *count += 1;
        if named.len() < NAMED_MAX {
            add_new(named, owners(read, id)?);
        }
    }
    Ok(losses)
}

/// Returns how many more failure domains, whichever they are, can be lost in addition to these
/// servers and shards while all data stays readable. Volumes without parity are ignored, because
/// they are not meant to survive a loss.
pub fn to_spare(read: &dyn Read, away: &BTreeSet<ServerId>, lost: &Lost) -> Result<u8, StoreError> {
    let required = required_parity(read)?;
    let mut spare = required.get(&VolumeId::ROOT).copied();
    for stripe in live(read) {
        let Stripe { record, volume, .. } = stripe?;
        let Some(&full) = required.get(&volume) else { continue };
        let missing = u8::try_from(missing(&record, away, lost).count()).unwrap_or(u8::MAX);
        let left = record.width.parity.saturating_sub(missing).min(full);
        spare = Some(spare.map_or(left, |spare| spare.min(left)));
    }
    Ok(spare.unwrap_or(0))
}

/// Returns how many of the unreadable stripes are in volumes that ask for no parity.
pub fn without_parity(
    read: &dyn Read,
    away: &BTreeSet<ServerId>,
    lost: &Lost,
) -> Result<u64, StoreError> {
    let (required, mut count) = (required_parity(read)?, 0);
    for stripe in live(read) {
        let Stripe { record, volume, .. } = stripe?;
        let is_accepted = record.width.parity == 0 && !required.contains_key(&volume);
        count += u64::from(is_accepted && missing(&record, away, lost).next().is_some());
    }
    Ok(count)
}

/// Returns the parity that each volume requires now, omitting the volumes that require none.
pub(super) fn required_parity(read: &dyn Read) -> Result<BTreeMap<VolumeId, u8>, StoreError> {
    let volumes = scan(read, &keys::all::<Volume>());
    let all = volumes.map(|found| found.map(|(id, volume)| (id, volume.policy.width.parity)));
    all.filter(|found| !matches!(found, Ok((_, 0)))).collect()
}

fn live(read: &dyn Read) -> impl Iterator<Item = Result<Stripe, StoreError>> {
    let all = scan(read, &keys::all::<Stripe>()).map(|found| found.map(|(_, stripe)| stripe));
    all.filter(|found| found.as_ref().map_or(true, Stripe::is_live))
}

/// Returns the missing shards of a stripe, in index order.
pub(super) fn missing<'a>(
    stripe: &'a StripeRecord,
    away: &'a BTreeSet<ServerId>,
    lost: &'a Lost,
) -> impl Iterator<Item = ShardId> + 'a {
    let shards = super::super::stripes::shards(stripe);
    shards.filter(|place| away.contains(&place.1) || lost.contains(place)).map(|(shard, _)| shard)
}

pub(super) fn add_new(named: &mut Vec<Ino>, owners: Vec<Ino>) {
    for ino in owners {
        if named.len() < NAMED_MAX && !named.contains(&ino) {
            named.push(ino);
        }
    }
}

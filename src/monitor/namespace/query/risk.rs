//! Reports the redundancy of stripes, now and after further losses.
//!
//! In a healthy cluster this reads two counters per volume, however many stripes there are.
//! Otherwise it examines only the stripes with missing shards ([`lacking`](super::lacking)).
//! There can be millions of those, so the leader uses [`exposure`](super::exposure) for outages,
//! and the simulator checks its results against this module.

use std::collections::BTreeSet;

use super::super::keys;
use super::super::records::{Stripe, Usage, Volume};
use super::super::txn::{get, scan};
use super::lacking::{AllLacking, Lost};
use super::owners;
use crate::monitor::store::{Read, StoreError};
use crate::types::{Ino, ServerId, StripeId, StripeRecord, VolumeId};
use crate::wire::admin::{Losses, StripesStatus};
use crate::wire::shards::ShardId;

/// Maximum number of files that are listed in each category.
pub(super) const NAMED_MAX: usize = 20;

/// Returns the health of the live stripes, given the servers that are not up and the shards that
/// are known to be lost.
pub fn stripes_status(
    read: &dyn Read,
    not_up: &BTreeSet<ServerId>,
    lost: &Lost,
) -> Result<StripesStatus, StoreError> {
    let mut status = StripesStatus::default();
    for usage in scan(read, &keys::all::<Usage>()) {
        let (_, Usage { stripes, thin, .. }) = usage?;
        status.total += stripes;
        status.at_risk += thin;
    }
    let mut some_have_no_parity = false;
    for volume in scan(read, &keys::all::<Volume>()) {
        some_have_no_parity |= volume?.1.policy.width.parity == 0;
    }
    for lacking in AllLacking::new(read, not_up, lost, StripeId(0))? {
        let lacking = lacking?;
        status.missing_shards += lacking.shards;
        status.at_risk += u64::from(!lacking.thin);
        // Read the stripe's record only if it could be unreadable.
        if (lacking.shards > 1 || lacking.thin || some_have_no_parity)
            && let Some(stripe) = get(read, &keys::stripe(lacking.stripe))?
        {
            status.unreadable += u64::from(lacking.shards > u64::from(stripe.record.width.parity));
        }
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
        let id = lacking?.stripe;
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
    let (mut spare, mut careless) = (None, BTreeSet::new());
    let mut least = |parity: u8| spare = Some(spare.map_or(parity, |spare: u8| spare.min(parity)));
    for volume in scan(read, &keys::all::<Volume>()) {
        let (id, Volume { policy, .. }) = volume?;
        let Usage { stripes, thin, .. } = super::usage(read, id)?;
        match policy.width.parity {
            0 => drop(careless.insert(id)),
            // At worst, thin stripes were written with the minimum number of copies.
            _ if thin > 0 => least(policy.min_copies.saturating_sub(1)),
            parity if stripes > 0 || id == VolumeId::ROOT => least(parity),
            _ => {}
        }
    }
    for lacking in AllLacking::new(read, away, lost, StripeId(0))? {
        let id = lacking?.stripe;
        let Some(stripe) = get(read, &keys::stripe(id))?.filter(Stripe::is_live) else { continue };
        if !careless.contains(&stripe.volume) {
            let missing = missing(&stripe.record, away, lost).count();
            least(
                stripe.record.width.parity.saturating_sub(u8::try_from(missing).unwrap_or(u8::MAX)),
            );
        }
    }
    Ok(spare.unwrap_or(0))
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

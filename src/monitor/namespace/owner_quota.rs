//! Quotas for users and groups.
//!
//! The [counters](super::owner_usage) are exact, but nothing is reserved, unlike for a
//! [volume's quota](super::quota). Mounts learn the remainders with their renewals, and refuse
//! writes themselves. The monitors therefore never refuse a commit or a deferred operation, which
//! has already succeeded for its program. They refuse only the growth that a call is waiting for.

use super::command::Outcome;
use super::fail::Fail;
use super::keys;
use super::owner_usage::{self, Difference};
use super::records::{CountStage, OwnerQuota};
use super::txn::{Txn, exists, get, scan};
use crate::store::{Batch, Read, StoreError};
use okapifs_protocol::types::{Errno, Limit, VolumeId};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::quotas::{Account, Amount, Quota, QuotaChange};

/// Changes a quota. The first limit of a volume starts its count, and the last one clears it.
pub(super) fn set(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    account: Account,
    change: QuotaChange,
) -> Result<Outcome, StoreError> {
    let refused = |why: &str| Ok(Outcome::Refused(why.to_owned()));
    if !exists(txn, &keys::volume(volume))? {
        return refused("that directory is not a volume: `okapifs volume list` shows the volumes");
    }
    if [change.bytes, change.files].contains(&Some(Some(Limit::AtMost(0)))) {
        return refused("a quota of 0 holds nothing: give a larger value, or none");
    }
    // Only a user has a default from which `none` would differ.
    let is_kept = |limit: &Limit| *limit != Limit::None || matches!(account, Account::User(_));
    let old = quota(txn, volume, account)?;
    let quota = Quota {
        bytes: change.bytes.unwrap_or(old.bytes).filter(is_kept),
        files: change.files.unwrap_or(old.files).filter(is_kept),
    };
    match quota == Quota::default() {
        true => txn.delete(&keys::account::<OwnerQuota>(volume, account)),
        false => txn.put(&keys::account::<OwnerQuota>(volume, account), &OwnerQuota { quota }),
    }
    match (owner_usage::stage(txn, volume)?, has_limits(txn, volume)?) {
        (None, true) => owner_usage::set_stage(txn, volume, CountStage::START),
        (Some(_), false) => owner_usage::set_stage(txn, volume, CountStage::Clearing),
        _ => {}
    }
    Ok(Outcome::Done)
}

pub(super) fn has_limits(read: &dyn Read, volume: VolumeId) -> Result<bool, StoreError> {
    for found in scan(read, &keys::accounts::<OwnerQuota>(volume, Account::EachUser)) {
        if effective(found?.1.quota, Quota::default()) != Amount::UNLIMITED {
            return Ok(true);
        }
    }
    Ok(false)
}

pub(super) fn quota(
    read: &dyn Read,
    volume: VolumeId,
    account: Account,
) -> Result<Quota, StoreError> {
    Ok(get(read, &keys::account::<OwnerQuota>(volume, account))?
        .map(|it| it.quota)
        .unwrap_or_default())
}

/// Returns the limit that applies to an account once the volume is counted.
pub(super) fn limit(
    read: &dyn Read,
    volume: VolumeId,
    account: Account,
) -> Result<Amount, StoreError> {
    let default = match account {
        Account::User(1..) => quota(read, volume, Account::EachUser)?,
        _ => Quota::default(),
    };
    Ok(effective(quota(read, volume, account)?, default))
}

fn effective(own: Quota, default: Quota) -> Amount {
    let most = |limit| if let Some(Limit::AtMost(most)) = limit { most } else { u64::MAX };
    Amount { bytes: most(own.bytes.or(default.bytes)), files: most(own.files.or(default.files)) }
}

/// Returns how much more an account may store now.
pub(crate) fn left(
    read: &dyn Read,
    volume: VolumeId,
    account: Account,
) -> Result<Amount, StoreError> {
    if owner_usage::stage(read, volume)? != Some(CountStage::Counted) {
        return Ok(Amount::UNLIMITED);
    }
    Ok(match limit(read, volume, account)? {
        Amount::UNLIMITED => Amount::UNLIMITED,
        limit => limit.minus(owner_usage::of(read, volume, account)?),
    })
}

/// Fails with [`Errno::OverQuota`] if an operation may be refused, and its changes take an account
/// beyond its limit. `before` is the state without them.
pub(super) fn check(before: &dyn Read, op: &Op, changes: &Batch) -> Result<(), Fail> {
    let is_clone = matches!(op, Op::Clone(_) | Op::CloneAsOf { .. } | Op::CloneVersion { .. });
    if (is_clone || matches!(op, Op::Create(_) | Op::TmpFile(_))) && owner_usage::is_any(before)? {
        for (key, Difference { removed, added }) in owner_usage::differences(before, changes)? {
            if !added.minus(removed).fits_in(left(before, key.0, key.1)?) {
                return Err(Errno::OverQuota.into());
            }
        }
    }
    Ok(())
}

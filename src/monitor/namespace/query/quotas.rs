//! Queries about the quotas of users and groups.

use std::collections::BTreeSet;

use super::super::records::{Census, CountStage, OwnerQuota, OwnerUsage};
use super::super::txn::{get, last, scan};
use super::super::{gates, keys, owner_quota, owner_usage, usage};
use super::{lies_in, path, volume_of};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::gates::User;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_protocol::wire::quotas::{Account, Amount, Row};

/// A reply ends with the row that brings it to about this size.
const PAGE_BYTES: usize = 256 << 10;
/// The size of a row without its path.
const ROW_BYTES: usize = 100;

/// Returns the volumes in which quotas for users or groups apply, or else those that need more steps.
pub(crate) fn census_volumes(
    read: &dyn Read,
    are_counted: bool,
) -> Result<BTreeSet<VolumeId>, StoreError> {
    let mut volumes = BTreeSet::new();
    for found in scan(read, &keys::all::<Census>()) {
        let (volume, Census { stage }) = found?;
        volumes.extend(((stage == CountStage::Counted) == are_counted).then_some(volume));
    }
    Ok(volumes)
}

/// Returns the percentage of a volume's files that are counted, or `None` if no limit waits for that.
pub(crate) fn count_progress(read: &dyn Read, volume: VolumeId) -> Result<Option<u8>, StoreError> {
    Ok(match owner_usage::stage(read, volume)? {
        Some(CountStage::Counting { found, .. }) => {
            Some((found * 100 / usage::of(read, volume)?.inodes.max(1)).min(99) as u8)
        }
        Some(CountStage::Clearing) => owner_quota::has_limits(read, volume)?.then_some(0),
        Some(CountStage::Counted) | None => None,
    })
}

/// Answers [`Request::List`](okapifs_protocol::wire::quotas::Request::List) for a directory, and for
/// its volume if that is given.
pub fn quota_rows(
    read: &dyn Read,
    (dir, enclosing): (Ino, Option<VolumeId>),
    after: Option<(VolumeId, Account)>,
) -> Result<Vec<Row>, StoreError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    for (volume, path) in volumes_at(read, dir, enclosing)? {
        let from = match after {
            Some((last, _)) if volume < last => continue,
            Some((last, account)) if volume == last => account,
            _ => Account::EachUser,
        };
        // The first accounts of both tables together are among the first of each.
        let most = PAGE_BYTES / ROW_BYTES + 2;
        let quotas =
            scan(read, &keys::accounts::<OwnerQuota>(volume, from)).map(|it| it.map(|it| it.0.1));
        let counters =
            scan(read, &keys::accounts::<OwnerUsage>(volume, from)).map(|it| it.map(|it| it.0.1));
        let is_counted = owner_usage::stage(read, volume)? == Some(CountStage::Counted);
        let accounts = quotas.take(most).chain(counters.take(if is_counted { most } else { 0 }));
        for account in accounts.collect::<Result<BTreeSet<Account>, _>>()? {
            if after != Some((volume, account)) {
                rows.push(row(read, (volume, &path), account)?);
                bytes += ROW_BYTES + path.len();
            }
            if bytes >= PAGE_BYTES {
                return Ok(rows);
            }
        }
    }
    Ok(rows)
}

/// Answers [`Request::Own`](okapifs_protocol::wire::quotas::Request::Own).
pub(crate) fn own_quota_rows(
    read: &dyn Read,
    dir: Ino,
    user: &User,
) -> Result<Vec<Row>, StoreError> {
    let (mut rows, mut bytes, enclosing) = (Vec::new(), 0, volume_of(read, dir)?);
    let accounts = Vec::from_iter(user.groups.iter().flatten().map(|gid| Account::Group(*gid)));
    let accounts = [&[Account::User(user.uid)], &accounts[..]].concat();
    for (volume, path) in volumes_at(read, dir, enclosing)? {
        if Some(volume) != enclosing && !gates::may_list_way(read, user, dir, volume.directory())? {
            continue;
        }
        for &account in &accounts {
            let row = row(read, (volume, &path), account)?;
            if row.limit != Amount::UNLIMITED && bytes < PAGE_BYTES {
                rows.push(row);
                bytes += ROW_BYTES + path.len();
            }
        }
    }
    Ok(rows)
}

fn row(
    read: &dyn Read,
    (volume, path): (VolumeId, &str),
    account: Account,
) -> Result<Row, StoreError> {
    let is_counted =
        get(read, &keys::census(volume))?.is_some_and(|it| it.stage == CountStage::Counted);
    let used = (is_counted && account != Account::EachUser)
        .then(|| owner_usage::of(read, volume, account));
    Ok(Row {
        volume,
        path: path.to_owned(),
        account,
        quota: owner_quota::quota(read, volume, account)?,
        limit: owner_quota::limit(read, volume, account)?,
        used: used.transpose()?,
    })
}

/// Returns the volumes with quotas that are `enclosing` or lie below `dir`, in ascending order.
fn volumes_at(
    read: &dyn Read,
    dir: Ino,
    enclosing: Option<VolumeId>,
) -> Result<Vec<(VolumeId, String)>, StoreError> {
    let (mut volumes, mut rest) = (Vec::new(), keys::all::<OwnerQuota>());
    while let Some(((volume, _), _)) = last(read, &rest)? {
        rest = rest.until(keys::account::<OwnerQuota>(volume, Account::EachUser));
        if let Some(path) = path(read, volume.directory())?
            && (Some(volume) == enclosing || lies_in(read, volume.directory(), Some(dir))?)
        {
            volumes.push((volume, String::from_utf8_lossy_owned(path)));
        }
    }
    volumes.reverse();
    Ok(volumes)
}

//! Counts the bytes and inodes of each owner and group, in the volumes that have
//! [quotas for them](super::owner_quota).
//!
//! No operation updates these counters itself. [`tallied`] compares the inodes before and after each
//! action, so a new operation cannot forget them. A volume's [`Census`] says which inodes count:
//!
//! ```text
//!   no record ──first limit──► Counting ──the cursor reaches the end──► Counted
//!       ▲                         ▲  └────────────┐  ┌──last limit removed──┘
//!       │                         │               ▼  ▼
//!       └──────no limit left──────┴──a new limit──Clearing
//! ```
//!
//! The leader advances `Counting` and `Clearing` in small [steps](step). During the count, a change
//! is added only if its inode is behind the cursor, because the cursor will find the others.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::keys;
use super::owner_quota;
use super::records::{Census, CountStage, Inode, OwnerQuota, OwnerUsage, Record};
use super::txn::{Txn, exists, get, last, parse_key, scan, take};
use crate::store::{Batch, Read, StoreError};
use okapifs_protocol::types::{Ino, VolumeId, limits};
use okapifs_protocol::wire::quotas::{Account, Amount};

/// The most inodes in one step. Each may add two counters.
pub(crate) const STEP_INODES_MAX: u32 = limits::COMMAND_RECORDS_MAX as u32 / 4;

impl CountStage {
    pub(super) const START: Self = Self::Counting { next: Ino(0), found: 0 };
}

/// The inodes that an account has lost and gained. A changed inode is on both sides.
#[derive(Clone, Copy, Default)]
pub(super) struct Difference {
    pub(super) removed: Amount,
    pub(super) added: Amount,
}

type Differences = BTreeMap<(VolumeId, Account), Difference>;

/// The part of an inode that the counters depend on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) volume: VolumeId,
    pub(super) accounts: [Account; 2],
    pub(super) amount: Amount,
}

impl Share {
    /// Returns `None` for an inode that is being freed, or that only snapshots show.
    pub(super) fn of(inode: &Inode) -> Option<Self> {
        (!inode.is_doomed()).then(|| Self {
            volume: inode.volume,
            accounts: Account::both(inode.uid, inode.gid),
            amount: Amount::of_file(inode.stored),
        })
    }
}

pub(super) fn is_any(read: &dyn Read) -> Result<bool, StoreError> {
    Ok(last(read, &keys::all::<Census>())?.is_some())
}

pub(super) fn stage(read: &dyn Read, volume: VolumeId) -> Result<Option<CountStage>, StoreError> {
    Ok(get(read, &keys::census(volume))?.map(|census| census.stage))
}

pub(super) fn set_stage(txn: &mut Txn<'_>, volume: VolumeId, stage: CountStage) {
    txn.put(&keys::census(volume), &Census { stage });
}

/// Returns true if the counters of the volume include this inode.
pub(super) fn includes(read: &dyn Read, volume: VolumeId, ino: Ino) -> Result<bool, StoreError> {
    Ok(match stage(read, volume)? {
        Some(CountStage::Counting { next, .. }) => ino < next,
        Some(CountStage::Counted) => true,
        Some(CountStage::Clearing) | None => false,
    })
}

pub(super) fn of(
    read: &dyn Read,
    volume: VolumeId,
    account: Account,
) -> Result<Amount, StoreError> {
    Ok(get(read, &keys::account::<OwnerUsage>(volume, account))?
        .map(|it| it.used)
        .unwrap_or_default())
}

/// Applies an action, and updates the counters for the inodes that it has changed.
pub(super) fn tallied<T>(
    batch: &mut Txn<'_>,
    action: impl FnOnce(&mut Txn<'_>) -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    if !is_any(batch)? {
        return action(batch);
    }
    let mut txn = batch.nested();
    let outcome = action(&mut txn)?;
    let (described, changes) = (txn.feed.take(), txn.into_changes());
    let differences = differences(batch, &changes)?;
    batch.absorb(changes);
    batch.add_to_feed(described);
    add(batch, differences).map(|()| outcome)
}

/// Returns the effect of these changes on the counters. `before` is the state without them.
pub(super) fn differences(before: &dyn Read, changes: &Batch) -> Result<Differences, StoreError> {
    let share = |value: Option<&[u8]>| -> Result<Option<Share>, StoreError> {
        Ok(value.map(Inode::from_bytes).transpose()?.as_ref().and_then(Share::of))
    };
    let (mut differences, inodes) = (Differences::new(), keys::all::<Inode>());
    let inodes = (Bound::Included(&*inodes.from), Bound::Excluded(&*inodes.to));
    for (key, value) in changes.range::<[u8], _>(inodes) {
        let (old, new) = (share(before.get(key)?.as_deref())?, share(value.as_deref())?);
        if old == new {
            continue;
        }
        let ino = parse_key::<Inode>(key)?;
        for (share, is_new) in [(old, false), (new, true)] {
            if let Some(share) = share
                && includes(before, share.volume, ino)?
            {
                note(&mut differences, share, is_new);
            }
        }
    }
    Ok(differences)
}

fn note(differences: &mut Differences, share: Share, is_new: bool) {
    for account in share.accounts {
        let Difference { removed, added } = differences.entry((share.volume, account)).or_default();
        let side = if is_new { added } else { removed };
        *side = side.plus(share.amount);
    }
}

fn add(txn: &mut Txn<'_>, differences: Differences) -> Result<(), StoreError> {
    for ((volume, account), Difference { removed, added }) in differences {
        let key = keys::account::<OwnerUsage>(volume, account);
        match of(txn, volume, account)?.plus(added).minus(removed) {
            Amount { files: 0, .. } => txn.delete(&key),
            used => txn.put(&key, &OwnerUsage { used }),
        }
    }
    Ok(())
}

/// Counts or clears up to `size` records of a volume.
pub(super) fn step(txn: &mut Txn<'_>, volume: VolumeId, size: u32) -> Result<(), StoreError> {
    let size = size.min(STEP_INODES_MAX) as usize;
    match stage(txn, volume)? {
        Some(CountStage::Counting { next, found }) => count(txn, volume, (next, found), size),
        Some(CountStage::Clearing) => clear(txn, volume, size),
        Some(CountStage::Counted) | None => Ok(()),
    }
}

/// Inodes are sorted by number only, so the cursor also passes the inodes of other volumes.
fn count(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    (next, mut found): (Ino, u64),
    size: usize,
) -> Result<(), StoreError> {
    let (mut differences, mut stage) = (Differences::new(), CountStage::Counted);
    for (seen, record) in scan(txn, &keys::inodes(next, Ino(u64::MAX))).enumerate() {
        let (ino, inode) = record?;
        if seen == size {
            stage = CountStage::Counting { next: ino, found };
            break;
        }
        if let Some(share) = Share::of(&inode).filter(|share| share.volume == volume) {
            note(&mut differences, share, true);
            found += 1;
        }
    }
    set_stage(txn, volume, stage);
    add(txn, differences)
}

/// Deletes the counters, and also the quotas if the volume is gone.
fn clear(txn: &mut Txn<'_>, volume: VolumeId, size: usize) -> Result<(), StoreError> {
    let counters = take(txn, &keys::accounts::<OwnerUsage>(volume, Account::EachUser), size)?;
    let quotas = match exists(txn, &keys::volume(volume))? {
        true => Vec::new(),
        false => take(txn, &keys::accounts::<OwnerQuota>(volume, Account::EachUser), size)?,
    };
    counters
        .iter()
        .for_each(|((_, account), _)| txn.delete(&keys::account::<OwnerUsage>(volume, *account)));
    quotas
        .iter()
        .for_each(|((_, account), _)| txn.delete(&keys::account::<OwnerQuota>(volume, *account)));
    if counters.len() < size && quotas.len() < size {
        match owner_quota::has_limits(txn, volume)? {
            true => set_stage(txn, volume, CountStage::START),
            false => txn.delete(&keys::census(volume)),
        }
    }
    Ok(())
}

/// Makes the leader clear the records of a volume that has been deleted.
pub(super) fn volume_deleted(txn: &mut Txn<'_>, volume: VolumeId) -> Result<(), StoreError> {
    let quotas = keys::accounts::<OwnerQuota>(volume, Account::EachUser);
    if txn.any(&quotas.from, &quotas.to)? {
        set_stage(txn, volume, CountStage::Clearing);
    }
    Ok(())
}

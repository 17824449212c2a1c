//! The life cycle and reference counts of stripes.
//!
//! A stripe is created by the commit or relocation that puts pieces in it. While it is live, `F`
//! records list the windows of files that have data in it, with the number of bytes and parts, and
//! `S` stores the sums. So `S` alone shows how much of a stripe is live, and whether it is
//! fragmented. When files are overwritten or deleted, [`References`] collects the references that
//! the operation adds and removes, and applies the net change at the end.
//!
//! When its last `F` record is deleted, the stripe dies. `S` becomes a tombstone, and every shard
//! gets a `G` record, which orders its server to delete it. Each `G` record is removed when the
//! server reports the deletion. The tombstone is removed with the last one, unless the stripe's id
//! is in a range that its session has not closed. Until then, the tombstone prevents a late retry
//! of the commit from reviving a stripe whose shards are gone.

use std::collections::BTreeMap;

use super::encryption;
use super::inodes::At;
use super::keys::{self, IdKind, WINDOW_BYTES};
use super::moves;
use super::records::{DeadShard, Range, Reference, Shard, Stripe, StripeState};
use super::txn::{Txn, get, scan};
use super::usage;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{
    Extent, Ino, ServerId, SessionId, ShardIndex, StripeId, StripeRecord, VolumeId, limits,
};
use okapifs_protocol::wire::shards::ShardId;

/// The stripe references that an operation adds and removes.
#[derive(Default, Debug)]
pub(super) struct References {
    windows: BTreeMap<(StripeId, Ino, u64), Change>,
    stripes: BTreeMap<StripeId, Change>,
}

/// The net change in a stripe's references.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct Change {
    records: i64,
    parts: i64,
    bytes: i64,
}

impl References {
    /// Counts a new extent.
    pub(super) fn add(&mut self, ino: Ino, extent: &Extent) {
        self.count(ino, extent, 1, is_part(extent));
    }

    /// Counts a removed extent.
    pub(super) fn take(&mut self, ino: Ino, extent: &Extent) {
        self.count(ino, extent, -1, is_part(extent));
    }

    /// Counts an extent that only snapshots show. It keeps its bytes alive, but is not a part that
    /// could be defragmented.
    pub(super) fn add_kept(&mut self, ino: Ino, extent: &Extent) {
        self.count(ino, extent, 1, false);
    }

    /// Counts the removal of an extent that no snapshot shows any more.
    pub(super) fn take_kept(&mut self, ino: Ino, extent: &Extent) {
        self.count(ino, extent, -1, false);
    }

    fn count(&mut self, ino: Ino, extent: &Extent, times: i64, is_part: bool) {
        for (window, bytes) in windows(extent) {
            let change = self.windows.entry((extent.stripe, ino, window)).or_default();
            change.parts += times * i64::from(is_part);
            change.bytes += times * bytes;
        }
    }

    /// Tracks a new stripe, so that it dies immediately if nothing refers to it.
    pub(super) fn watch(&mut self, stripe: StripeId) {
        self.stripes.entry(stripe).or_default();
    }

    /// Writes the net changes. Stripes with no references left die.
    pub(super) fn settle(mut self, txn: &mut Txn<'_>, at: At) -> Result<(), StoreError> {
        for ((stripe, ino, window), change) in std::mem::take(&mut self.windows) {
            let records = settle_window(txn, at, &keys::reference(stripe, ino, window), change)?;
            let of_stripe = self.stripes.entry(stripe).or_default();
            of_stripe.records += records;
            of_stripe.parts += change.parts;
            of_stripe.bytes += change.bytes;
        }
        for (id, change) in self.stripes {
            settle_stripe(txn, at, id, change)?;
        }
        Ok(())
    }
}

/// Returns true if an extent is not at the start of its file. Small files have no such extents.
pub(super) fn is_part(extent: &Extent) -> bool {
    extent.offset > 0
}

/// Returns the bytes that an extent has in each window of its file.
pub(super) fn windows(extent: &Extent) -> impl Iterator<Item = (u64, i64)> + use<> {
    let (from, to) = (extent.offset, extent.end());
    (from / WINDOW_BYTES..to.div_ceil(WINDOW_BYTES)).map(move |window| {
        let first = from.max(window * WINDOW_BYTES);
        let last = to.min((window + 1) * WINDOW_BYTES);
        (window, (last - first).cast_signed())
    })
}

/// Updates one `F` record, and returns the change in the stripe's number of `F` records.
fn settle_window(
    txn: &mut Txn<'_>,
    at: At,
    key: &keys::Key<Reference>,
    change: Change,
) -> Result<i64, StoreError> {
    let (parts, before) = get(txn, key)?.map_or((0, 0), |known| (known.parts, known.bytes));
    invariant!(
        before.checked_add_signed(change.bytes).is_some(),
        "a reference must count all its extents"
    );
    let bytes = before.saturating_add_signed(change.bytes);
    if bytes > 0 {
        let parts = counted(parts, change.parts);
        txn.put(key, &Reference { parts, bytes, birth: at.op });
    } else {
        txn.delete(key);
    }
    Ok(i64::from(bytes > 0) - i64::from(before > 0))
}

fn counted(before: u32, change: i64) -> u32 {
    u32::try_from((i64::from(before) + change).max(0)).unwrap_or(u32::MAX)
}

fn settle_stripe(
    txn: &mut Txn<'_>,
    at: At,
    id: StripeId,
    change: Change,
) -> Result<(), StoreError> {
    let Some(mut stripe) = get(txn, &keys::stripe(id))? else {
        return Ok(());
    };
    invariant!(
        matches!(stripe.state, StripeState::Live { .. }),
        "an extent must not refer to a dead stripe"
    );
    let StripeState::Live { references, parts, bytes } = &mut stripe.state else {
        return Ok(());
    };
    *references = counted(*references, change.records);
    *parts = counted(*parts, change.parts);
    *bytes = bytes.saturating_add_signed(change.bytes);
    invariant!((*references == 0) == (*bytes == 0), "a stripe must die with its last live byte");
    if *references == 0 {
        return delete(txn, at, stripe);
    }
    if change != Change::default() {
        stripe.birth = at.op;
        txn.put(&keys::stripe(id), &stripe);
    }
    Ok(())
}

/// Creates a stripe. The caller must `watch` it, so that its references are settled at the end of
/// the action.
pub(super) fn create(
    txn: &mut Txn<'_>,
    at: At,
    record: &StripeRecord,
    volume: VolumeId,
) -> Result<(), StoreError> {
    let birth = at.op;
    let policy = get(txn, &keys::volume(volume))?;
    let thin = policy.is_some_and(|policy| record.width.parity < policy.policy.width.parity);
    for (shard, server) in shards(record) {
        let index = shard.index;
        txn.put(&keys::shard(server, record.id), &Shard { index, thin, birth });
    }
    let stripe = Stripe {
        record: record.clone(),
        volume,
        state: StripeState::Live { references: 0, parts: 0, bytes: 0 },
        thin,
        birth,
    };
    txn.put(&keys::stripe(record.id), &stripe);
    encryption::count_stripe(txn, volume, record.codec, 1)?;
    usage::change(txn, volume, |usage| {
        usage.stripes += 1;
        usage.thin += u64::from(thin);
    })
}

/// Turns a stripe into a tombstone, and orders the deletion of its shards.
fn delete(txn: &mut Txn<'_>, at: At, mut stripe: Stripe) -> Result<(), StoreError> {
    let id = stripe.record.id;
    let birth = at.op;
    let mut left = 0;
    for (shard, server) in shards(&stripe.record) {
        txn.delete(&keys::shard(server, id));
        txn.put(&keys::dead_shard(server, shard), &DeadShard { of_dead: true, birth });
        moves::cancel_one(txn, at, shard)?;
        left += 1;
    }
    stripe.state = StripeState::Dead { left };
    stripe.birth = birth;
    txn.put(&keys::stripe(id), &stripe);
    encryption::count_stripe(txn, stripe.volume, stripe.record.codec, -1)?;
    usage::change(txn, stripe.volume, |usage| {
        usage.stripes = usage.stripes.saturating_sub(1);
        usage.thin = usage.thin.saturating_sub(u64::from(stripe.thin));
    })
}

/// Returns the shards of a stripe with their servers.
pub(super) fn shards(record: &StripeRecord) -> impl Iterator<Item = (ShardId, ServerId)> {
    let stripe = record.id;
    (0..=u8::MAX).zip(&record.shards).map(move |(index, place)| {
        let index = ShardIndex(index);
        (ShardId { stripe, index }, place.server)
    })
}

/// Handles a server's report that it has permanently deleted these shards. Shards beyond the limit
/// of one command are left for its next report.
pub(super) fn reaped(
    txn: &mut Txn<'_>,
    at: At,
    server: ServerId,
    shards: &[ShardId],
) -> Result<(), StoreError> {
    for &shard in shards.iter().take(limits::COMMAND_RECORDS_MAX / 2) {
        if let Some(dead) = get(txn, &keys::dead_shard(server, shard))? {
            deleted(txn, at, server, (shard, &dead))?;
        }
    }
    Ok(())
}

/// Removes the deletion order of a shard that no longer exists.
pub(super) fn deleted(
    txn: &mut Txn<'_>,
    at: At,
    server: ServerId,
    (shard, dead): (ShardId, &DeadShard),
) -> Result<(), StoreError> {
    txn.delete(&keys::dead_shard(server, shard));
    if dead.of_dead { one_less(txn, at, shard.stripe) } else { Ok(()) }
}

fn one_less(txn: &mut Txn<'_>, at: At, id: StripeId) -> Result<(), StoreError> {
    let Some(mut stripe) = get(txn, &keys::stripe(id))? else {
        return Ok(());
    };
    if let StripeState::Dead { left } = &mut stripe.state {
        *left = left.saturating_sub(1);
        if *left == 0 && open_range(txn, id)?.is_none() {
            txn.delete(&keys::stripe(id));
        } else {
            stripe.birth = at.op;
            txn.put(&keys::stripe(id), &stripe);
        }
    }
    Ok(())
}

/// Returns the range that contains a stripe id, if its session may still use that id.
pub(super) fn open_range(read: &dyn Read, id: StripeId) -> Result<Option<Range>, StoreError> {
    let start = id.0 - id.0 % IdKind::Stripes.range();
    let range = get(read, &keys::range(IdKind::Stripes, start))?;
    Ok(range.filter(|range| range.open_from <= id.0))
}

/// Closes all of a session's stripe ids below `done_below`.
pub(super) fn close_ranges(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    done_below: StripeId,
) -> Result<(), StoreError> {
    let mine: Vec<(u64, Range)> = ranges_of(txn, session, IdKind::Stripes)?;
    for (start, range) in mine {
        close_range(txn, at, start, range, done_below)?;
    }
    Ok(())
}

/// Returns a session's ranges of one kind. There are few, because a session holds one or two of
/// each kind.
pub(super) fn ranges_of(
    read: &dyn Read,
    session: SessionId,
    kind: IdKind,
) -> Result<Vec<(u64, Range)>, StoreError> {
    let all = scan(read, &keys::ranges(kind))
        .map(|found| found.map(|((_, start), range)| (start, range)));
    all.filter(|found| found.as_ref().map_or(true, |(_, range)| range.session == session)).collect()
}

/// Closes a range up to `done_below`, and removes the tombstones in that part whose shards are
/// gone.
pub(super) fn close_range(
    txn: &mut Txn<'_>,
    at: At,
    start: u64,
    mut range: Range,
    done_below: StripeId,
) -> Result<(), StoreError> {
    let end = start + IdKind::Stripes.range();
    let to = done_below.0.min(end);
    if to <= range.open_from {
        return Ok(());
    }
    let closed = keys::stripes(StripeId(range.open_from), StripeId(to));
    let gone: Vec<StripeId> = scan(txn, &closed)
        .filter_map(|found| match found {
            Ok((id, stripe)) => {
                matches!(stripe.state, StripeState::Dead { left: 0 }).then_some(Ok(id))
            }
            Err(error) => Some(Err(error)),
        })
        .collect::<Result<_, _>>()?;
    for id in gone {
        txn.delete(&keys::stripe(id));
    }
    let key = keys::range(IdKind::Stripes, start);
    if to == end {
        txn.delete(&key);
    } else {
        range.open_from = to;
        range.birth = at.op;
        txn.put(&key, &range);
    }
    Ok(())
}

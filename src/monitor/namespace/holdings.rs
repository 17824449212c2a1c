//! Accounting for snapshots: how much each one holds, and what deleting it would free.
//!
//! `df` needs to know how much of a volume's history can give way, and the leader needs to know
//! which snapshots are worth dropping. Scanning the kept records would take as long as there are
//! files, so the state counts them as they die. A kept record is shown by a run of consecutive
//! snapshots. The last snapshot of the run has a [`Holding`], with one sum for each first snapshot:
//!
//! ```text
//! snapshots        3        5 (named)        9
//! NB/vol/9         |---------------- 10 MB --|      pinned, because 5 shows it
//!                                   |- 250 MB|      freed when 9 is deleted
//! ```
//!
//! Nothing is subtracted when records are freed. When a snapshot has been swept, the sums that the
//! snapshot before it still shows move there, and the others disappear.
//!
//! Counting begins with [`Rule::Holdings`]. What was kept earlier is spread evenly over the snapshots of that
//! time, as an estimate.

use std::collections::BTreeMap;

use super::keys::{self, Keyed};
use super::level::follows;
use super::records::{Dead, Holding, Protection, Size, Snapshot, Volume};
use super::running_time::Clocks;
use super::spared::{self, Budget, Candidates, Run};
use super::txn::{Txn, exists, get, parse, scan};
use super::{mirrors, usage};
use crate::migrations::Rule;
use crate::store::{Batch, Read, StoreError};
use okapifs_protocol::types::{OpSeq, VolumeId};
use okapifs_protocol::wire::queries::SnapshotId;

/// The metadata that a snapshot from before the counting is assumed to hold, in bytes.
const UNCOUNTED_METADATA: u64 = 1 << 20;
/// The typical size of the two records that keep one old record, in bytes.
pub(super) const KEPT_RECORD_BYTES: u64 = 200;

/// Data that the snapshots of a volume show from `birth` until just before `died`.
pub(super) struct Kept {
    pub(super) volume: VolumeId,
    pub(super) birth: OpSeq,
    pub(super) died: OpSeq,
    pub(super) size: Size,
}

/// Returns the records that these changes of one action keep.
pub(super) fn kept_by(changes: [&Batch; 2]) -> Result<Vec<Kept>, StoreError> {
    let all = changes.into_iter().flatten();
    // Both batches may keep the same inode.
    let deads: BTreeMap<_, _> =
        all.filter(|(key, _)| key.starts_with(Dead::TAG.as_bytes())).collect();
    let mut kept = Vec::with_capacity(deads.len());
    for (key, value) in deads {
        let Some(value) = value else { continue };
        let ((volume, died, of, birth), dead) = parse::<Dead>(&(key.clone(), value.clone()))?;
        let old = keys::old(&of, birth).stored();
        let old = changes.into_iter().find_map(|batch| batch.get(&old)?.as_ref());
        let metadata = KEPT_RECORD_BYTES.max(old.map_or(0, |old| old.len() as u64));
        kept.push(Kept { volume, birth, died, size: Size { bytes: dead.bytes, metadata } });
    }
    Ok(kept)
}

/// Counts data that has just been kept.
pub(super) fn add(txn: &mut Txn<'_>, kept: &[Kept]) -> Result<(), StoreError> {
    if kept.is_empty() || !follows(txn, Rule::Holdings)? {
        return Ok(());
    }
    for run in kept.chunk_by(|one, next| (one.volume, one.died) == (next.volume, next.died)) {
        let Kept { volume, died, .. } = run[0];
        let Some(last) = last_before(txn, volume, died)? else { continue };
        let key = keys::holding(volume, last);
        let mut holding = get(txn, &key)?.unwrap_or_default();
        for Kept { birth, size, .. } in run {
            let first = standing_in(txn, volume, *birth, died).next().transpose()?;
            if let Some(first) = first {
                *holding.since.entry(first).or_default() += *size;
            }
        }
        txn.put(&key, &holding);
    }
    Ok(())
}

/// Returns the latest standing snapshot of a volume that was made before that action.
pub(super) fn last_before(
    read: &dyn Read,
    volume: VolumeId,
    op: OpSeq,
) -> Result<Option<OpSeq>, StoreError> {
    standing_in(read, volume, OpSeq(0), op).next_back().transpose()
}

fn standing_in(
    read: &dyn Read,
    volume: VolumeId,
    from: OpSeq,
    to: OpSeq,
) -> impl DoubleEndedIterator<Item = Result<OpSeq, StoreError>> {
    scan(read, &keys::snapshots_in(volume, from, to)).filter_map(|found| {
        found.map(|((_, op), snapshot)| (!snapshot.deleted).then_some(op)).transpose()
    })
}

/// Ends the accounts of a swept snapshot. `earlier` are the standing snapshots before it.
pub(super) fn hand_down(
    txn: &mut Txn<'_>,
    volume: VolumeId,
    swept: OpSeq,
    earlier: &[(OpSeq, Snapshot)],
) -> Result<(), StoreError> {
    let Some(ended) = get(txn, &keys::holding(volume, swept))? else { return Ok(()) };
    txn.delete(&keys::holding(volume, swept));
    let Some((heir, _)) = earlier.last() else { return Ok(()) };
    let key = keys::holding(volume, *heir);
    let mut holding = get(txn, &key)?.unwrap_or_default();
    for (since, size) in ended.since.range(..=heir) {
        let (first, _) = earlier[earlier.partition_point(|(op, _)| op < since)];
        *holding.since.entry(first).or_default() += *size;
    }
    txn.put(&key, &holding);
    Ok(())
}

/// The space that a volume and its snapshots take.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) volume: VolumeId,
    pub(crate) quota_bytes: Option<u64>,
    pub(crate) live_bytes: u64,
    /// The bytes of live and kept files, and the metadata of kept ones.
    pub(crate) total: Size,
    /// Kept bytes that no named, protected or spared snapshot shows, and no running mirror needs.
    pub(crate) yielding_bytes: u64,
    /// For a volume with a history: the bytes that only [`spared`] snapshots keep, and their share
    /// of the reserve.
    pub(crate) spared: Option<(u64, u64)>,
    /// Kept bytes that no snapshot shows any more, and that are being freed.
    pub(crate) leaving_bytes: u64,
    /// The standing snapshots, oldest first.
    pub(crate) snapshots: Vec<Held>,
}

/// A snapshot, and the space that dropping it could free.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Held {
    pub(crate) name: String,
    /// When it was made, in seconds since 1970.
    pub(crate) time: i64,
    pub(crate) is_of_last_day: bool,
    /// The size of the records that no later, named or protected snapshot shows, without
    /// `in_use_bytes` and spared bytes.
    pub(crate) size: Size,
    /// The index of the first snapshot that must go with this one to free those bytes.
    pub(crate) bytes_from: usize,
    /// The same for the metadata.
    pub(crate) metadata_from: usize,
    /// The bytes that a running mirror or another reader of a temporary snapshot still needs.
    pub(crate) in_use_bytes: u64,
    /// The index of the first snapshot that must go with this one to free those.
    pub(crate) in_use_from: usize,
}

/// Returns the footprint of every volume. The work grows with the snapshots, not with the files.
pub(crate) fn footprints(
    read: &dyn Read,
    clocks: &Clocks,
    budgets: &BTreeMap<VolumeId, Budget>,
    is_read: impl Fn(SnapshotId) -> bool,
) -> Result<Vec<Footprint>, StoreError> {
    let counted_since = match get(read, &keys::holdings_since())? {
        Some(counter) => OpSeq(counter.value),
        None => OpSeq(u64::MAX),
    };
    let (mut footprints, mut candidates) = (Vec::new(), Vec::new());
    for found in scan(read, &keys::all::<Volume>()) {
        let (volume, record) = found?;
        let is_in_use = |op, snapshot: &Snapshot| {
            mirrors::is_new(snapshot, clocks.dates) || is_read(SnapshotId { volume, op })
        };
        let (found, history) = footprint(read, volume, (clocks, counted_since), is_in_use)?;
        let budget = budgets.get(&volume).copied().unwrap_or_default();
        footprints.push(Footprint { quota_bytes: record.policy.bytes_max, ..found });
        candidates.push(Candidates { budget, ..history });
    }
    spared::spare(&mut candidates);
    for (footprint, history) in footprints.iter_mut().zip(candidates) {
        let spared = (history.spared_bytes, history.share_of(history.spared_bytes));
        footprint.spared = exists(read, &keys::history(footprint.volume))?.then_some(spared);
        history.runs.iter().for_each(|run| footprint.add(run));
    }
    Ok(footprints)
}

impl Footprint {
    /// Counts data that goes with the last snapshot that shows it.
    fn add(&mut self, run: &Run) {
        let (first, held) = (*run.snapshots.start(), &mut self.snapshots[*run.snapshots.end()]);
        if run.is_in_use {
            held.in_use_bytes += run.bytes;
            held.in_use_from = held.in_use_from.min(first);
        } else {
            held.size.bytes += run.bytes;
            held.bytes_from = held.bytes_from.min(first);
            self.yielding_bytes += run.bytes;
        }
    }
}

/// Returns a volume's footprint without the data that could give way, and that data.
fn footprint(
    read: &dyn Read,
    volume: VolumeId,
    (clocks, counted_since): (&Clocks, OpSeq),
    is_in_use: impl Fn(OpSeq, &Snapshot) -> bool,
) -> Result<(Footprint, Candidates), StoreError> {
    let protection = get(read, &keys::protection(volume))?;
    let (mut ops, mut pins, mut snapshots) = (Vec::new(), Vec::new(), Vec::new());
    let (mut in_use, mut history) = (Vec::new(), Candidates::default());
    for found in scan(read, &keys::snapshots(volume)) {
        let ((_, op), snapshot) = found?;
        if snapshot.deleted {
            continue;
        }
        let covers = |protection: &Protection| protection.covers(op);
        if snapshot.is_permanent() || protection.as_ref().is_some_and(covers) {
            pins.push(op);
        } else if snapshot.is_temporary() && is_in_use(op, &snapshot) {
            in_use.push(op);
        }
        let (is_of_last_day, own) = (clocks.is_of_last_day(op, &snapshot), ops.len());
        history.recent.extend((is_of_last_day && snapshot.is_automatic()).then_some(own));
        let (name, time) = (snapshot.name, snapshot.time.seconds);
        let held = Held { name, time, is_of_last_day, ..Held::default() };
        snapshots.push(Held { bytes_from: own, metadata_from: own, in_use_from: own, ..held });
        ops.push(op);
    }

    let (mut counted, mut yielding_bytes) = (Size::default(), 0);
    for found in scan(read, &keys::holdings(volume)) {
        let ((_, last), Holding { since }) = found?;
        // A deleted snapshot has its record until it is swept.
        let Some(index) = ops.partition_point(|op| *op <= last).checked_sub(1) else { continue };
        let [pin, used] =
            [&pins, &in_use].map(|ops| ops[..ops.partition_point(|op| *op <= last)].last());
        let held = &mut snapshots[index];
        for (since, size) in since.range(..=ops[index]) {
            counted += *size;
            if pin.is_some_and(|pin| since <= pin) {
                continue;
            }
            let first = ops.partition_point(|op| op < since);
            held.size.metadata += size.metadata;
            held.metadata_from = held.metadata_from.min(first);
            if size.bytes > 0 {
                let is_in_use = used.is_some_and(|used| since <= used);
                history.runs.push(Run { snapshots: first..=index, bytes: size.bytes, is_in_use });
            }
        }
    }

    let kept = usage::of(read, volume.past())?.bytes;
    let rest = kept.saturating_sub(counted.bytes);
    let uncounted = ops.partition_point(|op| *op < counted_since);
    for (held, op) in snapshots.iter_mut().zip(&ops[..uncounted]) {
        if pins.binary_search(op).is_err() {
            held.size += Size { bytes: rest / uncounted as u64, metadata: UNCOUNTED_METADATA };
        }
    }
    if pins.first().is_none_or(|pin| *pin >= counted_since) {
        yielding_bytes += rest;
    }
    let live_bytes = usage::of(read, volume)?.bytes;
    let total = Size { bytes: live_bytes + kept, metadata: counted.metadata };
    let leaving_bytes = if uncounted == 0 { rest } else { 0 };
    let found = Footprint { volume, live_bytes, total, snapshots, ..Footprint::default() };
    Ok((Footprint { yielding_bytes, leaving_bytes, ..found }, history))
}

/// Returns true if a holding belongs to a snapshot, and counts nothing that was born after it.
pub(super) fn is_sound(
    read: &dyn Read,
    (volume, op): (VolumeId, OpSeq),
    holding: &Holding,
) -> Result<bool, StoreError> {
    Ok(exists(read, &keys::snapshot(volume, op))? && holding.since.keys().all(|since| *since <= op))
}

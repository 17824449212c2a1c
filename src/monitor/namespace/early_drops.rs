//! Deletes automatic snapshots early when space is short.
//!
//! One command deletes the snapshots and records the loss, so a leader that dies halfway cannot
//! lose history silently. The record feeds the warning in `status`.

use super::inodes::At;
use super::records::{EarlyDrop, Snapshot};
use super::txn::{Txn, get, scan};
use super::{events, keys, protection, snapshots};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{OpSeq, Timestamp, VolumeId};
use okapifs_protocol::wire::admin::counted;
use okapifs_protocol::wire::events::EventKind;

/// A volume that keeps losing history gets one event in this many seconds.
const EVENT_INTERVAL_S: u64 = 3600;

/// Deletes the listed snapshots, unless they are named or protected.
pub(super) fn drop_snapshots(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    names: &[String],
) -> Result<(), StoreError> {
    let is_protected = protection::of_snapshots(txn, volume)?;
    let mut dropped: Vec<(OpSeq, Snapshot)> =
        snapshots::standing(txn, volume).collect::<Result<_, _>>()?;
    dropped.retain(|(op, it)| !it.is_permanent() && !is_protected(*op) && names.contains(&it.name));
    for (op, snapshot) in &dropped {
        txn.put(&keys::snapshot(volume, *op), &Snapshot { deleted: true, ..snapshot.clone() });
    }
    // Losing a temporary snapshot leaves the history complete.
    dropped.retain(|(_, one)| one.is_automatic());
    let Some(&(newest, _)) = dropped.last() else { return Ok(()) };
    let count = counted(dropped.len() as u64, "snapshot");
    let before = get(txn, &keys::early_drop(volume))?;
    let newest = before.as_ref().map_or(newest, |before| before.newest.max(newest));
    let is_recent = |time: &Timestamp| at.time.seconds.abs_diff(time.seconds) < EVENT_INTERVAL_S;
    let announced = before.map(|before| before.announced).filter(is_recent);
    let record = EarlyDrop { time: at.time, announced: announced.unwrap_or(at.time), newest };
    txn.put(&keys::early_drop(volume), &record);
    if announced.is_none() {
        let since = complete_since(txn, volume, &record)?;
        let text = format!(
            "space is short: {count} of its history went early, and it is complete only back to {since}"
        );
        events::add_about_volume(txn, at, EventKind::HistoryDropped, volume, &text)?;
    }
    Ok(())
}

/// A volume whose history was dropped early.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shortened {
    pub(crate) volume: VolumeId,
    /// When that last happened.
    pub(crate) time: Timestamp,
    /// Versions that were replaced or removed before this time may be missing.
    pub(crate) complete_since: Timestamp,
}

/// Returns the volumes whose history was dropped early since it was last set.
pub fn shortened(read: &dyn Read) -> Result<Vec<Shortened>, StoreError> {
    let of = |(volume, record): (VolumeId, EarlyDrop)| {
        let complete_since = complete_since(read, volume, &record)?;
        Ok(Shortened { volume, time: record.time, complete_since })
    };
    scan(read, &keys::all::<EarlyDrop>()).map(|found| found.and_then(of)).collect()
}

fn complete_since(
    read: &dyn Read,
    volume: VolumeId,
    record: &EarlyDrop,
) -> Result<Timestamp, StoreError> {
    let mut since = record.time;
    for found in snapshots::standing(read, volume) {
        let (op, snapshot) = found?;
        if op > record.newest && snapshot.is_automatic() {
            since = since.min(snapshot.time);
            break;
        }
    }
    Ok(Timestamp { nanos: 0, ..since })
}

//! The cluster's event log. It is replicated, so that any later leader can report it.

use super::inodes::{At, path};
use super::keys;
use super::records::{Counter, EventRecord};
use super::txn::{Txn, get};
use crate::store::StoreError;
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::wire::events::EventKind;

/// The number of events that are kept.
const EVENTS_MAX: u64 = 1000;

/// Adds an event, and drops the oldest one if the log is full.
pub(super) fn add(
    txn: &mut Txn<'_>,
    at: At,
    kind: EventKind,
    subject: &str,
    text: &str,
) -> Result<(), StoreError> {
    let value = get(txn, &keys::events())?.map_or(0, |last| last.value) + 1;
    txn.put(&keys::events(), &Counter { value });
    let (subject, text) = (subject.to_owned(), text.to_owned());
    txn.put(&keys::event(value), &EventRecord { time: at.time, kind, subject, text, birth: at.op });
    if let Some(oldest) = value.checked_sub(EVENTS_MAX) {
        txn.delete(&keys::event(oldest));
    }
    Ok(())
}

/// Adds an event whose subject is the path of a volume, unless its directory was removed.
pub(super) fn add_about_volume(
    txn: &mut Txn<'_>,
    at: At,
    kind: EventKind,
    volume: VolumeId,
    text: &str,
) -> Result<(), StoreError> {
    let Some(path) = path(txn, volume.directory())? else { return Ok(()) };
    add(txn, at, kind, &String::from_utf8_lossy(&path), text)
}

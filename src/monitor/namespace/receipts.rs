//! Receipts of administrative commands, so that a command that is sent again is applied only once.
//!
//! A command whose reply is lost, in an election for example, cannot tell whether it was applied.
//! It sends the request again with the same random id. The receipt is written together with the
//! change, so any leader finds it and repeats the outcome.

use super::command::Outcome;
use super::keys;
use super::records::Receipt;
use super::txn::{Txn, exists, get, take};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::Timestamp;

/// A receipt is kept for at least this many seconds. Commands give up after a minute or two.
const KEPT_S: u64 = 3600;
/// How many other receipts a command checks for expiry.
const CHECKED: usize = 64;

/// Returns the outcome of the command with this id: the recorded one, or else that of `perform`.
pub(super) fn once(
    txn: &mut Txn<'_>,
    now: Timestamp,
    id: u128,
    perform: impl FnOnce(&mut Txn<'_>) -> Result<Outcome, StoreError>,
) -> Result<Outcome, StoreError> {
    if let Some(receipt) = get(txn, &keys::receipt(id))? {
        return Ok(receipt.outcome);
    }
    let outcome = perform(txn)?;
    // An action that takes several steps is proposed again until it is complete.
    if outcome != Outcome::Partly {
        // Ids are random, so each command checks a different sample.
        for (other, receipt) in take(txn, &keys::receipts_from(id), CHECKED)? {
            if now.seconds.abs_diff(receipt.time.seconds) > KEPT_S {
                txn.delete(&keys::receipt(other));
            }
        }
        txn.put(&keys::receipt(id), &Receipt { outcome: outcome.clone(), time: now });
    }
    Ok(outcome)
}

/// Returns true if a command with this id has been applied or refused.
pub(crate) fn has_receipt(read: &dyn Read, id: Option<u128>) -> Result<bool, StoreError> {
    id.map_or(Ok(false), |id| exists(read, &keys::receipt(id)))
}

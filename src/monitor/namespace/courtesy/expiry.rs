//! Finds and deletes the entries that no mount needs any more.

use super::table::Stage;
use super::update;
use crate::namespace::txn::{Txn, exists, take};
use crate::namespace::{keys, locks, query};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, OpSeq, SessionId, Timestamp};

/// One search for expired entries reads at most this many records.
const FILES_PER_SEARCH: usize = 256;

/// The result of one step of the search for expired entries.
pub(crate) struct Expired {
    pub(crate) entries: Vec<(Ino, SessionId)>,
    /// The state in which the search began.
    pub(crate) as_of: OpSeq,
    /// Where to continue, unless the search is complete.
    pub(crate) next: Option<Ino>,
}

/// Searches the next few records for entries that no mount needs any more. `is_old` judges an open
/// session's entry by the time of its last change.
pub(crate) fn expired(
    read: &dyn Read,
    from: Ino,
    is_old: impl Fn(SessionId, Timestamp) -> bool,
) -> Result<Expired, StoreError> {
    let (as_of, mut entries) = (query::op_seq(read)?, Vec::new());
    let found = take(read, &keys::courtesies_from(from), FILES_PER_SEARCH)?;
    let next = found.get(FILES_PER_SEARCH - 1).map(|(ino, _)| Ino(ino.0 + 1));
    for (ino, record) in found {
        for (session, entry) in record.table.0 {
            let is_needed = match entry.stage() {
                Stage::Broken => {
                    locks::holders(read, ino)?.contains(&session) && !is_old(session, entry.time)
                }
                _ if !exists(read, &keys::session(session))? => {
                    exists(read, &keys::evicted(session))?
                }
                Stage::Reclaimed => true,
                Stage::Released => !is_old(session, entry.time),
            };
            entries.extend((!is_needed).then_some((ino, session)));
        }
    }
    Ok(Expired { entries, as_of, next })
}

/// Deletes these entries, except those that have changed after the state `as_of`.
pub(in crate::namespace) fn forget(
    txn: &mut Txn<'_>,
    entries: &[(Ino, SessionId)],
    as_of: OpSeq,
) -> Result<(), StoreError> {
    for of_file in entries.chunk_by(|one, next| one.0 == next.0) {
        let ino = of_file[0].0;
        update(txn, ino, |table| {
            table.0.retain(|session, it| it.changed > as_of || !of_file.contains(&(ino, *session)));
        })?;
    }
    Ok(())
}

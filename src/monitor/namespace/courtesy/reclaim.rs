//! Gives a returning mount the locks that are still intact.

use super::table::Stage;
use super::{entry, store, stored};
use crate::namespace::fail::Fail;
use crate::namespace::inodes::At;
use crate::namespace::txn::Txn;
use crate::namespace::{locks, sessions};
use okapifs_protocol::types::{Errno, Ino, LockRequest, SessionId, limits};
use okapifs_protocol::wire::mutations::Reply;

/// The most locks in one request. A mount lists those that it has released as well.
const RECLAIMED_MAX: usize = 2 * limits::LOCKS_MAX;

/// Replaces a session's locks on a file with the listed locks that are intact.
pub(in crate::namespace) fn reclaim(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    (ino, wanted): (Ino, &[LockRequest]),
) -> Result<Reply, Fail> {
    let is_lock = |it: &LockRequest| it.ino == ino && it.range.is_sound() && it.mode.is_some();
    if wanted.len() > RECLAIMED_MAX || !wanted.iter().all(is_lock) {
        return Err(Errno::Invalid.into());
    }
    // The mount's old session may still be closing, and may not have reached this file yet.
    for holder in locks::holders(txn, ino)? {
        if sessions::is_predecessor(txn, holder, session)? {
            locks::end_delegation(txn, at, holder, ino)?;
            locks::end_all(txn, at, holder, ino)?;
        }
    }
    locks::end_all(txn, at, session, ino)?;

    let (mut table, mut held) = (stored(txn, ino)?, locks::stored(txn, ino)?);
    // Entries move to the new session, so that they do not end when the old one is forgotten.
    for other in Vec::from_iter(table.0.keys().copied()) {
        if sessions::is_predecessor(txn, other, session)?
            && let Some(earlier) = table.0.remove(&other)
        {
            entry(&mut table, at, session).inherit(&earlier);
        }
    }
    let mut taken = Vec::new();
    for (index, lock) in (0..).zip(wanted) {
        if entry(&mut table, at, session).covers(lock) && held.set(session, lock).is_ok() {
            table.cut(session, lock);
        } else {
            taken.push(index);
        }
    }
    let stage = if taken.len() < wanted.len() { Stage::Reclaimed } else { Stage::Released };
    entry(&mut table, at, session).enter(stage);
    store(txn, ino, table)?;
    if locks::can_be_locked(txn, ino)? {
        locks::store(txn, at, ino, held)?;
    }
    Ok(Reply::Taken(taken))
}

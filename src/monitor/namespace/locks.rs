//! Cluster-wide file locks: flock(2) and fcntl(2).
//!
//! A file's locks are stored in one record (`K`), so they survive a failover and end with their
//! session. Taking a lock is an ordinary operation, which either succeeds or is refused because of
//! a conflicting lock. Nothing blocks here. Waiters exist only in the leader's memory, and clients
//! report them again after a failover (see the service's `lock_queues`).
//!
//! There is one record per file instead of one per lock for three reasons: a request must be
//! checked against all locks on the file, thousands of locks come and go on the same few files, and
//! the store keeps a tombstone for each deletion for a while. A record that is overwritten costs
//! one point read, however much it has grown and shrunk.
//!
//! As on a local filesystem, fcntl(2) and flock(2) locks do not conflict with each other.
//!
//! A session that has a file's **lock delegation** (`KD`) decides its locks alone, and `K` keeps
//! the locks from the moment of the delegation. Other sessions' requests wait until it is returned.
//! A delegation outlives a removed file, because its holder returns it anyway.
//!
//! Every change here also updates the file's [`courtesy`] record.

use std::collections::BTreeSet;

use super::courtesy;
use super::fail::Fail;
use super::inodes::{At, live};
use super::keys;
use super::records::{LockDelegation, Locks};
use super::txn::{Txn, exists, get, scan, take};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Conflict, Errno, Ino, LockRequest, LockTable, SessionId, limits};
use okapifs_protocol::wire::mutations::{Op, Reply};

/// The number of locked files that one command examines when a session ends. It is small because a
/// record may be long.
const FILES_PER_STEP: usize = 256;

/// Takes or releases a lock.
///
/// Fails with [`Errno::WouldBlock`] if another owner's lock conflicts, and with [`Errno::NoLocks`]
/// if the file has too many locks.
pub(super) fn set(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    request: &LockRequest,
) -> Result<Reply, Fail> {
    if !request.range.is_sound() {
        return Err(Errno::Invalid.into());
    }
    if !can_be_locked(txn, request.ino)? {
        let is_released =
            request.mode.is_none() && courtesy::unlock_freed(txn, at, session, request.ino)?;
        return if is_released { Ok(Reply::Done) } else { Err(Errno::Stale.into()) };
    }
    let before = stored(txn, request.ino)?;
    let mut table = before.clone();
    table.set(session, request)?;
    // Reclaimed locks may exceed the limit, and it must be possible to release them.
    if table.count() > limits::LOCKS_MAX.max(before.count()) {
        return Err(Errno::NoLocks.into());
    }
    courtesy::lock_set(txn, at, (session, request), &before)?;
    store(txn, at, request.ino, table)?;
    Ok(Reply::Done)
}

/// Delegates a file's locks to a session, unless another session has a lock or the delegation.
pub(super) fn delegate(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<Reply, Fail> {
    live(txn, ino)?;
    let table = stored(txn, ino)?;
    let is_shared = table.sessions().chain(delegate_of(txn, ino)?).any(|other| other != session);
    if is_shared || table.count() > limits::DELEGATED_LOCKS_MAX / 2 {
        return Err(Errno::Busy.into());
    }
    txn.put(&keys::lock_delegation(ino), &LockDelegation { session, birth: at.op });
    courtesy::delegated(txn, session, ino)?;
    Ok(Reply::Locks(table))
}

/// Ends a session's lock delegation, and stores the locks that its programs hold.
pub(super) fn take_back(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    (ino, locks): (Ino, &[LockRequest]),
) -> Result<Reply, Fail> {
    if locks.len() > limits::DELEGATED_LOCKS_MAX {
        return Err(Errno::Invalid.into());
    }
    if end_delegation(txn, at, session, ino)? && can_be_locked(txn, ino)? {
        let mut table = LockTable::default();
        locks.iter().try_for_each(|lock| table.set(session, lock))?;
        store(txn, at, ino, table)?;
    }
    Ok(Reply::Done)
}

/// Ends a session's delegation of a file's locks. Returns false if it has none.
pub(super) fn end_delegation(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<bool, StoreError> {
    let is_delegate = delegate_of(txn, ino)? == Some(session);
    if is_delegate {
        txn.delete(&keys::lock_delegation(ino));
        courtesy::delegation_ended(txn, at, session, ino)?;
    }
    Ok(is_delegate)
}

/// Ends all locks of a session on a file.
pub(super) fn end_all(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<(), StoreError> {
    let mut table = stored(txn, ino)?;
    let ended = table.take_session(session);
    if ended.count() > 0 {
        courtesy::locks_ended(txn, at, ino, &ended)?;
        store(txn, at, ino, table)?;
    }
    Ok(())
}

/// Ends the locks on a file that is being freed.
pub(super) fn discard(txn: &mut Txn<'_>, at: At, ino: Ino) -> Result<(), StoreError> {
    if let Some(locks) = get(txn, &keys::locks(ino))? {
        courtesy::locks_ended(txn, at, ino, &locks.holders)?;
        txn.delete(&keys::locks(ino));
    }
    Ok(())
}

/// Returns false for a file that is freed, or is being freed.
pub(super) fn can_be_locked(read: &dyn Read, ino: Ino) -> Result<bool, StoreError> {
    Ok(get(read, &keys::inode(ino))?.is_some_and(|inode| !inode.is_doomed()))
}

/// Returns the sessions that have a lock on a file, or its lock delegation.
pub(super) fn holders(read: &dyn Read, ino: Ino) -> Result<BTreeSet<SessionId>, StoreError> {
    Ok(stored(read, ino)?.sessions().chain(delegate_of(read, ino)?).collect())
}

/// Returns the session that has a file's lock delegation.
pub fn delegate_of(read: &dyn Read, ino: Ino) -> Result<Option<SessionId>, StoreError> {
    Ok(get(read, &keys::lock_delegation(ino))?.map(|delegation| delegation.session))
}

/// Returns every file whose locks are delegated, with the holder.
pub fn delegations(read: &dyn Read) -> Result<Vec<(Ino, SessionId)>, StoreError> {
    let all = scan(read, &keys::all::<LockDelegation>());
    all.map(|found| found.map(|(ino, delegation)| (ino, delegation.session))).collect()
}

/// Returns the file that an operation locks, if another session has its lock delegation.
pub(super) fn withheld_from(
    read: &dyn Read,
    session: SessionId,
    op: &Op,
) -> Result<Option<Ino>, StoreError> {
    let Some(request) = op.new_lock() else { return Ok(None) };
    Ok(delegate_of(read, request.ino)?.filter(|holder| *holder != session).map(|_| request.ino))
}

/// Drops at most `limit` lock delegations of an ending session. Returns true if none are left.
pub(super) fn drop_delegations(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    limit: usize,
) -> Result<bool, StoreError> {
    let mut own = delegations(txn)?;
    own.retain(|(_, holder)| *holder == session);
    for (ino, _) in own.iter().take(limit) {
        end_delegation(txn, at, session, *ino)?;
    }
    Ok(own.len() <= limit)
}

/// Returns the lock that conflicts with a request, if any.
pub(super) fn in_the_way(
    read: &dyn Read,
    session: SessionId,
    request: &LockRequest,
) -> Result<Option<Conflict>, Fail> {
    live(read, request.ino)?;
    Ok(stored(read, request.ino)?.first_against(session, request))
}

/// Returns the locks on a file for which programs may wait. A delegated file has none, so that a
/// waiter tries again and thereby recalls the delegation.
pub fn of(read: &dyn Read, ino: Ino) -> Result<LockTable, StoreError> {
    if delegate_of(read, ino)?.is_some() { Ok(LockTable::default()) } else { stored(read, ino) }
}

/// Drops an ending session's locks on the next few files, starting at `from`. Returns where to
/// resume, or `None` when done.
pub(super) fn drop_of(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    from: Ino,
) -> Result<Option<Ino>, StoreError> {
    let found = take(txn, &keys::locks_from(from), FILES_PER_STEP)?;
    let next = found.last().map(|(ino, _)| Ino(ino.0 + 1));
    let is_last = found.len() < FILES_PER_STEP;
    for (ino, locks) in found {
        if locks.holders.sessions().any(|holder| holder == session) {
            end_all(txn, at, session, ino)?;
        }
    }
    Ok(next.filter(|_| !is_last))
}

pub(super) fn stored(read: &dyn Read, ino: Ino) -> Result<LockTable, StoreError> {
    Ok(get(read, &keys::locks(ino))?.map(|locks| locks.holders).unwrap_or_default())
}

pub(super) fn store(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    holders: LockTable,
) -> Result<(), StoreError> {
    let key = keys::locks(ino);
    if holders.count() > 0 {
        txn.put(&key, &Locks { holders, birth: at.op });
    } else if exists(txn, &key)? {
        txn.delete(&key);
    }
    Ok(())
}

//! Courtesy records (`KC`), which remember the locks that have ended on a file.
//!
//! A disconnected mount loses its session and its locks, so that other machines need not wait for
//! it. Usually no other machine wants them. When the mount returns, it should then get them back,
//! and should save the changes that it made under them (RFC 7530, section 9.6.3.1).
//!
//! So every lock that ends joins its session's entry in the file's record, and every lock that is
//! granted is cut out of the other sessions' entries. A lock is *intact* if its mount's entry still
//! covers it, and *taken* otherwise. A record never blocks a request, and deleting an entry of
//! ended locks is always safe. Entries outlive their file, because unsaved changes do too.

mod expiry;
mod reclaim;
mod table;

pub(super) use self::expiry::forget;
pub(crate) use self::expiry::{Expired, expired};
pub(super) use self::reclaim::reclaim;
pub(crate) use self::table::CourtesyTable;
use self::table::{EndedLocks, Stage};
use super::inodes::At;
use super::records::Courtesy;
use super::txn::{Txn, exists, get};
use super::{keys, level, locks};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, LockMode, LockRequest, LockTable, SessionId};

/// Records a program's lock or unlock. `before` has the file's locks without that change.
pub(super) fn lock_set(
    txn: &mut Txn<'_>,
    at: At,
    (session, request): (SessionId, &LockRequest),
    before: &LockTable,
) -> Result<(), StoreError> {
    let mut table = stored(txn, request.ino)?;
    let mut has_changed = table.cut(session, request);
    let mut ended = before.ended_by(session, request).peekable();
    if ended.peek().is_some() {
        let own = entry(&mut table, at, session);
        ended.for_each(|lock| own.join(request.kind, lock));
        own.simplify(before.sessions().all(|holder| holder == session));
        own.enter(Stage::Released);
        has_changed = true;
    }
    if has_changed { store(txn, request.ino, table) } else { Ok(()) }
}

/// Records an unlock on a freed file. Returns false unless the session had reclaimed locks on it.
pub(super) fn unlock_freed(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<bool, StoreError> {
    let is_reclaimed =
        stored(txn, ino)?.0.get(&session).is_some_and(|own| own.stage() == Stage::Reclaimed);
    if is_reclaimed {
        update(txn, ino, |table| entry(table, at, session).enter(Stage::Released))?;
    }
    Ok(is_reclaimed)
}

/// Records locks that end although no program has released them.
pub(super) fn locks_ended(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    ended: &LockTable,
) -> Result<(), StoreError> {
    update(txn, ino, |table| {
        for (session, LockRequest { kind, range, mode, .. }) in ended.requests(ino) {
            if let Some(mode) = mode {
                entry(table, at, session).join(kind, (range, mode));
            }
        }
    })
}

/// Records a new lock delegation, which counts as exclusive locks on the whole file.
pub(super) fn delegated(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> Result<(), StoreError> {
    update(txn, ino, |table| table.0.retain(|other, _| *other == session))
}

pub(super) fn delegation_ended(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<(), StoreError> {
    update(txn, ino, |table| {
        let own = entry(table, at, session);
        own.join_delegation();
        own.enter(Stage::Released);
    })
}

/// Takes the other sessions' locks on a file whose last name `author` has removed, because that is
/// how programs break stale locks.
pub(super) fn last_name_removed(
    txn: &mut Txn<'_>,
    at: At,
    author: SessionId,
    ino: Ino,
) -> Result<(), StoreError> {
    // Readers lock data files too, and replacing such a file breaks no lock.
    let held = locks::stored(txn, ino)?;
    let exclusive = held.requests(ino).filter(|(_, lock)| lock.mode == Some(LockMode::Exclusive));
    let holders = exclusive.map(|(session, _)| session).chain(locks::delegate_of(txn, ino)?);
    update(txn, ino, |table| {
        table.0.retain(|session, _| *session == author);
        for holder in holders.filter(|holder| *holder != author) {
            entry(table, at, holder).enter(Stage::Broken);
        }
    })
}

/// Returns the number of records.
#[cfg(test)]
pub(crate) fn count(read: &dyn Read) -> usize {
    super::txn::scan(read, &keys::all::<Courtesy>()).count()
}

/// Returns the session of each entry.
#[cfg(any(test, feature = "testing"))]
pub fn entry_sessions(read: &dyn Read) -> Result<Vec<SessionId>, StoreError> {
    let records = super::txn::take(read, &keys::courtesies_from(Ino(0)), usize::MAX)?;
    Ok(records.into_iter().flat_map(|(_, record)| record.table.0.into_keys()).collect())
}

/// Returns a session's entry, and marks it as changed.
fn entry(table: &mut CourtesyTable, at: At, session: SessionId) -> &mut EndedLocks {
    let entry = table.0.entry(session).or_default();
    (entry.changed, entry.time) = (at.op, at.time);
    entry
}

fn update(
    txn: &mut Txn<'_>,
    ino: Ino,
    change: impl FnOnce(&mut CourtesyTable),
) -> Result<(), StoreError> {
    let mut table = stored(txn, ino)?;
    change(&mut table);
    store(txn, ino, table)
}

fn stored(read: &dyn Read, ino: Ino) -> Result<CourtesyTable, StoreError> {
    Ok(get(read, &keys::courtesy(ino))?.map(|record| record.table).unwrap_or_default())
}

/// Writes a record, or deletes it if it is empty.
fn store(txn: &mut Txn<'_>, ino: Ino, mut table: CourtesyTable) -> Result<(), StoreError> {
    let key = keys::courtesy(ino);
    table.prune();
    if !table.0.is_empty() && level::follows(txn, Rule::Courtesy)? {
        txn.put(&key, &Courtesy { table });
    } else if exists(txn, &key)? {
        txn.delete(&key);
    }
    Ok(())
}

//! Queries about the cluster's members, and about the cleanup that the service has to drive.

use super::super::keys::{self, Keyed};
use super::super::orphans::NOBODY;
use super::super::records::{
    Cluster, Described, DriveRecord, EventRecord, Evicted, Monitor, Server, Session,
};
use super::super::txn::{exists, get, scan, take};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{
    Ino, MonitorId, OpSeq, ServerId, SessionId, Slot, SlotSeq, Timestamp,
};
use okapifs_protocol::wire::events::Event;
use okapifs_protocol::wire::metadata::OldReply;
use okapifs_protocol::wire::servers::{Description, Drive};

fn table<R: Keyed>(read: &dyn Read) -> Result<Vec<(R::Id, R)>, StoreError> {
    scan(read, &keys::all::<R>()).collect()
}

/// Returns the cluster record, or `None` before bootstrap.
pub fn cluster(read: &dyn Read) -> Result<Option<Cluster>, StoreError> {
    get(read, &keys::cluster())
}

/// Returns the latest applied action.
pub fn op_seq(read: &dyn Read) -> Result<OpSeq, StoreError> {
    Ok(OpSeq(get(read, &keys::op_seq())?.map_or(0, |counter| counter.value)))
}

/// Returns all monitors, including removed ones.
pub fn monitors(read: &dyn Read) -> Result<Vec<(MonitorId, Monitor)>, StoreError> {
    table(read)
}

/// Returns all servers.
pub fn servers(read: &dyn Read) -> Result<Vec<(ServerId, Server)>, StoreError> {
    table(read)
}

/// Returns true if a draining server is also in maintenance.
pub(crate) fn is_stop_announced(read: &dyn Read, id: ServerId) -> Result<bool, StoreError> {
    exists(read, &keys::announced_stop(id))
}

/// Returns the drives of the servers that have named one.
pub(crate) fn drives(read: &dyn Read) -> Result<Vec<(ServerId, Drive)>, StoreError> {
    Ok(table::<DriveRecord>(read)?.into_iter().map(|(id, one)| (id, one.drive)).collect())
}

pub(crate) fn drive(read: &dyn Read, id: ServerId) -> Result<Drive, StoreError> {
    Ok(get(read, &keys::drive(id))?.map(|one| one.drive).unwrap_or_default())
}

/// Returns the descriptions of the servers that have sent one.
pub(crate) fn descriptions(read: &dyn Read) -> Result<Vec<(ServerId, Description)>, StoreError> {
    Ok(table::<Described>(read)?.into_iter().map(|(id, one)| (id, one.description)).collect())
}

pub(crate) fn description(
    read: &dyn Read,
    id: ServerId,
) -> Result<Option<Description>, StoreError> {
    Ok(get(read, &keys::described(id))?.map(|one| one.description))
}

/// Returns the events after that one, oldest first.
pub(crate) fn events(read: &dyn Read, after: u64) -> Result<Vec<Event>, StoreError> {
    let event = |(number, happened): (u64, EventRecord)| {
        let EventRecord { time, kind, subject, text, .. } = happened;
        Event { number, time: time.seconds, kind, subject, text }
    };
    let found = scan(read, &keys::events_from(after.saturating_add(1)));
    found.map(|found| found.map(event)).collect()
}

/// Returns one server.
pub fn server(read: &dyn Read, id: ServerId) -> Result<Option<Server>, StoreError> {
    get(read, &keys::server(id))
}

/// Returns when an absent lent server said goodbye.
pub(crate) fn goodbye(read: &dyn Read, id: ServerId) -> Result<Option<Timestamp>, StoreError> {
    Ok(get(read, &keys::goodbye(id))?.map(|goodbye| goodbye.time))
}

/// Returns all sessions. A closing session can no longer change anything, and a new leader proposes
/// its [`Action::CloseSession`](super::super::command::Action::CloseSession) again.
pub(crate) fn sessions(read: &dyn Read) -> Result<Vec<(SessionId, Session)>, StoreError> {
    table(read)
}

/// Returns one session.
pub fn session(read: &dyn Read, id: SessionId) -> Result<Option<Session>, StoreError> {
    get(read, &keys::session(id))
}

/// Returns the evicted sessions whose replies are still kept, oldest first.
pub(crate) fn evicted(read: &dyn Read) -> Result<Vec<(SessionId, Evicted)>, StoreError> {
    scan(read, &keys::all::<Evicted>()).collect()
}

/// Returns the sessions in [`evicted`] that belonged to mounts.
pub fn evicted_mounts(read: &dyn Read) -> Result<Vec<(SessionId, Evicted)>, StoreError> {
    let mut evicted = table::<Evicted>(read)?;
    evicted.retain(|(_, evicted)| evicted.client.is_mount());
    Ok(evicted)
}

/// Returns the stored reply for each of these operations that an ended session had applied. Returns
/// `None` if its replies are gone, or if it belonged to a different process than `asker`.
pub(crate) fn old_replies(
    read: &dyn Read,
    session: SessionId,
    asker: &Session,
    operations: &[(Slot, SlotSeq)],
) -> Result<Option<Vec<OldReply>>, StoreError> {
    let reply = |(slot, seq): &(Slot, SlotSeq)| {
        let last = get(read, &keys::slot(session, *slot))?;
        Ok(last.filter(|last| last.seq == *seq).map(|last| last.reply))
    };
    let replies = operations.iter().map(reply).collect::<Result<_, _>>()?;
    // The store can change between these reads, and a session's records are deleted in this order.
    // So if one of them still exists, the replies existed when they were read.
    let process = match get(read, &keys::session(session))? {
        Some(closing) => Some((closing.owner, closing.client)),
        None => get(read, &keys::evicted(session))?.map(|evicted| (evicted.owner, evicted.client)),
    };
    let is_askers = process
        .is_some_and(|(owner, client)| owner == asker.owner && client.is_same_mount(&asker.client));
    Ok(is_askers.then_some(replies))
}

/// Returns the nameless inodes that a session pins.
pub fn orphans(read: &dyn Read, session: SessionId) -> Result<Vec<Ino>, StoreError> {
    scan(read, &keys::orphans(session)).map(|found| found.map(|((_, ino), _)| ino)).collect()
}

/// Returns true if a session pins that nameless inode.
pub(crate) fn is_orphan(read: &dyn Read, session: SessionId, ino: Ino) -> Result<bool, StoreError> {
    exists(read, &keys::orphan(session, ino))
}

/// Returns at most `limit` inodes that are being freed. Each needs an
/// [`Action::Free`](super::super::command::Action::Free) repeatedly until it is gone.
pub fn doomed(read: &dyn Read, limit: usize) -> Result<Vec<Ino>, StoreError> {
    let found = take(read, &keys::orphans(NOBODY), limit)?;
    Ok(found.into_iter().map(|((_, ino), _)| ino).collect())
}

/// Returns true if an inode has so little data that freeing it changes few records.
pub(crate) fn is_quick_to_free(read: &dyn Read, ino: Ino) -> Result<bool, StoreError> {
    const BYTES_MAX: u64 = 256 << 10;
    Ok(get(read, &keys::inode(ino))?.is_none_or(|inode| inode.stored <= BYTES_MAX))
}

//! The tables of the cluster's members, and what the service has to see to.

use super::super::keys::{self, Keyed};
use super::super::orphans::NOBODY;
use super::super::records::{Cluster, EventRecord, Evicted, Monitor, Server, Session};
use super::super::txn::{exists, get, scan, take};
use crate::monitor::store::{Read, StoreError};
use crate::types::{Ino, MonitorId, OpSeq, ServerId, SessionId, Slot, SlotSeq, Timestamp};
use crate::wire::events::Event;
use crate::wire::metadata::OldReply;

fn table<R: Keyed>(read: &dyn Read) -> Result<Vec<(R::Id, R)>, StoreError> {
    scan(read, &keys::all::<R>()).collect()
}

/// The cluster; `None` before it is made.
pub(crate) fn cluster(read: &dyn Read) -> Result<Option<Cluster>, StoreError> {
    get(read, &keys::cluster())
}

/// The latest action that was applied.
pub(crate) fn op_seq(read: &dyn Read) -> Result<OpSeq, StoreError> {
    Ok(OpSeq(get(read, &keys::op_seq())?.map_or(0, |counter| counter.value)))
}

/// All monitors, those that are gone included.
pub(crate) fn monitors(read: &dyn Read) -> Result<Vec<(MonitorId, Monitor)>, StoreError> {
    table(read)
}

/// All servers.
pub(crate) fn servers(read: &dyn Read) -> Result<Vec<(ServerId, Server)>, StoreError> {
    table(read)
}

/// What has happened since that event, the oldest first.
pub(crate) fn events(read: &dyn Read, after: u64) -> Result<Vec<Event>, StoreError> {
    let event = |(number, happened): (u64, EventRecord)| {
        let EventRecord { time, kind, subject, text, .. } = happened;
        Event { number, time: time.seconds, kind, subject, text }
    };
    let found = scan(read, &keys::events_from(after.saturating_add(1)));
    found.map(|found| found.map(event)).collect()
}

/// One server.
pub(crate) fn server(read: &dyn Read, id: ServerId) -> Result<Option<Server>, StoreError> {
    get(read, &keys::server(id))
}

/// When a server that is away has said goodbye.
pub(crate) fn goodbye(read: &dyn Read, id: ServerId) -> Result<Option<Timestamp>, StoreError> {
    Ok(get(read, &keys::goodbye(id))?.map(|goodbye| goodbye.time))
}

/// All sessions. Those that are closing change nothing any more; a new leader proposes their
/// [`Action::CloseSession`](super::super::command::Action::CloseSession) again.
pub(crate) fn sessions(read: &dyn Read) -> Result<Vec<(SessionId, Session)>, StoreError> {
    table(read)
}

/// One session.
pub(crate) fn session(read: &dyn Read, id: SessionId) -> Result<Option<Session>, StoreError> {
    get(read, &keys::session(id))
}

/// Evicted sessions whose replies are still kept, the oldest first.
pub(crate) fn evicted(read: &dyn Read) -> Result<Vec<(SessionId, Evicted)>, StoreError> {
    scan(read, &keys::all::<Evicted>()).collect()
}

/// Returns the sessions of mounts among [`evicted`], and who they were.
pub(crate) fn evicted_mounts(read: &dyn Read) -> Result<Vec<(SessionId, Evicted)>, StoreError> {
    let mut evicted = table::<Evicted>(read)?;
    evicted.retain(|(_, evicted)| evicted.client.is_mount());
    Ok(evicted)
}

/// The replies that an ended session got: one for each of these operations that was applied.
/// Returns `None` if its replies are gone, or if it belonged to another process than `asker`.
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
    // The store changes between these reads, and a session's records go in this order. So if one
    // of them is still there, the replies were there when they were read.
    let process = match get(read, &keys::session(session))? {
        Some(closing) => Some((closing.owner, closing.client)),
        None => get(read, &keys::evicted(session))?.map(|evicted| (evicted.owner, evicted.client)),
    };
    let is_askers =
        process.is_some_and(|(owner, client)| owner == asker.owner && client == asker.client);
    Ok(is_askers.then_some(replies))
}

/// The inodes without a name that a session keeps.
pub(crate) fn orphans(read: &dyn Read, session: SessionId) -> Result<Vec<Ino>, StoreError> {
    scan(read, &keys::orphans(session)).map(|found| found.map(|((_, ino), _)| ino)).collect()
}

/// Whether a session keeps that inode although it has no name.
pub(crate) fn is_orphan(read: &dyn Read, session: SessionId, ino: Ino) -> Result<bool, StoreError> {
    exists(read, &keys::orphan(session, ino))
}

/// Inodes that are being freed, at most `limit`: each wants an
/// [`Action::Free`](super::super::command::Action::Free) until it is done.
pub fn doomed(read: &dyn Read, limit: usize) -> Result<Vec<Ino>, StoreError> {
    let found = take(read, &keys::orphans(NOBODY), limit)?;
    Ok(found.into_iter().map(|((_, ino), _)| ino).collect())
}

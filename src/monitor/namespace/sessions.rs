//! Client sessions: their replicated state, and its cleanup.
//!
//! A session owns its reply slots (`Q`), its leased ids (`A`), its exclusive grants (`W`), its
//! programs' locks (in `K`), its pinned nameless inodes (`O`) and its quota reservations (`UR`).
//! Closing the session removes all of them. The first step marks it as closing, after which it can
//! change nothing. Cleanup that does not fit in one command continues in the next. The session's
//! own record is deleted last, so that a new leader can see which sessions are half closed.
//!
//! A session may be evicted while its process is alive but disconnected. That process opens a new
//! session and asks for the results of the mutations that it had sent. The slots of an evicted
//! session are therefore kept for at least `REPLIES_KEPT` (`J` records since when). A mutation
//! that has a stored reply is not applied twice, and one without a reply can never be applied. The
//! session's inode numbers are kept just as long, because the process may have shown some to its
//! programs and will create those files again.

use std::collections::BTreeSet;

use super::command::Outcome;
use super::fail::Fail;
use super::file_quota;
use super::inodes::At;
use super::keys::{self, IdKind};
use super::level;
use super::locks;
use super::orphans;
use super::quota;
use super::records::{Counter, Evicted, EvictedGrants, Range, Session};
use super::stripes;
use super::subtrees;
use super::txn::{Txn, get, scan, take};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::level::EVICTED_GRANTS_LEVEL;
use okapifs_protocol::types::{Errno, Ino, OpSeq, SessionId, StripeId, VolumeId, limits};
use okapifs_protocol::wire::metadata::{ClientInfo, TakeOver};
use okapifs_protocol::wire::mutations::Reply;

/// A command stops closing a session once it has changed this many records. Its last step may touch
/// at most a few thousand more.
const RECORDS_PER_STEP: usize = 2048;

/// The cursor value that means that all grants or locks have been scanned. No inode has this
/// number.
const NO_MORE: Ino = Ino(u64::MAX);

// A range's numbers are the bits of `Range::used`.
const _: () = assert!(limits::INODE_RANGE == u64::BITS as u64);

/// Opens a session, unless the client was revoked. The log orders the two commands, and the revoker
/// closes any sessions that the client has opened by then. A request with the nonce of an open
/// session is a retry after a lost reply.
pub(super) fn open(
    txn: &mut Txn<'_>,
    at: At,
    owner: &str,
    client: &ClientInfo,
    nonce: u128,
) -> Result<Outcome, StoreError> {
    if get(txn, &keys::member(Role::Client, owner))?.is_some_and(|member| member.revoked) {
        return Ok(Outcome::NoSession);
    }
    for found in scan(txn, &keys::all::<Session>()) {
        let (id, session) = found?;
        let is_same = session.nonce == nonce && session.owner == owner && session.client == *client;
        if is_same && session.closing.is_none() {
            return Ok(Outcome::Session(id));
        }
    }
    if let Some(refused) = level::too_old(txn, &client.program)? {
        return Ok(refused);
    }
    let id = SessionId(at.op.0);
    let (owner, client) = (owner.to_owned(), client.clone());
    let session = Session { owner, client, nonce, opened: at.time, closing: None };
    txn.put(&keys::session(id), &session);
    subtrees::store(txn, id, &session)?;
    Ok(Outcome::Session(id))
}

/// Closes or evicts a session.
pub(super) fn close(
    txn: &mut Txn<'_>,
    at: At,
    id: SessionId,
    evicted: bool,
) -> Result<Outcome, StoreError> {
    let Some(mut session) = get(txn, &keys::session(id))? else {
        return Ok(Outcome::NoSession);
    };
    let mut closing = session.closing.unwrap_or_default();
    if closing.grants != NO_MORE {
        let dropped;
        (dropped, closing.grants) = drop_grants(txn, id, closing.grants, &[])?;
        if evicted {
            note_evicted_grants(txn, id, &dropped)?;
        }
    }
    let are_next = closing.grants == NO_MORE && !is_breathless(txn);
    if are_next && closing.locks != NO_MORE {
        closing.locks = locks::drop_of(txn, at, id, closing.locks)?.unwrap_or(NO_MORE);
    }
    session.closing = Some(closing);
    txn.put(&keys::session(id), &session);
    let gone = closing.grants == NO_MORE
        && closing.locks == NO_MORE
        && locks::drop_delegations(txn, at, id, RECORDS_PER_STEP)?
        && close_ranges(txn, at, id, evicted)?
        && drop_orphans(txn, at, id)?
        && quota::release(txn, at, id, RECORDS_PER_STEP)?;
    if !gone {
        return Ok(Outcome::Partly);
    }
    file_quota::release(txn, id)?;
    if evicted {
        let Session { owner, client, .. } = session;
        txn.put(&keys::evicted(id), &Evicted { owner, client, at: at.time });
    } else {
        drop_replies(txn, id)?;
        subtrees::forget(txn, id)?;
        forget_evicted_grants(txn, id)?;
    }
    txn.delete(&keys::session(id));
    Ok(Outcome::Done)
}

/// Records the volumes of the inodes whose grants an evicted session has lost.
fn note_evicted_grants(txn: &mut Txn<'_>, id: SessionId, inos: &[Ino]) -> Result<(), StoreError> {
    if level::level(txn)? >= EVICTED_GRANTS_LEVEL {
        let mut volumes = evicted_grants(txn, id)?.unwrap_or_default();
        for ino in inos {
            volumes.extend(get(txn, &keys::inode(*ino))?.map(|inode| inode.volume));
        }
        txn.put(&keys::evicted_grants(id), &EvictedGrants { volumes });
    }
    Ok(())
}

/// Returns the volumes in which an evicted session may have unsaved changes, if that is known.
pub(crate) fn evicted_grants(
    read: &dyn Read,
    id: SessionId,
) -> Result<Option<BTreeSet<VolumeId>>, StoreError> {
    Ok(get(read, &keys::evicted_grants(id))?.map(|record| record.volumes))
}

fn forget_evicted_grants(txn: &mut Txn<'_>, id: SessionId) -> Result<(), StoreError> {
    if evicted_grants(txn, id)?.is_some() {
        txn.delete(&keys::evicted_grants(id));
    }
    Ok(())
}

/// Passes a session on to a new process, and releases what that process does not know of.
pub(super) fn take_over(
    txn: &mut Txn<'_>,
    at: At,
    TakeOver { session: id, nonce, client, kept_grants, .. }: &TakeOver,
) -> Result<Outcome, StoreError> {
    let Some(session) = get(txn, &keys::session(*id))?.filter(|it| it.closing.is_none()) else {
        return Ok(Outcome::NoSession);
    };
    if session.nonce >= *nonce {
        return Ok(Outcome::Done);
    }
    if let Some(refused) = level::too_old(txn, &client.program)? {
        return Ok(refused);
    }
    let mut next = Ino(0);
    while next != NO_MORE && !is_breathless(txn) {
        (_, next) = drop_grants(txn, *id, next, kept_grants)?;
    }
    let is_released = next == NO_MORE && close_ranges(txn, at, *id, false)?;
    if !is_released {
        return Ok(Outcome::Partly);
    }
    // The new process has saved its predecessor's deferred operations by now.
    file_quota::release(txn, *id)?;
    txn.put(&keys::session(*id), &Session { client: client.clone(), nonce: *nonce, ..session });
    Ok(Outcome::Done)
}

/// Makes the evicted sessions of an ended mount count as earlier sessions of another mount.
pub(super) fn succeed(
    txn: &mut Txn<'_>,
    id: SessionId,
    earlier: SessionId,
) -> Result<Outcome, StoreError> {
    let Some(Session { owner, client, .. }) = get(txn, &keys::session(id))? else {
        return Ok(Outcome::NoSession);
    };
    let Some(ended) = get(txn, &keys::evicted(earlier))? else { return Ok(Outcome::Done) };
    for (id, evicted) in take(txn, &keys::all::<Evicted>(), usize::MAX)? {
        if evicted.owner == owner && evicted.client.is_same_mount(&ended.client) {
            txn.put(&keys::evicted(id), &Evicted { client: client.clone(), ..evicted });
        }
    }
    Ok(Outcome::Done)
}

/// Deletes the replies of an evicted session, once its process is no longer expected to ask for
/// them.
pub(super) fn forget(txn: &mut Txn<'_>, id: SessionId) -> Result<Outcome, StoreError> {
    if get(txn, &keys::evicted(id))?.is_none() {
        return Ok(Outcome::NoSession);
    }
    drop_replies(txn, id)?;
    drop_inode_numbers(txn, id)?;
    subtrees::forget(txn, id)?;
    forget_evicted_grants(txn, id)?;
    txn.delete(&keys::evicted(id));
    Ok(Outcome::Done)
}

fn drop_replies(txn: &mut Txn<'_>, id: SessionId) -> Result<(), StoreError> {
    for ((_, slot), _) in take(txn, &keys::slots(id), limits::SESSION_SLOTS.into())? {
        txn.delete(&keys::slot(id, slot));
    }
    Ok(())
}

fn is_breathless(txn: &Txn<'_>) -> bool {
    txn.touched() >= RECORDS_PER_STEP
}

/// Releases a portion of the session's grants, starting at inode `from`. Returns their inodes, and
/// where to resume.
///
/// Sessions end rarely, whereas grants and locks change with every file that is used. So closing
/// scans the grants and locks of all sessions, which saves a second index key for each of them.
fn drop_grants(
    txn: &mut Txn<'_>,
    id: SessionId,
    from: Ino,
    kept: &[Ino],
) -> Result<(Vec<Ino>, Ino), StoreError> {
    let found = take(txn, &keys::grants(from), RECORDS_PER_STEP)?;
    let own = found.iter().filter(|(_, grant)| grant.session == id).map(|(ino, _)| *ino);
    let dropped = Vec::from_iter(own.filter(|ino| kept.binary_search(ino).is_err()));
    dropped.iter().for_each(|ino| txn.delete(&keys::grant(*ino)));
    let is_last = found.len() < RECORDS_PER_STEP;
    Ok((dropped, found.last().filter(|_| !is_last).map_or(NO_MORE, |(ino, _)| Ino(ino.0 + 1))))
}

fn drop_inode_numbers(txn: &mut Txn<'_>, id: SessionId) -> Result<(), StoreError> {
    for (start, _) in stripes::ranges_of(txn, id, IdKind::Inodes)? {
        txn.delete(&keys::range(IdKind::Inodes, start));
    }
    Ok(())
}

fn close_ranges(
    txn: &mut Txn<'_>,
    at: At,
    id: SessionId,
    evicted: bool,
) -> Result<bool, StoreError> {
    if !evicted || !level::follows(txn, Rule::KeptInodeNumbers)? {
        drop_inode_numbers(txn, id)?;
    }
    for (start, range) in stripes::ranges_of(txn, id, IdKind::Stripes)? {
        if is_breathless(txn) {
            return Ok(false);
        }
        stripes::close_range(txn, at, start, range, StripeId(u64::MAX))?;
    }
    Ok(true)
}

/// Unpins the session's nameless inodes. Returns true if none are left.
fn drop_orphans(txn: &mut Txn<'_>, at: At, id: SessionId) -> Result<bool, StoreError> {
    // Fetch a whole step's worth at once, because a separate search for each would skip over the
    // earlier ones every time.
    for ((_, ino), _) in take(txn, &keys::orphans(id), RECORDS_PER_STEP)? {
        if is_breathless(txn) {
            return Ok(false);
        }
        orphans::unpin(txn, at, id, ino)?;
    }
    Ok(!is_breathless(txn))
}

/// Leases a fresh range of ids.
fn lease(txn: &mut Txn<'_>, at: At, session: SessionId, kind: IdKind) -> Result<Reply, Fail> {
    let counter = keys::next_id(kind);
    let first = get(txn, &counter)?.ok_or(Errno::Io)?.value;
    let count = kind.range();
    let value = first + count;
    txn.put(&counter, &Counter { value });
    let range = Range { session, open_from: first, used: 0, birth: at.op };
    txn.put(&keys::range(kind, first), &range);
    Ok(Reply::Range { first, count })
}

/// Leases inode numbers.
pub(super) fn lease_inodes(txn: &mut Txn<'_>, at: At, session: SessionId) -> Result<Reply, Fail> {
    lease(txn, at, session, IdKind::Inodes)
}

/// Leases stripe ids, and closes the ids below `done_below`.
pub(super) fn lease_stripes(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    done_below: StripeId,
) -> Result<Reply, Fail> {
    stripes::close_ranges(txn, at, session, done_below)?;
    lease(txn, at, session, IdKind::Stripes)
}

/// Returns the session that leased an inode number, if it is an earlier session of the same
/// process.
pub(super) fn former_lessee(
    txn: &Txn<'_>,
    session: SessionId,
    ino: Ino,
) -> Result<Option<SessionId>, StoreError> {
    let key = keys::range(IdKind::Inodes, ino.0 - ino.0 % IdKind::Inodes.range());
    let Some(range) = get(txn, &key)? else { return Ok(None) };
    Ok(is_same_mount(txn, range.session, session)?.then_some(range.session))
}

/// Returns true if `old` has ended, and `new` continues its mount in the same incarnation. A state
/// that was restored or recovered may lack locks that other mounts have taken.
pub(super) fn is_predecessor(
    txn: &Txn<'_>,
    old: SessionId,
    new: SessionId,
) -> Result<bool, StoreError> {
    Ok(OpSeq(old.0).incarnation() == OpSeq(new.0).incarnation()
        && get(txn, &keys::session(old))?.is_none_or(|session| session.closing.is_some())
        && is_same_mount(txn, old, new)?)
}

fn is_same_mount(txn: &Txn<'_>, old: SessionId, new: SessionId) -> Result<bool, StoreError> {
    let process = |id| -> Result<_, StoreError> {
        let open = get(txn, &keys::session(id))?.map(|one| (one.owner, one.client));
        Ok(open.or(get(txn, &keys::evicted(id))?.map(|one| (one.owner, one.client))))
    };
    let both = process(old)?.zip(process(new)?);
    Ok(both.is_some_and(|(old, new)| old.0 == new.0 && old.1.is_same_mount(&new.1)))
}

/// Marks an inode number as used, and deletes its range if that is exhausted.
///
/// Fails with [`Errno::Invalid`] if the number is not leased to the session or was already used.
pub(super) fn use_inode_number(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<(), Fail> {
    let offset = ino.0 % IdKind::Inodes.range();
    let key = keys::range(IdKind::Inodes, ino.0 - offset);
    let bit = 1u64 << offset;
    let range = get(txn, &key)?.filter(|range| range.session == session && range.used & bit == 0);
    let mut range = range.ok_or(Errno::Invalid)?;
    range.used |= bit;
    range.birth = at.op;
    if range.used == u64::MAX {
        txn.delete(&key);
    } else {
        txn.put(&key, &range);
    }
    Ok(())
}

//! Operations on a file's content: truncate, punch and clone. All of them need the exclusive grant.
//!
//! A file may have more extents than one command may touch. The operation then proceeds in steps,
//! backwards from the end of its range. Each step leaves a consistent file: for example, a truncate
//! sets the size to the part that remains.

use super::attrs;
use super::extents::{RECORDS_PER_STEP, Surgery, clip, overlapping};
use super::fail::Fail;
use super::inodes::{At, live, regular};
use super::keys;
use super::level::{follows, level};
use super::quota;
use super::records::{Grant, Inode};
use super::snapshot_view::Past;
use super::snapshots;
use super::txn::{Txn, get};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::level::CTIME_LEVEL;
use okapifs_protocol::types::{DataVersion, Errno, Extent, Ino, SessionId, Timestamp, limits};
use okapifs_protocol::wire::mutations::{CloneRange, Op, Reply};
use okapifs_protocol::wire::queries::SnapshotId;

/// Maximum number of extents that one clone may copy. Each needs its own record and one or two `F`
/// records.
const CLONE_EXTENTS_MAX: usize = 1000;

const BLOCK: u64 = limits::BLOCK as u64;

/// The progress of an operation.
#[derive(Debug)]
pub(super) enum Step {
    /// The operation is complete.
    Done(Reply),
    /// The operation is partly done, and its changes must be kept. Applying it again continues it.
    Partly,
}

/// The reason why the monitors have the content that a clone's caller means.
#[derive(Clone, Copy)]
pub(super) enum Source {
    /// The caller holds the file's grant.
    Held,
    /// The file has this version, and no other session holds it.
    Version(DataVersion),
    Snapshot(SnapshotId),
}

/// Fails with [`Errno::Stale`] unless the session currently holds the file's exclusive grant.
pub(super) fn check_grant(read: &dyn Read, session: SessionId, ino: Ino) -> Result<(), Fail> {
    match get(read, &keys::grant(ino))? {
        Some(grant) if grant.session == session => Ok(()),
        _ => Err(Errno::Stale.into()),
    }
}

/// Records that a file's content changed at `mtime`, by the writer's clock. `None` means that it
/// changed before the file's times were set.
///
/// The ctime is not set to the command's time. The grant holder may have reported a ctime long
/// before the commit, and git and tar treat a file whose ctime changes by itself as modified.
pub(super) fn changed(inode: &mut Inode, at: At, mtime: Option<Timestamp>) {
    inode.birth = at.op;
    inode.dv = inode.dv.next();
    inode.md5 = None;
    if let Some(mtime) = mtime {
        inode.mtime = mtime;
        inode.ctime = inode.ctime.max(mtime);
    }
}

/// Like [`changed`], for a call that is waiting for this command. No later change can have set the
/// ctime, so a later ctime comes from a clock that is or was ahead, and is replaced.
fn changed_now(
    read: &dyn Read,
    inode: &mut Inode,
    at: At,
    mtime: Option<Timestamp>,
) -> Result<(), StoreError> {
    changed(inode, at, mtime);
    if level(read)? >= CTIME_LEVEL {
        inode.ctime = mtime.unwrap_or(inode.ctime);
    }
    Ok(())
}

/// Sets the size and removes all data beyond it. An extent that crosses the new end is shortened,
/// so zeros follow it if the file grows again.
pub(super) fn truncate(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
    (size, mtime): (u64, Option<Timestamp>),
) -> Result<Step, Fail> {
    let mut inode = regular(txn, ino)?;
    check_grant(txn, session, ino)?;
    if size > limits::FILE_BYTES_MAX {
        return Err(Errno::FileTooBig.into());
    }
    let mut surgery = Surgery::new(txn, at);
    let left = surgery.cut(ino, &mut inode, size, u64::MAX, Some(RECORDS_PER_STEP))?;
    surgery.finish()?;
    inode.size = left.unwrap_or(size);
    changed_now(txn, &mut inode, at, mtime)?;
    txn.put(&keys::inode(ino), &inode);
    Ok(match left {
        Some(_) => Step::Partly,
        None => Step::Done(Reply::Inode(inode.attr(ino))),
    })
}

/// Returns true if the operation truncates a file with setuid, setgid or capabilities. The mount
/// must first clear them under the grant.
pub(super) fn cuts_privileged_file(read: &dyn Read, op: &Op) -> Result<bool, StoreError> {
    let Op::Truncate { ino, .. } = *op else { return Ok(false) };
    attrs::has_privileges(read, ino)
}

/// Punches a hole of whole blocks.
pub(super) fn punch(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
    (offset, length, mtime): (u64, u64, Timestamp),
) -> Result<Step, Fail> {
    let mut inode = regular(txn, ino)?;
    check_grant(txn, session, ino)?;
    let end = offset.checked_add(length).ok_or(Errno::FileTooBig)?;
    if !offset.is_multiple_of(BLOCK) || !length.is_multiple_of(BLOCK) || length == 0 {
        return Err(Errno::Invalid.into());
    }
    let mut surgery = Surgery::new(txn, at);
    let left = surgery.cut(ino, &mut inode, offset, end, Some(RECORDS_PER_STEP))?;
    surgery.finish()?;
    changed_now(txn, &mut inode, at, Some(mtime))?;
    txn.put(&keys::inode(ino), &inode);
    Ok(match left {
        Some(_) => Step::Partly,
        None => Step::Done(Reply::Inode(inode.attr(ino))),
    })
}

/// Makes a range of a file share the extents of another range. The source can be another file, a
/// separate range of the same file, or any file in the given snapshot.
///
/// Fails with [`Errno::TooBig`] if either range has more extents than one command may change. The
/// client then clones in portions.
pub(super) fn clone(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    (source, range): (Source, &CloneRange),
) -> Result<Reply, Fail> {
    let past = match source {
        Source::Snapshot(snapshot) if snapshots::stands(txn, snapshot)? => {
            Some(Past::new(txn, snapshot))
        }
        Source::Snapshot(_) => return Err(Errno::Stale.into()),
        Source::Held | Source::Version(_) => None,
    };
    let read: &dyn Read = past.as_ref().map_or(txn, |past| past);
    let from = regular(read, range.from)?;
    let mut to = regular(txn, range.to)?;
    match source {
        Source::Held => check_grant(txn, session, range.from)?,
        Source::Version(dv) => {
            let grant = get(txn, &keys::grant(range.from))?;
            if from.dv != dv || grant.is_some_and(|grant| grant.session != session) {
                return Err(Errno::Busy.into());
            }
        }
        Source::Snapshot(_) => {}
    }
    check_grant(txn, session, range.to)?;
    // A range from a snapshot may be cloned onto its own position in the same file.
    let is_one = range.from == range.to && past.is_none();
    check_clone(range, is_one, &from, &to)?;
    if from.volume.present() != to.volume {
        return Err(Errno::CrossVolume.into());
    }
    let copies = copies(read, range)?;
    let before = to.stored;
    let end = range.to_offset + range.length;

    let mut surgery = Surgery::new(txn, at);
    let cut_to = end.next_multiple_of(BLOCK);
    let left = surgery.cut(range.to, &mut to, range.to_offset, cut_to, Some(RECORDS_PER_STEP))?;
    if left.is_some() {
        return Err(Errno::TooBig.into());
    }
    for copy in copies {
        surgery.insert(range.to, &mut to, copy)?;
    }
    surgery.finish()?;
    if to.stored > before {
        quota::check_bytes(txn, to.volume)?;
    }
    to.size = to.size.max(end);
    changed_now(txn, &mut to, at, Some(range.mtime))?;
    txn.put(&keys::inode(range.to), &to);
    Ok(Reply::Inode(to.attr(range.to)))
}

fn check_clone(range: &CloneRange, is_one: bool, from: &Inode, to: &Inode) -> Result<(), Errno> {
    let from_end = range.from_offset.checked_add(range.length);
    let to_end = range.to_offset.checked_add(range.length);
    let (from_end, to_end) = from_end.zip(to_end).ok_or(Errno::FileTooBig)?;
    if to_end > limits::FILE_BYTES_MAX {
        return Err(Errno::FileTooBig);
    }
    let aligned = range.from_offset.is_multiple_of(BLOCK) && range.to_offset.is_multiple_of(BLOCK);
    // An unaligned end must be the end of both files. In the middle of `to` it would wipe the rest
    // of its block.
    let whole = range.length.is_multiple_of(BLOCK) || from_end == from.size && to_end >= to.size;
    let apart = !is_one
        || from_end.next_multiple_of(BLOCK) <= range.to_offset
        || to_end.next_multiple_of(BLOCK) <= range.from_offset;
    if range.length == 0 || !aligned || !whole || !apart || from_end > from.size {
        return Err(Errno::Invalid);
    }
    Ok(())
}

/// Returns the extents of the source range, with the offsets that they will have in the
/// destination.
fn copies(read: &dyn Read, range: &CloneRange) -> Result<Vec<Extent>, Fail> {
    let end = range.from_offset + range.length;
    let found: Vec<Extent> = overlapping(read, range.from, range.from_offset, end)?
        .take(CLONE_EXTENTS_MAX + 1)
        .collect::<Result<_, _>>()?;
    if found.len() > CLONE_EXTENTS_MAX {
        return Err(Errno::TooBig.into());
    }
    let parts = found.iter().filter_map(|extent| clip(extent, range.from_offset, end));
    Ok(parts
        .map(|part| Extent { offset: part.offset - range.from_offset + range.to_offset, ..part })
        .collect())
}

/// Gives a session the exclusive grant of a file. The caller has checked that no other session
/// holds it.
pub(super) fn acquire(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
) -> Result<Reply, Fail> {
    let inode = regular(txn, ino)?;
    // A restarted mount asks again for the grants that cover its unsaved data. A new `birth` would
    // tell waiting snapshots and readers that the data has been committed.
    let is_held = get(txn, &keys::grant(ino))?.is_some_and(|grant| grant.session == session);
    if !is_held || !follows(txn, Rule::LastingGrants)? {
        txn.put(&keys::grant(ino), &Grant { session, birth: at.op });
    }
    Ok(Reply::Inode(inode.attr(ino)))
}

/// Releases the exclusive grant. Also succeeds if the session does not hold it.
pub(super) fn release(txn: &mut Txn<'_>, session: SessionId, ino: Ino) -> Result<Reply, Fail> {
    let held = get(txn, &keys::grant(ino))?;
    if held.is_some_and(|grant| grant.session == session) {
        txn.delete(&keys::grant(ino));
    }
    Ok(Reply::Done)
}

/// Stores the MD5 of a file's content, unless the content is no longer at version `dv`.
pub(super) fn set_md5(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    dv: DataVersion,
    md5: [u8; 16],
) -> Result<Reply, Fail> {
    let mut inode = live(txn, ino)?;
    if inode.dv == dv {
        inode.md5 = Some(md5);
        inode.birth = at.op;
        txn.put(&keys::inode(ino), &inode);
    }
    Ok(Reply::Done)
}

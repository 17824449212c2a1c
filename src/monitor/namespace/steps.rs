//! Changes that the holder of a directory has answered itself, and sends behind.
//!
//! Nobody else knows anything of what is in a directory while its maker holds it. So steps wait for nobody, and there is nothing
//! that could refuse them: the programs that asked have gone on long ago. A limit of files that is set meanwhile does not, either.

use super::fail::Fail;
use super::inodes::{At, live};
use super::keys;
use super::txn::{Txn, get};
use super::{attrs, caps, quota, sessions, tree};
use crate::types::{Errno, Ino, SessionId, Timestamp};
use crate::wire::mutations::{Create, Reply, STEPS_MAX, Step};

/// Refuses with [`Errno::Stale`] when the session does not hold what a step changes.
pub(super) fn apply(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    steps: &[Step],
) -> Result<Reply, Fail> {
    if steps.len() > STEPS_MAX {
        return Err(Errno::Invalid.into());
    }
    for step in steps {
        match step {
            Step::Make { create, time } => {
                must_hold(txn, session, create.parent)?;
                let parent = tree::directory_for(txn, create)?;
                sessions::use_inode_number(txn, at, session, create.ino)?;
                tree::make(txn, At { time: *time, ..at }, &parent, create, *time)?;
                tree::hold(txn, at, session, create);
            }
            Step::Set(set) => {
                let inode = live(txn, set.ino)?;
                must_hold(txn, session, if inode.is_directory() { set.ino } else { inode.parent })?;
                attrs::take_over(txn, at, set)?;
            }
        }
    }
    Ok(Reply::Done)
}

fn must_hold(txn: &Txn<'_>, session: SessionId, directory: Ino) -> Result<(), Fail> {
    if caps::holder(txn, directory)? == Some(session) { Ok(()) } else { Err(Errno::Stale.into()) }
}

/// Makes what a step was to make, in a directory that is not held any more.
pub(super) fn remake(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    (create, time): (&Create, Timestamp),
) -> Result<Reply, Fail> {
    // It was done, and the answer is forgotten.
    if get(txn, &keys::inode(create.ino))?.is_some_and(|inode| inode.crtime == time) {
        return Ok(Reply::Done);
    }
    let parent = tree::directory_for(txn, create)?;
    quota::check_inode(txn, parent.volume)?;
    let lessee = sessions::former_lessee(txn, session, create.ino)?.unwrap_or(session);
    sessions::use_inode_number(txn, at, lessee, create.ino)?;
    // Others may have changed the directory since: its time does not go back.
    let at = if time > parent.ctime { At { time, ..at } } else { at };
    tree::make(txn, at, &parent, create, time)?;
    // A file is written on under its grant. One that was lost is asked for anew.
    if lessee == session && !create.holds_directory() {
        tree::hold(txn, at, session, create);
    }
    Ok(Reply::Done)
}

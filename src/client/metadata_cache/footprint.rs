//! The inodes and names that a query or a change affects.

use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::mutations::{Op, Rename, RenameMode, Reply};
use okapifs_protocol::wire::queries::Query;

/// Returns the inode whose lease covers the query's result, apart from any attributes in the reply.
pub(super) fn subject_of(query: &Query) -> Option<Ino> {
    match query {
        Query::Lookup { parent, .. } => Some(*parent),
        Query::ReadDir { dir, .. } => Some(*dir),
        Query::ReadLink { ino } | Query::GetXattr { ino, .. } | Query::ListXattr { ino } => {
            Some(*ino)
        }
        Query::Attr { .. }
        | Query::Open { .. }
        | Query::Map { .. }
        | Query::Lock { .. }
        | Query::Space { .. }
        | Query::Snapshots { .. }
        | Query::Freeing { .. }
        | Query::Gates { .. }
        | Query::Survey(_)
        | Query::Changes { .. }
        | Query::FirstName { .. }
        | Query::Encrypted
        | Query::Key { .. }
        | Query::AsOf { .. } => None,
    }
}

/// Returns each name that a change created, moved or removed, with the inode that it now refers to,
/// or `None` if the name no longer exists.
pub(super) fn names_left<'a>(
    op: &'a Op,
    reply: &Result<Reply, Errno>,
) -> Vec<(Ino, &'a [u8], Option<Ino>)> {
    match (op, reply) {
        (
            Op::Create(create),
            Ok(Reply::Inode(attr) | Reply::HeldDirectory(attr) | Reply::HeldUnderQuota(attr)),
        ) => {
            vec![(create.parent, &create.name, Some(attr.ino))]
        }
        (Op::Link { parent, name, .. }, Ok(Reply::Inode(attr))) => {
            vec![(*parent, name, Some(attr.ino))]
        }
        (Op::Unlink { parent, name } | Op::Rmdir { parent, name }, Ok(Reply::Removed(_))) => {
            vec![(*parent, name, None)]
        }
        (Op::Rename(rename), Ok(Reply::Renamed { moved, .. })) => {
            let Rename { parent, name, new_parent, new_name, mode } = rename;
            match (&moved[..], mode) {
                ([attr], RenameMode::Replace | RenameMode::NoReplace) => {
                    vec![(*parent, name, None), (*new_parent, new_name, Some(attr.ino))]
                }
                // The names were exchanged, or were links to the same inode. They will be looked up
                // again.
                _ => Vec::new(),
            }
        }
        _ => Vec::new(),
    }
}

/// Returns the inodes that an operation changed, apart from the directories in [`Op::names`].
pub(crate) fn inodes_of(op: &Op, reply: &Reply) -> Vec<Ino> {
    match (op, reply) {
        (_, Reply::Removed(removed)) => vec![removed.attr.ino],
        (_, Reply::Renamed { moved, replaced }) => {
            let replaced = replaced.iter().map(|removed| &removed.attr);
            moved.iter().chain(replaced).map(|attr| attr.ino).collect()
        }
        (
            Op::Link { ino, .. }
            | Op::SetAttr { ino, .. }
            | Op::SetOwner { ino, .. }
            | Op::Truncate { ino, .. }
            | Op::Punch { ino, .. }
            | Op::SetXattr { ino, .. }
            | Op::RemoveXattr { ino, .. }
            | Op::SetMd5 { ino, .. },
            _,
        ) => vec![*ino],
        (Op::SetHeld(files), _) => files.iter().map(|file| file.ino).collect(),
        (Op::Clone(range), _) => vec![range.from, range.to],
        (
            Op::Create(_)
            | Op::TmpFile(_)
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::Rename(_)
            | Op::Accessed { .. }
            | Op::Commit(_)
            | Op::Relocate(_)
            | Op::Acquire { .. }
            | Op::Release { .. }
            | Op::Reserve(_)
            | Op::Overdraw(_)
            | Op::Lock(_)
            | Op::LeaseInodes
            | Op::LeaseStripes { .. }
            | Op::CloseStripes { .. }
            | Op::CloneAsOf { .. }
            | Op::Steps(_)
            | Op::Redo(_)
            | Op::Hold { .. }
            | Op::Cancel
            | Op::RedoAttrs(_)
            | Op::CloneVersion { .. }
            | Op::HoldLocks { .. }
            | Op::ReturnLocks { .. }
            | Op::Reclaim { .. }
            | Op::ReserveInodes { .. }
            | Op::ReturnInodes
            | Op::HoldAttrs { .. },
            _,
        ) => op.written(),
    }
}

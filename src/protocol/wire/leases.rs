//! Shared leases: which inodes a reply grants leases on, and how leases are returned.
//!
//! A client may cache a reply only while the state behind it is unchanged. With each reply, the
//! leader therefore records that the session has a **shared lease** on every inode that the reply
//! covers. Before changing an inode, it recalls the leases of all other sessions
//! ([`Notice::Invalidate`], [`Request::GiveBack`]). Both sides must agree on which lease covers
//! which data:
//!
//! | cached data | covered by the lease on |
//! |---|---|
//! | attributes (except atime updates by other readers), extended attributes, a link's target, the map | the inode |
//! | the presence or absence of a name in a directory; a listing | the directory |
//!
//! A directory on which another client also has a lease is **common**. The monitors flag this when
//! they return names from it ([`names_told_by`]), and the client then lets its kernel cache those
//! names only briefly. So at most one client, the first one, has a kernel that caches a directory's
//! names for longer. Invalidating names in a kernel may have to wait for a program that is changing
//! the same directory, and that program may be waiting for us. With this rule, two clients never
//! wait for each other.
//!
//! The holder of an exclusive grant may have newer attributes than the monitors, so no lease is
//! given on a file that another session holds.
//!
//! Shared leases have a short **term**, so that a dead machine delays a change only briefly. A
//! client uses them for `SHARED_TERM` after it sent a successful renewal. The leader waits for a
//! recalled lease for `SHARED_TIMEOUT` after it granted that renewal.
//!
//! [`Notice::Invalidate`]: super::metadata::Notice::Invalidate
//! [`Request::GiveBack`]: super::metadata::Request::GiveBack

use bincode::{Decode, Encode};

use super::mutations::{Op, Reply};
use super::queries::{Answer, Query};
use crate::types::{Attr, Errno, FileKind, Ino, LeaseStamp, SessionId};

/// See [`Request::GiveBack`](super::metadata::Request::GiveBack).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct GiveBack {
    pub session: SessionId,
    /// Each inode, with the stamp of the latest lease that the client knows of. A lease that was
    /// granted later stays valid. At most [`PINS_MAX`](super::metadata::PINS_MAX).
    pub leases: Vec<(Ino, LeaseStamp)>,
    /// The inodes in `leases` that are still open, each with a generation as in [`Query::Open`].
    /// Until now, the lease has served as their pin.
    pub pins: Vec<(Ino, u64)>,
}

/// The **shared leases** that come with a reply and allow the client to cache it. [`told_of`] lists
/// the inodes that they cover. An inode does not change while a client has a lease on it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Leased {
    /// The stamp of the last of these leases.
    pub stamp: LeaseStamp,
    /// Inodes that came without a lease: they are being changed.
    pub except: Vec<Ino>,
}

/// The current attributes of the inodes that a batch of mutations has [affected](left_by), so that
/// the client need not query them. They include any changes that other clients have made meanwhile.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Aftermath {
    /// One entry per inode, omitting inodes that no longer exist.
    pub attrs: Vec<Attr>,
    pub leased: Leased,
}

/// Returns the inodes whose current attributes accompany the reply to `op`: the directories whose
/// entries it changed, and the inodes that it created, moved or changed.
pub fn left_by(op: &Op, reply: &Result<Reply, Errno>) -> Vec<Ino> {
    match (op, reply) {
        (
            Op::Create(create),
            Ok(Reply::Inode(attr) | Reply::HeldDirectory(attr) | Reply::HeldUnderQuota(attr)),
        ) => {
            vec![create.parent, attr.ino]
        }
        (Op::Link { parent, .. }, Ok(Reply::Inode(attr))) => vec![*parent, attr.ino],
        (Op::SetAttr { .. } | Op::SetOwner { .. }, Ok(Reply::Inode(attr))) => vec![attr.ino],
        (Op::Unlink { parent, .. } | Op::Rmdir { parent, .. }, Ok(Reply::Removed(_))) => {
            vec![*parent]
        }
        (Op::Rename(rename), Ok(Reply::Renamed { moved, .. })) => {
            let moved = moved.iter().map(|attr| attr.ino);
            [rename.parent, rename.new_parent].into_iter().chain(moved).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the inodes that the answer to a query describes.
pub fn told_of(query: &Query, answer: &Result<Answer, Errno>) -> Vec<Ino> {
    match (query, answer) {
        // Snapshots never change, so they need no leases.
        (Query::AsOf { .. }, _) => Vec::new(),
        (Query::Lookup { parent, .. }, Ok(Answer::Attr(attr))) => vec![*parent, attr.ino],
        (Query::Lookup { parent, .. }, Err(Errno::NotFound)) => vec![*parent],
        (_, Ok(Answer::Attr(attr))) => vec![attr.ino],
        (_, Ok(Answer::Map(slice))) => vec![slice.attr.ino],
        (Query::ReadDir { dir, .. }, Ok(Answer::Entries { entries, .. })) => {
            let attrs = entries.iter().filter_map(|entry| entry.attr.as_ref());
            std::iter::once(*dir).chain(attrs.map(|attr| attr.ino)).collect()
        }
        (
            Query::ReadLink { ino } | Query::GetXattr { ino, .. } | Query::ListXattr { ino },
            Ok(Answer::Bytes(_) | Answer::Names(_)),
        )
        | (Query::GetXattr { ino, .. }, Err(Errno::NoAttribute)) => vec![*ino],
        _ => Vec::new(),
    }
}

/// Returns the directories whose entries the answer to a query reveals. That includes showing that
/// a name is absent, or that a directory is empty.
pub fn names_told_by(query: &Query, answer: &Result<Answer, Errno>) -> Vec<Ino> {
    if let Query::AsOf { .. } = query {
        return Vec::new();
    }
    let subject = match (query, answer) {
        (Query::Lookup { parent, .. }, Ok(_) | Err(Errno::NotFound)) => Some(*parent),
        (Query::ReadDir { dir, .. }, Ok(_)) => Some(*dir),
        _ => None,
    };
    let attrs: Vec<&Attr> = match answer {
        Ok(Answer::Attr(attr)) => vec![attr],
        Ok(Answer::Entries { entries, .. }) => {
            entries.iter().filter_map(|entry| entry.attr.as_ref()).collect()
        }
        _ => Vec::new(),
    };
    let empty = attrs.into_iter().filter(|attr| attr.kind == FileKind::Directory && attr.size == 0);
    subject.into_iter().chain(empty.map(|attr| attr.ino)).collect()
}

//! The properties of each [`Op`] that both clients and monitors need.
//!
//! A new operation fails to compile until it has a row in [`Op::properties`]. Each `match` that
//! decides about names, IDs, access, cached state or the journal also names all variants. With a
//! wildcard there, the operation could silently be sent with plaintext names and unmapped IDs.

use std::ops::Range;

use super::deferred_ops::DeferredOp;
use super::locks::SetLock;
use super::mutations::{Create, Op, Rename};
use crate::types::{Ino, LockMode, LockRequest};

/// The columns of the table in [`Op::properties`].
#[derive(Clone, Copy, Debug)]
pub struct Properties {
    /// It is visible to other clients, or keeps them from writing. A read-only client is refused.
    pub changes: bool,
    /// A snapshot would show the difference.
    pub is_history: bool,
    /// It adds names, attributes or extents, so monitors that are short of space refuse it. A plain
    /// rename removes as much as it adds, a punch or truncation also frees space, and locks are few
    /// and temporary. Deferred operations and their replays have already succeeded for their
    /// programs, so their directories are recalled instead.
    pub grows: bool,
    /// It removes or renames a directory entry. Deferred operations do not count.
    pub removes_name: bool,
    /// It releases something that other sessions may be waiting for, and so needs no other
    /// session's permission.
    pub gives_back: bool,
    /// It waits until all sessions have attached to a new leader, because it changes state that
    /// they may cache under leases which the leader does not know yet.
    pub waits_for_grace: bool,
    /// It may be chained behind deferred operations. It is small and has no name, because waiting
    /// for a key would hold up their whole queue.
    pub may_ride: bool,
}

impl Op {
    #[inline]
    #[rustfmt::skip]
    pub fn properties(&self) -> Properties {
        const Y: bool = true;
        const N: bool = false;
        let excludes = |lock: &LockRequest| lock.mode == Some(LockMode::Exclusive);
        let [changes, is_history, grows, removes_name, gives_back, waits_for_grace, may_ride] =
        match self {
            Self::Create(_)             => [Y, Y, Y, N, N, Y, N],
            Self::TmpFile(_)            => [Y, N, Y, N, N, N, N],
            Self::Link { .. }           => [Y, Y, Y, N, N, Y, N],
            Self::Unlink { .. }         => [Y, Y, N, Y, N, Y, N],
            Self::Rmdir { .. }          => [Y, Y, N, Y, N, Y, N],
            Self::SetAttr { .. }        => [Y, Y, N, N, N, Y, Y],
            Self::Accessed { .. }       => [Y, N, N, N, N, N, N],
            Self::Truncate { .. }       => [Y, Y, N, N, N, N, N],
            Self::Punch { .. }          => [Y, Y, N, N, N, N, N],
            Self::Clone(_)              => [Y, Y, Y, N, N, N, Y],
            Self::SetXattr { .. }       => [Y, Y, Y, N, N, Y, N],
            Self::RemoveXattr { .. }    => [Y, Y, N, N, N, Y, N],
            Self::Commit(_)             => [Y, Y, Y, N, Y, N, N],
            Self::Relocate(_)           => [Y, N, Y, N, N, N, N],
            Self::Acquire { .. }        => [N, N, N, N, N, Y, N],
            Self::Release { .. }        => [N, N, N, N, Y, N, N],
            Self::SetMd5 { .. }         => [N, N, N, N, N, N, N],
            Self::Reserve(_)            => [N, N, N, N, N, N, N],
            Self::Overdraw(_)           => [Y, N, N, N, N, N, N],
            Self::LeaseInodes           => [N, N, N, N, N, N, N],
            Self::LeaseStripes { .. }   => [N, N, N, N, N, N, N],
            Self::CloseStripes { .. }   => [N, N, N, N, N, N, N],
            Self::CloneAsOf { .. }      => [Y, Y, Y, N, N, N, Y],
            Self::SetHeld(_)            => [Y, Y, N, N, Y, N, N],
            Self::Redo(_)               => [Y, Y, N, N, N, Y, N],
            Self::Hold { .. }           => [Y, N, N, N, N, Y, N],
            Self::Cancel                => [N, N, N, N, Y, N, N],
            Self::RedoAttrs(_)          => [Y, Y, N, N, N, Y, N],
            Self::CloneVersion { .. }   => [Y, Y, Y, N, N, N, Y],
            Self::HoldLocks { .. }      => [Y, N, N, N, N, N, N],
            Self::ReturnLocks { .. }    => [N, N, N, N, Y, N, N],
            Self::ReserveInodes { .. }  => [Y, N, N, N, N, N, N],
            Self::ReturnInodes          => [N, N, N, N, Y, N, N],
            Self::HoldAttrs { .. }      => [Y, N, N, N, N, Y, N],
            Self::SetOwner { .. }       => [Y, Y, N, N, N, Y, Y],
            Self::Rename(it)            => [Y, Y, it.whiteout().is_some(), Y, N, Y, N],
            Self::Lock(it)              => [excludes(&it.request), N, N, N, it.request.mode.is_none(), N, N],
            Self::Steps(ops)            => [Y, Y, N, N, Y, ops.iter().any(|it| it.left().is_some()), N],
            Self::Reclaim { locks, .. } => [locks.iter().any(excludes), N, N, N, locks.is_empty(), N, N],
        };
        Properties {
            changes, is_history, grows, removes_name, gives_back, waits_for_grace, may_ride,
        }
    }

    /// Returns the creations in this operation, including the deferred ones.
    pub fn creations(&self) -> Vec<&Create> {
        match self {
            Self::Create(create) => vec![create],
            _ => self.deferred_ops().iter().filter_map(DeferredOp::made).collect(),
        }
    }

    /// Returns the names that this operation creates, removes or replaces, each with its directory.
    /// The names in deferred operations are not included.
    #[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub fn names(&self) -> Vec<(Ino, &[u8])> {
        match self {
            Self::Create(Create { parent, name, .. })
            | Self::Link { parent, name, .. }
            | Self::Unlink { parent, name }
            | Self::Rmdir { parent, name } => vec![(*parent, name)],
            Self::Rename(Rename { parent, name, new_parent, new_name, .. }) => {
                vec![(*parent, name), (*new_parent, new_name)]
            }
            Self::TmpFile(_)
            | Self::SetAttr { .. }
            | Self::SetOwner { .. }
            | Self::Accessed { .. }
            | Self::Truncate { .. }
            | Self::Punch { .. }
            | Self::Clone(_)
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::Commit(_)
            | Self::Relocate(_)
            | Self::Acquire { .. }
            | Self::Release { .. }
            | Self::SetMd5 { .. }
            | Self::Reserve(_)
            | Self::Overdraw(_)
            | Self::Lock(_)
            | Self::LeaseInodes
            | Self::LeaseStripes { .. }
            | Self::CloseStripes { .. }
            | Self::CloneAsOf { .. }
            | Self::SetHeld(_)
            | Self::Steps(_)
            | Self::Redo(_)
            | Self::Hold { .. }
            | Self::Cancel
            | Self::RedoAttrs(_)
            | Self::CloneVersion { .. }
            | Self::HoldLocks { .. }
            | Self::ReturnLocks { .. }
            | Self::Reclaim { .. }
            | Self::ReserveInodes { .. }
            | Self::ReturnInodes
            | Self::HoldAttrs { .. } => Vec::new(),
        }
    }

    /// Returns the existing inode whose attributes this operation changes without its grant.
    #[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub fn changed_without_grant(&self) -> Option<Ino> {
        match *self {
            Self::Link { ino, .. }
            | Self::SetAttr { ino, .. }
            | Self::SetOwner { ino, .. }
            | Self::SetXattr { ino, .. }
            | Self::RemoveXattr { ino, .. } => Some(ino),
            Self::Create(_)
            | Self::TmpFile(_)
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename(_)
            | Self::Accessed { .. }
            | Self::Truncate { .. }
            | Self::Punch { .. }
            | Self::Clone(_)
            | Self::Commit(_)
            | Self::Relocate(_)
            | Self::Acquire { .. }
            | Self::Release { .. }
            | Self::SetMd5 { .. }
            | Self::Reserve(_)
            | Self::Overdraw(_)
            | Self::Lock(_)
            | Self::LeaseInodes
            | Self::LeaseStripes { .. }
            | Self::CloseStripes { .. }
            | Self::CloneAsOf { .. }
            | Self::SetHeld(_)
            | Self::Steps(_)
            | Self::Redo(_)
            | Self::Hold { .. }
            | Self::Cancel
            | Self::RedoAttrs(_)
            | Self::CloneVersion { .. }
            | Self::HoldLocks { .. }
            | Self::ReturnLocks { .. }
            | Self::Reclaim { .. }
            | Self::ReserveInodes { .. }
            | Self::ReturnInodes
            | Self::HoldAttrs { .. } => None,
        }
    }

    /// Returns the bytes of its file that a truncation or a hole punch discards.
    pub fn discarded_range(&self) -> Option<Range<u64>> {
        match *self {
            Self::Truncate { size, .. } => Some(size..u64::MAX),
            Self::Punch { offset, length, .. } => Some(offset..offset.saturating_add(length)),
            _ => None,
        }
    }

    /// Returns the existing directory whose delegation this operation requests.
    pub fn wanted_directory(&self) -> Option<Ino> {
        match *self {
            Self::Hold { dir } | Self::HoldAttrs { dir } => Some(dir),
            _ => None,
        }
    }

    /// Returns the request if this operation takes a lock, as opposed to releasing one.
    pub fn new_lock(&self) -> Option<&LockRequest> {
        let Self::Lock(SetLock { request, .. }) = self else { return None };
        request.mode.map(|_| request)
    }

    /// Returns the files to which a commit or a clone gives new content.
    #[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub fn written(&self) -> Vec<Ino> {
        match self {
            Self::Commit(commit) => commit.pieces.iter().map(|piece| piece.piece.ino).collect(),
            Self::Clone(range)
            | Self::CloneAsOf { range, .. }
            | Self::CloneVersion { range, .. } => vec![range.to],
            Self::Create(_)
            | Self::TmpFile(_)
            | Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename(_)
            | Self::SetAttr { .. }
            | Self::SetOwner { .. }
            | Self::Accessed { .. }
            | Self::Truncate { .. }
            | Self::Punch { .. }
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::Relocate(_)
            | Self::Acquire { .. }
            | Self::Release { .. }
            | Self::SetMd5 { .. }
            | Self::Reserve(_)
            | Self::Overdraw(_)
            | Self::Lock(_)
            | Self::LeaseInodes
            | Self::LeaseStripes { .. }
            | Self::CloseStripes { .. }
            | Self::SetHeld(_)
            | Self::Steps(_)
            | Self::Redo(_)
            | Self::Hold { .. }
            | Self::Cancel
            | Self::RedoAttrs(_)
            | Self::HoldLocks { .. }
            | Self::ReturnLocks { .. }
            | Self::Reclaim { .. }
            | Self::ReserveInodes { .. }
            | Self::ReturnInodes
            | Self::HoldAttrs { .. } => Vec::new(),
        }
    }

    /// Returns the deferred operations that this operation carries.
    pub fn deferred_ops(&self) -> &[DeferredOp] {
        match self {
            Self::Steps(ops) => ops,
            Self::Redo(op) => std::slice::from_ref(op),
            _ => &[],
        }
    }
}

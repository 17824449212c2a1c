//! The properties of each [`Op`] that both clients and monitors need.
//!
//! Every `match` that classifies operations, here or elsewhere, names all variants. The compiler
//! then lists the decisions that a new operation needs. With a wildcard, that operation would
//! silently be sent with plaintext names and unmapped IDs.

#![warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use std::ops::Range;

use super::deferred_ops::DeferredOp;
use super::locks::SetLock;
use super::mutations::{Create, Op, Rename};
use crate::types::{Ino, LockRequest};

impl Op {
    /// Returns the names that this operation creates, removes or replaces, each with its directory.
    /// The names in deferred operations are not included.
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

    /// Returns true if this operation removes or renames a directory entry. Deferred operations do
    /// not count.
    pub fn removes_name(&self) -> bool {
        match self {
            Self::Unlink { .. } | Self::Rmdir { .. } | Self::Rename(_) => true,
            Self::Create(_)
            | Self::TmpFile(_)
            | Self::Link { .. }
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
            | Self::HoldAttrs { .. } => false,
        }
    }

    /// Returns the bytes of its file that a truncation or a hole punch discards.
    pub fn discarded_range(&self) -> Option<Range<u64>> {
        match *self {
            Self::Truncate { size, .. } => Some(size..u64::MAX),
            Self::Punch { offset, length, .. } => Some(offset..offset.saturating_add(length)),
            Self::Create(_)
            | Self::TmpFile(_)
            | Self::Link { .. }
            | Self::Unlink { .. }
            | Self::Rmdir { .. }
            | Self::Rename(_)
            | Self::SetAttr { .. }
            | Self::SetOwner { .. }
            | Self::Accessed { .. }
            | Self::Clone(_)
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::Commit(_)
            | Self::Relocate(_)
            | Self::Acquire { .. }
            | Self::Release { .. }
            | Self::SetMd5 { .. }
            | Self::Reserve(_)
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

    /// Returns the existing directory whose delegation this operation requests.
    pub fn wanted_directory(&self) -> Option<Ino> {
        match *self {
            Self::Hold { dir } | Self::HoldAttrs { dir } => Some(dir),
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
            | Self::Clone(_)
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::Commit(_)
            | Self::Relocate(_)
            | Self::Acquire { .. }
            | Self::Release { .. }
            | Self::SetMd5 { .. }
            | Self::Reserve(_)
            | Self::Lock(_)
            | Self::LeaseInodes
            | Self::LeaseStripes { .. }
            | Self::CloseStripes { .. }
            | Self::CloneAsOf { .. }
            | Self::SetHeld(_)
            | Self::Steps(_)
            | Self::Redo(_)
            | Self::Cancel
            | Self::RedoAttrs(_)
            | Self::CloneVersion { .. }
            | Self::HoldLocks { .. }
            | Self::ReturnLocks { .. }
            | Self::Reclaim { .. }
            | Self::ReserveInodes { .. }
            | Self::ReturnInodes => None,
        }
    }

    /// Returns the request if this operation takes a lock, as opposed to releasing one.
    pub fn new_lock(&self) -> Option<&LockRequest> {
        let Self::Lock(SetLock { request, .. }) = self else { return None };
        request.mode.map(|_| request)
    }

    /// Returns the files to which a commit or a clone gives new content.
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
            | Self::Clone(_)
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::Commit(_)
            | Self::Relocate(_)
            | Self::Acquire { .. }
            | Self::Release { .. }
            | Self::SetMd5 { .. }
            | Self::Reserve(_)
            | Self::Lock(_)
            | Self::LeaseInodes
            | Self::LeaseStripes { .. }
            | Self::CloseStripes { .. }
            | Self::CloneAsOf { .. }
            | Self::SetHeld(_)
            | Self::Hold { .. }
            | Self::Cancel
            | Self::RedoAttrs(_)
            | Self::CloneVersion { .. }
            | Self::HoldLocks { .. }
            | Self::ReturnLocks { .. }
            | Self::Reclaim { .. }
            | Self::ReserveInodes { .. }
            | Self::ReturnInodes
            | Self::HoldAttrs { .. } => &[],
        }
    }

    /// Returns true if the operation releases something that other sessions may be waiting for.
    /// Such an operation needs no other session's permission.
    pub fn gives_back(&self) -> bool {
        match self {
            Self::Release { .. }
            | Self::Commit(_)
            | Self::SetHeld(_)
            | Self::Steps(_)
            | Self::ReturnLocks { .. }
            | Self::ReturnInodes
            | Self::Cancel => true,
            Self::Lock(lock) => lock.request.mode.is_none(),
            Self::Reclaim { locks, .. } => locks.is_empty(),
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
            | Self::Clone(_)
            | Self::SetXattr { .. }
            | Self::RemoveXattr { .. }
            | Self::Relocate(_)
            | Self::Acquire { .. }
            | Self::SetMd5 { .. }
            | Self::Reserve(_)
            | Self::LeaseInodes
            | Self::LeaseStripes { .. }
            | Self::CloseStripes { .. }
            | Self::CloneAsOf { .. }
            | Self::Redo(_)
            | Self::Hold { .. }
            | Self::RedoAttrs(_)
            | Self::CloneVersion { .. }
            | Self::HoldLocks { .. }
            | Self::ReserveInodes { .. }
            | Self::HoldAttrs { .. } => false,
        }
    }
}

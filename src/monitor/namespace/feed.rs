//! Describes applied operations for the [change feed](okapifs_protocol::wire::feed).
//!
//! Each operation is described from the state right after it, so its paths are those of that
//! moment. The descriptions stay in the transaction, and are dropped with it if it is refused. This
//! module only reads, so a monitor that records reaches the same state as the others.

use std::collections::BTreeSet;

use super::content::Step;
use super::inodes::At;
use super::txn::{Txn, get, take};
use super::{grants, keys, paths};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{FileKind, Ino, OpSeq, SessionId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::feed::{Change, Kind};
use okapifs_protocol::wire::mutations::{Create, Op, PieceOutcome, Rename, RenameMode, Reply};

/// A file with hard links is reported under at most this many names.
const NAMES_MAX: usize = 16;

/// Describes the operations of one session.
pub(super) struct Describer<'a> {
    read: &'a dyn Read,
    at: At,
    session: SessionId,
    changes: Vec<(OpSeq, Change)>,
}

/// Calls `describe` if the transaction has a feed and has changed anything.
pub(super) fn record(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    describe: impl FnOnce(&mut Describer<'_>) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    if txn.feed.is_some() && txn.touched() > 0 {
        let mut describer = Describer { read: &*txn, at, session, changes: Vec::new() };
        describe(&mut describer)?;
        let changes = describer.changes;
        txn.add_to_feed(Some(changes));
    }
    Ok(())
}

impl Describer<'_> {
    #[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub(super) fn op(&mut self, op: &Op, step: &Step) -> Result<(), StoreError> {
        // A part of a truncation counts as a write, because its session may never finish it.
        let reply = if let Step::Done(reply) = step { reply } else { &Reply::Done };
        match op {
            Op::Create(create) => self.creation(create),
            Op::Link { ino, parent, name } => self.name(Kind::Created, *ino, *parent, name),
            Op::Unlink { parent, name } | Op::Rmdir { parent, name } => {
                let Reply::Removed(removed) = reply else { return Ok(()) };
                self.name(Kind::Removed, removed.attr.ino, *parent, name)
            }
            Op::Rename(rename) => self.rename(rename, reply),
            Op::Redo(redone) => self.deferred(redone),
            Op::SetAttr { ino, .. }
            | Op::SetOwner { ino, .. }
            | Op::SetXattr { ino, .. }
            | Op::RemoveXattr { ino, .. } => self.inode(&Kind::AttributesSet, *ino),
            Op::RedoAttrs(lost) => self.inode(&Kind::AttributesSet, lost.set.ino),
            Op::SetHeld(files) => files.iter().try_for_each(|file| {
                let is_held = grants::holder(self.read, file.ino)? == Some(self.session);
                if is_held { self.inode(&Kind::AttributesSet, file.ino) } else { Ok(()) }
            }),
            Op::Truncate { ino, .. } | Op::Punch { ino, .. } => self.inode(&Kind::Written, *ino),
            Op::Clone(range) | Op::CloneAsOf { range, .. } | Op::CloneVersion { range, .. } => {
                self.inode(&Kind::Written, range.to)
            }
            Op::Commit(_) => {
                let Reply::Committed(outcomes) = reply else { return Ok(()) };
                let pieces = op.written().into_iter().zip(outcomes);
                let accepted = pieces.filter(|(_, it)| matches!(it, PieceOutcome::Accepted { .. }));
                let files = BTreeSet::from_iter(accepted.map(|(ino, _)| ino));
                files.into_iter().try_for_each(|ino| self.inode(&Kind::Written, ino))
            }
            // Deferred operations are described one by one, while they are applied.
            Op::Steps(_)
            | Op::TmpFile(_)
            | Op::Accessed { .. }
            | Op::Relocate(_)
            | Op::Acquire { .. }
            | Op::Release { .. }
            | Op::Hold { .. }
            | Op::HoldAttrs { .. }
            | Op::SetMd5 { .. }
            | Op::Reserve(_)
            | Op::Overdraw(_)
            | Op::ReserveInodes { .. }
            | Op::ReturnInodes
            | Op::Lock(_)
            | Op::HoldLocks { .. }
            | Op::ReturnLocks { .. }
            | Op::Reclaim { .. }
            | Op::LeaseInodes
            | Op::LeaseStripes { .. }
            | Op::CloseStripes { .. }
            | Op::Cancel => Ok(()),
        }
    }

    pub(super) fn deferred(&mut self, op: &DeferredOp) -> Result<(), StoreError> {
        match op {
            DeferredOp::Make { create, .. } => self.creation(create),
            DeferredOp::Set(set) => self.inode(&Kind::AttributesSet, set.ino),
            DeferredOp::Remove { entry, .. } => {
                self.name(Kind::Removed, entry.ino, entry.parent, &entry.name)
            }
            DeferredOp::Rename { entry, new_name, .. } => {
                let from = paths::of_name(self.read, entry.parent, &entry.name)?;
                self.name(Kind::Renamed { from }, entry.ino, entry.parent, new_name)
            }
        }
    }

    fn creation(&mut self, create: &Create) -> Result<(), StoreError> {
        self.name(Kind::Created, create.ino, create.parent, &create.name)
    }

    /// No order of two renames has the effect of an exchange, so that becomes two creations.
    fn rename(&mut self, rename: &Rename, reply: &Reply) -> Result<(), StoreError> {
        let Reply::Renamed { moved, replaced } = reply else { return Ok(()) };
        let targets = [(rename.new_parent, &rename.new_name), (rename.parent, &rename.name)];
        for ((attr, other), (dir, name)) in moved.iter().zip(moved.iter().rev()).zip(targets) {
            let (kind, replaced) = if rename.mode == RenameMode::Exchange {
                (Kind::Created, Some(other.ino))
            } else {
                let from = paths::of_name(self.read, rename.parent, &rename.name)?;
                (Kind::Renamed { from }, replaced.as_ref().map(|removed| removed.attr.ino))
            };
            let is_moved_directory = attr.kind == FileKind::Directory;
            let change = self.change(kind, attr.ino, dir, name)?;
            self.changes.push((self.at.op, Change { replaced, is_moved_directory, ..change }));
            rename.whiteout().iter().try_for_each(|whiteout| self.creation(whiteout))?;
        }
        Ok(())
    }

    /// Adds a change for each name of an inode.
    fn inode(&mut self, kind: &Kind, ino: Ino) -> Result<(), StoreError> {
        let inode = get(self.read, &keys::inode(ino))?;
        let Some(inode) = inode.filter(|it| it.nlink > 0 && ino != Ino::ROOT) else {
            return Ok(());
        };
        self.name(kind.clone(), ino, inode.parent, &inode.name)?;
        if inode.nlink > 1 && !inode.is_directory() {
            for ((_, dir, name), _) in take(self.read, &keys::link_names(ino), NAMES_MAX - 1)? {
                self.name(kind.clone(), ino, dir, &name)?;
            }
        }
        Ok(())
    }

    fn name(&mut self, kind: Kind, ino: Ino, dir: Ino, name: &[u8]) -> Result<(), StoreError> {
        self.changes.push((self.at.op, self.change(kind, ino, dir, name)?));
        Ok(())
    }

    fn change(&self, kind: Kind, ino: Ino, dir: Ino, name: &[u8]) -> Result<Change, StoreError> {
        Ok(Change {
            time: self.at.time,
            session: self.session,
            machine: get(self.read, &keys::session(self.session))?.map(|session| session.owner),
            kind,
            ino,
            path: paths::of_name(self.read, dir, name)?,
            replaced: None,
            is_moved_directory: false,
        })
    }
}

//! The journal's record of mutations, from their slot to the effect of their reply.
//!
//! A reply changes the journal in the same way whether it reaches the process that sent the
//! mutation or that process's successor.

use bincode::{Decode, Encode};

use super::data::DirtyFile;
use super::requests::{self, Receipt, Step};
use super::{Journal, Rows, Table, tables};
use crate::deferred_ops::delegations::{DeferredOps, DeferredSeq, Unsaved};
use crate::fs::args::Handle;
use crate::locks::mirror::{BORROWER, OwnLocks};
use crate::session::change_error::ChangeError;
use crate::session::slots::Taken;
use okapifs_protocol::types::limits::SESSION_SLOTS;
use okapifs_protocol::types::{Attr, Errno, Ino, LockTable, SessionId, Slot, SlotSeq, VolumeId};
use okapifs_protocol::wire::locks::SetLock;
use okapifs_protocol::wire::mutations::{Commit, Mutation, Op, PieceOutcome, Reply};

#[derive(Debug, Encode, Decode)]
pub(super) enum SlotRow {
    /// The slot's next number.
    Free(SlotSeq),
    InFlight(Box<InFlight>),
    /// The next number is unknown.
    Retired,
}

#[derive(Debug, Encode, Decode)]
pub(crate) struct InFlight {
    pub(crate) taken: Taken,
    op: Op,
    /// The kernel request that the mutation serves.
    request: Option<u64>,
    order: (u64, u32),
}

/// The locks on a file, and the handle through which the change in flight was requested.
#[derive(Debug, Encode, Decode)]
pub(crate) struct LockRow(pub(crate) OwnLocks, pub(crate) Handle);

/// A file's lock delegation, with the locks that the monitors must get back.
#[derive(Debug, Encode, Decode)]
pub(crate) struct DelegatedLocks {
    pub(crate) session: SessionId,
    pub(crate) table: LockTable,
}

/// A volume in which space may be reserved.
#[derive(Debug, Encode, Decode)]
pub struct Reservation(pub VolumeId);

/// The monitors may have applied some of the recorded deferred operations.
#[derive(Debug, Encode, Decode)]
pub(crate) struct OpsInDoubt;

tables! {
    Slots: (u64, u64) => SlotRow,
    Locks: Ino => LockRow,
    DelegatedLocks: Ino => DelegatedLocks,
    Reservations: u64 => Reservation,
    OpsInDoubt: () => OpsInDoubt,
    DeferredOps: DeferredSeq => Unsaved,
}

impl InFlight {
    /// Returns true for a background mutation whose reply changes no row except its slot.
    pub(crate) fn affects_no_rows(&self) -> bool {
        matches!(
            self.op,
            Op::ReturnLocks { .. } | Op::Reclaim { .. } | Op::ReturnInodes | Op::Accessed { .. }
        )
    }

    /// Returns the mutation as a later mount needs it, unless it concerns only locks or reserves.
    pub(super) fn for_later_mount(self) -> Option<Self> {
        let is_moot = self.affects_no_rows()
            || matches!(
                self.op,
                Op::Lock(_) | Op::HoldLocks { .. } | Op::Reserve(_) | Op::Overdraw(_)
            );
        (!is_moot).then_some(Self { request: None, ..self })
    }

    /// Returns the mutation that settles this one after its process has died.
    pub(crate) fn settlement(&self) -> Mutation {
        let Taken { slot, seq, .. } = self.taken;
        // A cut may have been applied in part, so it has to be completed. Behind another mutation
        // it is a link of a chain, and such a link is applied in full or not at all.
        let (_, place) = self.order;
        let may_be_partial = self.op.discarded_range().is_some() && place == 0;
        Mutation { slot, seq, op: if may_be_partial { self.op.clone() } else { Op::Cancel } }
    }
}

impl Journal {
    pub(crate) fn sending(&self, taken: &[Taken], ops: &[Op]) {
        assert_eq!(taken.len(), ops.len(), "every mutation must have a slot");
        let request = requests::current();
        self.update(|rows| {
            for ((&taken, op), place) in taken.iter().zip(ops).zip(0..) {
                let (op, order) = (op.clone(), (rows.0.version(), place));
                let row = SlotRow::InFlight(Box::new(InFlight { taken, op, request, order }));
                rows.put(key(taken), &row);
            }
        });
    }

    /// Applies the replies to mutations. Their slots become free if `are_slots_intact`.
    pub(crate) fn answered(
        &self,
        taken: &[Taken],
        replies: &[Result<Reply, ChangeError>],
        are_slots_intact: bool,
    ) {
        assert_eq!(taken.len(), replies.len(), "every mutation must have an outcome");
        self.update(|rows| {
            for (&taken, reply) in taken.iter().zip(replies) {
                let Some(SlotRow::InFlight(sent)) = rows.get(key(taken)) else { continue };
                match reply {
                    Ok(reply) => rows.applied(&sent, reply),
                    Err(ChangeError::IN_DOUBT) => rows.in_doubt(&sent),
                    Err(_) => {}
                }
                let next = SlotRow::Free(SlotSeq(taken.seq.0 + 1));
                rows.put(key(taken), if are_slots_intact { &next } else { &SlotRow::Retired });
            }
        });
    }

    /// Returns the unanswered mutations in the order in which they were sent.
    pub(crate) fn in_flight(&self) -> Vec<InFlight> {
        let mut all = Vec::from_iter(self.all().into_iter().filter_map(|(_, row)| match row {
            SlotRow::InFlight(sent) => Some(*sent),
            SlotRow::Free(_) | SlotRow::Retired => None,
        }));
        all.sort_by_key(|sent| sent.order);
        all
    }

    pub(crate) fn free_slots(&self, session: SessionId) -> Vec<(Slot, SlotSeq)> {
        let free = |slot: u16| match self.get((session.0, slot.into())) {
            None => Some((Slot(slot), SlotSeq(1))),
            Some(SlotRow::Free(next)) => Some((Slot(slot), next)),
            Some(SlotRow::InFlight(_) | SlotRow::Retired) => None,
        };
        (0..SESSION_SLOTS).rev().filter_map(free).collect()
    }

    /// Drops the slots of other sessions, unless their outcome is still awaited.
    pub(crate) fn forget_slots_except(&self, session: SessionId) {
        for (key, row) in self.all::<SlotRow>() {
            if key.0 != session.0 && !matches!(row, SlotRow::InFlight(_)) {
                self.remove::<SlotRow>(key);
            }
        }
    }

    /// Records the operation that was just deferred.
    pub(crate) fn defer(&self, ops: &DeferredOps, step: Step, receipt: &Receipt) {
        self.update(|rows| {
            rows.put(ops.last(), ops.newest().expect("one was just deferred"));
            rows.note_unsaved();
            rows.add_receipt(step, receipt);
        });
    }

    /// Drops the deferred operations up to `last`, which a replay has applied or lost.
    pub(crate) fn settle_ops(&self, last: DeferredSeq) {
        self.update(|rows| {
            rows.remove_groups(Table::DeferredOps, 0..=last);
            rows.remove::<OpsInDoubt>(());
        });
    }

    /// Drops the deferred operation that a replay has found to be applied already.
    pub(crate) fn drop_redone_op(&self) {
        self.update(|rows| rows.drop_first_ops(1));
    }
}

impl Rows {
    fn applied(&mut self, sent: &InFlight, reply: &Reply) {
        if let Some((request, step)) = sent.request.zip(step_of(&sent.op)) {
            let receipt = match (&sent.op, reply) {
                (
                    Op::Clone(range) | Op::CloneAsOf { range, .. } | Op::CloneVersion { range, .. },
                    _,
                ) => Receipt::Number(range.length),
                (
                    _,
                    Reply::Inode(attr) | Reply::HeldDirectory(attr) | Reply::HeldUnderQuota(attr),
                ) => Receipt::Inode(attr.clone()),
                _ => Receipt::Done,
            };
            self.put(step.key(request), &receipt);
        }
        match (&sent.op, reply) {
            (Op::Acquire { ino }, Reply::Inode(attr)) => self.note_granted_version(*ino, attr.dv),
            (op, Reply::Inode(attr))
                if op.discarded_range().is_some() || matches!(step_of(op), Some(Step::Content)) =>
            {
                self.note_own_version(attr.ino, attr.dv);
            }
            _ => {}
        }
        match (&sent.op, reply) {
            (Op::Commit(commit), Reply::Committed(outcomes)) => self.committed(commit, outcomes),
            (Op::Release { ino }, _) => self.released(*ino),
            (Op::SetHeld(sets), _) => {
                sets.iter().for_each(|set| self.change_file(set.ino, |file| file.attrs = None));
            }
            (Op::Steps(ops), _) => self.drop_first_ops(ops.len()),
            // A replay applies no deferred operation after it has lost one.
            (Op::Redo(_), _) => self.drop_first_ops(1),
            (Op::RedoAttrs(lost), Reply::Inode(attr)) if lost.are_in(attr) => {
                self.drop_first_ops(1);
            }
            (Op::RedoAttrs(_), _) => self.put((), &OpsInDoubt),
            (Op::Lock(SetLock { request, .. }), _) if request.owner != BORROWER => {
                self.change(request.ino, |LockRow(own, handle)| {
                    own.done(request, *handle, sent.taken.session);
                });
            }
            (Op::HoldLocks { ino }, Reply::Locks(table)) => {
                self.put(
                    *ino,
                    &DelegatedLocks { session: sent.taken.session, table: table.clone() },
                );
            }
            (Op::Reserve(wanted), Reply::Reserved { bytes: 0 }) => {
                self.remove::<Reservation>(wanted.volume.0);
            }
            (Op::Reserve(wanted) | Op::Overdraw(wanted), _) => {
                self.put(wanted.volume.0, &Reservation(wanted.volume));
            }
            (_, Reply::Removed(removed) | Reply::Renamed { replaced: Some(removed), .. })
                if removed.is_gone() && self.get::<DirtyFile>(removed.attr.ino).is_some() =>
            {
                self.mark_gone(removed.attr.ino);
            }
            (op, Reply::Inode(attr)) => self.inode_changed(op, attr),
            (
                Op::Create(_)
                | Op::TmpFile(_)
                | Op::Link { .. }
                | Op::Unlink { .. }
                | Op::Rmdir { .. }
                | Op::Rename(_)
                | Op::SetAttr { .. }
                | Op::SetOwner { .. }
                | Op::Accessed { .. }
                | Op::Truncate { .. }
                | Op::Punch { .. }
                | Op::Clone(_)
                | Op::SetXattr { .. }
                | Op::RemoveXattr { .. }
                | Op::Commit(_)
                | Op::Relocate(_)
                | Op::Acquire { .. }
                | Op::SetMd5 { .. }
                | Op::Lock(_)
                | Op::LeaseInodes
                | Op::LeaseStripes { .. }
                | Op::CloseStripes { .. }
                | Op::CloneAsOf { .. }
                | Op::Hold { .. }
                | Op::Cancel
                | Op::CloneVersion { .. }
                | Op::HoldLocks { .. }
                | Op::ReturnLocks { .. }
                | Op::Reclaim { .. }
                | Op::ReserveInodes { .. }
                | Op::ReturnInodes
                | Op::HoldAttrs { .. },
                _,
            ) => {}
        }
    }

    fn drop_first_ops(&mut self, count: usize) {
        let first = self.all::<Unsaved>().next().map_or(1, |(seq, _)| seq);
        self.remove_groups(Table::DeferredOps, 0..=first + count as u64 - 1);
    }

    /// A clone needs no case here, because its files are clean.
    #[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    fn inode_changed(&mut self, op: &Op, attr: &Attr) {
        let sets_mtime = match *op {
            Op::Truncate { mtime, .. } => mtime.is_some(),
            Op::Punch { .. } => true,
            Op::SetAttr { changes, .. } | Op::SetOwner { changes, .. } => changes.mtime.is_some(),
            Op::Create(_)
            | Op::TmpFile(_)
            | Op::Link { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::Rename(_)
            | Op::Accessed { .. }
            | Op::Clone(_)
            | Op::SetXattr { .. }
            | Op::RemoveXattr { .. }
            | Op::Commit(_)
            | Op::Relocate(_)
            | Op::Acquire { .. }
            | Op::Release { .. }
            | Op::SetMd5 { .. }
            | Op::Reserve(_)
            | Op::Overdraw(_)
            | Op::Lock(_)
            | Op::LeaseInodes
            | Op::LeaseStripes { .. }
            | Op::CloseStripes { .. }
            | Op::CloneAsOf { .. }
            | Op::SetHeld(_)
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
            | Op::HoldAttrs { .. } => return,
        };
        if sets_mtime {
            self.change_file(attr.ino, |file| file.mtime = None);
        }
        if let Some(range) = op.discarded_range() {
            self.cut(attr.ino, range);
            self.change_file(attr.ino, |file| file.based_on = file.based_on.max(attr.dv));
        }
    }

    fn committed(&mut self, commit: &Commit, outcomes: &[PieceOutcome]) {
        let pieces = Vec::from_iter(commit.pieces.iter().zip(outcomes));
        for pieces in pieces.chunk_by(|one, next| one.0.piece.ino == next.0.piece.ino) {
            let versions = pieces.iter().map(|(_, outcome)| match outcome {
                PieceOutcome::Accepted { dv, .. } => Some(*dv),
                _ => None,
            });
            let are_accepted = versions.clone().all(|version| version.is_some());
            let ino = pieces[0].0.piece.ino;
            if let Some(version) = versions.clone().flatten().max() {
                self.note_own_version(ino, version);
            }
            if are_accepted && pieces.iter().any(|(piece, _)| piece.release) {
                self.drop_file(ino);
            }
            self.change_file(ino, |file| {
                file.based_on = versions.flatten().fold(file.based_on, Ord::max);
                file.is_held &= are_accepted;
            });
        }
    }

    fn in_doubt(&mut self, sent: &InFlight) {
        match (&sent.op, sent.request) {
            (Op::Steps(_) | Op::Redo(_) | Op::RedoAttrs(_), _) => self.put((), &OpsInDoubt),
            (Op::Release { ino }, _) => self.released(*ino),
            (Op::Commit(commit), _) => {
                commit.pieces.iter().for_each(|piece| self.released(piece.piece.ino));
            }
            (op, Some(request)) if step_of(op).is_some() => {
                self.put(Step::Failure.key(request), &Receipt::Failed(Errno::Io));
            }
            (
                Op::Create(_)
                | Op::TmpFile(_)
                | Op::Link { .. }
                | Op::Unlink { .. }
                | Op::Rmdir { .. }
                | Op::Rename(_)
                | Op::SetAttr { .. }
                | Op::SetOwner { .. }
                | Op::Accessed { .. }
                | Op::Truncate { .. }
                | Op::Punch { .. }
                | Op::Clone(_)
                | Op::SetXattr { .. }
                | Op::RemoveXattr { .. }
                | Op::Relocate(_)
                | Op::Acquire { .. }
                | Op::SetMd5 { .. }
                | Op::Reserve(_)
                | Op::Overdraw(_)
                | Op::Lock(_)
                | Op::LeaseInodes
                | Op::LeaseStripes { .. }
                | Op::CloseStripes { .. }
                | Op::CloneAsOf { .. }
                | Op::SetHeld(_)
                | Op::Hold { .. }
                | Op::Cancel
                | Op::CloneVersion { .. }
                | Op::HoldLocks { .. }
                | Op::ReturnLocks { .. }
                | Op::Reclaim { .. }
                | Op::ReserveInodes { .. }
                | Op::ReturnInodes
                | Op::HoldAttrs { .. },
                _,
            ) => {}
        }
    }

    fn released(&mut self, ino: Ino) {
        self.change_file(ino, |file| file.is_held = false);
    }

    pub(super) fn change_file(&mut self, ino: Ino, change: impl FnOnce(&mut DirtyFile)) {
        self.change(ino, change);
    }
}

/// Returns `None` for a mutation that a resent request may repeat.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
fn step_of(op: &Op) -> Option<Step> {
    match op {
        Op::Create(_) | Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename(_) => Some(Step::Name),
        Op::Link { .. }
        | Op::SetAttr { .. }
        | Op::SetOwner { .. }
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. } => Some(Step::Inode),
        Op::Truncate { mtime: Some(_), .. } => Some(Step::Size),
        Op::Punch { .. } | Op::Clone(_) | Op::CloneAsOf { .. } | Op::CloneVersion { .. } => {
            Some(Step::Content)
        }
        Op::TmpFile(_)
        | Op::Accessed { .. }
        | Op::Truncate { .. }
        | Op::Commit(_)
        | Op::Relocate(_)
        | Op::Acquire { .. }
        | Op::Release { .. }
        | Op::SetMd5 { .. }
        | Op::Reserve(_)
        | Op::Overdraw(_)
        | Op::Lock(_)
        | Op::LeaseInodes
        | Op::LeaseStripes { .. }
        | Op::CloseStripes { .. }
        | Op::SetHeld(_)
        | Op::Steps(_)
        | Op::Redo(_)
        | Op::Hold { .. }
        | Op::Cancel
        | Op::RedoAttrs(_)
        | Op::HoldLocks { .. }
        | Op::ReturnLocks { .. }
        | Op::Reclaim { .. }
        | Op::ReserveInodes { .. }
        | Op::ReturnInodes
        | Op::HoldAttrs { .. } => None,
    }
}

fn key(taken: Taken) -> (u64, u64) {
    (taken.session.0, taken.slot.0.into())
}

//! Protected snapshots: history that neither a full cluster nor an ordinary command can take away.
//!
//! A protected volume gets one protected snapshot when protection is turned on, and another before
//! the first change that comes a day or more after the last one. They are ordinary automatic
//! snapshots, listed in the volume's [`Protection`] record until they are as old as its period.
//!
//! ```text
//!            --protect 7d                 --protect 1d, --protect off,
//!   off ─────────────────────► on ──────── --history off, less parity ───────► pending
//!    ▲                         │ ▲                                               │
//!    └── a majority of the ────┘ └──── cancelled, or applied after the period ───┘
//!        monitors lifts it
//! ```
//!
//! No date decides anything here. Each leader reports how long it has led, by its monotonic clock
//! ([`age`]), and every timer counts only those reports. Time without a leader is not counted, so a
//! failure can only make protection last longer.

use super::command::Outcome;
use super::inodes::At;
use super::records::{Monitor, MonitorState, Pending, Protection, Timer, Volume};
use super::snapshot_view::Past;
use super::thinning::DAY;
use super::txn::{Txn, exists, get, scan};
use super::{events, grants, keys, snapshots};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, MonitorId, OpSeq, StorageClass, VolumeChanges, VolumeId};
use okapifs_protocol::wire::admin::counted;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::SnapshotId;
use okapifs_protocol::wire::retention::{self, Weakening};

const DAY_S: u64 = DAY.cast_unsigned();
/// A monitor's vote to lift protection counts for this many seconds.
const VOTE_S: u64 = 3600;

impl Protection {
    /// Returns true if that snapshot is protected.
    pub(super) fn covers(&self, snapshot: OpSeq) -> bool {
        self.snapshots.contains_key(&snapshot)
    }

    /// Returns for how much longer a snapshot is protected, if it is.
    pub(super) fn seconds_left(&self, snapshot: OpSeq) -> Option<u64> {
        let age = self.snapshots.get(&snapshot)?.seconds;
        let left = |days: u32| (u64::from(days) * DAY_S).saturating_sub(age);
        let shortened = self.pending.iter().filter_map(|pending| match pending.change {
            Weakening::Period(days) => Some(left(days).max(pending.seconds_left())),
            _ => None,
        });
        shortened.chain([left(self.days)]).min()
    }

    fn period_s(&self) -> u64 {
        u64::from(self.days) * DAY_S
    }

    fn is_snapshot_due(&self) -> bool {
        self.snapshots.values().next_back().is_none_or(|age| age.seconds >= DAY_S)
    }
}

impl Pending {
    fn seconds_left(&self) -> u64 {
        self.wait_s.saturating_sub(self.age.seconds)
    }
}

impl Timer {
    fn start(at: At) -> Self {
        Self { started: at.op, seconds: 0 }
    }
}

/// Returns a test for whether a snapshot of that volume is protected.
pub(super) fn of_snapshots(
    read: &dyn Read,
    volume: VolumeId,
) -> Result<impl Fn(OpSeq) -> bool + use<>, StoreError> {
    let protection = get(read, &keys::protection(volume))?;
    Ok(move |op| protection.as_ref().is_some_and(|protection| protection.covers(op)))
}

/// Sets the period of a volume's protection; 0 turns it off. A shorter period has to wait.
pub(super) fn set(
    txn: &mut Txn<'_>,
    at: At,
    directory: Ino,
    days: u32,
) -> Result<Outcome, StoreError> {
    let volume = VolumeId::of(directory);
    let is_named = get(txn, &keys::inode(directory))?.is_some_and(|inode| inode.nlink > 0);
    if !is_named || !exists(txn, &keys::volume(volume))? {
        return Ok(Outcome::Refused(
            "that directory is not a volume: `okapifs volume list` shows the volumes".to_owned(),
        ));
    }
    let mut protection = get(txn, &keys::protection(volume))?.unwrap_or_default();
    if days < protection.days {
        defer(txn, at, volume, Weakening::Period(days))?;
    } else if days > 0 {
        if days > protection.days {
            announce_period(txn, at, volume, days)?;
        }
        protection.days = days;
        save(txn, at, volume, protection);
        cancel(txn, at, volume, Weakening::Period(days))?;
        make_snapshot_if_due(txn, at, volume)?;
    }
    Ok(Outcome::Done)
}

/// Protects a volume that this action has created. Its first change makes the first snapshot.
pub(super) fn begin(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    days: u32,
) -> Result<(), StoreError> {
    save(txn, at, volume, Protection { days, ..Protection::default() });
    announce_period(txn, at, volume, days)
}

fn announce_period(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    days: u32,
) -> Result<(), StoreError> {
    let text = format!("its daily snapshots are protected for {}", counted(days.into(), "day"));
    announce(txn, at, volume, &text)
}

/// Makes the protected snapshot of the day, if the volume needs one. Returns true if it did.
pub(super) fn make_snapshot_if_due(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
) -> Result<bool, StoreError> {
    let found = get(txn, &keys::protection(volume))?;
    let Some(mut protection) = found.filter(Protection::is_snapshot_due) else { return Ok(false) };
    let snapshot = snapshots::create_automatic(txn, at, volume)?;
    protection.snapshots.insert(snapshot, Timer::start(at));
    save(txn, at, volume, protection);
    Ok(true)
}

/// Postpones a change for the length of the period. Returns false if the volume is not protected.
///
/// A change replaces a pending one of its kind. Repeating it does not restart the wait.
pub(super) fn defer(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    change: Weakening,
) -> Result<bool, StoreError> {
    let Some(mut protection) = get(txn, &keys::protection(volume))? else { return Ok(false) };
    if protection.pending.iter().all(|pending| pending.change != change) {
        let days = counted(protection.days.into(), "day");
        announce(
            txn,
            at,
            volume,
            &format!("`{change}` was requested, and takes effect in {days}"),
        )?;
        protection.pending.retain(|pending| !pending.change.is_like(change));
        let (wait_s, age) = (protection.period_s(), Timer::start(at));
        protection.pending.push(Pending { change, wait_s, age });
        save(txn, at, volume, protection);
    }
    Ok(true)
}

/// Withdraws the pending change of the same kind as `like`, if there is one.
pub(super) fn cancel(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    like: Weakening,
) -> Result<(), StoreError> {
    let Some(mut protection) = get(txn, &keys::protection(volume))? else { return Ok(()) };
    if let Some(index) = protection.pending.iter().position(|one| one.change.is_like(like)) {
        let change = protection.pending.remove(index).change;
        announce(txn, at, volume, &format!("the pending `{change}` was cancelled"))?;
        save(txn, at, volume, protection);
    }
    Ok(())
}

/// Returns why a protected volume cannot move to another class of servers.
pub(super) fn refuses_class(
    read: &dyn Read,
    volume: VolumeId,
    (old, new): (StorageClass, StorageClass),
) -> Result<Option<String>, StoreError> {
    let is_refused =
        new == StorageClass::LENT && old != new && exists(read, &keys::protection(volume))?;
    Ok(is_refused.then(|| {
        "a protected volume cannot move to lent servers, which may leave at any time: set `--protect off` first, and wait until that has taken effect".to_owned()
    }))
}

/// Adds `seconds` to the timers that were already running in the state `since`.
pub(super) fn age(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    (since, seconds): (OpSeq, u64),
) -> Result<(), StoreError> {
    let Some(mut protection) = get(txn, &keys::protection(volume))? else { return Ok(()) };
    let Protection { snapshots, pending, votes, .. } = &mut protection;
    let waits = pending.iter_mut().map(|pending| &mut pending.age);
    for timer in snapshots.values_mut().chain(votes.values_mut()).chain(waits) {
        if timer.started <= since {
            timer.seconds = timer.seconds.saturating_add(seconds);
        }
    }
    votes.retain(|_, age| age.seconds < VOTE_S);
    let due: Vec<Pending> = pending.extract_if(.., |one| one.seconds_left() == 0).collect();
    for Pending { change, .. } in due {
        if let Weakening::Period(days) = change {
            protection.days = days;
        }
        take_effect(txn, at, volume, change)?;
    }
    let period_s = protection.period_s();
    protection.snapshots.retain(|_, age| age.seconds < period_s);
    if protection.days == 0 {
        return end(txn, at, volume, protection);
    }
    txn.put(&keys::protection(volume), &protection);
    Ok(())
}

/// Ends protection after its period. Changes that were requested later have nothing to wait for.
fn end(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    protection: Protection,
) -> Result<(), StoreError> {
    txn.delete(&keys::protection(volume));
    for Pending { change, .. } in protection.pending {
        take_effect(txn, at, volume, change)?;
    }
    Ok(())
}

fn take_effect(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    change: Weakening,
) -> Result<(), StoreError> {
    match change {
        Weakening::Period(_) => {}
        Weakening::HistoryOff => txn.delete(&keys::history(volume)),
        Weakening::Parity(parity) => {
            let changes = VolumeChanges { parity: Some(parity), ..VolumeChanges::default() };
            if let Some(record) = get(txn, &keys::volume(volume))? {
                let policy = record.policy.changed(&changes).map_err(StoreError)?;
                txn.put(&keys::volume(volume), &Volume { policy, birth: at.op, ..record });
            }
        }
    }
    announce(txn, at, volume, &format!("`{change}` has taken effect"))
}

/// Counts a monitor's vote to lift a volume's protection, and lifts it when a majority has voted.
/// Pending changes are discarded then: an intruder may have requested them.
pub(super) fn lift(
    txn: &mut Txn<'_>,
    at: At,
    volume: VolumeId,
    monitor: &str,
) -> Result<Outcome, StoreError> {
    let members = members(txn)?;
    let Some((voter, _)) = members.iter().find(|(_, name)| name == monitor) else {
        return Ok(Outcome::Refused(format!(
            "{monitor} is not a member of the cluster: run this on a machine that `okapifs monitor list` shows"
        )));
    };
    let Some(mut protection) = get(txn, &keys::protection(volume))? else {
        return Ok(Outcome::Done);
    };
    let is_new = protection.votes.insert(*voter, Timer::start(at)).is_none();
    if votes_missing(&protection, &members) == 0 {
        txn.delete(&keys::protection(volume));
        announce(txn, at, volume, "a majority of the monitors has lifted its protection")?;
        return Ok(Outcome::Done);
    }
    if is_new {
        announce(txn, at, volume, &format!("{monitor} has voted to lift its protection"))?;
    }
    save(txn, at, volume, protection);
    Ok(Outcome::Done)
}

fn members(read: &dyn Read) -> Result<Vec<(MonitorId, String)>, StoreError> {
    let mut members = Vec::new();
    for found in scan(read, &keys::all::<Monitor>()) {
        let (id, monitor) = found?;
        if !matches!(monitor.state, MonitorState::Joining | MonitorState::Gone) {
            members.push((id, monitor.name));
        }
    }
    Ok(members)
}

fn votes_missing(protection: &Protection, members: &[(MonitorId, String)]) -> usize {
    let votes = members.iter().filter(|(id, _)| protection.votes.contains_key(id)).count();
    (members.len() / 2 + 1).saturating_sub(votes)
}

fn save(txn: &mut Txn<'_>, at: At, volume: VolumeId, protection: Protection) {
    txn.put(&keys::protection(volume), &Protection { changed: at.op, ..protection });
}

fn announce(txn: &mut Txn<'_>, at: At, volume: VolumeId, text: &str) -> Result<(), StoreError> {
    events::add_about_volume(txn, at, EventKind::Protection, volume, text)
}

/// Returns the protected volumes, each with the last action that may have started a timer in it.
pub(crate) fn protected_volumes(read: &dyn Read) -> Result<Vec<(VolumeId, OpSeq)>, StoreError> {
    let all = scan(read, &keys::all::<Protection>());
    all.map(|found| found.map(|(volume, protection)| (volume, protection.changed))).collect()
}

/// Describes the protection of every protected volume.
pub(crate) fn protections(read: &dyn Read) -> Result<Vec<retention::Protection>, StoreError> {
    let mut all = Vec::new();
    for found in scan(read, &keys::all::<Protection>()) {
        let (volume, protection) = found?;
        let pending =
            protection.pending.iter().map(|one| (one.change, one.seconds_left())).collect();
        let mut names = Vec::new();
        for &op in protection.snapshots.keys() {
            let name = get(read, &keys::snapshot(volume, op))?.map(|snapshot| snapshot.name);
            names.extend(name.zip(protection.seconds_left(op)));
        }
        let votes_missing = votes_missing(&protection, &members(read)?) as u64;
        let days = protection.days;
        all.push(retention::Protection { volume, days, snapshots: names, pending, votes_missing });
    }
    Ok(all)
}

/// Returns true if an operation would add to the data that protected snapshots hold. Removing a
/// file that none of them shows does not, and still frees space on the monitors.
#[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
pub(crate) fn adds_to_protected(read: &dyn Read, op: &Op) -> Result<bool, StoreError> {
    let inos = match op {
        Op::Unlink { .. } | Op::Rmdir { .. } | Op::Rename(_) => {
            [grants::removed_by_op(read, op)?, grants::moved_by_op(read, op)?].concat()
        }
        Op::Truncate { ino, .. }
        | Op::Punch { ino, .. }
        | Op::SetAttr { ino, .. }
        | Op::SetOwner { ino, .. }
        | Op::RemoveXattr { ino, .. } => vec![*ino],
        Op::RedoAttrs(lost) => vec![lost.set.ino],
        // Its holder could change or remove any file in it without asking.
        Op::Hold { dir } | Op::HoldAttrs { dir } => vec![*dir],
        Op::Create(_)
        | Op::TmpFile(_)
        | Op::Link { .. }
        | Op::Accessed { .. }
        | Op::Clone(_)
        | Op::SetXattr { .. }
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
        | Op::Cancel
        | Op::CloneVersion { .. }
        | Op::HoldLocks { .. }
        | Op::ReturnLocks { .. }
        | Op::Reclaim { .. }
        | Op::ReserveInodes { .. }
        | Op::ReturnInodes => return Ok(false),
    };
    for ino in inos {
        let Some(inode) = get(read, &keys::inode(ino))? else { continue };
        let volume = inode.volume.present();
        let Some(protection) = get(read, &keys::protection(volume))? else { continue };
        let is_shown = match protection.snapshots.keys().next_back() {
            Some(&newest) if !protection.is_snapshot_due() && op.wanted_directory().is_none() => {
                exists(&Past::new(read, SnapshotId { volume, op: newest }), &keys::inode(ino))?
            }
            _ => true,
        };
        if is_shown {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if a protection belongs to a volume, and none of its snapshots is deleted.
pub(super) fn is_sound(
    read: &dyn Read,
    volume: VolumeId,
    protection: &Protection,
) -> Result<bool, StoreError> {
    for &op in protection.snapshots.keys() {
        if !snapshots::stands(read, SnapshotId { volume, op })? {
            return Ok(false);
        }
    }
    Ok(protection.days > 0 && exists(read, &keys::volume(volume))?)
}

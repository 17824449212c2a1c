//! The state machine's entry point: applies a command and returns the resulting changes.

use super::command::{Action, Applied, Command, Outcome, Proposal, Removal};
use super::content::{self, Source, Step};
use super::fail::{Fail, answered};
use super::inodes::At;
use super::keys::{self, IdKind};
use super::records::{Cluster, Counter, Inode, SlotReply, Volume};
use super::txn::{Described, Remembered, Txn, exists, get};
use super::{
    attrs, claims, commit, courtesy, deferred_ops, early_drops, encryption, events, feed,
    file_quota, grants, history, holdings, holds, incarnations, level, locks, mirrors, monitors,
    moves, orphans, owner_quota, owner_usage, protection, quota, receipts, relocate, rename,
    retention, rise, servers, sessions, stripes, sweep, tree, trust, usage, volumes,
};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{
    DataVersion, Errno, FileKind, Ino, OpSeq, SessionId, Slot, SlotSeq, VolumeId, VolumePolicy,
    limits,
};
use okapifs_protocol::wire::mutations::{Mutation, Op, Reply};

/// The stored reply of a mutation that is partly applied. Its session continues it, but the client
/// gets this reply if that session ends first.
const UNFINISHED: Result<Reply, Errno> = Err(Errno::Io);

/// Applies a command to a state.
///
/// It reads no clock and draws no random numbers, so the same command produces the same changes on
/// equal states. Every action gets its own [`OpSeq`]. A refused action changes nothing, except that
/// its reply is stored in its slot.
///
/// # Errors
///
/// Fails if the store fails, contains something that is not a record of this version, or is at a
/// newer level than this program supports. The monitor cannot continue after that.
pub fn apply(read: &dyn Read, command: &Command) -> Result<Applied, StoreError> {
    apply_with_feed(read, command, &mut None)
}

/// Like [`apply`], and describes the command's changes in `feed` unless that is `None`.
pub(crate) fn apply_with_feed(
    read: &dyn Read,
    command: &Command,
    feed: &mut Described,
) -> Result<Applied, StoreError> {
    let read = Remembered::new(read);
    let mut batch = Txn::new(&read);
    batch.feed = feed.take();
    level::check_known(&batch)?;
    let mut op = get(&batch, &keys::op_seq())?.map_or(OpSeq(0), |counter| OpSeq(counter.value));
    let mut outcomes = Vec::with_capacity(command.actions.len());
    for action in &command.actions {
        let before = op;
        op = incarnations::next_op(&batch, op, action)?;
        let at = At { op, time: command.time };
        if op.incarnation() != before.incarnation() && exists(&batch, &keys::cluster())? {
            incarnations::begin(&mut batch, at)?;
        }
        outcomes.push(owner_usage::tallied(&mut batch, |txn| perform(txn, at, action))?);
        if let Action::Chain { links, .. } = action {
            op.0 += links.len().saturating_sub(1) as u64;
        }
    }
    batch.put(&keys::op_seq(), &Counter { value: op.0 });
    *feed = batch.feed.take();
    Ok(Applied { outcomes, batch: batch.into_changes() })
}

/// Applies one action on top of the earlier actions of the batch.
fn perform(txn: &mut Txn<'_>, at: At, action: &Action) -> Result<Outcome, StoreError> {
    match action {
        Action::Once { id, action } => {
            return receipts::once(txn, at.time, *id, |txn| perform(txn, at, action));
        }
        Action::Bootstrap { cluster, incarnation, width, min_copies } => {
            let (id, incarnation) = (*cluster, *incarnation);
            let policy = VolumePolicy { min_copies: *min_copies, ..VolumePolicy::of_width(*width) };
            let volume = Volume { policy, limited: at.time, birth: at.op };
            bootstrap(txn, at, &Cluster { id, incarnation }, &volume)?;
        }
        Action::AddMonitor { name, profile } => return monitors::add(txn, at, name, profile),
        Action::IntroduceMonitor { id, name, profile } => {
            return monitors::introduce(txn, at, *id, name, profile);
        }
        Action::RemoveMonitor { name, once_replaced } => {
            return monitors::remove(txn, at, name, *once_replaced);
        }
        Action::MonitorLeft { id } => return monitors::left(txn, at, *id),
        Action::RaiseFeatureLevel(to) => return rise::raise(txn, at.op, *to),
        Action::Migrate(to) => rise::set(txn, at.op, *to)?,
        Action::Mutate { session, mutation, removes, moves } => {
            return mutate(txn, at, *session, mutation, (removes.as_slice(), moves));
        }
        Action::MutateMany { session, mutation, removes } => {
            return mutate(txn, at, *session, mutation, (removes, &[]));
        }
        Action::Chain { session, links } => return chain(txn, at, *session, links),
        Action::OpenSession { owner, client, nonce } => {
            return sessions::open(txn, at, owner, client, *nonce);
        }
        Action::OpenHolding { owner, client, nonce, hold } => {
            return holds::open_session(txn, at, (owner, client, *nonce), hold);
        }
        Action::CloseSession { session, evicted } => {
            return sessions::close(txn, at, *session, *evicted);
        }
        Action::TakeOver(take_over) => return sessions::take_over(txn, at, take_over),
        Action::Succeed { session, earlier } => return sessions::succeed(txn, *session, *earlier),
        Action::ForgetSession { session } => return sessions::forget(txn, *session),
        Action::ForgetCourtesy { entries, as_of } => courtesy::forget(txn, entries, *as_of)?,
        Action::Unpin { session, ino } => orphans::unpin(txn, at, *session, *ino)?,
        Action::Free { ino } => {
            if !orphans::free(txn, at, *ino)? {
                return Ok(Outcome::Partly);
            }
        }
        Action::RegisterServer { name, register, key }
        | Action::RegisterFastServer { name, register, key } => {
            let is_fast = matches!(action, Action::RegisterFastServer { .. });
            return servers::register(txn, at, name, register, *key, is_fast);
        }
        Action::Refuse { session, slot, seq, errno } => {
            return refuse(txn, at, *session, (*slot, *seq), *errno);
        }
        Action::CreateVolume { directory, changes } => {
            return volumes::create(txn, at, *directory, changes, None);
        }
        Action::CreateEncrypted { directory, changes, sealing } => {
            return volumes::create(txn, at, *directory, changes, Some(*sealing));
        }
        Action::SetMasterKey { fingerprint, is_saved } => {
            return encryption::set_master(txn, at, *fingerprint, *is_saved);
        }
        Action::Encrypt(volume) => return encryption::encrypt(txn, at, *volume),
        Action::NewKey(volume) => return encryption::new_key(txn, at, *volume),
        Action::CreateSnapshot { directory, name } => {
            return retention::create(txn, at, *directory, name);
        }
        Action::CreateNestedSnapshot { directory, name } => {
            return retention::create_nested(txn, at, *directory, name);
        }
        Action::SetRunningTime(time) => txn.put(&keys::running_time(), time),
        Action::CreateTemporary { directory, name } => {
            return mirrors::create_snapshots(txn, at, *directory, name);
        }
        Action::RecordMirror { owner, mirror } => return mirrors::record(txn, owner, mirror),
        Action::Container { client, directory, change } => {
            return super::containers::apply(txn, at, client, *directory, change);
        }
        Action::Claim { client, directory, change } => {
            return claims::apply(txn, at, client, *directory, change);
        }
        Action::ForgetMirror { id } => txn.delete(&keys::mirror(*id)),
        Action::DeleteSnapshot { directory, name } => {
            return retention::delete(txn, *directory, name);
        }
        Action::SetHistory { directory, days } => {
            return retention::set(txn, at, *directory, *days);
        }
        Action::Sweep { volume } => return sweep::sweep(txn, at, *volume),
        Action::Protect { directory, days } => return protection::set(txn, at, *directory, *days),
        Action::AgeProtection { volume, since, seconds } => {
            protection::age(txn, at, *volume, (*since, *seconds))?;
        }
        Action::LiftProtection { volume, monitor } => {
            return protection::lift(txn, at, *volume, monitor);
        }
        Action::DropHistory { volume, names } => {
            early_drops::drop_snapshots(txn, at, *volume, names)?;
        }
        Action::SetVolume { directory, changes } => {
            return volumes::set(txn, at, *directory, changes);
        }
        Action::SetQuota { volume, account, change } => {
            return owner_quota::set(txn, *volume, *account, *change);
        }
        Action::CountOwners { volume, size } => owner_usage::step(txn, *volume, *size)?,
        Action::AddEvent { kind, subject, text } => events::add(txn, at, *kind, subject, text)?,
        Action::Trust(action) => return trust::apply(txn, at, action),
        Action::SetServer { name, changes } => return servers::set(txn, at, name, *changes),
        Action::DescribeServer { server, description } => {
            servers::describe(txn, at, *server, description)?;
        }
        Action::DescribeDrive { server, drive } => servers::describe_drive(txn, *server, drive)?,
        Action::ServerAway { server, epoch } => return servers::away(txn, at, *server, *epoch),
        Action::GiveUpServer { server, epoch } => {
            return servers::give_up(txn, at, *server, *epoch);
        }
        Action::RemoveServer { name } => return servers::remove(txn, at, name),
        Action::BeginMoves(wanted) => moves::begin(txn, at, wanted)?,
        Action::FinishMoves { server, epoch, shards } => {
            moves::finish(txn, at, (*server, *epoch), shards)?;
        }
        Action::CancelMoves(shards) => moves::cancel(txn, at, shards)?,
        Action::Surplus { server, shards } => moves::surplus(txn, at, *server, shards)?,
        Action::Reaped { server, shards } => stripes::reaped(txn, at, *server, shards)?,
    }
    Ok(Outcome::Done)
}

/// Creates the root directory, its volume and the counters. Does nothing if the cluster already
/// exists.
fn bootstrap(
    txn: &mut Txn<'_>,
    at: At,
    cluster: &Cluster,
    volume: &Volume,
) -> Result<(), StoreError> {
    if exists(txn, &keys::cluster())? {
        return Ok(());
    }
    txn.put(&keys::cluster(), cluster);
    for kind in [IdKind::Inodes, IdKind::Stripes] {
        let value = cluster.incarnation.first_number().unwrap_or(0).max(kind.range());
        txn.put(&keys::next_id(kind), &Counter { value });
    }
    txn.put(&keys::volume(VolumeId::ROOT), volume);
    txn.put(&keys::inode(Ino::ROOT), &root(at));
    usage::change(txn, VolumeId::ROOT, |usage| usage.inodes += 1)
}

fn root(at: At) -> Inode {
    Inode {
        kind: FileKind::Directory,
        mode: 0o755,
        uid: 0,
        gid: 0,
        size: 0,
        stored: 0,
        nlink: 2,
        rdev: 0,
        atime: at.time,
        mtime: at.time,
        ctime: at.time,
        crtime: at.time,
        dv: DataVersion(0),
        birth: at.op,
        volume: VolumeId::ROOT,
        md5: None,
        parent: Ino::ROOT,
        name: Vec::new(),
        target: Vec::new(),
        xattr_names: 0,
        pins: 0,
    }
}

/// Applies a client's mutation exactly once.
fn mutate(
    batch: &mut Txn<'_>,
    at: At,
    session: SessionId,
    mutation: &Mutation,
    (removes, moves): (&[Removal], &[Ino]),
) -> Result<Outcome, StoreError> {
    if get(batch, &keys::session(session))?.is_none_or(|session| session.closing.is_some()) {
        return Ok(Outcome::NoSession);
    }
    if let Turn::Not(reply) = turn(batch, session, (mutation.slot, mutation.seq))? {
        return Ok(Outcome::Mutated(reply));
    }
    let mut held = grants::held_from(batch, session, &mutation.op)?;
    held.extend(locks::withheld_from(batch, session, &mutation.op)?);
    let removed = grants::removed_by_op(batch, &mutation.op)?;
    let names_are_as_found = removed.into_iter().eq(removes.iter().map(|removal| removal.ino))
        && grants::moved_by_op(batch, &mutation.op)? == moves;
    if !held.is_empty() || !names_are_as_found {
        return Ok(Outcome::Held(held));
    }
    if retention::may_mark(batch, &mutation.op)? {
        let (dirs, subjects) = (grants::directories(&mutation.op), grants::subjects(&mutation.op));
        retention::mark(batch, at, dirs.into_iter().chain(subjects))?;
    }

    let mut txn = batch.nested();
    let step = operate(&mut txn, at, session, &mutation.op, removes)
        .and_then(|step| owner_quota::check(batch, &mutation.op, txn.changes()).map(|()| step));
    if let Ok(step) = &step {
        feed::record(&mut txn, at, session, |describer| describer.op(&mutation.op, step))?;
    }
    let (described, changes) = (txn.feed.take(), txn.into_changes());
    let reply = match answered(step)? {
        Ok(step) => {
            let kept = history::keep(batch, at, &changes)?;
            let held = holdings::kept_by([&changes, &kept])?;
            batch.absorb(changes);
            batch.absorb(kept);
            batch.add_to_feed(described);
            holdings::add(batch, &held)?;
            match step {
                Step::Done(reply) => Ok(reply),
                Step::Partly => {
                    if level::follows(batch, Rule::PartialCuts)? {
                        let record =
                            SlotReply { seq: mutation.seq, reply: UNFINISHED, birth: at.op };
                        batch.put(&keys::slot(session, mutation.slot), &record);
                    }
                    return Ok(Outcome::Partly);
                }
            }
        }
        Err(errno) => Err(errno),
    };
    let record = SlotReply { seq: mutation.seq, reply: reply.clone(), birth: at.op };
    batch.put(&keys::slot(session, mutation.slot), &record);
    Ok(Outcome::Mutated(reply))
}

/// Applies the links of a chain. Every link after the first gets its final reply at once, so a
/// repeated request cannot apply a link that was not tried.
fn chain(
    batch: &mut Txn<'_>,
    mut at: At,
    session: SessionId,
    links: &[Proposal],
) -> Result<Outcome, StoreError> {
    let mut replies: Vec<Result<Reply, Errno>> = Vec::with_capacity(links.len());
    for link in links {
        let may_follow =
            replies.last().is_none_or(|last| last.as_ref().is_ok_and(Reply::is_complete));
        let outcome = match link {
            Proposal::Refuse { slot, seq, errno } => {
                let errno = if may_follow { *errno } else { Errno::NotTried };
                refuse(batch, at, session, (*slot, *seq), errno)?
            }
            Proposal::Mutate { mutation, removes, moves } if replies.is_empty() => {
                mutate(batch, at, session, mutation, (removes, moves))?
            }
            Proposal::Mutate { mutation, removes, moves } => {
                let mut txn = batch.nested();
                if may_follow
                    && !content::cuts_privileged_file(&txn, &mutation.op)?
                    && let done @ Outcome::Mutated(_) =
                        mutate(&mut txn, at, session, mutation, (removes, moves))?
                {
                    let (described, changes) = (txn.feed.take(), txn.into_changes());
                    batch.absorb(changes);
                    batch.add_to_feed(described);
                    done
                } else {
                    refuse(batch, at, session, (mutation.slot, mutation.seq), Errno::NotTried)?
                }
            }
        };
        let Outcome::Mutated(reply) = outcome else { return Ok(outcome) };
        replies.push(reply);
        at.op = at.op.next();
    }
    Ok(Outcome::Chained(replies))
}

/// Records an error for a mutation without attempting it. A retry gets the same reply, as if the
/// mutation had been attempted.
fn refuse(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    (slot, seq): (Slot, SlotSeq),
    errno: Errno,
) -> Result<Outcome, StoreError> {
    if get(txn, &keys::session(session))?.is_none_or(|session| session.closing.is_some()) {
        return Ok(Outcome::NoSession);
    }
    if let Turn::Not(reply) = turn(txn, session, (slot, seq))? {
        return Ok(Outcome::Mutated(reply));
    }
    let record = SlotReply { seq, reply: Err(errno), birth: at.op };
    txn.put(&keys::slot(session, slot), &record);
    Ok(Outcome::Mutated(Err(errno)))
}

/// Whether an operation is the next one in its slot.
enum Turn {
    Next,
    /// The operation must not be applied, and gets this reply.
    Not(Result<Reply, Errno>),
}

/// Checks the sequence number. A repeat of the slot's last operation gets the stored reply. Any
/// other operation except the next one is stale.
fn turn(
    read: &dyn Read,
    session: SessionId,
    (slot, seq): (Slot, SlotSeq),
) -> Result<Turn, StoreError> {
    if slot.0 >= limits::SESSION_SLOTS {
        return Ok(Turn::Not(Err(Errno::Invalid)));
    }
    let last = get(read, &keys::slot(session, slot))?;
    let done = last.as_ref().map_or(SlotSeq(0), |last| last.seq);
    Ok(match last {
        Some(last) if seq == done => match last.reply {
            UNFINISHED if level::follows(read, Rule::PartialCuts)? => Turn::Next,
            reply => Turn::Not(reply),
        },
        _ if seq.0.checked_sub(1) == Some(done.0) => Turn::Next,
        _ => Turn::Not(Err(Errno::Stale)),
    })
}

/// Runs a client's operation. The caller has checked that no other session holds the inodes that it
/// touches.
fn operate(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    op: &Op,
    removes: &[Removal],
) -> Result<Step, Fail> {
    let pinned_by = removes.first().map_or(&[][..], |removal| &removal.pinned_by);
    let pinners = tree::Pinners { pinned_by, author: session, may_free: true };
    let reply = match op {
        Op::Create(create) => tree::create(txn, at, session, create)?,
        Op::Steps(list) => deferred_ops::apply(txn, at, session, list, removes)?,
        Op::Redo(redone) => deferred_ops::redo(txn, at, redone, pinners)?,
        Op::Hold { dir } => deferred_ops::delegate(txn, at, session, *dir, true)?,
        Op::HoldAttrs { dir } => deferred_ops::delegate(txn, at, session, *dir, false)?,
        Op::ReserveInodes { dir } => file_quota::reserve(txn, at, session, *dir)?,
        Op::ReturnInodes => file_quota::release(txn, session).map(|()| Reply::Done)?,
        Op::TmpFile(file) => tree::create_nameless(txn, at, session, file)?,
        Op::Link { ino, parent, name } => tree::link(txn, at, session, *ino, (*parent, name))?,
        Op::Unlink { parent, name } => tree::unlink(txn, at, *parent, name, pinners)?,
        Op::Rmdir { parent, name } => tree::rmdir(txn, at, *parent, name, pinners)?,
        Op::Rename(rename) => rename::rename(txn, at, rename, pinners)?,
        Op::SetAttr { ino, changes } => attrs::set(txn, at, *ino, changes)?,
        Op::SetOwner { ino, changes } => attrs::set_owner(txn, at, *ino, changes)?,
        Op::RedoAttrs(lost) => attrs::redo(txn, at, lost)?,
        Op::SetHeld(files) => attrs::set_held(txn, at, session, files)?,
        Op::Truncate { ino, size, mtime } => {
            return content::truncate(txn, at, session, *ino, (*size, *mtime));
        }
        Op::Punch { ino, offset, length, mtime } => {
            return content::punch(txn, at, session, *ino, (*offset, *length, *mtime));
        }
        Op::Clone(range) => content::clone(txn, at, session, (Source::Held, range))?,
        Op::CloneAsOf { snapshot, range } => {
            content::clone(txn, at, session, (Source::Snapshot(*snapshot), range))?
        }
        Op::CloneVersion { dv, range } => {
            content::clone(txn, at, session, (Source::Version(*dv), range))?
        }
        Op::Accessed { ino, time } => attrs::accessed(txn, at, *ino, *time)?,
        Op::SetXattr { ino, name, value, mode, takes_setgid } => {
            attrs::set_xattr(txn, at, *ino, (name, value), (*mode, *takes_setgid))?
        }
        Op::RemoveXattr { ino, name } => attrs::remove_xattr(txn, at, *ino, name)?,
        Op::Commit(commit) => commit::commit(txn, at, session, commit)?,
        Op::Relocate(moves) => relocate::relocate(txn, at, session, moves)?,
        Op::Acquire { ino } => content::acquire(txn, at, session, *ino)?,
        Op::Release { ino } => content::release(txn, session, *ino)?,
        Op::SetMd5 { ino, dv, md5 } => content::set_md5(txn, at, *ino, *dv, *md5)?,
        Op::Reserve(wanted) => quota::reserve(txn, at, session, wanted, false)?,
        Op::Overdraw(wanted) => quota::reserve(txn, at, session, wanted, true)?,
        Op::Lock(lock) => locks::set(txn, at, session, &lock.request)?,
        Op::HoldLocks { ino } => locks::delegate(txn, at, session, *ino)?,
        Op::ReturnLocks { ino, locks } => locks::take_back(txn, at, session, (*ino, locks))?,
        Op::Reclaim { ino, locks } => courtesy::reclaim(txn, at, session, (*ino, locks))?,
        Op::Cancel => return Err(Errno::Stale.into()),
        Op::LeaseInodes => sessions::lease_inodes(txn, at, session)?,
        Op::LeaseStripes { done_below } => sessions::lease_stripes(txn, at, session, *done_below)?,
        Op::CloseStripes { done_below } => {
            stripes::close_ranges(txn, at, session, *done_below)?;
            Reply::Done
        }
    };
    Ok(Step::Done(reply))
}

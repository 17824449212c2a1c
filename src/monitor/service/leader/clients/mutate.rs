//! Carries out a client's metadata changes.
//!
//! A change waits until no other session has an exclusive grant on an inode that it touches, or a
//! lease on an inode that it modifies ([`recall`](super::recall)). It then goes into the log. The
//! outcome may be *not yet*, if another session took a grant in the meantime, or if a truncate was
//! too large for one command and was only partly done. The change is then retried from the start.
//!
//! The changes in one request reach the log in order, except those that release something that
//! other sessions may be waiting for ([`order`]). A change does not wait for the outcome of the
//! previous one, unless it must wait for a holder or the previous one may take several commands.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::maybe_done;
use tokio::sync::RwLockReadGuard;

use super::order;
use super::recall::Fence;
use super::turn::Turn;
use crate::namespace::command::{Outcome, Proposal, Removal};
use crate::namespace::{grants, query};
use crate::service::leader::state::sessions::Wanted;
use crate::service::leader::{Leadership, room};
use okapifs_protocol::types::{Errno, FileKind, Ino, SessionId};
use okapifs_protocol::wire::activity::Source;
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::leases::left_by;
use okapifs_protocol::wire::metadata::{Notice, Refusal, Response};
use okapifs_protocol::wire::mutations::{Create, LastPiece, Mutation, Op, Reply};
use okapifs_runtime::task;

/// Generation of the pin that comes with the creation of a file.
const CREATION: u64 = 1;
/// How often a waiting session is excused. This is shorter than the time for which a session may
/// keep others waiting.
const EXCUSE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a rename waits for its file's last commit. A commit that was refused never arrives.
const LAST_PIECE_TIMEOUT: Duration = Duration::from_millis(250);

/// The reply to a change, and the inodes whose attributes accompany it.
pub(super) type Settled = (Result<Reply, Errno>, Vec<Ino>);

impl Leadership {
    /// Applies the changes of one request. With `after`, they must be renames of a file that
    /// contains this piece.
    pub(crate) async fn mutate(
        self: &Arc<Self>,
        session: SessionId,
        mutations: Vec<Mutation>,
        after: Option<LastPiece>,
    ) -> Result<Response, Refusal> {
        self.note_progress(session, &mutations);
        let mut answers = Vec::with_capacity(mutations.len());
        for (place, mutation) in order::of_work(mutations) {
            let refused = match after {
                Some(piece) => self.lacks_piece(&mutation.op, piece).await?.then_some(Errno::Busy),
                None => None,
            };
            let turn = Turn::of(self, session, &mutation.op);
            let (fence, volumes_stay) = self.admit(session, &mutation.op, turn.as_ref()).await?;
            // Propose this change before handling the next, because spawned tasks run in any order.
            // Only the wait is spawned, so that it finishes and lifts the fence even if the client
            // disconnects.
            let proposal = self.proposal(session, &mutation, &fence, refused)?;
            let proposed = (self.submit(proposal.into_action(session)), fence);
            drop(volumes_stay);
            let in_parts = goes_in_parts(&mutation.op);
            let settling = task::spawn(Arc::clone(self).settle(session, mutation, turn, proposed));
            let mut settled = Box::pin(maybe_done(settling));
            if in_parts {
                settled.as_mut().await;
            }
            answers.push((place, settled));
        }
        answers.sort_unstable_by_key(|(place, _)| *place);
        let mut replies = Vec::with_capacity(answers.len());
        for (_, mut settled) in answers {
            settled.as_mut().await;
            let answer = settled.as_mut().take_output().and_then(Result::ok);
            replies.push(answer.unwrap_or(Err(Refusal::NoLeader))?);
        }
        self.respond(session, replies)
    }

    /// Keeps a session that gives something back from counting as stuck.
    pub(super) fn note_progress(&self, session: SessionId, mutations: &[Mutation]) {
        if mutations.iter().any(|mutation| mutation.op.properties().gives_back) {
            self.state.lock().sessions.progressed(session, self.clock.monotonic());
        }
    }

    /// Waits until a change may be proposed. No volume is created while the guard lives.
    pub(super) async fn admit(
        self: &Arc<Self>,
        session: SessionId,
        op: &Op,
        turn: Option<&Turn>,
    ) -> Result<(Fence, RwLockReadGuard<'_, ()>), Refusal> {
        let fence = tokio::select! {
            biased;
            fence = self.fence(session, op, turn) => fence?,
            never = self.excuse(session), if matches!(op, Op::Steps(_)) => never,
        };
        let volumes_stay = self.new_volume.read().await;
        if !self.state.lock().callers.contains_key(&session) {
            return Err(Refusal::NotAttached);
        }
        Ok((fence, volumes_stay))
    }

    pub(super) fn respond(
        &self,
        session: SessionId,
        settled: Vec<Settled>,
    ) -> Result<Response, Refusal> {
        let (replies, left): (Vec<_>, Vec<_>) = settled.into_iter().unzip();
        let (after, common) = self.tell_after(session, left.concat())?;
        Ok(Response::mutated(replies, after, common))
    }

    /// Waits briefly until the file that a rename moves contains the piece. Returns true if it does
    /// not.
    async fn lacks_piece(&self, op: &Op, piece: LastPiece) -> Result<bool, Refusal> {
        let [ino] = grants::moved_by_op(&*self.store, op)?[..] else { return Ok(true) };
        // The commit releases the file's grant, which wakes this wait.
        let accepted = self.wait_past(|in_the_way| {
            *in_the_way = Some(ino);
            Ok(query::has_piece(&*self.store, ino, piece)?.then_some(()))
        });
        let accepted = tokio::time::timeout(LAST_PIECE_TIMEOUT, accepted).await;
        Ok(accepted.ok().transpose()?.is_none())
    }

    /// Keeps a session from counting as stuck. Its deferred operations or its request for a
    /// delegation may wait for a silent session, and what it gives back waits behind them.
    pub(super) async fn excuse(&self, session: SessionId) -> ! {
        loop {
            tokio::time::sleep(EXCUSE_INTERVAL).await;
            self.state.lock().sessions.progressed(session, self.clock.monotonic());
        }
    }

    /// Decides whether to log a change or its refusal. The caller must submit the result at once,
    /// and later call [`Self::lift`].
    pub(super) fn proposal(
        &self,
        session: SessionId,
        mutation: &Mutation,
        fence: &Fence,
        refused: Option<Errno>,
    ) -> Result<Proposal, Refusal> {
        let (removes, moves) = (fence.removes(), fence.moves());
        let refused = match self.member.short_of_room.load(Ordering::Relaxed) {
            true => room::refusal(&*self.store, &mutation.op)?.or(refused),
            false => refused,
        };
        let refused = refused.or_else(|| self.must_wait(session, &mutation.op));
        let refused = refused.or_else(|| self.must_not_delegate(session, &mutation.op));
        let refused = refused.or_else(|| self.must_not_delegate_locks(&mutation.op));
        let refused = refused.or(self.refuses_rewrite(&mutation.op)?.then_some(Errno::Busy));
        // Applying it would fail too, but the name would be in the log by then.
        let refused = refused
            .or(query::has_plaintext_name(&*self.store, &mutation.op)?.then_some(Errno::Stale));
        let proposal = match self.forbidden(session, &mutation.op)?.or(refused) {
            Some(errno) => Proposal::refusal(mutation, errno),
            None => {
                let mut mutation = Box::new(mutation.clone());
                if let Op::Create(create) = &mut mutation.op
                    && create.wants_delegation()
                {
                    create.open = self.gives_delegations();
                }
                Proposal::Mutate { mutation, removes, moves }
            }
        };
        // Pin a new file before another session can see and remove it.
        let created = opened_by(&mutation.op);
        let pins = created.iter().map(|ino| (*ino, CREATION));
        for (ino, generation) in
            pins.chain(mutation.op.deferred_ops().iter().filter_map(DeferredOp::pin))
        {
            self.state.lock().pins.restore(session, ino, generation);
        }
        if let Op::Steps(deferred) = &mutation.op {
            self.lease_to_maker(session, deferred);
        }
        Ok(proposal)
    }

    /// Lifts the fence of a change that has left the log, and drops the pins that it does not need.
    pub(super) async fn lift(
        self: &Arc<Self>,
        session: SessionId,
        op: &Op,
        fence: Fence,
        is_done: bool,
    ) -> Result<(), Refusal> {
        if is_done {
            let kept = fence.removes().into_iter().flat_map(|Removal { ino, pinned_by }| {
                pinned_by.into_iter().map(move |pinner| (pinner, ino))
            });
            return self.let_go(kept.collect()).await;
        }
        for ino in opened_by(op) {
            self.state.lock().pins.unpin(session, ino, CREATION);
        }
        Ok(())
    }

    fn lease_to_maker(&self, session: SessionId, deferred: &[DeferredOp]) {
        let mut state = self.state.lock();
        // An unattached session empties its cache before it can return a delegation.
        if state.callers.contains_key(&session) {
            let made = deferred.iter().filter_map(DeferredOp::made);
            made.for_each(|create| state.leases.grant_to_maker(session, create.ino));
        }
    }

    /// Waits for a proposed change, and proposes it again until it is done or refused.
    async fn settle(
        self: Arc<Self>,
        session: SessionId,
        mutation: Mutation,
        turn: Option<Turn>,
        (submitted, mut fence): (impl Future<Output = Result<Outcome, Refusal>> + Send, Fence),
    ) -> Result<Settled, Refusal> {
        let mut outcome = submitted.await;
        loop {
            let is_done = matches!(outcome, Ok(Outcome::Mutated(Ok(_))));
            self.lift(session, &mutation.op, fence, is_done).await?;
            match outcome? {
                Outcome::Mutated(reply) => {
                    return self.conclude(session, &mutation.op, reply).await;
                }
                Outcome::Partly | Outcome::Held(_) => {}
                _ => return Err(Refusal::SessionClosed),
            }
            fence = self.fence(session, &mutation.op, turn.as_ref()).await?;
            let proposal = self.proposal(session, &mutation, &fence, None)?;
            outcome = self.submit(proposal.into_action(session)).await;
        }
    }

    /// Updates the leader's own state after a change has got its reply.
    pub(super) async fn conclude(
        &self,
        session: SessionId,
        op: &Op,
        mut reply: Result<Reply, Errno>,
    ) -> Result<Settled, Refusal> {
        if let (Some(dir), Ok(_)) = (op.wanted_directory(), &reply)
            && !self.is_alone_in(session, dir).await?
        {
            reply = Err(Errno::Busy);
        }
        self.after(session, op, &reply);
        if let (Op::Commit(commit), Ok(_)) = (op, &reply)
            && let Some(first) = commit.pieces.first()
            && let Some(volume) = query::volume_of(&*self.store, first.piece.ino)?
        {
            self.state.lock().sessions.committed(session, volume, self.clock.monotonic());
        }
        let (mut left, written) = (left_by(op, &reply), op.written());
        if reply.is_ok() && !written.is_empty() {
            // A new lease would cost the file's next writer a recall, so only renew existing ones.
            let leases = &self.state.lock().leases;
            left.extend(written.into_iter().filter(|ino| leases.is_held_by(session, *ino)));
        }
        Ok((reply, left))
    }

    /// Wakes the tasks and waiters that an applied change may have unblocked.
    fn after(&self, session: SessionId, op: &Op, answer: &Result<Reply, Errno>) {
        let is_done = answer.is_ok();
        if matches!(answer, Ok(Reply::Removed(_) | Reply::Renamed { replaced: Some(_), .. }))
            || is_done && op.deferred_ops().iter().any(|one| one.removed().is_some())
        {
            *self.removed_at.lock() = self.clock.monotonic();
            self.orphaned.notify_one();
        }
        match op {
            Op::Lock(lock) => self.lock_tried(session, lock, is_done),
            Op::Relocate(moves) if is_done => {
                let (bytes, now) = (moves.stripe.length.into(), self.clock.monotonic());
                self.state.lock().loads.note_copy(Source::Janitor, bytes, now);
            }
            Op::HoldLocks { ino } | Op::ReturnLocks { ino, .. } | Op::Reclaim { ino, .. } => {
                self.lock_delegation_changed(session, *ino);
            }
            Op::Release { ino } => self.released(session, std::iter::once(*ino)),
            // Recall the delegations, so that programs get an error for further changes there.
            Op::Steps(_) if self.member.short_of_room.load(Ordering::Relaxed) => {
                if let Some(caller) = self.state.lock().callers.get(&session) {
                    caller.notify(encode(&Notice::Recall(grants::directories(op))));
                }
            }
            Op::Commit(commit) => {
                let released = commit.pieces.iter().filter(|piece| piece.release);
                self.released(session, released.map(|piece| piece.piece.ino));
                if is_done {
                    self.state.lock().servers.committed(&commit.stripe);
                }
            }
            _ => {}
        }
    }

    /// Records that a session has released its exclusive grants on these inodes.
    fn released(&self, session: SessionId, inos: impl Iterator<Item = Ino>) {
        for ino in inos {
            self.state.lock().sessions.gave_back(session, ino, Wanted::Grant);
            self.changed.wake(ino);
        }
    }
}

/// Returns true if a change may take several commands. Later changes must not overtake them.
fn goes_in_parts(op: &Op) -> bool {
    op.discarded_range().is_some()
}

/// The files that a change creates and opens at once.
fn opened_by(op: &Op) -> Vec<Ino> {
    let opened = |new: &Create| (new.open && new.kind == FileKind::Regular).then_some(new.ino);
    match op {
        Op::TmpFile(file) => vec![file.ino],
        _ => op.creations().into_iter().filter_map(opened).collect(),
    }
}

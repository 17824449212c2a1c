//! Exactly-once delivery of mutations, and the retry of programs' changes after a lost session.
//!
//! A mutation is prepared for one session, with its grants and its leased numbers, and is never
//! sent in another. It travels in a numbered slot, so the monitors recognize it when it is sent
//! again. If the session ends first, the client asks the monitors for the outcome:
//!
//! | the mutation | its reply |
//! |---|---|
//! | was applied or refused | the reply that the monitors stored |
//! | was not applied, and never will be | [`ChangeError::TryAgain`] |
//! | may or may not have been applied | [`ChangeError::IN_DOUBT`] |

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Session, unexpected};
use crate::deferred_ops::delegations::DeferredSeq;
use crate::fs::Requester;
use crate::journal::requests::{self, Receipt, Step};
use crate::leases::Asking;
use crate::losses::{Call, Effect};
use crate::rider::{Replies, Rider};
use crate::session::change_error::ChangeError;
use crate::session::slots::{self, Taken};
use crate::snapshot_dir;
use okapifs_protocol::types::{Attr, Errno, SessionId};
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::mutations::{Mutation, Op, Reply};
use okapifs_runtime::sometimes;
use okapifs_runtime::task;
use okapifs_runtime::wait;

/// How the mutations of one request depend on each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Coupling {
    Independent,
    /// See [`Request::Chain`].
    Chain,
}

impl Session {
    /// Runs a program's call that changes something. `attempt` prepares and makes the change in the
    /// session that it is given, and runs again if that session ends before the change is applied.
    ///
    /// No attempt begins while the mount reconnects after a lost session. The call fails with
    /// [`Errno::Io`] if it could depend on something that the reconnect has lost.
    pub(crate) async fn change<T, Attempt: Future<Output = Result<T, ChangeError>>>(
        &self,
        effect: Effect<'_>,
        attempt: impl Fn(SessionId) -> Attempt,
    ) -> Result<T, Errno> {
        self.journal.earlier_failure()?;
        let losses_before = match self.is_reconnecting() {
            _ if self.journal.predates_loss() => 0,
            true => self.losses().count_before_reconnect(),
            false => self.losses().count(),
        };
        loop {
            let session = self.when_reconnected().await;
            if self.is_revoked() {
                return Err(Errno::Io);
            }
            let call = Call::Change { effect, since: losses_before, now: self.monotonic() };
            self.report_loss(call).map_err(|_| refused_after_loss())?;
            let generation = self.key_generation();
            match attempt(session).await {
                Err(ChangeError::TryAgain) => {}
                // A volume may have begun to encrypt names, so that the leader refuses plain ones.
                Err(ChangeError::GONE) if self.key_generation() != generation => {}
                Ok(changed)
                    if self.is_dirsync.load(Ordering::Relaxed)
                        || Requester::current().is_nfs_server =>
                {
                    return self.await_copy().await.map(|()| changed);
                }
                outcome => return outcome.map_err(ChangeError::errno),
            }
        }
    }

    /// Waits until the changes that the monitors have acknowledged are on more than one disk, if
    /// the cluster has several. Fails if a recovery comes first, which may have lost them.
    pub(crate) async fn await_copy(&self) -> Result<(), Errno> {
        let incarnation = self.monitors.incarnation();
        self.monitors.await_copy().await;
        if self.monitors.incarnation() == incarnation { Ok(()) } else { Err(Errno::Io) }
    }

    /// Fails with [`Errno::Io`] if the running request must report a loss.
    pub(crate) fn report_loss(&self, call: Call<'_>) -> Result<(), Errno> {
        let mut losses = self.losses();
        if losses.must_fail(call) { Err(self.journal.reports(Errno::Io)) } else { Ok(()) }
    }

    /// Returns the inode that an earlier process has changed in this step of the running request.
    pub(crate) fn changed_earlier(&self, step: Step) -> Option<Attr> {
        let Receipt::Inode(attr) = self.journal.receipt(step)? else { return None };
        self.id_map().attrs(vec![attr]).pop()
    }

    /// Waits for the end of a reconnect, if the mount needs one, and returns the current session.
    pub async fn when_reconnected(&self) -> SessionId {
        if self.grant_term().is_none() && !self.is_revoked() {
            // A change that was sent in a session which ended long ago would have an unknown
            // outcome.
            self.renew().await;
        }
        self.when(|contact| !contact.is_reconnecting()).await.session()
    }

    pub async fn mutate(
        self: &Arc<Self>,
        session: SessionId,
        op: Op,
    ) -> Result<Reply, ChangeError> {
        let mut replies = self.mutate_all(session, vec![op]).await;
        replies.pop().unwrap_or(Err(ChangeError::IN_DOUBT))
    }

    /// Applies several independent mutations in order, after the unsaved deferred operations. Once
    /// started, they complete even if the caller is cancelled.
    pub(crate) async fn mutate_all(self: &Arc<Self>, session: SessionId, ops: Vec<Op>) -> Replies {
        self.mutate_in_portions(session, ops, Coupling::Independent).await
    }

    /// Like [`Self::mutate_all`], as a [`Request::Chain`].
    pub(crate) async fn mutate_chain(
        self: &Arc<Self>,
        session: SessionId,
        ops: Vec<Op>,
    ) -> Replies {
        self.mutate_in_portions(session, ops, Coupling::Chain).await
    }

    /// Like [`Self::mutate_all`], for a replay. The replay empties the queue of deferred
    /// operations, so its own requests must not wait for that queue. The caller must not cancel
    /// this.
    pub async fn mutate_for_replay(&self, session: SessionId, ops: Vec<Op>) -> Replies {
        let mut replies = Vec::with_capacity(ops.len());
        for portion in ops.chunks(slots::BATCH_MAX) {
            let asking = self.leases.ask_to_change(portion);
            let sent = self.send(session, portion.to_vec(), Coupling::Independent, asking);
            replies.extend(sent.await.1);
        }
        self.id_map().replies(replies)
    }

    async fn mutate_in_portions(
        self: &Arc<Self>,
        session: SessionId,
        ops: Vec<Op>,
        coupling: Coupling,
    ) -> Replies {
        let count = ops.len();
        if ops.iter().any(snapshot_dir::is_changed_by) {
            return vec![Err(Errno::ReadOnly.into()); count];
        }
        let this = Arc::clone(self);
        let work = async move {
            let mut replies = Vec::with_capacity(ops.len());
            let mut ops = ops.into_iter().peekable();
            while ops.peek().is_some() {
                let portion: Vec<Op> = ops.by_ref().take(slots::BATCH_MAX).collect();
                replies.extend(this.mutate_portion(session, portion, coupling).await);
            }
            this.id_map().replies(replies)
        };
        task::spawn(requests::for_current(work))
            .await
            .unwrap_or_else(|_| vec![Err(ChangeError::IN_DOUBT); count])
    }

    async fn mutate_portion(
        &self,
        session: SessionId,
        ops: Vec<Op>,
        coupling: Coupling,
    ) -> Replies {
        let (now, losses_before) = (self.monotonic(), self.losses().count());
        let last =
            ops.iter().map(|op| self.deferred.lock().begin(op, session, now)).fold(0, Ord::max);
        // During a reconnect only replayed data is committed, and the replay waits for that.
        let is_commit = |op: &Op| matches!(op, Op::Commit(_));
        let last = if self.is_reconnecting() && ops.iter().any(is_commit) { 0 } else { last };
        let may_follow = last > 0 && follows_deferred_ops(&ops, coupling);
        let pending = may_follow.then(|| {
            let (rider, pending) = Rider::new(ops.clone(), session, losses_before);
            self.deferred.offer_rider(last, rider);
            pending
        });
        let follows_loss = self.wait_for_deferred(session, last, losses_before).await;
        let carried = match pending {
            Some(pending) => {
                drop(self.deferred.take_rider(last..=last));
                pending.replies().await
            }
            None => None,
        };
        let (ops, replies) = if let Some(replies) = carried {
            (ops, replies)
        } else if follows_loss && !ops.iter().all(|op| op.properties().gives_back) {
            let replies = vec![Err(refused_after_loss().into()); ops.len()];
            (ops, replies)
        } else {
            let asking = self.leases.ask_to_change(&ops);
            self.send(session, ops, coupling, asking).await
        };
        let (mut deferred, now) = (self.deferred.lock(), self.monotonic());
        ops.iter().zip(&replies).for_each(|(op, reply)| deferred.end(op, reply.as_ref().ok(), now));
        replies
    }

    /// Waits for the earlier deferred operations as a mutation would, before a change that is made
    /// locally. Unless that change `gives_back`, it fails if one of them is lost.
    pub(crate) async fn follow_deferred(
        &self,
        session: SessionId,
        gives_back: bool,
    ) -> Result<(), Errno> {
        let losses_before = self.losses().count();
        let last = self.deferred.lock().last_in(session);
        let follows_loss = self.wait_for_deferred(session, last, losses_before).await;
        if follows_loss && !gives_back { Err(refused_after_loss()) } else { Ok(()) }
    }

    /// Waits until the deferred operations up to `last` are saved, or the session has ended.
    /// Returns true if the mount has lost a change although the session lasts.
    async fn wait_for_deferred(
        &self,
        session: SessionId,
        last: DeferredSeq,
        losses_before: u64,
    ) -> bool {
        tokio::select! {
            biased;
            () = self.deferred.save(|_| last) => {}
            _ = self.when(|contact| contact.session() != session) => {}
        }
        self.losses().has_lost_since(losses_before) && self.id() == session
    }

    /// Sends mutations without waiting for deferred operations, and returns them with their
    /// replies. `asking` caches the updated inodes. The caller must not cancel this.
    pub(crate) async fn send(
        &self,
        session: SessionId,
        mut ops: Vec<Op>,
        coupling: Coupling,
        asking: Asking<'_>,
    ) -> (Vec<Op>, Replies) {
        self.id_map().outgoing(&mut ops);
        let count = ops.len();
        let encrypted = match self.encrypt_names(&ops).await {
            Ok(encrypted) => encrypted,
            Err(errno) => return (ops, vec![Err(errno.into()); count]),
        };
        // Leasing stripe ids may use the reserved slots too, because commits need those ids.
        let gives_back =
            |op: &Op| op.properties().gives_back || matches!(op, Op::LeaseStripes { .. });
        let Some(taken) = self.take_slots(session, count, ops.iter().any(gives_back)).await else {
            self.when(|contact| !contact.is_forgetting()).await;
            // A revoked mount gets no new session in which to try again.
            let error =
                if self.id() == session { ChangeError::GONE } else { ChangeError::TryAgain };
            return (ops, vec![Err(error); count]);
        };
        self.journal.sending(&taken, &ops);
        let (ops, plain) = match encrypted {
            Some(encrypted) => (encrypted, Some(ops)),
            None => (ops, None),
        };
        let mutation =
            |(op, taken): (Op, &Taken)| Mutation { slot: taken.slot, seq: taken.seq, op };
        let mutations = ops.into_iter().zip(&taken).map(mutation).collect();
        let request = match coupling {
            Coupling::Independent => Request::Mutate { session, mutations },
            Coupling::Chain => {
                sometimes!("a chain is sent");
                Request::Chain { session, mutations }
            }
        };
        sometimes!("a change is sent");
        let response = self.monitors.call(&request).await.in_full();
        let (Request::Mutate { mutations, .. } | Request::Chain { mutations, .. }) = request else {
            unreachable!("made above")
        };
        let ops =
            plain.unwrap_or_else(|| mutations.into_iter().map(|mutation| mutation.op).collect());
        let replies = match response {
            Response::CommonMutated(replies, mut after, common) if replies.len() == count => {
                after.attrs = self.id_map().attrs(after.attrs);
                asking.changed(&ops, &replies, (&after, &common), self.clock.monotonic());
                let replies = typed(replies);
                self.journal.answered(&taken, &replies, true);
                self.slots.lock().give_back(&taken);
                self.slots_freed.notify_waiters();
                replies
            }
            other => {
                let replies = self.unanswered(&taken, &other).await;
                // The next number of each slot is uncertain. The slots come back with the next
                // session.
                self.slots.lock().retire(&taken);
                replies
            }
        };
        (ops, replies)
    }

    /// Returns the outcomes of the mutations in a request that was refused as a whole.
    pub(super) async fn unanswered(&self, taken: &[Taken], response: &Response) -> Replies {
        let (session, count) = (taken[0].session, taken.len());
        let replies = match response {
            Response::Refused(Refusal::SessionClosed) => {
                self.old_replies(session, taken).await.unwrap_or_else(|| {
                    log::error!(
                        "the monitors no longer know whether {count} changes of session {session} \
                         were applied; they fail with EIO, so check their files"
                    );
                    vec![Err(ChangeError::IN_DOUBT); count]
                })
            }
            other => vec![Err(unexpected(other).into()); count],
        };
        self.journal.answered(taken, &replies, false);
        replies
    }

    /// Asks for the replies to mutations that were in flight when their session ended. Returns
    /// `None` if their outcome is unknown.
    async fn old_replies(&self, evicted: SessionId, taken: &[Taken]) -> Option<Replies> {
        let operations: Vec<_> = taken.iter().map(|taken| (taken.slot, taken.seq)).collect();
        sometimes!("old replies are requested");
        let mut session = evicted;
        let replies = loop {
            self.reopen(session).await;
            // Monitors that have gone back to an older state may have forgotten the replies.
            let is_successor =
                |next: &SessionId| *next != session && next.incarnation() == evicted.incarnation();
            session = Some(self.id()).filter(is_successor)?;
            let request = Request::OldReplies { session, evicted, operations: operations.clone() };
            match self.monitors.call(&request).await {
                Response::OldReplies(replies) if replies.len() == taken.len() => break replies,
                Response::Refused(Refusal::SessionClosed) => {}
                _ => return None,
            }
        };
        let outcome =
            |stored: Option<Result<Reply, Errno>>| Ok(stored.ok_or(ChangeError::TryAgain)??);
        Some(replies.into_iter().map(outcome).collect())
    }

    /// Waits for free slots. Returns `None` if the session ends first.
    async fn take_slots(
        &self,
        session: SessionId,
        count: usize,
        gives_back: bool,
    ) -> Option<Vec<Taken>> {
        let take = || match &mut *self.slots.lock() {
            slots if slots.session() != session || self.is_revoked() => Some(None),
            slots => slots.take(count, gives_back).map(Some),
        };
        wait::until(&self.slots_freed, take).await
    }
}

/// Returns true if a request may be chained behind deferred operations.
fn follows_deferred_ops(ops: &[Op], coupling: Coupling) -> bool {
    ops[0].properties().may_ride && (ops.len() == 1 || coupling == Coupling::Chain)
}

/// The monitors' own refusals are final.
pub(super) fn typed(replies: Vec<Result<Reply, Errno>>) -> Replies {
    replies.into_iter().map(|reply| reply.map_err(ChangeError::Failed)).collect()
}

pub(crate) fn refused_after_loss() -> Errno {
    sometimes!("a change is refused after a loss");
    log::error!(
        "a change fails with EIO, because it may depend on a change or a lock that this mount has \
         lost; check the earlier errors in this log, then try again"
    );
    Errno::Io
}

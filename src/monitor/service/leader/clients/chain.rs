//! Carries out a chain: mutations that depend on each other and share one log entry.
//!
//! The first link waits for other sessions like any [change](super::mutate). A later link never
//! waits. The earlier links may be what another mount is waiting for, and the sender returns its
//! delegations only after this reply, so two mounts could block each other.
//!
//! The leader checks all links against the state before the chain. If an earlier link changes what
//! a later one removes or renames, `apply` finds the difference, and that link is not tried.

use std::sync::Arc;

use futures::FutureExt;

use super::mutate::Settled;
use super::recall::Fence;
use super::turn::Turn;
use crate::namespace::command::{Action, Outcome, Proposal};
use crate::namespace::grants;
use crate::service::leader::Leadership;
use okapifs_protocol::types::{Errno, SessionId};
use okapifs_protocol::wire::metadata::{CHAIN_MAX, Refusal, Response};
use okapifs_protocol::wire::mutations::{Mutation, Op};
use okapifs_runtime::{sometimes, task};

impl Leadership {
    pub(crate) async fn chain(
        self: &Arc<Self>,
        session: SessionId,
        mutations: Arc<[Mutation]>,
    ) -> Result<Response, Refusal> {
        let Some(first) = mutations.first().filter(|_| mutations.len() <= CHAIN_MAX) else {
            return Err(Refusal::Malformed(format!("a chain must have 1 to {CHAIN_MAX} links")));
        };
        self.note_progress(session, &mutations);
        let turn = Turn::of(self, session, &first.op).map(Arc::new);
        loop {
            let (fence, volumes_stay) = self.admit(session, &first.op, turn.as_deref()).await?;
            let (links, fences) = self.links(session, &mutations, fence)?;
            let submitted = self.submit(Action::Chain { session, links });
            drop(volumes_stay);
            // A separate task keeps the fences and the turn even if the client disconnects.
            let (leader, mutations, turn) =
                (Arc::clone(self), Arc::clone(&mutations), turn.clone());
            let settling = task::spawn(async move {
                let _turn = turn;
                leader.settle_links(session, &mutations, fences, submitted.await).await
            });
            if let Some(settled) = settling.await.unwrap_or(Err(Refusal::NoLeader))? {
                return self.respond(session, settled);
            }
        }
    }

    /// Returns what to log for each mutation, and the fences of those that may be tried.
    fn links(
        self: &Arc<Self>,
        session: SessionId,
        mutations: &[Mutation],
        first: Fence,
    ) -> Result<(Vec<Proposal>, Vec<Fence>), Refusal> {
        let mut links = vec![self.proposal(session, &mutations[0], &first, None)?];
        let mut fences = vec![first];
        for mutation in &mutations[1..] {
            if let Some(Proposal::Mutate { mutation: previous, .. }) = links.last()
                && let Some(fence) = self.fence_at_once(session, &previous.op, &mutation.op)?
            {
                links.push(self.proposal(session, mutation, &fence, None)?);
                fences.push(fence);
            } else {
                sometimes!("a link is not tried");
                links.push(Proposal::refusal(mutation, Errno::NotTried));
            }
        }
        Ok((links, fences))
    }

    /// Fences a later link, unless it would have to wait.
    fn fence_at_once(
        self: &Arc<Self>,
        session: SessionId,
        previous: &Op,
        op: &Op,
    ) -> Result<Option<Fence>, Refusal> {
        // An inode that the previous link creates does not exist yet, so it would pass the check
        // of the subtree wherever its directory is.
        let is_in_doubt = self.is_outside_subtree(session, &grants::directories(previous))?;
        if is_in_doubt || matches!(op, Op::Acquire { .. }) {
            return Ok(None);
        }
        self.fence(session, op, None).now_or_never().transpose()
    }

    /// Lifts the fences of an applied chain. Returns `None` if it must be proposed again.
    async fn settle_links(
        self: &Arc<Self>,
        session: SessionId,
        mutations: &[Mutation],
        fences: Vec<Fence>,
        outcome: Result<Outcome, Refusal>,
    ) -> Result<Option<Vec<Settled>>, Refusal> {
        for (at, fence) in fences.into_iter().enumerate() {
            let is_done = matches!(&outcome, Ok(Outcome::Chained(replies)) if replies[at].is_ok());
            self.lift(session, &mutations[at].op, fence, is_done).await?;
        }
        let replies = match outcome? {
            Outcome::Chained(replies) => replies,
            Outcome::Partly | Outcome::Held(_) => return Ok(None),
            _ => return Err(Refusal::SessionClosed),
        };
        let mut settled = Vec::with_capacity(replies.len());
        for (mutation, reply) in mutations.iter().zip(replies) {
            settled.push(self.conclude(session, &mutation.op, reply).await?);
        }
        Ok(Some(settled))
    }
}

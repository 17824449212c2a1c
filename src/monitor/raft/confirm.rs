//! Shares one leadership confirmation (ReadIndex) among many readers.
//!
//! Before a leader answers a query, it confirms that it is still the leader. That takes a round
//! trip to every voter. Queries that arrive during one round share the next, so under load a read
//! costs far less than one message.
//!
//! A newly elected leader waits for the first entry of its term to commit. If it is deposed first,
//! that entry may never commit, because another leader's entry replaces it. So a wait ends with the
//! leadership under which it began. Otherwise all later queries would queue behind it forever.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError as CoreError};
use openraft::{LinearizerOption, ReadPolicy, ServerState};
use tokio::sync::{mpsc, oneshot};

use super::types::{LogId, Watched};
use super::{ANSWER_MS, Core, Metrics, ProposeError, not_leader, stopped_proposal, why_stopped};
use okapifs_runtime::task;

/// The term in which this member leads.
type Answer = Result<u64, ProposeError>;

/// The fact that a confirmation proves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    /// This member leads, and has applied everything that was committed before the call.
    Current,
    /// This member leads. Its state may lag behind its log.
    Leading,
}

/// The queue of callers that wait for a confirmation. Its task ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Confirm(mpsc::UnboundedSender<oneshot::Sender<Answer>>);

impl Confirm {
    /// Starts the task that runs confirmation rounds on `core`. Needs a tokio runtime.
    pub(super) fn start(core: Core, proof: Proof) -> Self {
        let (queue, mut waiting) = mpsc::unbounded_channel::<oneshot::Sender<Answer>>();
        drop(task::spawn(async move {
            while let Some(first) = waiting.recv().await {
                let mut round = vec![first];
                round.extend(std::iter::from_fn(|| waiting.try_recv().ok()));
                let answer = ask(&core, proof).await;
                for waiting in round {
                    // The caller may have stopped waiting.
                    drop(waiting.send(answer.clone()));
                }
            }
        }));
        Self(queue)
    }

    /// Resolves when a majority has confirmed, after the call, that this member leads, and the
    /// queue's [`Proof`] holds. Returns the term in which it leads.
    pub(super) async fn confirm(&self) -> Answer {
        let (answer, waiting) = oneshot::channel();
        // If the task has ended, `answer` is dropped and the wait below fails.
        drop(self.0.send(answer));
        waiting.await.unwrap_or_else(|_| Err(ProposeError::Stopped("it was shut down".into())))
    }
}

async fn ask(core: &Core, proof: Proof) -> Answer {
    let round = LinearizerOption::from(ReadPolicy::ReadIndex)
        .with_wait_timeout(Duration::from_millis(ANSWER_MS));
    match core.get_read_log_id(round).await {
        Ok((read, _)) if proof == Proof::Leading => Ok(read.log_id().leader_id.term),
        Ok((read, _)) => applied(core.metrics(), *read.log_id()).await,
        Err(CoreError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
            Err(ProposeError::NotLeader { leader: None })
        }
        Err(CoreError::APIError(LinearizableReadError::ForwardToLeader(to))) => Err(not_leader(to)),
        Err(CoreError::Fatal(error)) => Err(stopped_proposal(error)),
    }
}

/// Waits until the entry `read` is applied, or the leadership ends. That entry is the first of the
/// leader's term, or a later one.
async fn applied(mut metrics: Watched<Metrics>, read: LogId) -> Answer {
    let term = read.leader_id.term;
    let is_applied = |now: &Metrics| now.last_applied.is_some_and(|last| last.index >= read.index);
    // The metrics lag slightly, so they may still show a new leader as a candidate.
    let is_over = |now: &Metrics| {
        let leads = matches!(now.state, ServerState::Candidate | ServerState::Leader);
        now.current_term > term || (now.current_term == term && !leads)
    };
    let decided = metrics
        .wait_until(|now| is_over(now) || is_applied(now) || now.running_state.is_err())
        .await
        .map(|now| (is_over(&now), is_applied(&now)));
    match decided {
        Ok((true, _)) => Err(ProposeError::NotLeader { leader: None }),
        Ok((false, true)) => Ok(term),
        Ok((false, false)) | Err(_) => Err(why_stopped(&metrics.borrow_watched())),
    }
}

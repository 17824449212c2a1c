//! Batches concurrent actions into few log entries.
//!
//! An entry costs one disk sync, whether it holds one action or five hundred. So actions that
//! arrive while an entry is in flight are collected for the next one. When the disk is idle an
//! action is proposed at once, and the busier the disk is, the larger the entries get. Without load
//! the batcher adds no latency. Under load it adds less than waiting for the disk would.
//!
//! Actions are applied in the order in which [`Batcher::submit`] was called. An entry holds the
//! actions of a single term, because an action prepared under one leadership is not applied under
//! another.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::{ProposeError, Raft};
use crate::namespace::command::{Action, Command, Outcome};
use okapifs_protocol::types::Timestamp;
use okapifs_protocol::wire;
use okapifs_runtime::task;

/// The maximum number of actions in an entry.
pub(crate) const ACTIONS_MAX: usize = 512;
/// The maximum size of an entry's encoded actions, in bytes. A single action may exceed it.
pub(crate) const BYTES_MAX: usize = 1 << 20;
/// The maximum size of one action, in bytes. The entry that wraps it must still be encodable.
pub(crate) const ACTION_BYTES_MAX: usize = 3 << 20;
/// How long a batch waits for more actions while another entry is in flight.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// The maximum number of entries in flight: one being applied, one being synced, and one spare.
const IN_FLIGHT_MAX: usize = 3;

type Answer = Result<Outcome, ProposeError>;
/// One future for each proposed entry, which answers the entry's submitters.
type InFlight = FuturesUnordered<BoxFuture<'static, ()>>;

/// Packs actions into commands and proposes them. Cheap to clone; its task ends when the last clone
/// is dropped.
#[derive(Clone)]
pub(crate) struct Batcher {
    queue: mpsc::UnboundedSender<Submitted>,
}

struct Submitted {
    term: u64,
    action: Action,
    /// The action's encoded length.
    bytes: usize,
    answer: oneshot::Sender<Answer>,
}

impl Batcher {
    /// Starts packing for `raft`; `now` is the clock that stamps the commands. Needs a tokio
    /// runtime.
    pub(crate) fn start(raft: Raft, now: impl Fn() -> Timestamp + Send + 'static) -> Self {
        let (queue, waiting) = mpsc::unbounded_channel();
        let packer = Packer { raft, now, waiting, in_flight: InFlight::new() };
        drop(task::spawn(packer.run()));
        Self { queue }
    }

    /// Submits an action that was prepared while this monitor led in `term`. The action is queued
    /// immediately, even if the future is never polled.
    ///
    /// The future resolves when the action was applied, or superseded, or with an error when this
    /// monitor does not lead or has stopped. (After an error the action may still be applied by
    /// another leader: the reply slots of the sessions make a retry harmless.)
    pub(crate) fn submit(
        &self,
        term: u64,
        action: Action,
    ) -> impl Future<Output = Answer> + Send + use<> {
        let (answer, waiting) = oneshot::channel();
        match wire::try_encode(&action).map(|encoded| encoded.len()) {
            // When the packer is gone the answer's sender is dropped with the action.
            Some(bytes) if bytes <= ACTION_BYTES_MAX => {
                drop(self.queue.send(Submitted { term, action, bytes, answer }));
            }
            // This send cannot fail, because this function still holds the receiver.
            _ => drop(answer.send(Err(ProposeError::TooLong))),
        }
        async {
            waiting.await.unwrap_or_else(|_| Err(ProposeError::Stopped("it was shut down".into())))
        }
    }
}

/// The actions collected for the next entry.
struct Pack {
    term: u64,
    actions: Vec<Action>,
    answers: Vec<oneshot::Sender<Answer>>,
    bytes: usize,
}

impl Pack {
    fn begun_with(first: Submitted) -> Self {
        let Submitted { term, action, bytes, answer } = first;
        Self { term, actions: vec![action], answers: vec![answer], bytes }
    }

    /// Adds the action, or returns it if it does not fit.
    fn add(&mut self, next: Submitted) -> Option<Submitted> {
        let is_full = self.actions.len() >= ACTIONS_MAX || self.bytes + next.bytes > BYTES_MAX;
        if is_full || self.term != next.term {
            return Some(next);
        }
        self.actions.push(next.action);
        self.answers.push(next.answer);
        self.bytes += next.bytes;
        None
    }
}

struct Packer<N> {
    raft: Raft,
    now: N,
    waiting: mpsc::UnboundedReceiver<Submitted>,
    in_flight: InFlight,
}

impl<N: Fn() -> Timestamp + Send> Packer<N> {
    async fn run(mut self) {
        let mut next = self.waiting.recv().await;
        while let Some(first) = next.take() {
            let mut pack = Pack::begun_with(first);
            next = self.gather(&mut pack).await;
            self.send(pack).await;
            if next.is_none() {
                next = while_answering(&mut self.in_flight, self.waiting.recv()).await;
            }
        }
        while self.in_flight.next().await.is_some() {}
    }

    /// Adds actions to the pack until it is due to be proposed. Returns the action that did not
    /// fit, if any.
    async fn gather(&mut self, pack: &mut Pack) -> Option<Submitted> {
        let deadline = Instant::now() + BATCH_DELAY;
        let mut left = None;
        loop {
            while left.is_none()
                && let Ok(submitted) = self.waiting.try_recv()
            {
                left = pack.add(submitted);
            }
            let full = left.is_some();
            let late = full || Instant::now() >= deadline;
            let now_in_flight = self.in_flight.len();
            if now_in_flight == 0 || (late && now_in_flight < IN_FLIGHT_MAX) {
                return left;
            }
            tokio::select! {
                _ = self.in_flight.next() => {}
                submitted = self.waiting.recv(), if !full => match submitted {
                    Some(submitted) => left = pack.add(submitted),
                    None => return None,
                },
                () = tokio::time::sleep_until(deadline), if !late => {}
            }
        }
    }

    /// Proposes the pack after all earlier packs.
    async fn send(&mut self, pack: Pack) {
        let command = Command { term: pack.term, time: (self.now)(), actions: pack.actions };
        let proposed = while_answering(&mut self.in_flight, self.raft.enqueue(&command)).await;
        let landing = async move {
            let outcomes = match proposed {
                Ok(applied) => applied.await,
                Err(error) => Err(error),
            };
            answer(pack.answers, outcomes);
        };
        self.in_flight.push(Box::pin(landing));
    }
}

/// Runs `work`, and meanwhile answers the submitters of entries that finish.
async fn while_answering<T>(in_flight: &mut InFlight, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            done = &mut work => return done,
        }
    }
}

/// Sends each outcome to its submitter, unless that submitter has stopped waiting.
fn answer(answers: Vec<oneshot::Sender<Answer>>, outcomes: Result<Vec<Outcome>, ProposeError>) {
    match outcomes {
        Ok(outcomes) => {
            debug_assert_eq!(answers.len(), outcomes.len(), "one outcome an action");
            for (answer, outcome) in answers.into_iter().zip(outcomes) {
                drop(answer.send(Ok(outcome)));
            }
        }
        Err(error) => {
            for answer in answers {
                drop(answer.send(Err(error.clone())));
            }
        }
    }
}

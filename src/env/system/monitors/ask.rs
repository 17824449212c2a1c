//! Sends a request to the current leader, for callers that have no state to report to a new leader
//! first.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::{MonitorLinks, Pause, Target};
use crate::env::system::rpc::{CallError, ConnectError};
use crate::wire::metadata::{Refusal, Request, Response};
use crate::wire::{decode, encode};

/// Why monitors did not answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AskError {
    #[error(transparent)]
    Unreachable(#[from] ConnectError),
    /// The one that was asked is silent.
    #[error("the monitor does not answer: check that it is not overloaded, and its log")]
    Silent,
    /// The monitors have not elected a leader.
    #[error("{}: check that a majority of them is running", Refusal::NoLeader)]
    NoLeader,
    /// What was answered is no answer.
    #[error("the monitor sent an invalid response: upgrade okapifs on the side that is older")]
    Garbage,
}

impl MonitorLinks {
    /// Asks whoever leads, again and again until there is an answer. A monitor that does not answer in `attempt` is
    /// left for another; while there is none to ask, or no leader, this goes on for `timeout`. The answer is
    /// never `Refused(NoLeader)`.
    pub(crate) async fn ask(
        &self,
        request: &Request,
        attempt: Duration,
        timeout: Duration,
    ) -> Result<Response, AskError> {
        self.ask_up_to(usize::MAX, request, attempt, timeout).await
    }

    /// [`Self::ask`], but the request is sent at most `sends` times.
    pub(crate) async fn ask_up_to(
        &self,
        mut sends: usize,
        request: &Request,
        attempt: Duration,
        timeout: Duration,
    ) -> Result<Response, AskError> {
        let (header, deadline) = (encode(request), Instant::now() + timeout);
        let (mut targets, mut pause) = (self.target(), Pause::for_election());
        loop {
            let Some(target) = targets.borrow_and_update().clone() else {
                self.connected(deadline.saturating_duration_since(Instant::now())).await?;
                continue;
            };
            sends = sends.checked_sub(1).ok_or(AskError::Silent)?;
            let answer = tokio::select! {
                biased;
                () = left(&mut targets, &target) => continue,
                answer = target.connection.call(header.clone(), Vec::new(), attempt) => answer,
            };
            let why = match answer {
                Ok((answer, _)) => match decode(&answer) {
                    Ok(Response::Refused(Refusal::NoLeader)) => {
                        tokio::select! {
                            () = changed(&mut targets) => {}
                            () = pause.rest() => self.refused(&target),
                        }
                        AskError::NoLeader
                    }
                    Ok(answer) => {
                        #[cfg(test)]
                        crate::env::sim::process::answered(request, &answer);
                        return Ok(answer);
                    }
                    Err(_) => return Err(AskError::Garbage),
                },
                Err(CallError::Timeout | CallError::Closed) => {
                    self.silent(&target);
                    AskError::Silent
                }
            };
            if Instant::now() >= deadline {
                return Err(why);
            }
        }
    }
}

/// Resolves when another is to be asked: the one that was is gone, or another leader was elected since. Not when it only became known
/// who leads, or the leader can be reached directly: the call is on its way there, and is answered, if only by a refusal. To send it
/// twice would do it twice.
async fn left(targets: &mut watch::Receiver<Option<Target>>, asked: &Target) {
    loop {
        changed(targets).await;
        let is_successor = |now: &Target| {
            !now.connection.is_same(&asked.connection) && (1..now.term).contains(&asked.term)
        };
        let is_replaced = targets.borrow_and_update().as_ref().is_some_and(is_successor);
        if is_replaced || asked.connection.is_closed() {
            return;
        }
    }
}

async fn changed(targets: &mut watch::Receiver<Option<Target>>) {
    if targets.changed().await.is_err() {
        // The sender is where the receiver was made: it does not go first.
        std::future::pending::<()>().await;
    }
}

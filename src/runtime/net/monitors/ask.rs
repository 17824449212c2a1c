//! Sends a request to the current leader, for callers that have no state to report to a new leader
//! first.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::{MonitorLinks, Target};
use crate::backoff::Backoff;
use crate::net::rpc::{CallError, ConnectError};
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::{decode, encode};

/// Why monitors did not answer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error(transparent)]
    Unreachable(#[from] ConnectError),
    /// The monitor that was asked did not answer.
    #[error("the monitor does not answer: check that it is not overloaded, and its log")]
    Silent,
    /// The monitors have not elected a leader.
    #[error("{}: check that a majority of them is running", Refusal::NoLeader)]
    NoLeader,
    /// The response cannot be decoded.
    #[error("the monitor sent an invalid response: upgrade okapifs on the side that is older")]
    Garbage,
}

impl MonitorLinks {
    /// Sends a request to the leader, and retries until it is answered. If a monitor does not
    /// answer within `attempt`, another one is tried. While no monitor is reachable or there is no
    /// leader, retries continue for `timeout`. The answer is never `Refused(NoLeader)`.
    pub async fn ask(
        &self,
        request: &Request,
        attempt: Duration,
        timeout: Duration,
    ) -> Result<Response, AskError> {
        let (header, deadline) = (encode(request), Instant::now() + timeout);
        let (mut targets, mut pause) = (self.target(), Backoff::ELECTION);
        loop {
            let Some(target) = targets.borrow_and_update().clone() else {
                self.connected(deadline.saturating_duration_since(Instant::now())).await?;
                continue;
            };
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
                        #[cfg(any(test, feature = "testing"))]
                        crate::sim::process::answered(request, &answer);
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

/// Resolves when the call must go to another monitor, because its connection has closed or a new
/// leader was elected. It does not resolve when the leader merely becomes known or directly
/// reachable. The call is then already being forwarded, and will be answered or refused. Resending
/// it would execute it twice.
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
        // The sender belongs to the `MonitorLinks`, which outlives this receiver.
        std::future::pending::<()>().await;
    }
}

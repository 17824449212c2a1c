//! The Raft operations that the service needs.

use std::time::Instant;

use tokio::sync::watch;

use crate::metrics;
use crate::namespace::command::{Action, Outcome};
use crate::raft::{self, Batcher, ProposeError, Raft, RaftStatus};

/// This monitor's handle on the replicated log.
pub(crate) struct Consensus {
    pub(crate) raft: Raft,
    /// Packs actions into entries.
    pub(crate) log: Batcher,
}

impl Consensus {
    /// See [`Raft::status`].
    pub(crate) fn status(&self) -> watch::Receiver<RaftStatus> {
        self.raft.status()
    }

    /// See [`Raft::confirm_leadership`].
    pub(crate) async fn confirm(&self, proof: raft::Proof) -> Result<u64, ProposeError> {
        self.raft.confirm_leadership(proof).await
    }

    /// See [`Raft::group`].
    pub(crate) fn group(&self) -> raft::Group {
        self.raft.group()
    }

    /// See [`Batcher::submit`]: the action is queued when this returns.
    pub(crate) fn submit(
        &self,
        term: u64,
        action: Action,
    ) -> impl Future<Output = Result<Outcome, ProposeError>> + Send + use<> {
        let (begun, submitted) = (Instant::now(), self.log.submit(term, action));
        async move {
            let outcome = submitted.await;
            metrics::COMMITS.add(begun.elapsed());
            outcome
        }
    }
}

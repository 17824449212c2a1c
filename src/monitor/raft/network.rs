//! Sends openraft's messages over our [`Transport`].
//!
//! A follower has one append with entries in flight at a time. Entries that arrive meanwhile share
//! the next one, as they would have to share the follower's next flush.
//!
//! openraft follows each entry with an empty append that announces its commit. No caller waits for
//! a follower to apply, so [`Appends`] lets the next entry carry that news, and lets a busy
//! follower apply several entries at once. Every reply that openraft sees is the follower's own.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Fuse};
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use tokio::time::{Instant, timeout_at};

use super::deliveries::Deliveries;
use super::flushes::Flushes;
use super::patience::PATIENCE_MAX;
use super::snapshot::{self, StateImage, Transfers};
use super::transport::{Transport, Unreached};
use super::types::{self, CoreVote, LogId, Peer, Snapshot, TypeConfig};
use okapifs_protocol::types::MonitorId;
use okapifs_protocol::wire::peers::{Answer, Appended, Ask};
use okapifs_runtime::sometimes;

type RpcError = RPCError<TypeConfig>;
type Append = AppendEntriesRequest<TypeConfig>;
type Reply = Result<AppendResult<TypeConfig>, RpcError>;

/// How long a member may take to receive and write entries, or a chunk of a snapshot. The largest
/// entry takes 25 s at 1 Mbit/s. Sending it again sooner would only add to the load on a slow link,
/// and the transport detects a dead member by itself.
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long replication to an unreachable member pauses before it retries.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long an empty append waits for an append with entries to replace it.
const COMMIT_DELAY: Duration = Duration::from_millis(2);
/// While entries keep coming, a follower is told of new commits only this often.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);

/// Creates a [`Route`] to each member for openraft.
pub(super) struct Network {
    pub(super) transport: Arc<dyn Transport>,
    /// Tracks outgoing snapshot transfers.
    pub(super) transfers: Arc<Transfers>,
    pub(super) deliveries: Arc<Deliveries>,
    pub(super) flushes: Flushes,
}

/// Sends requests to one member.
#[derive(Clone)]
pub(super) struct Route {
    transport: Arc<dyn Transport>,
    transfers: Arc<Transfers>,
    deliveries: Arc<Deliveries>,
    flushes: Flushes,
    to: MonitorId,
    /// The member's address according to the Raft membership.
    hint: String,
}

impl Route {
    /// Like [`Transport::ask`], but treats a refusal as an error.
    pub(super) async fn ask(&self, ask: Ask, timeout: Duration) -> Result<Answer, Unreached> {
        match self.transport.ask(self.to, &self.hint, ask, timeout).await? {
            Answer::Unable(why) => Err(Unreached(format!("monitor {}: {why}", self.to))),
            Answer::Appended(Appended::Ahead) => {
                self.deliveries.note_member_ahead();
                Err(Unreached(format!(
                    "monitor {} has applied an entry that the leader lacks",
                    self.to
                )))
            }
            answer => Ok(answer),
        }
    }

    /// Sends an append with entries, and records whether it has arrived.
    async fn deliver(&self, append: Ask) -> Result<Answer, Unreached> {
        let sent = Instant::now();
        let answer = self.ask(append, DELIVERY_TIMEOUT).await;
        // If the connection lasts until the timeout, the member's disk is hung or full. Another
        // leader could do no better.
        if answer.is_err() && sent.elapsed() < DELIVERY_TIMEOUT {
            self.deliveries.failed(self.to.0, sent);
        } else {
            self.deliveries.reset(self.to.0);
        }
        answer
    }

    /// Returns the error for a response that does not match its request.
    pub(super) fn nonsense(&self) -> Unreached {
        Unreached(format!("the response of monitor {} does not match the request", self.to))
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Route;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Route {
        let hint = node.address.clone();
        Route {
            transport: Arc::clone(&self.transport),
            transfers: Arc::clone(&self.transfers),
            deliveries: Arc::clone(&self.deliveries),
            flushes: self.flushes.clone(),
            to: MonitorId(target),
            hint,
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Route {
    type SnapshotData = StateImage;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Reply>, RpcError>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        let appends = Appends { input: input.boxed().fuse(), announced: None };
        stream_append_sequential(self, stream::unfold(appends, Appends::next).boxed(), option)
    }

    async fn append_entries(&mut self, request: Append, option: RPCOption) -> Reply {
        // A follower votes for no other candidate for as long as appends arrive.
        if self.flushes.has_stalled() {
            return Err(unreachable(Unreached("this monitor's disk has stalled".into())));
        }
        let (previous, last) = (request.prev_log_id, last_entry(&request));
        if last.is_some_and(|last| self.flushes.is_pending(last.index)) {
            sometimes!("an entry is sent before its flush");
        }
        let ask = Ask::Append {
            vote: types::vote(&request.vote),
            previous: previous.map(types::position),
            entries: request.entries.into_iter().map(types::sent_entry).collect(),
            committed: request.leader_commit.map(types::position),
        };
        let answer = match last {
            Some(_) => self.deliver(ask).await,
            None => self.ask(ask, option.hard_ttl()).await,
        };
        match answer.map_err(unreachable)? {
            Answer::Appended(Appended::Done) => Ok(Ok(last.or(previous))),
            Answer::Appended(Appended::Conflict) => {
                let log_id = previous.ok_or_else(|| unreachable(self.nonsense()))?;
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            Answer::Appended(Appended::Newer(vote)) => {
                Ok(Err(AppendError::HigherVote(types::openraft_vote(vote))))
            }
            _ => Err(unreachable(self.nonsense())),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let last = request.last_log_id.map(types::position);
        let ask = Ask::Vote { vote: types::vote(&request.vote), last };
        // openraft counts a late vote for as long as this member is a candidate in that term.
        match self.ask(ask, PATIENCE_MAX).await.map_err(unreachable)? {
            Answer::Voted { vote, granted, last } => Ok(VoteResponse {
                vote: types::openraft_vote(vote),
                vote_granted: granted,
                last_log_id: last.map(types::log_id),
            }),
            _ => Err(unreachable(self.nonsense())),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: CoreVote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sent = snapshot::send(self.clone(), &self.transfers, types::vote(&vote), snapshot);
        tokio::select! {
            sent = sent => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(types::openraft_vote(vote))),
                Err(error) => {
                    log::warn!("the state could not be sent to monitor {}: {error}", self.to);
                    Err(StreamingError::Unreachable(Unreachable::new(&error)))
                }
            },
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_DELAY)))
    }
}

/// openraft's appends for one follower, with fewer announcements of commits.
struct Appends {
    input: Fuse<BoxStream<'static, Append>>,
    /// The last commit position that was sent, and when.
    announced: Option<(LogId, Instant)>,
}

impl Appends {
    /// Never reads beyond the append that it returns. openraft would count the reply for the later
    /// append too, and confirm the leadership for a time after the follower had answered.
    async fn next(mut self) -> Option<(Append, Self)> {
        let mut append = self.input.next().await?;
        // A heartbeat is not delayed, because its stream ends after one append.
        let deadline = Instant::now() + COMMIT_DELAY;
        while append.entries.is_empty()
            && let Ok(Some(later)) = timeout_at(deadline, self.input.next()).await
        {
            append = later;
        }
        // The commit of this append's own entries will cause another announcement.
        let is_last_chance = last_entry(&append) <= append.leader_commit;
        match self.announced {
            Some((commit, at)) if !is_last_chance && at.elapsed() < COMMIT_INTERVAL => {
                append.leader_commit = Some(commit);
            }
            _ => self.announced = append.leader_commit.map(|commit| (commit, Instant::now())),
        }
        Some((append, self))
    }
}

fn last_entry(append: &Append) -> Option<LogId> {
    append.entries.last().map(|entry| entry.log_id)
}

fn unreachable(error: Unreached) -> RpcError {
    RPCError::Unreachable(Unreachable::new(&error))
}

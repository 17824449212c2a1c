//! Raft consensus: all monitors apply the same commands in the same order, and an acknowledged
//! command is never lost.
//!
//! Concurrent actions are packed into one command ([`Batcher`]). [`Raft::propose`] encodes the
//! command and appends it to the log (`log`), where one fdatasync makes it durable. The followers
//! get it during that flush (`flushes`, `network`), and it is committed when it is durable on a
//! majority. The apply thread (`state`) passes it to the state machine (a [`Machine`]: the
//! namespace), and writes the changes and the applied index to the store in one batch. The outcomes
//! go back to the proposer. Periodically the store is persisted, and the log entries that it covers
//! are purged (`compactor`).
//!
//! The Raft log is therefore the store's write-ahead log. After a crash the store is consistent but
//! some entries behind. The log has those entries, and the same commands produce the same state.
//!
//! The protocol comes from openraft 0.10. Elections are decided here
//! (`elections`, `heartbeats`), with a pre-vote, and with leaders that step down when they cannot
//! reach a majority. Many readers share each ReadIndex round (`confirm`). A member that lags behind
//! the start of the log is sent the whole state (`snapshot`). A member with a full disk waits for
//! space (`room`), and one with a failed disk stops (`probe`).
//!
//! The members' states are compared continuously (`hashes`). openraft is private to this module: no
//! other module names its types, and the disk and wire formats are our own (`types`, `log`,
//! [`peers`](okapifs_protocol::wire::peers)).
//!
//! The caller supplies the [`Transport`] that connects the members, and [`Raft::answer`] handles
//! their messages.

mod answer;
#[cfg(any(test, feature = "testing"))]
pub mod audit;
pub(crate) mod batch;
mod compactor;
mod confirm;
mod deliveries;
mod elections;
mod flushes;
mod hashes;
pub(crate) mod heartbeats;
mod lag;
mod log;
mod membership;
mod network;
pub mod offline;
mod patience;
mod probe;
mod room;
mod runtime;
mod snapshot;
mod state;
mod status;
mod storage;
mod support;
#[cfg(test)]
mod tests;
mod transport;
mod types;

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{self, Either};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{
    ClientWriteError, Fatal, ForwardReason, ForwardToLeader, InitializeError,
    RaftError as CoreError,
};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use openraft::storage::RaftLogStorage;
use openraft::{RaftMetrics, ServerState, SnapshotPolicy, StepDownPolicy};
use parking_lot::Mutex;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

pub(crate) use batch::Batcher;
use compactor::Compactor;
use confirm::Confirm;
pub(crate) use confirm::Proof;
use deliveries::Deliveries;
use elections::Timing;
use flushes::Flushes;
use hashes::Hashes;
use heartbeats::Heartbeats;
pub(crate) use log::LogError;
use log::{Log, LogConfig};
pub(crate) use membership::Group;
use network::Network;
pub(crate) use room::Gauge;
pub(crate) use snapshot::remove_spool;
pub use snapshot::spooled_bytes;
use snapshot::{Receiver, Transfers};
use state::StateMachine;
pub use state::certain_voters;
pub(crate) use status::RaftStatus;
use storage::LogStorage;
use support::Support;
pub(crate) use transport::{Transport, Unreached};
use types::{LogId, Peer, Proposal, TypeConfig, Watched};

use crate::namespace::command::{Applied, Command, Outcome};
use crate::store::{Read, Store, StoreError};
use okapifs_protocol::types::MonitorId;
use okapifs_runtime::worker::Thread;
use okapifs_runtime::{sometimes, task};

type Core = openraft::Raft<TypeConfig, StateMachine>;
type Metrics = RaftMetrics<TypeConfig>;

/// How long a follower may take to answer an append without entries, such as a `ReadIndex` request,
/// in milliseconds. (openraft uses its heartbeat interval as the timeout for appends.)
const ANSWER_MS: u64 = 1000;
/// When openraft logs a vote as late, and how long openraft makes a voter reject candidates
/// after it last heard from a leader, in milliseconds. The second value is shorter than any silence
/// that triggers an election. It is also the leader's lease: see [`Raft::append_proposal`].
const VOTE_MS: (u64, u64) = (500, 600);
/// The maximum number of entries in one message to a follower.
const MESSAGE_ENTRIES: u64 = 64;

/// A deterministic state machine, which computes the effect of a command. See `namespace::apply`.
pub(crate) trait Machine: Send + Sync + 'static {
    /// Returns the outcomes of a command and the changes that it makes.
    ///
    /// # Errors
    ///
    /// When the store fails; the monitor then stops, and applies the command again when it is back.
    fn apply(&self, read: &dyn Read, command: &Command) -> Result<Applied, StoreError>;
}

impl<F> Machine for F
where
    F: Fn(&dyn Read, &Command) -> Result<Applied, StoreError> + Send + Sync + 'static,
{
    fn apply(&self, read: &dyn Read, command: &Command) -> Result<Applied, StoreError> {
        self(read, command)
    }
}

/// A member's identity and the location of its log.
#[derive(Clone, Debug)]
pub(crate) struct RaftConfig {
    /// The log's directory, which is created if necessary. Only one process may use it at a time.
    pub dir: PathBuf,
    /// This monitor's ID.
    pub id: MonitorId,
    /// The `host:port` at which other monitors reach this one.
    pub address: String,
    /// Measures the free space on this monitor's disk.
    pub gauge: Arc<Gauge>,
}

/// Sizes and timeouts that tests override.
#[derive(Clone, Copy, Debug, Default)]
struct Tuning {
    log: LogConfig,
    timing: Timing,
}

/// Raft could not be started.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The store lost changes, and the log does not reach back to them.
    #[error(
        "the metadata store is at entry {applied}, but the Raft log begins only behind entry {purged}: the store was damaged or restored from an older copy. Restore this monitor's whole directory, or take it from another monitor"
    )]
    StateTooOld {
        /// The last entry that the store has; 0 when it is empty.
        applied: u64,
        /// The last entry that was purged from the log.
        purged: u64,
    },
    /// The store has applied entries, but its log is missing.
    #[error(
        "the metadata store is at entry {applied}, but there is no Raft log beside it: it was removed, or the store was copied alone. Restore this monitor's whole directory, or take it from another monitor"
    )]
    LogMissing {
        /// The last entry that the store has.
        applied: u64,
    },
    /// Any other failure.
    #[error("Raft does not run: {0}")]
    Core(String),
}

/// A command was not proposed, or its outcome is unknown.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// Another monitor leads, or none does. A command that was in flight when the leadership ended
    /// may still be applied.
    #[error("this monitor is not the leader")]
    NotLeader {
        /// The current leader and its address, if known.
        leader: Option<(MonitorId, String)>,
    },
    /// The action is too long for a log entry.
    #[error("that is too much for one change: send it in parts")]
    TooLong,
    /// This monitor's Raft has stopped, because it was shut down or its disk failed.
    #[error("this monitor's Raft has stopped: {0}")]
    Stopped(String),
}

/// A running member. Cheap to clone; it runs until [`Raft::shutdown`].
#[derive(Clone)]
pub struct Raft {
    inner: Arc<Inner>,
}

struct Inner {
    core: Core,
    id: MonitorId,
    address: String,
    log: Arc<Log>,
    store: Arc<dyn Store>,
    /// The last entry that was in the log at the start.
    last_at_start: Option<u64>,
    metrics: Watched<Metrics>,
    leadership: watch::Receiver<RaftStatus>,
    /// One queue for each [`Proof`], so that renewals never wait behind a slow apply.
    confirm_current: Confirm,
    confirm_leading: Confirm,
    heartbeats: Arc<Heartbeats>,
    support: Mutex<Support>,
    receiver: Receiver,
    transfers: Arc<Transfers>,
    apply: Mutex<Option<(oneshot::Receiver<()>, Thread)>>,
}

impl Raft {
    /// Starts a member: reads its log, applies the entries known to be committed, and begins to
    /// take part in the group. Needs a tokio runtime.
    ///
    /// # Errors
    ///
    /// When the log or the store cannot be read, or they do not match.
    pub(crate) async fn start(
        config: RaftConfig,
        store: Arc<dyn Store>,
        machine: Arc<dyn Machine>,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, RaftError> {
        let tuning = Tuning::default();
        let (raft, persisted) = Self::start_with(config, tuning, store, machine, transport).await?;
        let compactor = Compactor::new(&raft, persisted);
        drop(task::spawn(compactor.run()));
        Ok(raft)
    }

    async fn start_with(
        config: RaftConfig,
        tuning: Tuning,
        store: Arc<dyn Store>,
        machine: Arc<dyn Machine>,
        transport: Arc<dyn Transport>,
    ) -> Result<(Self, watch::Receiver<Option<LogId>>), RaftError> {
        let gauge = config.gauge;
        let receiver = Receiver::new(&config.dir, Arc::clone(&gauge)).map_err(LogError::from)?;
        let (log, applied) =
            open(config.dir, tuning.log, Arc::clone(&gauge), store.clone()).await?;
        let (me, flushes) = (config.id.0, Flushes::default());
        let mut storage = LogStorage { log: log.clone(), flushes: flushes.clone(), me };
        // This finishes a snapshot's installation. openraft does so too, but it compares terms,
        // and so overlooks a short log that ends with an uncommitted entry of a later term.
        if let Some(applied) = applied
            && log.last().is_none_or(|last| last.index < applied.index)
        {
            storage.purge(applied).await.map_err(LogError::from)?;
        }
        let last_at_start = log.last().map(|last| last.index);
        let (persisted, watch_persisted) = watch::channel(applied);
        let (ended, apply_ended) = oneshot::channel();
        let hashes = Arc::new(Hashes::default());
        let (state, thread) = StateMachine::start(
            store.clone(),
            machine,
            Arc::clone(&hashes),
            persisted,
            flushes.clone(),
            ended,
        )?;
        let transfers = Arc::new(Transfers::default());
        let deliveries = Arc::new(Deliveries::default());
        let core = Core::new(
            me,
            Arc::new(core_config()),
            Network {
                transport: Arc::clone(&transport),
                transfers: Arc::clone(&transfers),
                deliveries: Arc::clone(&deliveries),
                flushes,
            },
            storage.clone(),
            state,
        )
        .await
        .map_err(|error| RaftError::Core(error.to_string()))?;
        let heartbeats = Heartbeats::new(
            core.clone(),
            storage,
            Arc::clone(&transport),
            tuning.timing,
            hashes,
            gauge,
            deliveries,
        );
        let heartbeats = Arc::new(heartbeats);
        let inner = Inner {
            id: config.id,
            address: config.address,
            log,
            store,
            last_at_start,
            leadership: status::follow(&core, heartbeats.fault(), transport),
            metrics: core.metrics(),
            confirm_current: Confirm::start(core.clone(), Proof::Current),
            confirm_leading: Confirm::start(core.clone(), Proof::Leading),
            heartbeats: Arc::clone(&heartbeats),
            support: Mutex::new(Support::new(Instant::now())),
            receiver,
            transfers,
            apply: Mutex::new(Some((apply_ended, thread))),
            core,
        };
        drop(task::spawn(heartbeats.run(inner.leadership.clone())));
        Ok((Self { inner: Arc::new(inner) }, watch_persisted))
    }

    /// Returns true if `dir` contains a log. A member that has lost its log has forgotten its votes
    /// and entries, and must not take part in the group.
    ///
    /// # Errors
    ///
    /// When the directory cannot be read. The log may then still exist.
    pub fn has_log(dir: &Path) -> Result<bool, RaftError> {
        Ok(log::exists(dir)?)
    }

    /// Durably creates an empty log in `dir`. From then on, a member that has an ID but no log is
    /// known to have lost its log.
    ///
    /// # Errors
    ///
    /// When the directory cannot be written.
    pub(crate) fn make_log(dir: &Path) -> Result<(), RaftError> {
        Ok(log::make(dir)?)
    }

    /// Makes this monitor the only voter of a new group. Does nothing when it is in a group
    /// already.
    ///
    /// # Errors
    ///
    /// When Raft has stopped.
    pub(crate) async fn bootstrap(&self) -> Result<(), RaftError> {
        let peer = Peer { address: self.inner.address.clone() };
        let members = BTreeMap::from([(self.inner.id.0, peer)]);
        match self.inner.core.initialize(members).await {
            Ok(()) | Err(CoreError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(RaftError::Core(error.to_string())),
        }
    }

    /// Proposes a command and waits until it is applied. Returns one outcome per action.
    ///
    /// # Errors
    ///
    /// When this monitor does not lead or has stopped.
    pub(crate) async fn propose(&self, command: &Command) -> Result<Vec<Outcome>, ProposeError> {
        self.enqueue(command).await?.await
    }

    /// Proposes a command after all previously enqueued ones, and returns a future that resolves
    /// when it is applied. Many commands may be in flight at once.
    async fn enqueue(
        &self,
        command: &Command,
    ) -> Result<impl Future<Output = Result<Vec<Outcome>, ProposeError>> + Send + use<>, ProposeError>
    {
        let mut leadership = self.status();
        let term = leadership.borrow().term;
        self.record_support(term);
        let answer = tokio::select! {
            biased;
            answer = self.append_proposal(Proposal::new(command)) => answer?,
            leader = deposed(&mut leadership, term) => {
                return Err(ProposeError::NotLeader { leader });
            }
        };
        let metrics = self.inner.metrics.clone();
        Ok(async move {
            let answer = tokio::select! {
                biased;
                answer = answer => answer,
                // openraft replies only when the entry is applied or replaced, so a partitioned
                // leader would wait for a long time.
                leader = deposed(&mut leadership, term) => {
                    return Err(ProposeError::NotLeader { leader });
                }
            };
            match answer {
                Some(Ok(written)) => Ok(written.data),
                Some(Err(
                    ClientWriteError::ForwardToLeader(to) | ClientWriteError::LogEntryDiscarded(to),
                )) => Err(not_leader(to)),
                Some(Err(error)) => Err(ProposeError::Stopped(error.to_string())),
                None => Err(why_stopped(&metrics.borrow_watched())),
            }
        })
    }

    /// Hands a proposal to openraft. Returns a future for its result, or for `None` if Raft stops.
    ///
    /// openraft refuses proposals while its lease has expired, that is, while no majority has
    /// answered recently. This function then tries again. It returns only once the proposal can no
    /// longer be refused in that way, so that no later proposal overtakes it.
    async fn append_proposal(
        &self,
        proposal: Proposal,
    ) -> Result<impl Future<Output = Option<ClientWriteResult<TypeConfig>>> + use<>, ProposeError>
    {
        let core = &self.inner.core;
        loop {
            let (responder, mut answer) = ProgressResponder::complete_only();
            core.client_write_ff(proposal.clone(), Some(responder))
                .await
                .map_err(stopped_proposal)?;
            // The core handles requests in order, so a refusal arrives before this reply.
            core.with_raft_state(|_| ()).await.map_err(stopped_proposal)?;
            match answer.try_recv() {
                Ok(Err(ClientWriteError::ForwardToLeader(to)))
                    if to.reason == ForwardReason::LeaseExpired => {}
                Err(TryRecvError::Empty) => return Ok(Either::Left(answer.map(Result::ok))),
                result => return Ok(Either::Right(future::ready(result.ok()))),
            }
            sometimes!("a proposal waits for a majority");
            // A confirmation renews the lease. If it fails, the next attempt shows why.
            drop(self.inner.confirm_leading.confirm().await);
        }
    }

    /// Returns true if the leader's heartbeats no longer arrive. [`Self::status`] keeps naming that
    /// leader for as long as the other members follow it.
    pub(crate) fn misses_leader(&self) -> bool {
        self.inner.heartbeats.misses_leader()
    }

    /// Returns a receiver that tracks this member's status, including the current leader.
    pub(crate) fn status(&self) -> watch::Receiver<RaftStatus> {
        self.inner.leadership.clone()
    }

    /// Confirms that this monitor still leads (ReadIndex), and returns its term. With
    /// [`Proof::Current`], the store then has every change that was answered before the call. A
    /// single voter sends no message, because no other monitor can lead.
    ///
    /// # Errors
    ///
    /// When this monitor does not lead, cannot reach a majority, or has stopped.
    pub(crate) async fn confirm_leadership(&self, proof: Proof) -> Result<u64, ProposeError> {
        let term = self.inner.leadership.borrow().term;
        self.record_support(term);
        match (self.leads_alone(), proof) {
            (Some(term), _) => Ok(term),
            (None, Proof::Current) => self.inner.confirm_current.confirm().await,
            (None, Proof::Leading) => self.inner.confirm_leading.confirm().await,
        }
    }

    /// Returns true if a member has refused this leader's entries, to keep one that it has applied.
    pub(crate) fn is_behind_a_member(&self) -> bool {
        self.inner.heartbeats.deliveries.is_behind()
    }

    /// Returns the term if this member is the only voter, leads, and has applied every entry that
    /// was in its log at start-up. (Later commands are answered only once they are applied.)
    pub(crate) fn leads_alone(&self) -> Option<u64> {
        let metrics = self.inner.metrics.borrow_watched();
        let mut voters = metrics.membership_config.voter_ids();
        let applied = metrics.last_applied;
        let leads = metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && voters.next() == Some(self.inner.id.0)
            && voters.next().is_none()
            && applied.map(|id| id.leader_id.term) == Some(metrics.current_term)
            && applied.map(|id| id.index) >= self.inner.last_at_start;
        leads.then_some(metrics.current_term)
    }

    /// Stops this member, makes the log and the store durable, and releases both. Unanswered
    /// proposals may or may not take effect.
    ///
    /// # Errors
    ///
    /// When the store could not be made durable. The log still has all the changes.
    pub(crate) async fn shutdown(&self) -> Result<(), RaftError> {
        self.inner.log.stop_waiting();
        if let Err(panic) = self.inner.core.try_shutdown().await {
            ::log::error!("Raft panicked: {panic}");
        }
        let apply = self.inner.apply.lock().take();
        if let Some((ended, thread)) = apply {
            // Nothing is ever sent on this channel: the thread drops the sender when it exits.
            drop(ended.await);
            thread.join();
        }
        let (log, store) = (self.inner.log.clone(), self.inner.store.clone());
        let closed = task::blocking(move || {
            log.close();
            store.persist()
        });
        let closed = closed.await.map_err(|panic| RaftError::Core(panic.to_string()))?;
        Ok(closed?)
    }
}

/// Opens the log and checks that it matches the store. Also returns the last durably applied entry.
///
/// With openraft 0.9, a member purged its log before a received snapshot had replaced its state.
/// If it crashed in between, its stored log is empty and starts beyond its state. The member then
/// continues as if it had received no snapshot. Losing the purged entries is safe: the other
/// members already have their effects, or they would not have needed to send a snapshot.
async fn open(
    dir: PathBuf,
    log_config: LogConfig,
    gauge: Arc<Gauge>,
    store: Arc<dyn Store>,
) -> Result<(Arc<Log>, Option<LogId>), RaftError> {
    let opened = task::blocking(move || {
        let mut log = Log::open(&dir, log_config, Arc::clone(&gauge))?;
        let (applied, _) = state::applied_state(store.as_ref())?;
        store.persist()?;
        let at = applied.map(types::position);
        if log.purged() == log.last() && log.purged().map(|at| at.index) > at.map(|at| at.index) {
            ::log::warn!(
                "this monitor died while receiving the state: the state will be sent again"
            );
            log.close();
            log::begin_behind(&dir, at)?;
            log = Log::open(&dir, log_config, gauge)?;
        }
        let index = applied.map(|id| id.index);
        let purged = log.purged().map(|at| at.index);
        match (index, purged) {
            (Some(applied), _) if log.vote().is_none() => Err(RaftError::LogMissing { applied }),
            (applied, Some(purged)) if applied < Some(purged) => {
                Err(RaftError::StateTooOld { applied: applied.unwrap_or(0), purged })
            }
            _ => Ok((Arc::new(log), applied)),
        }
    });
    opened.await.map_err(|panic| RaftError::Core(panic.to_string()))?
}

fn core_config() -> openraft::Config {
    openraft::Config {
        cluster_name: "okapifs".into(),
        heartbeat_interval: ANSWER_MS,
        election_timeout_min: VOTE_MS.0,
        election_timeout_max: VOTE_MS.1,
        max_payload_entries: MESSAGE_ENTRIES,
        // `Heartbeats` decides when to send heartbeats, stand for election and step down.
        enable_elect: false,
        enable_heartbeat: false,
        enable_leader_restore: Some(false),
        removed_leader_step_down: StepDownPolicy::Never,
        // See `open` for a follower whose log becomes shorter.
        allow_log_reversion: Some(true),
        // The `Compactor` decides when to persist the state and which entries to purge.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    }
}

/// Resolves when this member is no longer the leader of `term`. Returns the new leader, if known.
async fn deposed(
    leadership: &mut watch::Receiver<RaftStatus>,
    term: u64,
) -> Option<(MonitorId, String)> {
    let changed = leadership.wait_for(|now| {
        let leads = now.is_leader() && now.term == term;
        // If Raft has stopped, the proposal's own result reports the reason.
        !leads && now.stopped.is_none()
    });
    let leader = changed.await.ok().map(|now| now.leader.clone());
    match leader {
        Some(leader) => leader,
        None => std::future::pending().await,
    }
}

fn not_leader(to: ForwardToLeader<TypeConfig>) -> ProposeError {
    ProposeError::NotLeader {
        leader: to.leader_id.zip(to.leader_node).map(|(id, peer)| (MonitorId(id), peer.address)),
    }
}

fn stopped_proposal(error: Fatal<TypeConfig>) -> ProposeError {
    ProposeError::Stopped(error.to_string())
}

fn why_stopped(metrics: &Metrics) -> ProposeError {
    match &metrics.running_state {
        Err(error) => ProposeError::Stopped(error.to_string()),
        Ok(()) => ProposeError::Stopped("it ended before the command was applied".into()),
    }
}

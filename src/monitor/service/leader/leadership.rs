//! The state of one leadership: the period during which this monitor may act for the cluster.
//!
//! A leader keeps some state only in memory: the attached sessions, their open files, the names
//! being removed, and the status of the servers. This state is valid for one leadership only.
//! Between two leaderships of this monitor another may have led, and may have freed a file that it
//! did not see as open. So all of this state lives in a [`Leadership`], which is created when the
//! leadership begins and dropped when it ends. Everything that belongs to it is tied to its
//! **term**. A call keeps the leadership under which it began, and fails when that ends. A command
//! is labelled with the term, and is not applied in another ([`Outcome::Superseded`]). Background
//! tasks end with the leadership.
//!
//! Recovery reads only the tables of sessions, servers and volumes, and nothing that grows with the
//! number of files. It takes as long with a billion files as with none.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

use super::sole_voter;
use super::state::State;
use super::wait_queues::WaitQueues;
use crate::backup::Recorder;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::namespace::records::{self, MonitorState};
use crate::raft::{self, Proof, ProposeError};
use crate::service::consensus::Consensus;
use crate::service::member::Member;
use crate::service::origin::OriginId;
use crate::store::{Store, StoreError};
use okapifs_protocol::types::timing::SUSPECT_TIMEOUT;
use okapifs_protocol::types::{Ino, MonitorId, OpSeq, SessionId};
use okapifs_protocol::wire::activity::Usage;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::clock::Clock;
use okapifs_runtime::net::rpc::LimitedLog;
use okapifs_runtime::steady::{Aging, Reading};

pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// The last log entry that this monitor had applied when the leadership began.
    pub(crate) first_applied: u64,
    pub(crate) member: Arc<Member>,
    pub(crate) store: Arc<dyn Store>,
    /// The same store, with a record of its recent changes.
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) state: Mutex<State>,
    /// Wakes the calls that wait for a grant, a fence, a session or the end of the grace period.
    pub(crate) changed: WaitQueues,
    /// Notified when there may be an inode to free.
    pub(crate) orphaned: Notify,
    /// Notified when the usage of users and groups may have to be counted.
    pub(crate) count_wanted: Notify,
    /// True while space is short and servers are deleting shards.
    pub(crate) deletes: AtomicBool,
    /// Whether files must not change, because too few servers follow the recovery yet.
    pub(crate) is_read_only: AtomicBool,
    /// The time of the latest removal of a name.
    pub(crate) removed_at: Mutex<Duration>,
    /// When the data of a removed file or a deleted snapshot was last freed.
    pub(crate) freed_at: Mutex<Duration>,
    /// Notified when sessions may have begun to close without a request to close them.
    pub(crate) closing: Notify,
    /// Notified when a server has registered.
    pub(crate) ping_wanted: Notify,
    /// Notified when a caller needs a walk over the stripes.
    pub(crate) walk_wanted: Notify,
    /// Wakes those callers when a walk has ended.
    pub(crate) walk_ended: Notify,
    /// Signals that a backup has advanced, or that a later state is wanted in the backups.
    pub(crate) backups_changed: watch::Sender<()>,
    /// Logs the callers that name a session or server which they do not own.
    pub(crate) refusals: LimitedLog,
    /// Held while a server's duty changes, so that each change's check sees the previous change.
    pub(crate) duties: tokio::sync::Mutex<()>,
    /// Write-locked while a volume is created, and read-locked while a file is created: see
    /// [`Self::tell_encryption`].
    pub(crate) new_volume: tokio::sync::RwLock<()>,
    /// Write-locked by [`Self::recall_for_file_quota`].
    pub(crate) new_file_quota: tokio::sync::RwLock<()>,
    /// The calls of `okapifs who` that wait for mounts, by the ID of their inquiry.
    pub(crate) inquiries: Mutex<HashMap<u64, mpsc::Sender<(SessionId, Usage)>>>,
    /// The level when a server last disconnected, and when that level's rise was noticed.
    last_level: Mutex<(u32, Option<Duration>)>,
    /// The state with which this leadership began.
    pub(super) first_state: OpSeq,
    pub(super) consensus: Arc<Consensus>,
    over: watch::Sender<bool>,
}

impl Leadership {
    /// Begins a leadership from the replicated state.
    pub(crate) fn for_new_leader(
        term: u64,
        member: Arc<Member>,
        recorder: Arc<Recorder>,
        clock: Arc<dyn Clock>,
        consensus: Arc<Consensus>,
    ) -> Result<Self, StoreError> {
        let store = Arc::clone(&recorder) as Arc<dyn Store>;
        let mut state = State::for_new_leader(&*store, term, clock.monotonic())?;
        for (server, _) in query::servers(&*store)? {
            let distance = sole_voter::distance(&*store, &member, server)?;
            state.places.presume(server, distance, clock.monotonic());
        }
        let is_read_only = query::recovery(&*store)?.is_some_and(|recovery| !recovery.is_open);
        Ok(Self {
            last_level: Mutex::new((query::level(&*store)?, None)),
            term,
            first_state: query::op_seq(&*store)?,
            first_applied: consensus.group().applied,
            member,
            store,
            recorder,
            clock,
            state: Mutex::new(state),
            changed: WaitQueues::default(),
            orphaned: Notify::new(),
            count_wanted: Notify::new(),
            deletes: AtomicBool::default(),
            is_read_only: AtomicBool::new(is_read_only),
            removed_at: Mutex::default(),
            freed_at: Mutex::default(),
            closing: Notify::new(),
            ping_wanted: Notify::new(),
            walk_wanted: Notify::new(),
            walk_ended: Notify::new(),
            backups_changed: watch::Sender::default(),
            refusals: LimitedLog::default(),
            duties: tokio::sync::Mutex::default(),
            new_volume: tokio::sync::RwLock::default(),
            new_file_quota: tokio::sync::RwLock::default(),
            inquiries: Mutex::default(),
            consensus,
            over: watch::Sender::new(false),
        })
    }

    /// Proposes an action immediately, and returns a future that waits until it is applied. The
    /// action has no effect if it enters the log in another term.
    pub(crate) fn submit(
        &self,
        action: Action,
    ) -> impl Future<Output = Result<Outcome, Refusal>> + Send + use<> {
        let submitted = self.consensus.submit(self.term, action);
        async move {
            match submitted.await {
                Ok(Outcome::Superseded) => Err(Refusal::NoLeader),
                Ok(outcome) => Ok(outcome),
                Err(error @ ProposeError::TooLong) => Err(Refusal::Malformed(error.to_string())),
                Err(error) => {
                    log::debug!("a command was not taken: {error}");
                    Err(Refusal::NoLeader)
                }
            }
        }
    }

    /// Waits until all actions that have been proposed are applied, by proposing an empty one.
    pub(crate) async fn wait_for_proposed(&self) -> Result<(), Refusal> {
        self.submit(Action::CancelMoves(Vec::new())).await.map(drop)
    }

    /// Confirms that this leadership lasts and that the store is current, as of a moment after the
    /// call.
    pub(crate) async fn confirm_leadership(&self) -> Result<(), Refusal> {
        self.confirm(Proof::Current).await
    }

    pub(crate) async fn confirm(&self, proof: Proof) -> Result<(), Refusal> {
        let confirmed = self.consensus.confirm(proof).await.map_err(|error| {
            log::debug!("this monitor could not confirm that it leads: {error}");
            Refusal::NoLeader
        })?;
        // This monitor may lead again in a later term before this leadership learns that it is
        // over.
        (confirmed == self.term).then_some(()).ok_or(Refusal::NoLeader)
    }

    /// Deducts from the grace period the time for which no earlier leader has extended a lease.
    pub(crate) async fn shorten_grace(&self) {
        if let Some(age) = self.consensus.raft.age_of_earlier_leases(self.term).await {
            log::debug!("the leases from earlier leaders are at least {age:?} old");
            self.state.lock().sessions.shorten_grace(self.clock.monotonic(), age);
        }
    }

    /// Waits until `ready` returns a value. Calls it again whenever anything has [`Self::changed`],
    /// and periodically to be safe.
    pub(crate) async fn wait_until<T>(
        &self,
        mut ready: impl FnMut() -> Result<Option<T>, Refusal>,
    ) -> Result<T, Refusal> {
        self.wait_past(|_| ready()).await
    }

    /// Like [`Self::wait_until`], but `ready` names the inode that blocks it, and is called again
    /// when that inode changes.
    pub(crate) async fn wait_past<T>(
        &self,
        ready: impl FnMut(&mut Option<Ino>) -> Result<Option<T>, Refusal>,
    ) -> Result<T, Refusal> {
        self.changed.wait(|| *self.over.borrow(), ready).await
    }

    /// Resolves when the leadership is over.
    pub(crate) async fn ended(&self) {
        let mut over = self.over.subscribe();
        // `self` owns the sender, so the channel cannot close during the wait.
        drop(over.wait_for(|over| *over).await);
    }

    /// Returns the clock reading for judging the age of stored times. All code that deletes or
    /// gives up something because of its age uses this.
    pub(crate) fn ages(&self) -> Aging {
        let now = Reading { wall: self.clock.now(), monotonic: self.clock.monotonic() };
        self.member.steadiness.lock().observe(now)
    }

    /// The members of the group of monitors.
    pub(crate) fn group(&self) -> raft::Group {
        self.consensus.group()
    }

    /// Addresses of all monitors.
    pub(crate) fn monitors(&self) -> Result<Vec<String>, Refusal> {
        let monitors = query::monitors(&*self.store)?;
        let is_here = |(_, monitor): &(MonitorId, records::Monitor)| {
            // A monitor that has yet to join has no address.
            monitor.state != MonitorState::Gone && !monitor.profile.address.is_empty()
        };
        Ok(monitors.into_iter().filter(is_here).map(|(_, one)| one.profile.address).collect())
    }

    /// Handles the end of a caller's connection.
    pub(crate) fn closed(&self, origin: OriginId) {
        let mut state = self.state.lock();
        let State { callers, compaction, .. } = &mut *state;
        compaction.gone(origin);
        // Restrictions stay for as long as their sessions, because a request may still be in
        // progress.
        callers.retain(|_, attached| attached.id() != origin);
        if let Some((server, epoch)) = state.registered.remove(&origin) {
            let is_back = state.registered.values().any(|other| *other == (server, epoch));
            if !is_back && !self.has_level_just_risen() {
                state.servers.disconnected(server, epoch);
            }
        }
    }

    /// The monitors close all connections when the level rises, which says nothing about a server.
    fn has_level_just_risen(&self) -> bool {
        let (now, mut last) = (self.clock.monotonic(), self.last_level.lock());
        match query::level(&*self.store) {
            Ok(level) if level != last.0 => *last = (level, Some(now)),
            Ok(_) => {}
            Err(error) => log::error!("{error}: the cluster's level cannot be read"),
        }
        last.1.is_some_and(|risen| now < risen + SUSPECT_TIMEOUT)
    }

    pub(crate) fn end(&self) {
        self.over.send_replace(true);
        self.changed.wake_all();
    }
}

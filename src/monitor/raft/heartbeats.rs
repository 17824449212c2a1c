//! Sends Raft heartbeats, and carries out the decisions of [`Elections`].
//!
//! The leader sends to each member from a separate task, so a hung member does not delay the
//! others. A heartbeat proves that the process is running and that its Raft core is making
//! progress. A leader whose disk stalls a write for seconds falls silent as if it had died, and
//! another member takes over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::deliveries::Deliveries;
use super::elections::{Decision, Elections, Timing, View};
use super::flushes::Flushes;
use super::hashes::{self, Comparison, Hashes};
use super::lag::Lag;
use super::log::Log;
use super::patience::Progress;
use super::probe;
use super::room::Gauge;
use super::storage::LogStorage;
use super::transport::Transport;
use super::types;
use super::{Core, Metrics, RaftStatus};
use okapifs_protocol::types::{DiskRoom, MonitorId, Position};
use okapifs_protocol::wire::peers::{Answer, Ask, Heartbeat, NOBODY, StateHash, Vote};
use okapifs_runtime::random::SystemRandom;
use okapifs_runtime::task::{self, JoinSet};

/// A Raft core that has not responded for this long is considered hung.
const CORE_TIMEOUT: Duration = Duration::from_secs(3);
/// See [`Heard::is_behind`].
const BEHIND_MAX: Duration = Duration::from_secs(15);
/// How often the core is probed.
const CORE_INTERVAL: Duration = Duration::from_millis(250);
/// How often the disk's free space is measured.
const ROOM_INTERVAL: Duration = Duration::from_millis(250);

/// The leader's latest information about another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Heard {
    /// The last entry that the member has applied.
    pub applied: u64,
    /// How long the member has been silent.
    pub silent: Duration,
    /// At its last reply, how long the member had lacked an entry that the leader has applied.
    pub behind: Duration,
    /// The free space on the member's disk.
    pub room: DiskRoom,
}

impl Heard {
    /// Returns true if the member is so far behind that the cluster must not count on it.
    pub(crate) fn is_behind(&self) -> bool {
        self.behind >= BEHIND_MAX
    }
}

/// A member's reply to a heartbeat.
#[derive(Default)]
struct Reply {
    /// When the heartbeat was sent.
    sent: Duration,
    applied: u64,
    room: DiskRoom,
}

/// The state of heartbeats and elections, shared with the handlers of incoming messages.
pub(super) struct Heartbeats {
    me: u64,
    core: Core,
    log: Arc<Log>,
    flushes: Flushes,
    transport: Arc<dyn Transport>,
    timing: Timing,
    began: Instant,
    elections: Mutex<Elections>,
    comparison: Mutex<Comparison>,
    hashes: Arc<Hashes>,
    gauge: Arc<Gauge>,
    pub(super) deliveries: Arc<Deliveries>,
    /// The last answer and the lag of each member.
    heard: Mutex<BTreeMap<u64, (Reply, Lag)>>,
    /// When the core last responded to a probe.
    core_seen: Mutex<Duration>,
    /// Notified when an election decision may be due.
    wake: Notify,
    fault: watch::Sender<Option<String>>,
}

impl Heartbeats {
    /// Nothing is sent before [`Self::run`].
    pub(super) fn new(
        core: Core,
        LogStorage { log, flushes, me }: LogStorage,
        transport: Arc<dyn Transport>,
        timing: Timing,
        hashes: Arc<Hashes>,
        gauge: Arc<Gauge>,
        deliveries: Arc<Deliveries>,
    ) -> Self {
        let random = Box::new(SystemRandom);
        Self {
            me,
            core,
            log,
            flushes,
            transport,
            timing,
            began: Instant::now(),
            elections: Mutex::new(Elections::new(me, timing, random, Duration::ZERO)),
            comparison: Mutex::default(),
            hashes,
            gauge,
            deliveries,
            heard: Mutex::default(),
            core_seen: Mutex::new(Duration::ZERO),
            wake: Notify::new(),
            fault: watch::Sender::new(None),
        }
    }

    /// Sends and counts heartbeats until Raft stops.
    pub(super) async fn run(self: Arc<Self>, mut status: watch::Receiver<RaftStatus>) {
        drop(task::spawn(Arc::clone(&self).watch_core()));
        // The set aborts the tasks when this function returns.
        let mut watching = JoinSet::new();
        watching.spawn(Arc::clone(&self).watch_disk());
        watching.spawn(watch_room(Arc::clone(&self.gauge)));
        let mut ticks = tokio::time::interval(self.timing.heartbeat_interval / 3);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_sent = (0, Duration::ZERO);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.wake.notified() => {}
                changed = status.changed() => if changed.is_err() {
                    return;
                }
            }
            let (view, term) = {
                let metrics = self.core.metrics();
                let metrics = metrics.borrow_watched();
                if metrics.running_state.is_err() {
                    return;
                }
                (self.view(&metrics), metrics.current_term)
            };
            if !view.leads {
                self.deliveries.clear();
            }
            let now = self.now();
            let decision = self.elections.lock().step(now, &view);
            if let Some(decision) = decision {
                self.carry_out(decision, term, &view).await;
            } else if view.leads
                && (last_sent.0 != term || now >= last_sent.1 + self.timing.heartbeat_interval)
            {
                last_sent = (term, now);
                self.send_heartbeats(term, &view).await;
            }
        }
    }

    /// Returns the latest information about the other members, if this member leads.
    pub(super) fn heard(&self) -> BTreeMap<MonitorId, Heard> {
        let now = self.now();
        let heard = self.heard.lock();
        let heard = heard.iter().map(|(id, (Reply { sent, applied, room }, lag))| {
            let (silent, behind) = (now.saturating_sub(*sent), lag.behind(*sent));
            (MonitorId(*id), Heard { applied: *applied, silent, behind, room: *room })
        });
        heard.collect()
    }

    /// Returns the last measurement of the free space on this member's disk.
    pub(super) fn room(&self) -> DiskRoom {
        self.gauge.seen()
    }

    /// Handles a leader's heartbeat, and returns the reply.
    pub(super) fn on_heartbeat(&self, heartbeat: &Heartbeat) -> Answer {
        let (term, applied) = {
            let metrics = self.core.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_term, metrics.last_applied.map_or(0, |id| id.index))
        };
        if heartbeat.term >= term {
            self.elections.lock().on_heartbeat(self.now());
            if let Some(majority_hash) = heartbeat.majority_hash {
                self.obey(majority_hash);
            }
        }
        let hash = heartbeat.check.and_then(|index| self.hashes.at(index));
        // The reply has no field for a hung disk, and in an idle cluster no new entry reveals it.
        // So this member omits its last entry, and the leader sees it as behind.
        let applied = applied.saturating_sub(self.flushes.test_file_hangs().into());
        Answer::HeartbeatReply { term, applied, hash, room: self.room() }
    }

    pub(super) fn misses_leader(&self) -> bool {
        self.elections.lock().misses_leader(self.now())
    }

    /// Returns true if this member would vote for `from`, whose log ends at `last`.
    pub(super) fn would_vote(&self, from: u64, last: Option<Position>) -> bool {
        let mine = self.log.last();
        self.elections.lock().would_vote(self.now(), from, last, mine)
    }

    /// Returns a receiver for the reason why this member must stop, if there is one.
    pub(super) fn fault(&self) -> watch::Receiver<Option<String>> {
        self.fault.subscribe()
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    async fn watch_core(self: Arc<Self>) {
        while self.core.with_raft_state(|_| ()).await.is_ok() {
            *self.core_seen.lock() = self.now();
            tokio::time::sleep(CORE_INTERVAL).await;
        }
    }

    async fn watch_disk(self: Arc<Self>) {
        let error = probe::until_failure(&self.log, &self.flushes, &self.gauge).await;
        self.stop(format!("a test file cannot be written beside the Raft log: {error}"));
    }

    async fn carry_out(self: &Arc<Self>, decision: Decision, term: u64, view: &View) {
        match decision {
            Decision::Poll => self.poll(view),
            // When Raft has stopped, the next tick sees it.
            Decision::Stand => drop(self.core.trigger().elect(false).await),
            Decision::StepDown => {
                let why = match view.room {
                    _ if !view.may_lead(self.me) => "it has lost its vote",
                    _ if self.flushes.has_stalled() => "its disk has stalled",
                    _ if !view.unreached.is_empty() => "its large packets are lost (check the MTU)",
                    DiskRoom::Enough => "no majority of the monitors answers",
                    _ => "its disk is nearly full, or no majority of the monitors answers",
                };
                log::warn!("{why}: this monitor is no longer the leader");
                self.step_down(term).await;
            }
        }
    }

    /// Gives up the leadership of `term` by entering the next term without voting for a candidate.
    async fn step_down(&self, term: u64) {
        let own = Vote { term, leader: self.me, committed: true };
        let next = Vote { term: term + 1, leader: NOBODY, committed: false };
        let request = VoteRequest {
            vote: types::openraft_vote(next),
            // This is ahead of every entry that the leader may still append.
            last_log_id: Some(types::log_id(Position { term: next.term, index: 0 })),
            // Without the leader's consent, openraft refuses votes during its lease. No read relies
            // on that lease, and the request never leaves this process.
            leadership_transfer_from: Some(types::openraft_vote(own)),
        };
        // The vote is refused if its term is stale, but then this member no longer leads anyway.
        if let Err(error) = self.core.vote(request).await {
            log::warn!("leadership could not be given up: {error}");
        }
    }

    /// Asks the other voters whether they would vote for this member.
    fn poll(self: &Arc<Self>, view: &View) {
        let last = self.log.last();
        for to in self.others(view.voters.iter().flatten()) {
            let heartbeats = Arc::clone(self);
            drop(task::spawn(async move {
                let asked = heartbeats.ask(to, Ask::Poll { last }, heartbeats.timing.poll).await;
                if let Some(Answer::Polled(would)) = asked {
                    heartbeats.elections.lock().poll_answered(to, would);
                    heartbeats.wake.notify_one();
                }
            }));
        }
    }

    /// Sends a heartbeat to every other member, unless the Raft core or the disk is hung.
    async fn send_heartbeats(self: &Arc<Self>, term: u64, view: &View) {
        let sent = self.now();
        if sent > *self.core_seen.lock() + CORE_TIMEOUT || self.flushes.has_stalled() {
            return;
        }
        // openraft accepts proposals only while a majority answers its own heartbeats, which also
        // tell idle followers of commits. When Raft has stopped, the next tick sees it.
        drop(self.core.trigger().heartbeat().await);
        let heartbeat = {
            let mut comparison = self.comparison.lock();
            let check = comparison.question(sent, self.me, self.hashes.last());
            Heartbeat { term, check, majority_hash: comparison.majority_hash() }
        };
        if let Some(majority_hash) = heartbeat.majority_hash {
            self.obey(majority_hash);
        }
        let members = self.members();
        self.heard.lock().retain(|id, _| members.contains(id));
        for to in self.others(members.iter()) {
            let (heartbeats, ask, view) =
                (Arc::clone(self), Ask::Heartbeat(heartbeat.clone()), view.clone());
            drop(task::spawn(async move {
                if let Some(Answer::HeartbeatReply { term: theirs, applied, hash, room }) =
                    heartbeats.ask(to, ask, heartbeats.timing.deaf).await
                {
                    let reply = Reply { sent, applied, room };
                    heartbeats.on_heartbeat_reply(to, (term, theirs), reply, &view, hash).await;
                } else {
                    heartbeats.deliveries.reset(to);
                }
            }));
        }
    }

    async fn on_heartbeat_reply(
        &self,
        from: u64,
        (term, theirs): (u64, u64),
        reply: Reply,
        view: &View,
        hash: Option<StateHash>,
    ) {
        if theirs > term {
            // Another member has started or won an election in a newer term.
            if view.leads && self.core.metrics().borrow_watched().current_term == term {
                self.step_down(term).await;
            }
            return;
        }
        self.elections.lock().on_heartbeat_reply(reply.sent, from);
        self.record(from, reply, view);
        if let Some(hash) = hash {
            self.comparison.lock().answered(from, hash, view);
        }
    }

    fn record(&self, from: u64, reply: Reply, view: &View) {
        let mut heard = self.heard.lock();
        let (last, lag) = heard.entry(from).or_default();
        lag.record(reply.sent, view.progress.applied, reply.applied);
        *last = reply;
    }

    /// Stops this member if its state hash differs from the majority's.
    fn obey(&self, majority_hash: StateHash) {
        if self.hashes.at(majority_hash.index).is_some_and(|mine| mine != majority_hash) {
            self.stop(hashes::differs(majority_hash.index));
        }
    }

    fn stop(&self, why: String) {
        if self.fault.borrow().is_none() {
            log::error!("this monitor stops: {why}");
            self.fault.send_replace(Some(why));
            let core = self.core.clone();
            drop(task::spawn(async move {
                if let Err(panic) = core.try_shutdown().await {
                    log::error!("Raft panicked: {panic}");
                }
            }));
        }
    }

    pub(super) async fn ask(&self, to: u64, ask: Ask, timeout: Duration) -> Option<Answer> {
        let hint = {
            let metrics = self.core.metrics();
            let metrics = metrics.borrow_watched();
            let mut nodes = metrics.membership_config.nodes();
            nodes.find(|(id, _)| **id == to).map(|(_, peer)| peer.address.clone())
        };
        let asked = self.transport.ask(MonitorId(to), &hint.unwrap_or_default(), ask, timeout);
        // The cause of an error does not matter: the member simply counts as silent.
        asked.await.ok()
    }

    /// Collects the inputs for election decisions.
    fn view(&self, metrics: &Metrics) -> View {
        let voters = metrics.membership_config.membership().get_joint_config().clone();
        let (now, heard) = (self.now(), self.heard.lock());
        let has_room = heard.iter().filter(|(_, (reply, _))| {
            reply.room == DiskRoom::Enough && now < reply.sent + self.timing.deaf
        });
        View {
            leads: metrics.state.is_leader(),
            voters,
            was_voter: metrics.committed_membership_config.voter_ids().any(|id| id == self.me),
            // A leader that is low on space measures it now, because other programs can fill the
            // disk very quickly.
            room: if metrics.state.is_leader() { self.gauge.glance() } else { self.room() },
            roomy: has_room.map(|(id, _)| *id).collect(),
            unreached: self.deliveries.unreached(),
            progress: Progress {
                term: metrics.current_term,
                applied: metrics.last_applied.map_or(0, |id| id.index),
                saving_vote: self.flushes.vote.elapsed(),
            },
        }
    }

    /// All members, voters or not.
    fn members(&self) -> BTreeSet<u64> {
        let metrics = self.core.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.nodes().map(|(id, _)| *id).collect()
    }

    /// Returns `members` without duplicates and without this member.
    fn others<'a>(&self, members: impl Iterator<Item = &'a u64>) -> BTreeSet<u64> {
        members.copied().filter(|id| *id != self.me).collect()
    }
}

/// Measures the free space periodically, on a blocking thread. Never returns.
async fn watch_room(gauge: Arc<Gauge>) {
    loop {
        let looking = Arc::clone(&gauge);
        // If this measurement fails, the next one replaces it.
        drop(task::blocking(move || looking.look()).await);
        tokio::time::sleep(ROOM_INTERVAL).await;
    }
}

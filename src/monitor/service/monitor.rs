//! A running monitor, whether or not it is the leader.
//!
//! Its [`Leadership`] begins and ends with Raft's elections:
//!
//! ```text
//!   elected in term 7 ──▶ confirm with a majority, and apply all earlier committed entries
//!        ▲                     │
//!        │                     ▼
//!   another leads,   ◀── Leadership 7: recovered from the store; clients attach, servers send heartbeats
//!   or term 9 begins           calls in flight get NoLeader, background tasks end, fences are lifted
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;

use super::connections::{Connections, Leader};
use super::consensus::Consensus;
use super::group::forward::Forwarding;
use super::group::links::Expulsion;
use super::leader::{Leadership, background};
use super::member::Member;
use super::origin::Relays;
use crate::backup::Recorder;
use crate::metrics;
use crate::namespace::command::{Action, Command, Outcome};
use crate::namespace::query;
use crate::raft::{Proof, RaftStatus};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::{Incarnation, Levels};
use okapifs_runtime::clock::Clock;
use okapifs_runtime::sometimes;
use okapifs_runtime::task::JoinSet;

/// How long a newly elected leader waits before it retries confirming its majority and reading its
/// store.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often a leader whose first entry is not applied yet checks whether a member refuses its log.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a call waits for a leadership that has just begun.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(1);

pub struct Monitor {
    pub member: Arc<Member>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) consensus: Arc<Consensus>,
    /// `None` while another monitor leads.
    pub(crate) leadership: watch::Sender<Option<Arc<Leadership>>>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) forwarding: Arc<Forwarding>,
    pub(crate) relays: Relays,
}

impl Monitor {
    pub(crate) fn new(
        member: Member,
        recorder: Arc<Recorder>,
        clock: Arc<dyn Clock>,
        consensus: Arc<Consensus>,
        (credentials, incarnation): (Credentials, Incarnation),
    ) -> Self {
        let connections = Arc::new(Connections::default());
        Self {
            member: Arc::new(member),
            recorder,
            clock,
            consensus,
            leadership: watch::Sender::new(None),
            forwarding: Forwarding::new(credentials, incarnation, Arc::clone(&connections)),
            connections,
            relays: Relays::default(),
        }
    }

    /// The leadership of this monitor, if it leads. Waits a moment for one that is just beginning.
    pub(crate) async fn leadership(&self) -> Option<Arc<Leadership>> {
        if let Some(leadership) = &*self.leadership.borrow() {
            return Some(Arc::clone(leadership));
        }
        if !self.consensus.status().borrow().is_leader() {
            return None;
        }
        let mut leadership = self.leadership.subscribe();
        let begun = tokio::time::timeout(BEGIN_TIMEOUT, leadership.wait_for(Option::is_some)).await;
        begun.ok()?.ok()?.clone()
    }

    /// Begins a leadership as soon as the store holds everything that was committed before.
    async fn begin_leadership(&self, term: u64) -> Arc<Leadership> {
        loop {
            let confirming = self.consensus.confirm(Proof::Current);
            let Ok(confirmed) = tokio::time::timeout(REFUSAL_INTERVAL, confirming).await else {
                if self.consensus.raft.is_behind_a_member() {
                    log::error!("another monitor has a later state than this one");
                    self.member.links.expel(Expulsion::Outdated);
                }
                continue;
            };
            let recovered = match confirmed {
                Ok(confirmed) if confirmed == term => self.migrate(term).await.and_then(|()| {
                    let (member, recorder) = (Arc::clone(&self.member), Arc::clone(&self.recorder));
                    let (clock, consensus) = (Arc::clone(&self.clock), Arc::clone(&self.consensus));
                    Leadership::for_new_leader(term, member, recorder, clock, consensus)
                        .map_err(|error| error.to_string())
                }),
                Ok(newer) => Err(format!("it leads in term {newer} by now")),
                Err(error) => Err(error.to_string()),
            };
            match recovered {
                Ok(leadership) => {
                    sometimes!("a monitor begins to lead");
                    return Arc::new(leadership);
                }
                Err(why) => log::debug!("elected in term {term}, not ready to lead: {why}"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Raises a level that this program no longer runs at. The whole old log is applied by now.
    async fn migrate(&self, term: u64) -> Result<(), String> {
        let Levels { oldest, newest } = Levels::OURS;
        let level = query::level(&*self.recorder).map_err(|error| error.to_string())?;
        if level >= oldest {
            return Ok(());
        }
        let command =
            Command { term, time: self.clock.now(), actions: vec![Action::Migrate(newest)] };
        let outcomes =
            self.consensus.raft.propose(&command).await.map_err(|error| error.to_string())?;
        if outcomes != [Outcome::Done] {
            return Err("another monitor has led meanwhile".to_owned());
        }
        log::info!("the cluster is migrated from level {level} to level {newest}");
        Ok(())
    }

    pub(crate) fn end_leadership(&self) {
        if let Some(leadership) = self.leadership.send_replace(None) {
            log::info!("this monitor leads no more: term {} is over", leadership.term);
            metrics::LEADS.store(false, Ordering::Relaxed);
            leadership.end();
        }
    }

    /// Directs forwarded calls to the leader if it is another monitor, and announces the leader to
    /// all callers. This monitor announces itself only once its leadership has begun.
    fn announce_leader(&self, now: &RaftStatus) {
        let leader = now.leader.clone().filter(|(_, address)| !address.is_empty());
        let (id, leader) =
            leader.map(|(id, address)| (id, Leader { term: now.term, address })).unzip();
        let is_here = id == Some(self.member.id);
        self.forwarding.follow(leader.clone().filter(|_| !is_here));
        let serves = !is_here || self.leadership.borrow().is_some();
        leader.filter(|_| serves).into_iter().for_each(|leader| self.connections.announce(leader));
    }
}

/// Begins and ends leaderships according to Raft's elections, until Raft stops or a leader's
/// background tasks fail. Returns the reason.
pub(crate) async fn follow_elections(monitor: Arc<Monitor>) -> String {
    let mut status = monitor.consensus.status();
    let (mut tasks, mut leaderless_since, mut has_known_leader) = (JoinSet::new(), None, false);
    loop {
        let now = status.borrow_and_update().clone();
        if now.leader.is_none() {
            leaderless_since.get_or_insert(monitor.clock.monotonic());
        } else if !now.is_leader() {
            (leaderless_since, has_known_leader) = (None, true);
        }
        let term = monitor.leadership.borrow().as_ref().map(|leadership| leadership.term);
        if term.is_some() && !(now.is_leader() && term == Some(now.term)) {
            monitor.end_leadership();
            tasks.shutdown().await;
        }
        monitor.announce_leader(&now);
        let begins = now.is_leader() && monitor.leadership.borrow().is_none();
        let changed = tokio::select! {
            leadership = monitor.begin_leadership(now.term), if begins => {
                log::info!("this monitor leads, in term {}", now.term);
                metrics::LEADS.store(true, Ordering::Relaxed);
                let leaderless = leaderless_since.take().map(|it| monitor.clock.monotonic().saturating_sub(it));
                leadership.note_election(has_known_leader.then_some(leaderless.unwrap_or_default()));
                has_known_leader = true;
                tasks.spawn(background::run(Arc::clone(&leadership)));
                monitor.leadership.send_replace(Some(leadership));
                continue;
            }
            changed = status.changed() => changed,
            Some(ended) = tasks.join_next() => {
                return format!("its background tasks ended: {ended:?}");
            }
        };
        if changed.is_err() {
            return "Raft is gone".to_owned();
        }
    }
}

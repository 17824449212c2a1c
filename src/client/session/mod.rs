//! The session, which identifies a client to the monitors across broken connections.
//!
//! The client renews it regularly. Each reply extends the grant term, counted from the moment when
//! the renewal was sent, unless the client has kept other clients waiting for too long. Calls wait
//! while the monitors are unreachable. If the monitors have ended the session meanwhile, the client
//! opens a new one; [`contact`] has a diagram of the states involved.
//!
//! This file opens, renews and replaces the session, and [`renewals`] decides when to renew.
//! [`queries`] and [`changes`] send requests in the session, and [`ids`] leases numbers for new
//! inodes and stripes in advance. [`contact`], [`slots`], [`id_pool`], [`credits`],
//! [`allowances`] and [`id_map`] are pure.

pub(crate) mod allowances;
pub(crate) mod change_error;
mod changes;
pub(crate) mod contact;
pub(crate) mod credits;
mod encrypted_names;
mod feed;
mod handover;
pub(crate) mod id_map;
pub(crate) mod id_pool;
mod ids;
mod keys;
mod purge;
pub(crate) mod queries;
mod renewals;
mod settings;
pub(crate) mod slots;
mod time;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, mpsc, watch};

use self::allowances::{Allowances, Charges};
pub(crate) use self::changes::{Coupling, refused_after_loss};
use self::contact::{Contact, GrantTerm};
use self::credits::{Credits, Spent};
pub(crate) use self::handover::Frozen;
pub(crate) use self::handover::Root;
pub use self::handover::SessionRow;
use self::id_map::IdMap;
use self::ids::Ids;
pub(crate) use self::keys::WrappedKey;
use self::slots::Slots;
use self::time::ClusterTime;
use super::deferred_ops::queue::DeferredQueue;
use super::journal::requests::Requests;
use super::journal::{Journal, JournaledMap};
use super::leases::Leases;
use super::mutex::{Mutex, RwLock, rank};
use super::net::link::Monitors;
use super::net::tickets::Tickets;
use super::snapshot_dir::SnapshotDirs;
use super::write::core::budget::Budgets;
use crate::losses::Ledger;
use okapifs_protocol::types::level::CLUSTER_TIME_LEVEL;
use okapifs_protocol::types::timing::IDLE_RENEWAL_INTERVAL;
use okapifs_protocol::types::{
    ClusterId, Errno, Incarnation, PlacementMap, RoomKind, ServerId, SessionId, Timestamp, VolumeId,
};
use okapifs_protocol::wire::claims::Hold;
use okapifs_protocol::wire::metadata::{
    ClientInfo, Refusal, Renew, Renewed, Request, Response, SessionOpened,
};
use okapifs_protocol::wire::quotas::{Amount, Remainders, Writer};
use okapifs_runtime::clock::Clock;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::sometimes;

pub struct Session {
    monitors: Arc<dyn Monitors>,
    clock: Arc<dyn Clock>,
    /// This process, as it describes itself to the monitors.
    client: Mutex<ClientInfo>,
    /// The latest session's nonce, which a mount without a journal needs too.
    nonce: Mutex<u128>,
    hold: Option<Hold>,
    pub journal: Journal,
    pub requests: Arc<Requests>,
    pub cluster: ClusterId,

    // The current session. `replace` changes the first three together.
    slots: Mutex<Slots, { rank::SLOTS }>,
    pub(crate) ids: Ids,
    contact: watch::Sender<Contact>,
    slots_freed: Notify,
    /// Notified when the metadata cache is consulted, so that the next renewal is sent early.
    cache_used: Notify,
    /// Serializes attempts to open a new session.
    reopening: tokio::sync::Mutex<()>,
    /// Whether every change must be durable when its call returns (the mount option `dirsync`).
    pub(crate) is_dirsync: AtomicBool,
    /// Set whenever the mount refuses the NFS server, and cleared by the next report of that.
    pub has_refused_nfs: AtomicBool,
    /// Set by [`Self::end`].
    has_ended: AtomicBool,
    lost: mpsc::UnboundedSender<SessionId>,
    /// Take no other lock while holding this one.
    losses: Mutex<Ledger>,

    // State that is exchanged when the session is opened or renewed.
    grant_term_length: Mutex<Duration>,
    placement: watch::Sender<Arc<PlacementMap>>,
    stalled: Mutex<Vec<ServerId>>,
    pub tickets: Arc<Tickets>,
    credits: Mutex<Credits>,
    pub(crate) allowances: Mutex<Allowances>,
    pub budgets: Arc<Mutex<Budgets, { rank::BUDGETS }>>,
    renewed_at: Mutex<Duration>,
    time: Mutex<ClusterTime>,

    // The stages that every request and its reply pass through.
    pub(crate) past: SnapshotDirs,
    pub deferred: DeferredQueue,
    pub leases: Arc<Leases>,
    id_map: RwLock<Arc<IdMap>>,
    keys: Mutex<keys::Keys>,
    parking_key: Mutex<JournaledMap<WrappedKey>>,
}

impl Session {
    /// Opens a session. The receiver gets each session that the monitors end, once a new one is
    /// open. Its owner must then call [`Self::forgotten`] and [`Self::replayed`]. A client that
    /// caches and buffers nothing drops the receiver.
    pub(crate) async fn open(
        monitors: Arc<dyn Monitors>,
        clock: Arc<dyn Clock>,
        client: ClientInfo,
        hold: Option<Hold>,
        journal: Journal,
    ) -> Result<(Arc<Self>, mpsc::UnboundedReceiver<SessionId>), Refusal> {
        let (sent, nonce) = (clock.monotonic(), SystemRandom.u128());
        let opened = call_open(&*monitors, client.clone(), hold.clone(), nonce).await?;
        let (session, lost) = Self::new(monitors, clock, client, hold, journal, &opened);
        session.record(&opened, nonce, None);
        session.begin(&opened, sent);
        Ok((session, lost))
    }

    fn new(
        monitors: Arc<dyn Monitors>,
        clock: Arc<dyn Clock>,
        client: ClientInfo,
        hold: Option<Hold>,
        journal: Journal,
        opened: &SessionOpened,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<SessionId>) {
        let (lost, lost_events) = mpsc::unbounded_channel();
        let session = Arc::new(Self {
            clock,
            client: Mutex::new(client),
            nonce: Mutex::default(),
            hold,
            requests: Requests::new(&journal),
            cluster: opened.cluster,
            id_map: RwLock::new(Arc::new(IdMap::new(opened.policy.clone()))),
            leases: Arc::default(),
            slots: Mutex::new(Slots::new(opened.session)),
            ids: Ids::new(opened.session),
            grant_term_length: Mutex::new(Duration::from_millis(opened.lease_ms)),
            slots_freed: Notify::new(),
            cache_used: Notify::new(),
            contact: watch::Sender::new(Contact::new(opened.session)),
            losses: Mutex::default(),
            placement: watch::Sender::new(Arc::new(opened.placement.clone())),
            stalled: Mutex::default(),
            tickets: Arc::default(),
            credits: Mutex::default(),
            allowances: Mutex::default(),
            budgets: Arc::default(),
            renewed_at: Mutex::default(),
            time: Mutex::default(),
            keys: Mutex::default(),
            parking_key: Mutex::new(JournaledMap::new(&journal)),
            past: SnapshotDirs::new(&journal),
            has_refused_nfs: AtomicBool::new(false),
            deferred: DeferredQueue::default(),
            reopening: tokio::sync::Mutex::default(),
            is_dirsync: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            lost,
            monitors,
            journal,
        });
        (session, lost_events)
    }

    pub fn id(&self) -> SessionId {
        self.contact.borrow().session()
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.monitors.incarnation()
    }

    /// Returns the cluster's time, or this machine's until the leader has told its own.
    pub fn now(&self) -> Timestamp {
        self.time.lock().at(self.monotonic()).unwrap_or_else(|| self.clock.now())
    }

    /// Time since the client started.
    pub fn monotonic(&self) -> Duration {
        self.clock.monotonic()
    }

    pub fn placement(&self) -> Arc<PlacementMap> {
        Arc::clone(&self.placement.borrow())
    }

    pub(crate) fn watch_placement(&self) -> watch::Receiver<Arc<PlacementMap>> {
        self.placement.subscribe()
    }

    /// Queues a report to the monitors that this server has stalled.
    pub(crate) fn report_stalled(&self, server: ServerId) {
        let mut stalled = self.stalled.lock();
        if !stalled.contains(&server) {
            stalled.push(server);
        }
    }

    /// Returns a token that permits answering under a grant, if the grant term is running.
    pub fn grant_term(&self) -> Option<GrantTerm> {
        self.contact.borrow().grant_term(self.clock.monotonic())
    }

    /// Whether the mount may accept a change right now without asking the monitors.
    pub fn is_working(&self) -> bool {
        let contact = self.contact.borrow();
        !contact.is_reconnecting() && contact.grant_term(self.clock.monotonic()).is_some()
    }

    fn is_reconnecting(&self) -> bool {
        self.contact.borrow().is_reconnecting()
    }

    /// See [`Contact::reconnecting_since`].
    pub(crate) fn reconnecting_since(&self) -> Option<Duration> {
        self.contact.borrow().reconnecting_since()
    }

    /// Waits until the state of the session meets a condition, and returns that state.
    pub(crate) async fn when(&self, condition: impl FnMut(&Contact) -> bool) -> Contact {
        *self.contact.subscribe().wait_for(condition).await.expect("the sender is in `self`")
    }

    /// Waits for a running grant term, or until a revoked mount has dropped all its grants.
    pub(crate) async fn wait_for_grant_term(&self) {
        let is_hopeless = |contact: &Contact| contact.is_revoked() && !contact.is_forgetting();
        self.when(|contact| contact.grant_term(self.monotonic()).is_some() || is_hopeless(contact))
            .await;
    }

    pub fn is_revoked(&self) -> bool {
        self.contact.borrow().is_revoked()
    }

    pub(crate) fn has_hold(&self) -> bool {
        self.hold.is_some()
    }

    /// Returns true if the mount has lost its hold. It then behaves as a revoked one, for good.
    pub(crate) fn is_fenced(&self) -> bool {
        self.hold.is_some() && self.is_revoked()
    }

    /// See [`Contact::forgotten`].
    pub(crate) fn forgotten(&self, session: SessionId) {
        self.contact.send_modify(|contact| contact.forgotten(session));
    }

    /// See [`Contact::replayed`].
    pub(crate) fn replayed(&self, session: SessionId) {
        let reconnected =
            |row: &mut SessionRow| row.lost = row.lost.filter(|_| row.session != session);
        self.journal.update(|rows| rows.change((), reconnected));
        self.contact.send_modify(|contact| contact.replayed(session));
    }

    /// Returns true if this client has neither mapped IDs nor a subtree.
    pub(crate) fn is_unrestricted(&self) -> bool {
        let id_map = self.id_map.read();
        id_map.is_plain() && id_map.policy().subtree.is_empty()
    }

    /// Returns true if the cluster's compatibility level is at least `level`.
    pub(crate) fn has_level(&self, level: u32) -> bool {
        self.monitors.level() >= level
    }

    /// Returns the raw bytes that may be buffered and uncommitted for volumes that use this kind of
    /// space.
    pub fn credit(&self, kind: RoomKind) -> u64 {
        self.credits.lock().of(kind)
    }

    /// Deducts committed raw bytes of a volume from the credit, until the monitors send a new one.
    pub fn spend_credit(&self, volume: VolumeId, raw_bytes: u64) {
        if let Some(volume) = self.placement().volume(volume) {
            self.credits.lock().spend(volume.room_kind(), raw_bytes);
        }
    }

    /// Returns when the last answered renewal was sent.
    pub(crate) fn renewed_at(&self) -> Duration {
        *self.renewed_at.lock()
    }

    /// Renews now, which also fetches a changed placement map.
    pub async fn renew(&self) {
        self.renew_with(self.tickets.are_due(self.clock.monotonic())).await;
    }

    async fn renew_with(&self, tickets: bool) {
        let session = self.id();
        let stalled = std::mem::take(&mut *self.stalled.lock());
        let placement_version = self.placement.borrow().version;
        let (sent, spent) = (self.clock.monotonic(), self.credits.lock().spent());
        let renew = Renew { session, placement_version, stalled, tickets };
        let skew_s = self.clock.now().seconds.saturating_sub(self.now().seconds);
        let (charges, writers) = self.writers();
        let request = match self.has_level(CLUSTER_TIME_LEVEL) {
            true => Request::TimedRenew { renew, skew_s, writers },
            false => Request::Renew(renew),
        };
        match self.monitors.call(&request).await {
            Response::TimedRenewed(renewed, told, remainders) => {
                self.allowances.lock().told(charges, remainders);
                self.time.lock().learn(told, sent..self.monotonic(), self.clock.now());
                self.renewed(session, renewed, sent, &spent);
            }
            Response::Renewed(renewed) => {
                self.allowances.lock().told(charges, Remainders::default());
                self.renewed(session, renewed, sent, &spent);
            }
            Response::Refused(Refusal::SessionClosed | Refusal::Revoked) => {
                self.reopen(session).await;
            }
            other => drop(unexpected(&other)),
        }
        self.contact.send_modify(|contact| contact.answered(sent));
    }

    /// Returns the users and groups to name in a renewal, and their charges that are saved.
    fn writers(&self) -> (Charges, Vec<Writer>) {
        let (id_map, mut charges) = (self.id_map(), self.allowances.lock().ask());
        let files = self.deferred.lock().unsaved() as u64;
        let unsaved =
            |it: Writer| Amount { bytes: self.budgets.lock().uncommitted(it.volume), files };
        let unsaved = Vec::from_iter(charges.writers().map(unsaved));
        self.allowances.lock().subtract(&mut charges, &unsaved);
        let mapped = |it: Writer| Writer { account: it.account.to_cluster(id_map.policy()), ..it };
        let writers = charges.writers().map(mapped).collect();
        (charges, writers)
    }

    /// Ends the session. Everything must already be committed and released.
    async fn close(&self) {
        self.tell(&Request::CloseSession(self.id())).await;
    }

    /// Like [`Self::close`], and keeps a late renewal from opening another session.
    pub(crate) async fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.close().await;
    }

    fn renewed(&self, session: SessionId, renewed: Renewed, sent: Duration, spent: &Spent) {
        // Store the tickets first, before any call goes to a server that is new in the map.
        if let Some(tickets) = renewed.tickets {
            self.tickets.received(tickets, sent);
        }
        if let Some(placement) = renewed.placement {
            self.placement.send_replace(Arc::new(placement));
        }
        self.leases.set_space(renewed.space);
        self.credits.lock().told(&renewed.credits, spent);
        *self.renewed_at.lock() = sent;
        if renewed.prolonged {
            self.extend_terms(session, sent);
        }
    }

    fn extend_terms(&self, session: SessionId, sent: Duration) {
        self.journal.set_level(self.monitors.level());
        let term = *self.grant_term_length.lock();
        self.contact.send_modify(|contact| contact.renewed(session, sent, term));
    }

    fn begin(&self, opened: &SessionOpened, sent: Duration) {
        *self.grant_term_length.lock() = Duration::from_millis(opened.lease_ms);
        let spent = self.credits.lock().spent();
        self.credits.lock().told(&opened.credits, &spent);
        self.tickets.received(opened.tickets.clone(), sent);
        self.placement.send_replace(Arc::new(opened.placement.clone()));
        self.extend_terms(opened.session, sent);
        self.check_invariants();
    }

    /// Checks, in debug builds, that the slots and the leased IDs belong to the current session.
    fn check_invariants(&self) {
        if cfg!(debug_assertions) {
            let (slots, pools) = (self.slots.lock(), self.ids.pools.lock());
            assert_eq!([slots.session(), pools.session], [self.id(); 2]);
        }
    }

    /// The monitors have ended `closed`. Returns when the mount has a new session and has forgotten
    /// the old one, or when the monitors refuse to open one.
    async fn reopen(&self, closed: SessionId) {
        self.replace(closed).await;
        self.when(|contact| !contact.is_forgetting()).await;
    }

    /// Opens a new session, unless another task just did. The caller may be cancelled at any wait,
    /// so nothing waits once the state begins to change.
    async fn replace(&self, closed: SessionId) {
        let _one = self.reopening.lock().await;
        if self.id() != closed {
            return;
        }
        if self.is_fenced() || self.has_ended.load(Ordering::Relaxed) {
            // Callers retry at once.
            return tokio::time::sleep(IDLE_RENEWAL_INTERVAL).await;
        }
        log::error!("the monitors have closed this mount's session {closed}; opening a new one");
        let sent = self.clock.monotonic();
        let (nonce, client) = (self.next_nonce(), self.client.lock().clone());
        let opened = match call_open(&*self.monitors, client, self.hold.clone(), nonce).await {
            Ok(opened) => opened,
            Err(refusal) => {
                log::error!("no new session could be opened: {refusal}");
                if matches!(refusal, Refusal::Revoked | Refusal::Fenced) && !self.is_revoked() {
                    sometimes!("a mount is fenced or revoked");
                    // The usual reconnect then ends every wait, and parks the unsaved data.
                    self.switch(closed.stand_in());
                    self.reconnect_after(closed);
                }
                tokio::time::sleep(IDLE_RENEWAL_INTERVAL).await;
                return;
            }
        };

        self.doubt_keys();
        if !self.is_reconnecting() {
            self.losses().reconnect_begins();
        }
        self.record(&opened, nonce, Some(closed));
        self.switch(opened.session);
        self.begin(&opened, sent);
        self.reconnect_after(closed);
    }

    fn switch(&self, next: SessionId) {
        {
            // A task that sees the new session must find no slot or ID of the old one.
            let (mut slots, mut pools) = (self.slots.lock(), self.ids.pools.lock());
            self.contact.send_modify(|contact| contact.replaced(next, self.monotonic()));
            *slots = Slots::new(next);
            pools.reset(next);
        }
        self.slots_freed.notify_waiters();
        self.ids.leased.notify_waiters();
    }

    fn reconnect_after(&self, closed: SessionId) {
        if self.lost.send(closed).is_err() {
            self.forgotten(closed);
            self.replayed(self.id());
        }
    }
}

async fn call_open(
    monitors: &dyn Monitors,
    client: ClientInfo,
    hold: Option<Hold>,
    nonce: u128,
) -> Result<SessionOpened, Refusal> {
    let request = match hold {
        Some(hold) => Request::OpenHolding { client, nonce, hold },
        None => Request::OpenSession { client, nonce },
    };
    match monitors.call(&request).await {
        Response::Session(opened) => Ok(opened),
        Response::Refused(refusal) => Err(refusal),
        other => Err(Refusal::Malformed(format!("unexpected answer {other:?}"))),
    }
}

/// Logs that a monitor's reply is of the wrong kind for its request, and returns EIO. The log names
/// the caller's place in the source instead of the reply, which may contain keys or file names.
#[track_caller]
pub(super) fn wrong_reply() -> Errno {
    let place = std::panic::Location::caller();
    log::error!("a monitor sent the wrong kind of reply ({place}); please report this as a bug");
    Errno::Io
}

/// Unpacks a `Result` that should hold this variant of a reply. Any other is a [`wrong_reply`].
macro_rules! unpack {
    ($variant:path, $result:expr) => {
        match $result {
            Ok($variant(value)) => Ok(value),
            Ok(_) => Err($crate::session::wrong_reply().into()),
            Err(error) => Err(error),
        }
    };
}
pub(super) use unpack;

fn unexpected(response: &Response) -> Errno {
    log::error!("unexpected response from a monitor: {response:?}");
    Errno::Io
}

#[cfg(any(test, feature = "testing"))]
mod audit;

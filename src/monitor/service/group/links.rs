//! The connections from this monitor to its peers that carry Raft's messages.
//!
//! Each peer has a connection dedicated to Raft, so a forwarded client request never delays a
//! heartbeat. A separate task opens the connection, and a caller's timeout does not cancel that
//! task: each request waits until its own deadline, and later requests find the connection ready. A
//! connection that has delivered no reply for a while is replaced, because TCP would take seconds
//! to notice that a partition has healed.
//!
//! Large messages use a second connection, because on a slow link they would delay the heartbeats
//! for seconds. Long silence is normal there, so only the kernel decides when it is dead.
//!
//! Peer addresses come from the replicated records of all monitors ([`Links::learn`]). The address
//! that the group saw when the peer joined is only the initial value.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::namespace::records::{Monitor, MonitorState};
use crate::raft::{Transport, Unreached};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::{Incarnation, Levels, MonitorId, OpSeq};
use okapifs_protocol::wire::peers::{Answer, Ask, Request, Response};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc::{CallError, Connection};
use okapifs_runtime::task;

/// How long one attempt to connect may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum delay after a failed attempt to connect.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A connection is closed if requests on it have gone without any reply for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest message that shares the heartbeats' connection. It takes 0.26 s at 1 Mbit/s.
const SMALL_BYTES_MAX: usize = 32 << 10;

/// The links to all peers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Links(Arc<Inner>);

struct Inner {
    credentials: Credentials,
    /// 0 while it is not known.
    incarnation: AtomicU32,
    /// See [`migration`](super::migration).
    is_migrating: AtomicBool,
    me: OnceLock<MonitorId>,
    book: RwLock<BTreeMap<MonitorId, Monitor>>,
    /// Signals each change of `book`.
    changed: watch::Sender<()>,
    /// The addresses at which peers were seen since their records were written.
    seen: RwLock<BTreeMap<MonitorId, String>>,
    links: Mutex<BTreeMap<(MonitorId, Lane), Arc<Link>>>,
    /// Why this monitor was expelled from the group, if it was.
    expelled: watch::Sender<Option<Expulsion>>,
}

/// Why a monitor must exit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Expulsion {
    /// This command removed it from the cluster.
    Removed(OpSeq),
    /// A recovery has replaced its group with a monitor at this address.
    Retired(String),
    /// The other monitors refuse it, with this message.
    Refused(String),
    /// It has led, and has forgotten changes that another member has seen.
    Outdated,
}

/// Selects one of the two connections to a peer, by the size of the message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Small,
    Large,
}

/// The state of one connection to a peer.
struct Link(watch::Sender<State>);

#[derive(Clone)]
enum State {
    Idle,
    Connecting,
    Up(Arc<Up>),
    Failed { at: Instant, why: String },
}

/// An open connection. `unanswered` is the time of the first request since the last reply. Silence
/// is not measured from the last reply itself: after an idle hour, one slow reply would then close
/// a healthy connection, and lose a vote in flight.
struct Up {
    connection: Connection,
    address: String,
    unanswered: Mutex<Option<Instant>>,
}

impl Links {
    /// Opens no connections yet.
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self(Arc::new(Inner {
            credentials,
            incarnation: AtomicU32::new(0),
            is_migrating: AtomicBool::new(false),
            me: OnceLock::new(),
            book: RwLock::default(),
            changed: watch::Sender::default(),
            seen: RwLock::default(),
            links: Mutex::default(),
            expelled: watch::Sender::new(None),
        }))
    }

    /// Records this monitor's ID.
    pub(crate) fn is_member(&self, id: MonitorId) {
        self.0.me.get_or_init(|| id);
    }

    /// Records the cluster's incarnation.
    pub(crate) fn at_incarnation(&self, incarnation: Incarnation) {
        self.0.incarnation.store(incarnation.0, Ordering::Relaxed);
    }

    /// While this is set, no connection is made to a monitor of an older release.
    pub(crate) fn set_migrating(&self, is_migrating: bool) {
        self.0.is_migrating.store(is_migrating, Ordering::Relaxed);
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.0.is_migrating.load(Ordering::Relaxed)
    }

    /// Updates the address book from the replicated records of all monitors.
    pub(crate) fn learn(&self, monitors: Vec<(MonitorId, Monitor)>) {
        let monitors: BTreeMap<_, _> = monitors.into_iter().collect();
        self.0.links.lock().retain(|(id, _), _| {
            monitors.get(id).is_none_or(|monitor| monitor.state != MonitorState::Gone)
        });
        let before = std::mem::replace(&mut *self.0.book.write(), monitors.clone());
        // A changed record supersedes the address at which the peer was seen.
        self.0.seen.write().retain(|id, _| {
            let profile = |book: &BTreeMap<_, Monitor>| book.get(id).map(|one| one.profile.clone());
            profile(&before) == profile(&monitors)
        });
        if before != monitors {
            self.0.changed.send_replace(());
        }
    }

    /// Notes the address at which a monitor was just seen. If all monitors move at once, there is
    /// no leader to update their records.
    pub(crate) fn saw(&self, id: MonitorId, address: &str) {
        self.0.seen.write().insert(id, address.to_owned());
    }

    /// Returns a monitor's last known record.
    pub(crate) fn record(&self, id: MonitorId) -> Option<Monitor> {
        self.0.book.read().get(&id).cloned()
    }

    /// Subscribes to changes of the monitors' records.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.0.changed.subscribe()
    }

    /// Returns the known addresses of all monitors that have not been removed.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let book = self.0.book.read();
        let is_here = |monitor: &&Monitor| {
            // A monitor that has yet to join has no address.
            monitor.state != MonitorState::Gone && !monitor.profile.address.is_empty()
        };
        book.values().filter(is_here).map(|monitor| monitor.profile.address.clone()).collect()
    }

    /// If the monitor with this name was removed, returns its ID and the command that removed it.
    pub(crate) fn gone(&self, name: &str) -> Option<(MonitorId, OpSeq)> {
        let book = self.0.book.read();
        let mut of_name = book.iter().filter(|(_, monitor)| monitor.name == name);
        let gone = of_name.find(|(_, monitor)| monitor.state == MonitorState::Gone);
        gone.map(|(id, monitor)| (*id, monitor.birth))
    }

    /// Returns a receiver that gets the reason when this monitor is expelled.
    pub(crate) fn expelled(&self) -> watch::Receiver<Option<Expulsion>> {
        self.0.expelled.subscribe()
    }

    /// Marks this monitor as expelled. An earlier reason is kept.
    pub(crate) fn expel(&self, why: Expulsion) {
        self.0.expelled.send_modify(|known| _ = known.get_or_insert(why));
    }

    /// Sends one request to the monitor at this address, on a new connection and without retrying.
    pub(crate) async fn call(
        &self,
        address: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, Unreached> {
        let asked = async {
            let connection = self.0.open(address, timeout).await?;
            self.at_incarnation(connection.incarnation());
            call(&connection, encode(request), timeout)
                .await
                .map_err(|error| Unreached(format!("{address}: {error}")))?
        };
        let silence = |_| Err(Unreached(format!("{address} does not answer")));
        tokio::time::timeout(timeout, asked).await.unwrap_or_else(silence)
    }
}

impl Transport for Links {
    fn ask(
        &self,
        to: MonitorId,
        hint: &str,
        ask: Ask,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Answer, Unreached>> {
        let inner = Arc::clone(&self.0);
        let address = self.address(to).unwrap_or_else(|| hint.to_owned());
        Box::pin(async move {
            let asked = inner.ask(to, &address, ask, timeout);
            let silence = |_| Err(Unreached(format!("{address} does not answer")));
            tokio::time::timeout(timeout, asked).await.unwrap_or_else(silence)
        })
    }

    fn address(&self, member: MonitorId) -> Option<String> {
        let seen = self.0.seen.read().get(&member).cloned();
        let known = || self.0.book.read().get(&member).map(|one| one.profile.address.clone());
        seen.or_else(known)
    }
}

impl Inner {
    async fn ask(
        self: &Arc<Self>,
        to: MonitorId,
        address: &str,
        ask: Ask,
        timeout: Duration,
    ) -> Result<Answer, Unreached> {
        let from = *self.me.get().ok_or_else(|| Unreached("not a member yet".into()))?;
        let request = encode(&Request::Raft { from, to, ask });
        let lane = if request.len() > SMALL_BYTES_MAX { Lane::Large } else { Lane::Small };
        let link = Arc::clone(
            self.links
                .lock()
                .entry((to, lane))
                .or_insert_with(|| Arc::new(Link(watch::Sender::new(State::Idle)))),
        );
        let up = self.connected(&link, address).await?;
        up.unanswered.lock().get_or_insert_with(Instant::now);
        let response = call(&up.connection, request, timeout).await;
        match response {
            Ok(response) => {
                *up.unanswered.lock() = None;
                match response? {
                    Response::Raft(answer) => Ok(answer),
                    Response::Removed { id, by } if id == from => {
                        self.expelled.send_replace(Some(Expulsion::Removed(by)));
                        Err(Unreached("this monitor was removed".to_owned()))
                    }
                    Response::Unable(why) => Err(Unreached(format!("{address}: {why}"))),
                    _ => Err(Unreached(format!("{address} sent an invalid response"))),
                }
            }
            Err(error) => {
                let silence = up.unanswered.lock().map(|since| since.elapsed());
                if lane == Lane::Small && silence >= Some(SILENCE_TIMEOUT) {
                    up.connection.close();
                }
                Err(Unreached(format!("{address}: {error}")))
            }
        }
    }

    /// Waits for a link's connection, and starts connecting if necessary.
    async fn connected(
        self: &Arc<Self>,
        link: &Arc<Link>,
        address: &str,
    ) -> Result<Arc<Up>, Unreached> {
        let mut watch = link.0.subscribe();
        loop {
            let begins = link.0.send_if_modified(|state| {
                let wanted = match state {
                    State::Idle => true,
                    State::Connecting => false,
                    State::Up(up) => up.connection.is_closed() || up.address != address,
                    State::Failed { at, .. } => at.elapsed() >= RETRY_DELAY,
                };
                if wanted {
                    *state = State::Connecting;
                }
                wanted
            });
            if begins {
                let (inner, link) = (Arc::clone(self), Arc::clone(link));
                let address = address.to_owned();
                drop(task::spawn(async move { inner.connect(&link, address).await }));
            }
            match &*watch.borrow_and_update() {
                State::Up(up) => return Ok(Arc::clone(up)),
                State::Failed { why, .. } => return Err(Unreached(why.clone())),
                State::Idle | State::Connecting => {}
            }
            // This cannot fail, because `link` owns the sender.
            drop(watch.changed().await);
        }
    }

    async fn connect(&self, link: &Link, address: String) {
        let state = match self.open(&address, CONNECT_TIMEOUT).await {
            Ok(connection) => {
                let unanswered = Mutex::new(None);
                State::Up(Arc::new(Up { connection, address, unanswered }))
            }
            Err(Unreached(why)) => State::Failed { at: Instant::now(), why },
        };
        link.0.send_replace(state);
    }

    async fn open(&self, address: &str, timeout: Duration) -> Result<Connection, Unreached> {
        let incarnation = Incarnation(self.incarnation.load(Ordering::Relaxed));
        let opened = Connection::open_as_member(address, &self.credentials, incarnation, timeout);
        let is_older = |to: &Connection| to.level() < Levels::OURS.newest;
        match opened.await {
            Ok((to, _)) if is_older(&to) && self.is_migrating.load(Ordering::Relaxed) => {
                Err(Unreached(format!("{address} runs an older okapifs: upgrade it")))
            }
            Ok((connection, _)) => Ok(connection),
            Err(error) => Err(Unreached(error.to_string())),
        }
    }
}

async fn call(
    connection: &Connection,
    request: Vec<u8>,
    timeout: Duration,
) -> Result<Result<Response, Unreached>, CallError> {
    let (answer, _) = connection.call(request, Vec::new(), timeout).await?;
    Ok(decode(&answer).map_err(|error| Unreached(error.to_string())))
}

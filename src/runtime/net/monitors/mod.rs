//! The connections through which clients, servers and commands reach the monitors.
//!
//! A process stays connected to every known monitor for as long as it remains a monitor, and
//! reconnects with backoff. The extra connections serve to detect a failover, not to balance load.
//! A leader that hangs sends nothing, but its successor is announced on all connections within
//! moments of the election. [`MonitorLinks::target`] then changes, and callers that are waiting for
//! the old leader immediately retry with the new one.
//!
//! If only the network path from this process to the leader fails, no new leader is announced. The
//! process detects the silence ([`Connection::fell_silent`]), and another monitor forwards its
//! calls. [`route`] chooses the monitor, and this module does the I/O.
//!
//! After a [recovery], the links lead only to the new monitors. A monitor of another incarnation is
//! shown this member's notice, and either retires or shows a newer one.
//!
//! [`MonitorLinks::ask`] is for callers that have no state to report to a new leader first.

mod ask;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod route;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

pub use self::ask::AskError;
use self::route::{Choice, Route};
use crate::backoff::Backoff;
use crate::net::recovery;
use crate::net::rpc::{ConnectError, Connection};
use crate::task::JoinSet;
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::{Incarnation, RecoveryNotice};
use okapifs_protocol::wire::metadata::{Notice, Request};
use okapifs_protocol::wire::{decode, encode};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// Kept short, because a program may be waiting, and each failed attempt has already taken time.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The incarnation of a cluster that was never recovered.
const FIRST_INCARNATION: Incarnation = Incarnation(1);

/// Connections to all monitors that are known. They end when this is dropped.
pub struct MonitorLinks(Arc<Shared>);

struct Shared {
    credentials: Credentials,
    incarnation: AtomicU32,
    state: Mutex<State>,
    target: watch::Sender<Option<Target>>,
    failure: watch::Sender<Option<ConnectError>>,
    reached: watch::Sender<Vec<String>>,
    notices: mpsc::UnboundedSender<Notice>,
    tasks: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct State {
    route: Route,
    links: HashMap<String, Link>,
    /// The latest list of all monitors that a monitor has sent.
    named: Vec<String>,
    choice: Option<Choice>,
}

struct Link {
    /// True if the address was given at startup. Such addresses are kept, to find the monitors if
    /// all of them move at once.
    is_configured: bool,
    connection: Option<Connection>,
    /// Wakes the link's task so that it reconnects at once.
    retry_now: Arc<Notify>,
    /// Why the last attempt to connect failed.
    failure: Option<ConnectError>,
}

/// The monitor to which calls should go. A new target means a different monitor, connection or
/// term. The caller must then resend its unanswered requests, and any state that monitors keep only
/// in memory.
#[derive(Clone, Debug)]
pub struct Target {
    pub connection: Connection,
    address: String,
    /// See [`Choice::term`].
    term: u64,
}

impl MonitorLinks {
    /// Starts connecting to `addresses` (`host:port`), and later to the monitors that they name.
    /// The receiver gets the monitors' notices. `incarnation` is the cluster's incarnation, or 0 if
    /// unknown. Needs a tokio runtime.
    pub fn start(
        addresses: &[String],
        credentials: Credentials,
        incarnation: Incarnation,
    ) -> (Self, mpsc::UnboundedReceiver<Notice>) {
        let (notices, told) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            credentials,
            incarnation: AtomicU32::new(incarnation.0),
            state: Mutex::default(),
            target: watch::Sender::new(None),
            failure: watch::Sender::new(None),
            reached: watch::Sender::default(),
            notices,
            tasks: Mutex::default(),
        });
        let links = Self(shared);
        addresses.iter().for_each(|address| links.0.learn(address, true));
        let mut recoveries = links.0.credentials.watch_recovery();
        if let Some(signed) = &*recoveries.borrow_and_update() {
            links.0.learn(&signed.notice.monitor, false);
        }
        let shared = Arc::clone(&links.0);
        links.0.tasks.lock().spawn(async move {
            while recoveries.changed().await.is_ok() {
                let recovery = recoveries.borrow_and_update().clone();
                recovery.inspect(|signed| shared.switch(&signed.notice));
            }
        });
        (links, told)
    }

    /// Waits up to `timeout` for a connection to any monitor. Fails early if all monitors have
    /// failed with permanent errors.
    pub async fn connected(&self, timeout: Duration) -> Result<(), ConnectError> {
        self.connected_unless(|error| !error.may_pass(), timeout).await
    }

    /// Like [`Self::connected`], but fails fast. It waits for a retry only after a timeout, because
    /// the host may just be busy.
    pub async fn connected_at_once(&self, timeout: Duration) -> Result<(), ConnectError> {
        let is_final = |error: &ConnectError| !matches!(error, ConnectError::TimedOut { .. });
        self.connected_unless(is_final, timeout).await
    }

    /// Waits until a monitor is connected, or all have failed with errors for which `is_final` is
    /// true.
    async fn connected_unless(
        &self,
        is_final: impl Fn(&ConnectError) -> bool,
        timeout: Duration,
    ) -> Result<(), ConnectError> {
        let waiting = async {
            let (mut target, mut failure) = (self.target(), self.failure());
            loop {
                if target.borrow_and_update().is_some() {
                    return Ok(());
                }
                if let Some(error) = self.all_failed(&is_final) {
                    return Err(error);
                }
                tokio::select! {
                    // Both senders are in `self`.
                    _ = target.changed() => {}
                    _ = failure.changed() => {}
                }
            }
        };
        match tokio::time::timeout(timeout, waiting).await {
            Ok(connected) => connected,
            Err(_) => {
                let last = self.0.failure.borrow().clone();
                Err(last.unwrap_or_else(|| silent(timeout)))
            }
        }
    }

    /// Where calls should go; `None` while no monitor is connected.
    pub fn target(&self) -> watch::Receiver<Option<Target>> {
        self.0.target.subscribe()
    }

    /// Why the last attempt to connect failed.
    pub fn failure(&self) -> watch::Receiver<Option<ConnectError>> {
        self.0.failure.subscribe()
    }

    /// Watches the `host:port` of the monitors that were reached at their announced addresses.
    pub fn reached(&self) -> watch::Receiver<Vec<String>> {
        self.0.reached.subscribe()
    }

    /// Returns the cluster's latest known incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.0.incarnation()
    }

    /// Returns the `host:port` of all known monitors, the connected ones first.
    pub fn addresses(&self) -> Vec<String> {
        let state = self.0.state.lock();
        let mut links: Vec<_> = state.links.iter().collect();
        links.sort_by_key(|(address, link)| (link.connection.is_none(), *address));
        links.into_iter().map(|(address, _)| address.clone()).collect()
    }

    /// Records a complete list of the monitors, which one of them has sent.
    pub fn learn(&self, addresses: &[String]) {
        self.0.learn_all(addresses);
    }

    /// Reports that the target does not answer. Its connection is reopened, and calls go to another
    /// monitor meanwhile.
    pub fn silent(&self, target: &Target) {
        target.connection.close();
        self.0.lost(&target.address, &target.connection);
    }

    /// Reports that the target has answered that there is no leader.
    pub fn refused(&self, target: &Target) {
        self.0.state.lock().route.refused(&target.address);
        self.0.choose();
    }

    /// Returns one of the errors if every link has failed with an error for which `is_final` is
    /// true.
    fn all_failed(&self, is_final: impl Fn(&ConnectError) -> bool) -> Option<ConnectError> {
        let state = self.0.state.lock();
        if state.links.is_empty() {
            return Some(nobody_named());
        }
        let failures = state.links.values().map(|link| link.failure.as_ref());
        let failures: Option<Vec<&ConnectError>> =
            failures.map(|failure| failure.filter(|error| is_final(error))).collect();
        failures?.first().map(|error| (*error).clone())
    }
}

impl Drop for MonitorLinks {
    fn drop(&mut self) {
        self.0.tasks.lock().abort_all();
    }
}

impl Shared {
    fn incarnation(&self) -> Incarnation {
        let heard = || Incarnation(self.incarnation.load(Ordering::Relaxed));
        self.credentials.recovery().map_or_else(heard, |signed| signed.notice.incarnation)
    }

    /// Switches from the old monitors to the recovered group.
    fn switch(self: &Arc<Self>, notice: &RecoveryNotice) {
        log::warn!("the cluster was recovered: its monitor is at {} now", notice.monitor);
        self.learn(&notice.monitor, false);
        {
            let mut state = self.state.lock();
            let is_old = |connection: &&Connection| connection.incarnation() != notice.incarnation;
            for link in state.links.values() {
                link.connection.iter().filter(is_old).for_each(Connection::close);
                link.retry_now.notify_one();
            }
            if state.links.values().flat_map(|link| &link.connection).all(|one| is_old(&one)) {
                state.route.forget_leader();
            }
        }
        self.choose();
    }

    /// Connects to a monitor of the group that this member follows.
    async fn open(
        &self,
        address: &str,
    ) -> Result<(Connection, mpsc::UnboundedReceiver<Vec<u8>>), ConnectError> {
        let (credentials, ours) = (&self.credentials, self.incarnation());
        let opened = Connection::open_as_member(address, credentials, ours, CONNECT_TIMEOUT).await;
        let theirs = match &opened {
            Ok((connection, _)) if connection.incarnation() <= FIRST_INCARNATION => return opened,
            Ok(_) if credentials.recovery().is_some() => return opened,
            Ok((connection, _)) => connection.incarnation(),
            Err(ConnectError::OtherIncarnation { theirs, .. }) => *theirs,
            Err(_) => {
                recovery::reload(credentials);
                return opened;
            }
        };
        let unfit = |reason: String| ConnectError::Broken {
            address: address.to_owned(),
            expect: Role::Monitor,
            reason,
        };
        let monitor = (Role::Monitor, address);
        let shown =
            recovery::compare(credentials, monitor, credentials.recovery(), CONNECT_TIMEOUT);
        if let Some(signed) = shown.await.map_err(|error| unfit(error.to_string()))? {
            recovery::adopt(credentials, &signed)
                .map_err(|error| unfit(format!("its recovery cannot be recorded here: {error}")))?;
        }
        match credentials.recovery() {
            None => opened,
            Some(signed) if signed.notice.incarnation == theirs => {
                Connection::open_as_member(address, credentials, theirs, CONNECT_TIMEOUT).await
            }
            Some(_) => Err(unfit("that monitor is not part of the recovered cluster".to_owned())),
        }
    }

    fn learn(self: &Arc<Self>, address: &str, is_configured: bool) {
        let mut state = self.state.lock();
        if !state.route.learn(address) {
            return;
        }
        let retry_now = Arc::new(Notify::new());
        let link = Link {
            is_configured,
            connection: None,
            retry_now: Arc::clone(&retry_now),
            failure: None,
        };
        state.links.insert(address.to_owned(), link);
        drop(state);
        self.tasks.lock().spawn(Arc::clone(self).keep(address.to_owned(), retry_now));
    }

    /// Records a complete list of the monitors. An unlisted monitor that is unreachable has been
    /// replaced or has moved, and is forgotten unless it is configured. One that is reachable or
    /// untried is kept, because it may be newer than the list.
    fn learn_all(self: &Arc<Self>, addresses: &[String]) {
        addresses.iter().for_each(|address| self.learn(address, false));
        if addresses.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        state.named = addresses.to_vec();
        self.tell_reached(&state);
        let State { route, links, .. } = &mut *state;
        links.retain(|address, link| {
            let is_named = link.is_configured || addresses.contains(address);
            let stays = is_named || link.connection.is_some() || link.failure.is_none();
            if !stays {
                route.forget(address);
                link.retry_now.notify_one();
            }
            stays
        });
    }

    /// Returns true if the link to `address` still exists. `retry_now` distinguishes it from a
    /// later link to the same address.
    fn is_known(&self, address: &str, retry_now: &Arc<Notify>) -> bool {
        let state = self.state.lock();
        state.links.get(address).is_some_and(|link| Arc::ptr_eq(&link.retry_now, retry_now))
    }

    /// Keeps a connection to that monitor for as long as it is known.
    async fn keep(self: Arc<Self>, address: String, retry_now: Arc<Notify>) {
        let mut pause = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let ping = encode(&Request::Ping);
        while self.is_known(&address, &retry_now) {
            match self.open(&address).await {
                Ok((connection, told)) => {
                    pause.reset();
                    if !self.connected(&address, &connection) {
                        connection.close();
                        continue;
                    }
                    tokio::select! {
                        () = self.listen(told) => {}
                        () = connection.fell_silent(&ping) => {
                            log::warn!("the monitor at {address} has fallen silent; trying another");
                        }
                    }
                    connection.close();
                    self.lost(&address, &connection);
                }
                Err(error) => self.failed(&address, error),
            }
            tokio::select! {
                () = pause.rest() => {}
                () = retry_now.notified() => {}
            }
        }
    }

    async fn listen(self: &Arc<Self>, mut told: mpsc::UnboundedReceiver<Vec<u8>>) {
        while let Some(bytes) = told.recv().await {
            match decode(&bytes) {
                Ok(Notice::Leader { term, address }) => self.told(term, &address),
                Ok(Notice::Monitors(addresses)) => {
                    self.learn_all(&addresses);
                }
                // The receiver is dropped only when the process is exiting.
                Ok(notice) => drop(self.notices.send(notice)),
                Err(error) => log::error!("a monitor sent an unreadable message: {error}"),
            }
        }
    }

    /// Records a new connection. Returns false if the monitor was forgotten or retired meanwhile.
    fn connected(&self, address: &str, connection: &Connection) -> bool {
        // The incarnation only rises, and a monitor that has just joined does not know it yet.
        self.incarnation.fetch_max(connection.incarnation().0, Ordering::Relaxed);
        {
            let mut state = self.state.lock();
            let State { route, links, .. } = &mut *state;
            // A recovery may have become known while the connection was opened.
            let recovered = self.credentials.recovery().map(|signed| signed.notice.incarnation);
            let is_old =
                |ours: Incarnation| ![ours, Incarnation(0)].contains(&connection.incarnation());
            let link = links.get_mut(address).filter(|_| !recovered.is_some_and(is_old));
            let Some(link) = link else { return false };
            link.connection = Some(connection.clone());
            link.failure = None;
            route.connected(address);
            self.tell_reached(&state);
        }
        self.choose();
        true
    }

    fn tell_reached(&self, state: &State) {
        let is_connected = |address: &&String| {
            state.links.get(*address).is_some_and(|link| link.connection.is_some())
        };
        let reached: Vec<String> = state.named.iter().filter(is_connected).cloned().collect();
        self.reached.send_if_modified(|known| {
            *known != reached && {
                *known = reached;
                true
            }
        });
    }

    fn lost(&self, address: &str, connection: &Connection) {
        {
            let mut state = self.state.lock();
            let State { route, links, .. } = &mut *state;
            let Some(link) = links.get_mut(address) else { return };
            // The link may already have a newer connection.
            if link.connection.take_if(|known| known.is_same(connection)).is_some() {
                route.lost(address);
            }
        }
        self.choose();
    }

    fn failed(&self, address: &str, error: ConnectError) {
        log::debug!("a monitor cannot be reached: {error}");
        if let Some(link) = self.state.lock().links.get_mut(address) {
            link.failure = Some(error.clone());
        }
        self.failure.send_replace(Some(error));
    }

    /// Handles a monitor's announcement of the leader.
    fn told(self: &Arc<Self>, term: u64, address: &str) {
        self.learn(address, false);
        {
            let mut state = self.state.lock();
            if !state.route.told(term, address) {
                return;
            }
            if let Some(link) = state.links.get(address)
                && link.connection.is_none()
            {
                link.retry_now.notify_one();
            }
        }
        self.choose();
    }

    /// Updates the target after a connection or the leader has changed.
    fn choose(&self) {
        let mut state = self.state.lock();
        let choice = state.route.choose();
        let State { links, choice: known, .. } = &mut *state;
        let connection = choice
            .as_ref()
            .and_then(|choice| links.get(&choice.address))
            .and_then(|link| link.connection.clone());
        // Publish under the lock, so that an older choice cannot overwrite a newer one.
        self.target.send_if_modified(|target| {
            let same_connection = match (&*target, &connection) {
                (Some(old), Some(new)) => old.connection.is_same(new),
                (None, None) => true,
                _ => false,
            };
            if same_connection && choice == *known {
                return false;
            }
            let chosen = choice.clone().zip(connection.clone());
            *target = chosen.map(|(Choice { address, term }, connection)| Target {
                connection,
                address,
                term,
            });
            true
        });
        *known = choice;
    }
}

fn nobody_named() -> ConnectError {
    let reason = "no monitor was named".to_owned();
    ConnectError::Unresolvable { address: String::new(), reason }
}

fn silent(timeout: Duration) -> ConnectError {
    ConnectError::TimedOut { address: "the monitors".to_owned(), timeout }
}

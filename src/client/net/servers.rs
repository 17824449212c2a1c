//! Connections to the storage servers.
//!
//! Large puts and large gets each have their own connection to a server, so that no other call
//! waits behind megabytes in the sockets' buffers.
//!
//! A connection is opened on first use, kept open, and reopened with exponential backoff. The
//! client presents its tickets before the first request on each connection, and again whenever it
//! has new ones.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::link::{Get, Monitors, Put, ShardError, Shards};
use super::tickets::Tickets;
use crate::mutex::Mutex;
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{Epoch, Incarnation, PlacementMap, ServerId, ServerState};
use okapifs_protocol::wire;
use okapifs_protocol::wire::shards::{Derive, Passcode, Refusal, Request, Response, ShardId};
use okapifs_runtime::backoff::Backoff;
use okapifs_runtime::is_small;
use okapifs_runtime::net::rpc::{CallError, Connection, Progress};

/// A handshake takes three round trips, and each waits in the queue of a link that a copy fills.
/// Callers turn to other servers much sooner if only this one is slow.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for a server that the monitors miss too. Each unreadable file may wait this long.
const ABSENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECTING: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
const GET_TIMEOUT: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(1);

pub struct ServerLinks {
    credentials: Credentials,
    monitors: Arc<dyn Monitors>,
    tickets: Arc<Tickets>,
    servers: Mutex<HashMap<ServerId, Arc<Server>>>,
}

struct Server {
    id: ServerId,
    address: String,
    epoch: Epoch,
    is_up: AtomicBool,
    /// One for each kind of [`Traffic`].
    connections: [Mutex<Option<Open>>; 3],
    /// Held while connecting.
    retry: tokio::sync::Mutex<Retry>,
}

#[derive(Clone, Copy)]
enum Traffic {
    Small,
    LargePut,
    LargeGet,
}

/// A connection, and the number of the last ticket set that was presented on it.
#[derive(Clone)]
struct Open {
    connection: Connection,
    shown: Arc<AtomicU64>,
}

struct Call {
    server: Arc<Server>,
    credentials: Credentials,
    incarnation: Incarnation,
    tickets: Arc<Tickets>,
    needs_ticket: bool,
    traffic: Traffic,
    header: Vec<u8>,
    payload: Vec<Bytes>,
    timeout: Duration,
}

struct Retry {
    not_before: Instant,
    pause: Backoff,
}

impl ServerLinks {
    /// Creates the table, without connecting yet. `monitors` supplies the cluster's incarnation.
    pub fn new(
        credentials: Credentials,
        monitors: Arc<dyn Monitors>,
        tickets: Arc<Tickets>,
    ) -> Self {
        Self { credentials, monitors, tickets, servers: Mutex::default() }
    }

    fn store(&self, server: ServerId, request: &Request, image: Vec<Bytes>) -> Put {
        let call = self.call(server, request, image, PUT_TIMEOUT);
        async move {
            match call.await?.0 {
                Response::Stored { hash, epoch } => Ok((hash, epoch)),
                _ => Err(ShardError::Damaged),
            }
        }
        .boxed()
    }

    fn call(
        &self,
        server: ServerId,
        request: &Request,
        payload: Vec<Bytes>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(Response, Bytes), ShardError>> {
        let Some(server) = self.servers.lock().get(&server).map(Arc::clone) else {
            return futures::future::ready(Err(ShardError::Unreachable)).boxed();
        };
        let (bytes, if_large) = match request {
            Request::Get { count, .. } => (u64::from(*count) * u64::from(BLOCK), Traffic::LargeGet),
            _ => (payload.iter().map(|part| part.len() as u64).sum(), Traffic::LargePut),
        };
        let call = Call {
            server,
            credentials: self.credentials.clone(),
            incarnation: self.monitors.incarnation(),
            tickets: Arc::clone(&self.tickets),
            needs_ticket: *request != Request::Ping,
            traffic: if is_small(bytes) { Traffic::Small } else { if_large },
            header: wire::encode(request),
            payload,
            timeout,
        };
        call.answered().boxed()
    }
}

impl Call {
    /// Sends the request, and retries once with new tickets if the server refuses the current ones.
    async fn answered(self) -> Result<(Response, Bytes), ShardError> {
        let number = self.tickets.number();
        match self.ask().await {
            Err(ShardError::Refused(Refusal::NoTicket | Refusal::Expired))
                if self.tickets.later_than(number).await =>
            {
                self.ask().await
            }
            answer => answer,
        }
    }

    async fn ask(&self) -> Result<(Response, Bytes), ShardError> {
        let open = self.server.open(self.traffic, &self.credentials, self.incarnation).await?;
        if self.needs_ticket && open.shown.load(Ordering::Acquire) < self.tickets.number() {
            self.show_tickets(&open).await?;
        }
        self.say(&open, self.header.clone(), self.payload.clone()).await
    }

    /// Presents the current tickets. Concurrent calls may each do this, which is cheap and
    /// harmless.
    async fn show_tickets(&self, open: &Open) -> Result<(), ShardError> {
        let (number, tickets) = self.tickets.of(self.server.id);
        self.say(open, wire::encode(&Request::Admit(tickets)), Vec::new()).await?;
        open.shown.fetch_max(number, Ordering::AcqRel);
        Ok(())
    }

    async fn say(
        &self,
        open: &Open,
        header: Vec<u8>,
        payload: Vec<Bytes>,
    ) -> Result<(Response, Bytes), ShardError> {
        let answer = open.connection.transfer(header, payload, self.timeout).await;
        let (header, payload) = answer.map_err(|error| match error {
            CallError::Timeout => ShardError::Silent,
            CallError::Closed => ShardError::Unreachable,
        })?;
        match wire::decode(&header) {
            Ok(Response::Refused(refusal)) => Err(ShardError::Refused(refusal)),
            Ok(response) => Ok((response, payload)),
            Err(error) => {
                let server = self.server.id;
                log::error!("server {server} sent an invalid response: {error}");
                open.connection.close();
                Err(ShardError::Unreachable)
            }
        }
    }
}

impl Server {
    fn new(id: ServerId, address: String, epoch: Epoch) -> Self {
        let retry = Retry { not_before: Instant::now(), pause: RECONNECTING };
        let retry = tokio::sync::Mutex::new(retry);
        Self { id, address, epoch, is_up: true.into(), connections: Default::default(), retry }
    }

    async fn open(
        &self,
        traffic: Traffic,
        credentials: &Credentials,
        incarnation: Incarnation,
    ) -> Result<Open, ShardError> {
        let kept = &self.connections[traffic as usize];
        let live = || kept.lock().clone().filter(|open| !open.connection.is_closed());
        if let Some(open) = live() {
            return Ok(open);
        }
        let mut retry = self.retry.lock().await;
        if let Some(open) = live() {
            return Ok(open);
        }
        if Instant::now() < retry.not_before {
            return Err(ShardError::Unreachable);
        }
        let (role, is_up) = (Role::Server, self.is_up.load(Ordering::Relaxed));
        let timeout = if is_up { CONNECT_TIMEOUT } else { ABSENT_CONNECT_TIMEOUT };
        let opened = Connection::open(&self.address, credentials, role, incarnation, timeout).await;
        match opened {
            Ok((connection, _notices)) => {
                let open = Open { connection, shown: Arc::default() };
                *kept.lock() = Some(open.clone());
                retry.pause.reset();
                Ok(open)
            }
            Err(error) => {
                log::debug!("a storage server cannot be reached: {error}");
                retry.not_before = Instant::now() + retry.pause.take();
                Err(ShardError::Unreachable)
            }
        }
    }
}

impl Shards for ServerLinks {
    fn put(
        &self,
        server: ServerId,
        shard: ShardId,
        image: Vec<Bytes>,
        passcode: Option<Passcode>,
    ) -> Put {
        let request =
            passcode.map_or(Request::Put(shard), |passcode| Request::PutSource(shard, passcode));
        self.store(server, &request, image)
    }

    fn derive(&self, server: ServerId, wanted: Derive) -> Put {
        self.store(server, &Request::Derive(wanted), Vec::new())
    }

    fn get(&self, server: ServerId, shard: ShardId, first: u32, count: u32) -> Get {
        let request = Request::Get { shard, first, count };
        let call = self.call(server, &request, Vec::new(), GET_TIMEOUT);
        async move {
            match call.await? {
                (Response::Blocks { checksums }, blocks)
                    if checksums.len() == count as usize
                        && blocks.len() == (count * BLOCK) as usize =>
                {
                    Ok((checksums, blocks))
                }
                _ => Err(ShardError::Damaged),
            }
        }
        .boxed()
    }

    fn ping(&self, server: ServerId) -> BoxFuture<'static, Result<(), ShardError>> {
        let call = self.call(server, &Request::Ping, Vec::new(), PING_TIMEOUT);
        async move {
            match call.await?.0 {
                Response::Alive { server: who, .. } if who == server => Ok(()),
                _ => Err(ShardError::Damaged),
            }
        }
        .boxed()
    }

    fn progress(&self, server: ServerId) -> Progress {
        let server = self.servers.lock().get(&server).map(Arc::clone);
        let Some(server) = server else { return Progress::default() };
        let open = server.connections.each_ref().map(|kept| kept.lock().clone());
        // A socket's buffer can hold seconds of a slow link's data, so the kernel is asked too.
        // Small requests do not count, because the machine of a hung server acknowledges them.
        let puts = open[Traffic::LargePut as usize].as_ref();
        let sent = puts.and_then(|open| open.connection.last_delivery());
        let all = open.iter().flatten().map(|open| open.connection.progress());
        all.fold(Progress { received: None, sent }, |one, other| Progress {
            received: one.received.max(other.received),
            sent: one.sent.max(other.sent),
        })
    }

    fn is_local(&self, server: ServerId) -> bool {
        let server = self.servers.lock().get(&server).map(Arc::clone);
        let mut all = server.iter().flat_map(|server| &server.connections);
        all.any(|open| open.lock().as_ref().is_some_and(|open| open.connection.is_local()))
    }

    fn update(&self, placement: &PlacementMap) {
        let mut servers = self.servers.lock();
        servers.retain(|id, _| placement.servers.iter().any(|entry| entry.id == *id));
        for entry in &placement.servers {
            let same = |server: &Arc<Server>| {
                server.address == entry.address && server.epoch == entry.epoch
            };
            if !servers.get(&entry.id).is_some_and(same) {
                let server = Server::new(entry.id, entry.address.clone(), entry.epoch);
                servers.insert(entry.id, Arc::new(server));
            }
            servers[&entry.id].is_up.store(entry.state == ServerState::Up, Ordering::Relaxed);
        }
    }
}

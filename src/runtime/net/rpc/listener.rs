//! The server side of RPC: listens on a port and dispatches calls to a service.
//!
//! Cluster members may stay connected indefinitely. A monitor also admits **guests**, which have no
//! valid certificate and connect to get one. Only a few guests are admitted at once, for a short
//! time, and each may make one small call at a time. Their calls go to a separate method
//! ([`Service::guest_call`]), so they cannot reach anything that is meant for members.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::bound::{Bound, Socket};
use super::errors::BindError;
use super::limited_log::LimitedLog;
use super::link::{Duplex, Link, ReceiveError, Stream, buffered, encrypted};
use super::{
    CONNECTIONS_MAX, GUEST_CALL_BYTES_MAX, GUEST_TIME, GUESTS_MAX, HELLO_TIMEOUT, IN_FLIGHT_BYTES,
    call_cost, hello, local,
};
use crate::system::descriptors::descriptor_limit;
use crate::system::panics;
use crate::task::{self, JoinSet};
use okapifs_protocol::crypto::{Certified, Credentials, Identity, Peer, Role};
use okapifs_protocol::types::{Incarnation, Levels};
use okapifs_protocol::wire::frame::{FrameError, Kind, Prefix};
use okapifs_protocol::wire::hello::{Hello, Welcome, clocks_agree};

/// How long to wait before accepting again when the system is out of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A handler for the calls that arrive at a [`Listener`].
pub trait Service: Send + Sync + 'static {
    /// Answers one call, given its encoded header and a payload in page-aligned memory. Each call
    /// runs in its own task, and runs to completion even if its connection is lost.
    fn call(
        self: Arc<Self>,
        caller: Arc<Caller>,
        header: Vec<u8>,
        payload: Bytes,
    ) -> impl Future<Output = Answer> + Send;

    /// Answers a guest's call, or returns `None` to disconnect the guest. Only monitors have
    /// guests.
    fn guest_call(
        self: Arc<Self>,
        guest: Arc<Guest>,
        header: Vec<u8>,
    ) -> impl Future<Output = Option<Answer>> + Send {
        log::debug!("a call of {} bytes by a guest at {}", header.len(), guest.address);
        async { None }
    }

    /// Returns the compatibility levels supported for a peer in this role. `None` means a guest.
    fn levels(&self, role: Option<Role>) -> Levels {
        let _ = role;
        Levels::OURS
    }

    /// Called once for each connection, after its hello and before its first call.
    fn opened(&self, caller: &Arc<Caller>) {
        let _ = caller;
    }

    /// Called once for each connection when it closes. Its calls may still be running.
    fn closed(&self, caller: &Caller) {
        let _ = caller;
    }
}

/// The answer to a call.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// Encoded header.
    pub header: Vec<u8>,
    /// Payload, sent as if it were one piece.
    pub payload: Vec<Bytes>,
}

/// The other end of an accepted connection.
pub struct Caller {
    /// The identity from the caller's verified certificate.
    pub identity: Identity,
    /// The ID of the connection, unique within this listener.
    pub id: u64,
    /// The remote address of the connection.
    pub address: SocketAddr,
    /// The compatibility level that both ends support. Newer messages must not be sent.
    pub level: u32,
    pub certified: Option<Certified>,
    /// The service may set this once it has checked the caller, to save the check on later calls.
    pub is_vetted: AtomicBool,
    link: Arc<Link>,
}

/// The other end of an accepted connection, when it has no valid certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Guest {
    /// The identity from the guest's expired certificate, or `None` if it presented no certificate.
    pub identity: Option<Identity>,
    pub certified: Option<Certified>,
    /// The remote address of the connection.
    pub address: SocketAddr,
}

impl Caller {
    /// Sends a notice, unless the connection is closed. Notices are small and rare, so they are
    /// queued without backpressure even if the peer is not reading.
    pub fn notify(&self, notice: Vec<u8>) {
        self.link.send(Kind::Notice, 0, &notice, Vec::new());
    }

    /// Closes the connection.
    pub fn close(&self) {
        self.link.close();
    }

    /// Resolves when the connection is gone.
    pub async fn closed(&self) {
        self.link.closed().await;
    }

    /// Whether the connection is gone.
    pub fn is_closed(&self) -> bool {
        self.link.is_closed()
    }
}

/// A bound port, not served yet.
#[derive(Debug)]
pub struct Listener {
    bound: Bound,
    address: SocketAddr,
}

impl Listener {
    /// Binds `HOST:PORT`; port 0 takes any free one ([`Self::local_address`] says which).
    pub fn bind(address: &str) -> Result<Self, BindError> {
        let (bound, address) =
            Bound::new(address).map_err(|error| BindError::new(address, &error))?;
        Ok(Self { bound, address })
    }

    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown` becomes true or its sender is dropped; then closes all connections.
    /// Must run in a tokio runtime. An `incarnation` of 0 (not known yet) accepts any.
    ///
    /// # Errors
    ///
    /// Fails before serving any connection if the socket cannot be registered with the runtime.
    pub async fn serve<S: Service>(
        self,
        credentials: Credentials,
        incarnation: Incarnation,
        service: Arc<S>,
        mut shutdown: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let mut incoming = self.bound.incoming()?;
        let port = Arc::new(Port {
            credentials,
            incarnation,
            service,
            guests: Semaphore::new(GUESTS_MAX),
            next_id: AtomicU64::new(1),
            limited_log: LimitedLog::default(),
        });
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = requested(&mut shutdown) => break,
                Some(_) = connections.join_next() => continue,
                Some(accepted) = incoming.next() => accepted,
            };
            match accepted {
                Ok(_) if connections.len() >= CONNECTIONS_MAX.min(descriptor_limit() / 2) => {
                    port.limited_log.warn(&format!(
                        "a connection was refused, because {} are open already; raise the limit on \
                         open files (`ulimit -Hn`) if the cluster has that many members",
                        connections.len()
                    ));
                }
                Ok((socket, address)) => {
                    let connection =
                        Arc::clone(&port).connection(socket, address, shutdown.clone());
                    connections.spawn(panics::contain_future(connection));
                }
                Err(error) => {
                    port.limited_log.warn(&format!("a connection could not be accepted: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        while connections.join_next().await.is_some() {}
        Ok(())
    }
}

/// The result of a handshake.
struct Greeting {
    peer: Peer,
    certified: Option<Certified>,
    level: u32,
}

/// The state that all connections of a listener share.
struct Port<S> {
    credentials: Credentials,
    incarnation: Incarnation,
    service: Arc<S>,
    guests: Semaphore,
    next_id: AtomicU64,
    limited_log: LimitedLog,
}

impl<S: Service> Port<S> {
    /// Serves one connection, from the handshake until it closes.
    async fn connection(
        self: Arc<Self>,
        socket: Socket,
        address: SocketAddr,
        mut shutdown: watch::Receiver<bool>,
    ) {
        let stepped = super::clock_step::stepped(self.credentials.clone());
        let greeted = tokio::select! {
            greeted = tokio::time::timeout(HELLO_TIMEOUT, self.greet(socket)) => greeted,
            () = requested(&mut shutdown) => return,
        };
        let greeted = greeted.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let (stream, Greeting { peer, certified, level }) = match greeted {
            Ok(Some(greeted)) => greeted,
            Ok(None) => return,
            Err(error) => {
                self.limited_log.warn(&format!(
                    "a connection from {address} was dropped, because the handshake with this cluster failed: {error}"
                ));
                return;
            }
        };
        let identity = match peer {
            Peer::Member(identity) => identity,
            Peer::Guest(identity) => {
                let guest = Guest { identity, certified, address };
                tokio::select! {
                    () = self.serve_guest(stream, guest) => {}
                    () = requested(&mut shutdown) => {}
                }
                return;
            }
        };
        let caller = Arc::new(Caller {
            identity,
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            address,
            level,
            certified,
            is_vetted: AtomicBool::new(false),
            link: Link::start(stream),
        });
        let _end = EndOnDrop { service: self.service.as_ref(), caller: &caller };
        self.service.opened(&caller);
        tokio::select! {
            ended = self.receive_calls(&caller) => self.note_end(&caller, ended),
            () = caller.closed() => {}
            () = stepped => self.limited_log.warn("this machine's clock was set: connections are opened again"),
            () = requested(&mut shutdown) => {}
        }
    }

    /// Performs the handshake. Returns `None` if the peer cannot be served and already knows the
    /// reason.
    async fn greet(&self, socket: Socket) -> io::Result<Option<(Stream, Greeting)>> {
        match socket {
            Socket::Tcp(tcp) => {
                let greeted = self.shake_hands(buffered(tcp?)).await?;
                Ok(greeted.map(|(tls, greeting)| (encrypted(tls.into()), greeting)))
            }
            // The peer will reconnect over TCP.
            Socket::Unix(unix) if local::admit(&unix).is_err() => Ok(None),
            Socket::Unix(unix) => {
                let Some((tls, greeting)) = self.shake_hands(unix).await? else {
                    return Ok(None);
                };
                Ok(local::follow_out_of_tls(tls).await.ok().map(|stream| (stream, greeting)))
            }
        }
    }

    /// Accepts TLS, receives the hello and sends the welcome.
    async fn shake_hands<T: Duplex>(
        &self,
        socket: T,
    ) -> io::Result<Option<(TlsStream<T>, Greeting)>> {
        let mut stream = TlsAcceptor::from(self.credentials.server_config()).accept(socket).await?;
        let peer = self.peer(&stream)?;
        let hello: Hello = hello::receive(&mut stream, Kind::Request).await?;
        let welcome = self.welcome(&hello, &peer);
        hello::send(&mut stream, Kind::Response, &welcome).await?;
        if let Welcome::Accepted { level, .. } = welcome {
            let certified = Certified::of_certificates(stream.get_ref().1.peer_certificates());
            return Ok(Some((stream, Greeting { peer, certified, level })));
        }
        self.limited_log.warn(&format!("{peer:?} was not served: {welcome:?}, it said {hello:?}"));
        Ok(None)
    }

    fn peer(&self, stream: &TlsStream<impl Duplex>) -> io::Result<Peer> {
        let (_, session) = stream.get_ref();
        Peer::of_certificates(session.peer_certificates(), self.credentials.now())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    fn welcome(&self, hello: &Hello, peer: &Peer) -> Welcome {
        let (cluster, now) = (self.credentials.identity().cluster, self.credentials.now());
        let of_other_cluster = match peer {
            Peer::Member(identity) | Peer::Guest(Some(identity)) => identity.cluster != cluster,
            Peer::Guest(None) => false,
        };
        let known = |incarnation: Incarnation| incarnation != Incarnation::default();
        let role = match peer {
            Peer::Member(identity) => Some(identity.role),
            Peer::Guest(_) => None,
        };
        let ours = self.service.levels(role);
        let Some(level) = ours.common(hello.levels) else {
            return Welcome::OtherLevels { ours };
        };
        if hello.cluster != cluster || of_other_cluster {
            return Welcome::OtherCluster { ours: cluster };
        }
        if !clocks_agree(now, hello.time) {
            return Welcome::OtherTime { ours: now };
        }
        // A server goes on listening when it begins to follow a recovery.
        let recovery = self
            .credentials
            .recovery()
            .filter(|_| self.credentials.identity().role == Role::Server);
        let incarnation = recovery.map_or(self.incarnation, |signed| signed.notice.incarnation);
        if known(hello.incarnation) && known(incarnation) && hello.incarnation != incarnation {
            return Welcome::OtherIncarnation { ours: incarnation };
        }
        Welcome::Accepted { level, incarnation }
    }

    /// Reads calls and starts them, as many as the connection's credit allows.
    async fn receive_calls(&self, caller: &Arc<Caller>) -> Result<(), ReceiveError> {
        let credit = Arc::new(Semaphore::new(IN_FLIGHT_BYTES));
        loop {
            let prefix = caller.link.receive_prefix().await?;
            if prefix.kind != Kind::Request {
                return Err(FrameError::Garbage.into());
            }
            let credit = acquire(&credit, prefix).await;
            let (header, payload) = caller.link.receive_rest(prefix).await?;
            let bulk = !payload.is_empty();
            let service = Arc::clone(&self.service);
            let caller = Arc::clone(caller);
            task::spawn(async move {
                let link = &caller.link;
                let call = service.call(Arc::clone(&caller), header, payload);
                // After a panic, the caller must not wait for an answer.
                let Some(answer) = panics::contain_future(call).await else { return link.close() };
                link.send(Kind::Response, prefix.id, &answer.header, answer.payload);
                drop(credit);
            });
            if bulk {
                // Let the call run first, because the socket may stay readable for a long time.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Answers a guest's calls one at a time, for at most `GUEST_TIME`.
    async fn serve_guest(&self, stream: Stream, guest: Guest) {
        let Ok(_place) = self.guests.try_acquire() else {
            let why = "closed a connection without a valid certificate, because there are too many of them";
            self.limited_log.warn(why);
            return;
        };
        let guest = Arc::new(guest);
        let link = Link::start(stream);
        tokio::select! {
            ended = tokio::time::timeout(GUEST_TIME, self.receive_guest_calls(&link, &guest)) => {
                log::debug!("the visit of {guest:?} ended: {ended:?}");
            }
            () = link.closed() => {}
        }
        link.close();
    }

    async fn receive_guest_calls(
        &self,
        link: &Link,
        guest: &Arc<Guest>,
    ) -> Result<(), ReceiveError> {
        loop {
            let prefix = link.receive_prefix().await?;
            let is_small = prefix.header_len <= GUEST_CALL_BYTES_MAX && prefix.payload_len == 0;
            if prefix.kind != Kind::Request || !is_small {
                return Err(FrameError::Garbage.into());
            }
            let (header, _) = link.receive_rest(prefix).await?;
            let service = Arc::clone(&self.service);
            let Some(answer) = service.guest_call(Arc::clone(guest), header).await else {
                return Ok(());
            };
            link.send(Kind::Response, prefix.id, &answer.header, answer.payload);
        }
    }

    fn note_end(&self, caller: &Caller, ended: Result<(), ReceiveError>) {
        match ended {
            Err(ReceiveError::Frame(error)) => self.limited_log.warn(&format!(
                "the connection of {} at {} was dropped: {error}",
                caller.identity, caller.address
            )),
            Err(error) => log::debug!("the connection of {} ended: {error}", caller.identity),
            Ok(()) => {}
        }
    }
}

/// Closes a connection and notifies the service when its task ends, even if the whole listener is
/// dropped.
struct EndOnDrop<'a, S: Service> {
    service: &'a S,
    caller: &'a Caller,
}

impl<S: Service> Drop for EndOnDrop<'_, S> {
    fn drop(&mut self) {
        self.caller.link.close();
        self.service.closed(self.caller);
    }
}

/// Resolves when `shutdown` is true or can no longer become true.
async fn requested(shutdown: &mut watch::Receiver<bool>) {
    drop(shutdown.wait_for(|shutdown| *shutdown).await);
}

/// Waits until the connection has enough credit for the call that `prefix` announces.
async fn acquire(credit: &Arc<Semaphore>, prefix: Prefix) -> OwnedSemaphorePermit {
    let bytes = u64::from(prefix.header_len) + u64::from(prefix.payload_len);
    let credit = Arc::clone(credit).acquire_many_owned(call_cost(bytes)).await;
    credit.expect("the semaphore is never closed")
}

//! The client side of an RPC connection, which sends calls and receives replies and notices.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;
use tokio_rustls::{TlsConnector, TlsStream};

use super::errors::{CallError, ConnectError, Target};
use super::link::{Duplex, Link, Progress, ReceiveError, Stream, buffered, encrypted};
use super::{clock_step, hello, local, socket};
use crate::task;
use okapifs_protocol::crypto::{Credentials, Invited, Peer, Role};
use okapifs_protocol::types::{ClusterId, Incarnation, Levels, Timestamp};
use okapifs_protocol::wire::frame::{FrameError, Kind};
use okapifs_protocol::wire::hello::{Hello, Welcome};

/// How long to wait for one address of a host before trying the next one in parallel.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

/// How much longer than its timeout a call may take while its connection keeps carrying data.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(600);

/// A connection to a monitor or a server, on which any number of calls can be under way. Clones are
/// the same connection; it is closed when the last is dropped.
#[derive(Clone)]
pub struct Connection(Arc<Inner>);

struct Inner {
    link: Arc<Link>,
    pending: Arc<Pending>,
    next_id: AtomicU64,
    agreed: Agreed,
    address: SocketAddr,
}

/// The result of the handshake.
struct Agreed {
    /// The holder of the other end's certificate. A guest does not record it.
    peer: Option<Peer>,
    /// The TCP socket of a member's connection. The link owns it.
    socket: Option<RawFd>,
    /// The connection uses a Unix socket.
    is_local: bool,
    level: u32,
    incarnation: Incarnation,
}

impl Connection {
    /// Connects to `address` (`HOST:PORT`), where a member of our cluster in the role `expect` must
    /// answer within `timeout`. `incarnation` is the cluster's incarnation, or 0 if unknown.
    ///
    /// The receiver gets the notices of the other end, and ends with the connection.
    pub async fn open(
        address: &str,
        credentials: &Credentials,
        expect: Role,
        incarnation: Incarnation,
        timeout: Duration,
    ) -> Result<(Self, mpsc::UnboundedReceiver<Vec<u8>>), ConnectError> {
        let target = Target { address, expect, cluster: credentials.identity().cluster };
        let stepped = clock_step::stepped(credentials.clone());
        let greeted = greet(target, credentials, (Levels::OURS, incarnation));
        let (connection, notices) = Self::open_within(timeout, address, greeted).await?;
        if credentials.identity().role != Role::Client {
            let link = Arc::clone(&connection.0.link);
            task::spawn(async move {
                tokio::select! {
                    () = stepped => link.close(),
                    () = link.closed() => {}
                }
            });
        }
        Ok((connection, notices))
    }

    /// Opens a long-lived connection to a monitor. Fails while our certificate is not valid,
    /// because the monitor would treat the connection as a guest's, even after the renewal.
    pub async fn open_as_member(
        address: &str,
        credentials: &Credentials,
        incarnation: Incarnation,
        timeout: Duration,
    ) -> Result<(Self, mpsc::UnboundedReceiver<Vec<u8>>), ConnectError> {
        let validity = credentials.validity();
        let opened = Self::open(address, credentials, Role::Monitor, incarnation, timeout).await?;
        if validity.contains(credentials.now()) {
            return Ok(opened);
        }
        let reason = "our certificate has expired or is not valid yet".to_owned();
        Err(ConnectError::CertificateOutOfDate { address: address.to_owned(), reason })
    }

    /// Offers only these levels in a handshake, and hangs up. Returns the level that the peer has
    /// accepted. Otherwise [`ConnectError::OtherLevels`] tells the peer's levels.
    pub async fn greet(
        address: &str,
        credentials: &Credentials,
        expect: Role,
        levels: Levels,
        timeout: Duration,
    ) -> Result<u32, ConnectError> {
        let target = Target { address, expect, cluster: credentials.identity().cluster };
        let greeted = greet(target, credentials, (levels, Incarnation::default()));
        Ok(Self::open_within(timeout, address, greeted).await?.0.level())
    }

    /// Connects to a monitor without a certificate, in order to join its cluster.
    ///
    /// # Errors
    ///
    /// [`ConnectError`]; it is [`ConnectError::OtherCluster`] when the monitor's cluster is not the
    /// one that sent the invitation.
    pub async fn open_invited(
        address: &str,
        invited: &Invited,
        timeout: Duration,
    ) -> Result<Self, ConnectError> {
        let target = Target { address, expect: Role::Monitor, cluster: ClusterId(0) };
        let greeted = greet_invited(target, invited);
        let opened = Self::open_within(timeout, address, greeted).await;
        opened.map(|(connection, _notices)| connection)
    }

    async fn open_within(
        timeout: Duration,
        address: &str,
        greeted: impl Future<Output = Result<(Stream, Agreed, SocketAddr), ConnectError>>,
    ) -> Result<(Self, mpsc::UnboundedReceiver<Vec<u8>>), ConnectError> {
        match tokio::time::timeout(timeout, greeted).await {
            Ok(greeted) => greeted.map(|(stream, agreed, at)| Self::start(stream, agreed, at)),
            Err(_) => Err(ConnectError::TimedOut { address: address.to_owned(), timeout }),
        }
    }

    /// Sends a call and waits for the reply: an encoded header, and a payload in page-aligned
    /// memory. `timeout` includes sending. Dropping the future abandons the call, but the peer may
    /// still execute it.
    ///
    /// # Panics
    ///
    /// Panics if the header or the payload exceeds the frame limits. Senders must limit their
    /// messages.
    pub async fn call(
        &self,
        header: Vec<u8>,
        payload: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<(Vec<u8>, Bytes), CallError> {
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let answer = self.0.pending.insert(id).ok_or(CallError::Closed)?;
        let _forget = ForgetOnDrop { connection: &self.0, id };
        self.0.link.send(Kind::Request, id, &header, payload);
        match tokio::time::timeout(timeout, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(_)) => Err(CallError::Closed),
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Like [`Self::call`], for a connection that carries large payloads. On a slow link, a call may
    /// be queued behind others for long. So `timeout` counts only the time in which no payload
    /// advances. A call that its peer has forgotten still ends after [`TRANSFER_TIME_MAX`].
    pub async fn transfer(
        &self,
        header: Vec<u8>,
        payload: Vec<Bytes>,
        timeout: Duration,
    ) -> Result<(Vec<u8>, Bytes), CallError> {
        let idle = async {
            let mut since = Some(Instant::now());
            while let Some(at) = since.filter(|at| at.elapsed() < timeout) {
                tokio::time::sleep_until(at + timeout).await;
                let Progress { received, sent } = self.progress();
                since = received.max(sent);
            }
        };
        tokio::select! {
            biased;
            answer = self.call(header, payload, timeout + TRANSFER_TIME_MAX) => answer,
            () = idle => Err(CallError::Timeout),
        }
    }

    /// The cluster's incarnation as the other end knows it.
    pub fn incarnation(&self) -> Incarnation {
        self.0.agreed.incarnation
    }

    /// Returns the compatibility level that both ends support. Newer messages must not be sent.
    pub fn level(&self) -> u32 {
        self.0.agreed.level
    }

    /// Returns true if the other end has shown the certificate of the member with this name.
    pub fn leads_to(&self, name: &str) -> bool {
        matches!(&self.0.agreed.peer, Some(Peer::Member(peer)) if peer.name == name)
    }

    /// Returns true if the other end is known to run on this machine.
    pub fn is_local(&self) -> bool {
        self.0.agreed.is_local
    }

    /// Resolves when the connection is gone.
    pub async fn closed(&self) {
        self.0.link.closed().await;
    }

    /// Whether the connection is gone.
    pub fn is_closed(&self) -> bool {
        self.0.link.is_closed()
    }

    /// Waits until a call is pending, and returns the time since which calls have waited without
    /// any reply. Returns `None` if the connection is closed.
    pub(super) async fn quiet_since(&self) -> Option<Instant> {
        self.0.pending.quiet_since().await
    }

    /// Returns true if any reply has arrived since `time`.
    pub(super) fn heard_since(&self, time: Instant) -> bool {
        self.0.pending.heard_since(time)
    }

    pub fn progress(&self) -> Progress {
        *self.0.link.progress.lock()
    }

    /// Returns when TCP last delivered data to the other machine.
    pub fn last_delivery(&self) -> Option<Instant> {
        let socket = self.0.agreed.socket?;
        self.0.link.if_open(|| socket::last_delivery(socket))?
    }

    /// Returns true if both are clones of the same connection.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the address that answered. A host name can have several.
    pub fn address(&self) -> SocketAddr {
        self.0.address
    }

    /// Closes the connection for all its clones; calls under way fail.
    pub fn close(&self) {
        self.0.link.close();
    }

    fn start(
        stream: Stream,
        agreed: Agreed,
        address: SocketAddr,
    ) -> (Self, mpsc::UnboundedReceiver<Vec<u8>>) {
        let link = Link::start(stream);
        let pending = Arc::new(Pending::new());
        let (notices, received) = mpsc::unbounded_channel();
        task::spawn(receive(Arc::clone(&link), Arc::clone(&pending), notices));
        let inner = Inner { link, pending, next_id: AtomicU64::new(1), agreed, address };
        (Self(Arc::new(inner)), received)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}

#[cfg(test)]
impl Connection {
    /// Calls that wait for an answer.
    pub(super) fn calls_pending(&self) -> usize {
        self.0.pending.waiting.lock().as_ref().map_or(0, |waiting| waiting.calls.len())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.link.close();
    }
}

/// Connects as a member: opens a socket, starts TLS, and exchanges the hello and the welcome.
async fn greet(
    target: Target<'_>,
    credentials: &Credentials,
    (levels, incarnation): (Levels, Incarnation),
) -> Result<(Stream, Agreed, SocketAddr), ConnectError> {
    let connector = &TlsConnector::from(credentials.client_config());
    greet_first(target, |address| async move {
        let failed = |error| target.failed(&error);
        let name = target.expect.server_name(target.cluster);
        let hello = || Hello { levels, ..hello(target.cluster, incarnation, credentials.now()) };
        let peer_of = |session: &rustls::ClientConnection| {
            Peer::of_certificates(session.peer_certificates(), credentials.now()).ok()
        };
        if let Some(unix) = local::connect(address).await {
            let mut tls = connector.connect(name.clone(), unix).await.map_err(failed)?;
            let agreed = say_hello(target, &mut tls, hello()).await?;
            let agreed = Agreed { peer: peer_of(tls.get_ref().1), is_local: true, ..agreed };
            match local::leave_tls(tls).await {
                Ok(stream) => return Ok((stream, agreed)),
                Err(error) => {
                    log::debug!("{address} is reached by TCP, though it is here: {error}");
                }
            }
        }
        let (stream, socket) = socket::connect(address).await.map_err(failed)?;
        let mut tls = connector.connect(name, buffered(stream)).await.map_err(failed)?;
        let agreed = say_hello(target, &mut tls, hello()).await?;
        let agreed = Agreed { peer: peer_of(tls.get_ref().1), socket: Some(socket), ..agreed };
        Ok((encrypted(tls.into()), agreed))
    })
    .await
}

/// Like `greet`, for a guest that has only an invitation.
async fn greet_invited(
    target: Target<'_>,
    invited: &Invited,
) -> Result<(Stream, Agreed, SocketAddr), ConnectError> {
    let connector = &TlsConnector::from(invited.client_config());
    greet_first(target, |address| async move {
        let (stream, _) = socket::connect(address).await.map_err(|error| target.failed(&error))?;
        let tls = connector.connect(invited.server_name(), buffered(stream)).await;
        let mut stream = TlsStream::Client(tls.map_err(|error| target.failed(&error))?);
        let (_, session) = stream.get_ref();
        let cluster = invited
            .cluster(session.peer_certificates())
            .map_err(|_| ConnectError::OtherCluster { address: target.address.to_owned() })?;
        let agreed =
            say_hello(target, &mut stream, hello(cluster, Incarnation(0), invited.now())).await?;
        Ok((encrypted(stream), agreed))
    })
    .await
}

fn hello(cluster: ClusterId, incarnation: Incarnation, time: Timestamp) -> Hello {
    Hello { levels: Levels::OURS, cluster, incarnation, time }
}

async fn say_hello(
    target: Target<'_>,
    stream: &mut impl Duplex,
    hello: Hello,
) -> Result<Agreed, ConnectError> {
    // A peer that refuses our certificate has already closed the connection, so sending may fail.
    // Its last message explains the failure better than the send error does.
    let sent = hello::send(stream, Kind::Request, &hello).await;
    let welcome = match (hello::receive(stream, Kind::Response).await, sent) {
        (Ok(welcome), _) => welcome,
        (Err(error), Ok(())) => return Err(target.failed(&error)),
        (Err(received), Err(sent)) => {
            let said_why = received.kind() == io::ErrorKind::InvalidData;
            return Err(target.failed(if said_why { &received } else { &sent }));
        }
    };
    accepted(target, &hello, welcome)
}

/// Tries the handshake at each of the target's addresses, and returns the first success. A host
/// name may stand for several machines, and some of its addresses may be unreachable.
async fn greet_first<Greeted: Future<Output = Result<(Stream, Agreed), ConnectError>>>(
    target: Target<'_>,
    greet: impl Fn(SocketAddr) -> Greeted,
) -> Result<(Stream, Agreed, SocketAddr), ConnectError> {
    let unresolvable =
        |reason: String| ConnectError::Unresolvable { address: target.address.to_owned(), reason };
    let addresses =
        socket::resolve(target.address).await.map_err(|error| unresolvable(error.to_string()))?;
    let attempt = |at| {
        let greeted = greet(at);
        async move { greeted.await.map(|(stream, agreed)| (stream, agreed, at)) }
    };
    let greeted = first_success(addresses.into_iter().map(attempt), NEXT_ADDRESS_AFTER).await;
    greeted.unwrap_or_else(|| Err(unresolvable("the host has no address".to_owned())))
}

/// Starts the attempts in order, at most `pause` apart (RFC 8305, "Happy Eyeballs"). Returns the
/// first success, or else the most informative failure. Returns `None` if there are no attempts.
async fn first_success<T>(
    attempts: impl Iterator<Item = impl Future<Output = Result<T, ConnectError>>>,
    pause: Duration,
) -> Option<Result<T, ConnectError>> {
    let mut attempts = attempts.fuse();
    let mut begun: FuturesUnordered<_> = attempts.next().into_iter().collect();
    let mut failure: Option<ConnectError> = None;
    while !begun.is_empty() {
        match tokio::time::timeout(pause, begun.next()).await {
            Ok(Some(Err(error))) => {
                failure = failure.filter(|known| !known.may_pass()).or(Some(error));
            }
            Ok(Some(success)) => return Some(success),
            Ok(None) | Err(_) => {}
        }
        begun.extend(attempts.next());
    }
    failure.map(Err)
}

fn accepted(target: Target<'_>, hello: &Hello, welcome: Welcome) -> Result<Agreed, ConnectError> {
    let address = target.address.to_owned();
    match welcome {
        Welcome::Accepted { level, incarnation } => {
            Ok(Agreed { peer: None, socket: None, is_local: false, level, incarnation })
        }
        Welcome::OtherLevels { ours } => {
            Err(ConnectError::OtherLevels { address, ours: hello.levels, theirs: ours })
        }
        Welcome::OtherCluster { .. } => Err(ConnectError::OtherCluster { address }),
        Welcome::OtherIncarnation { ours } => {
            Err(ConnectError::OtherIncarnation { address, ours: hello.incarnation, theirs: ours })
        }
        Welcome::OtherTime { ours } => {
            Err(ConnectError::ClocksApart { address, ours: hello.time, theirs: ours })
        }
    }
}

/// Reads until the connection is gone, then fails all calls that still wait.
async fn receive(link: Arc<Link>, pending: Arc<Pending>, notices: mpsc::UnboundedSender<Vec<u8>>) {
    tokio::select! {
        result = receive_frames(&link, &pending, &notices) => {
            if let Err(error) = result {
                log::debug!("a connection ended: {error}");
            }
        }
        () = link.closed() => {}
    }
    link.close();
    pending.fail_all();
}

async fn receive_frames(
    link: &Link,
    pending: &Pending,
    notices: &mpsc::UnboundedSender<Vec<u8>>,
) -> Result<(), ReceiveError> {
    loop {
        let prefix = link.receive_prefix().await?;
        // A notice does not show that the peer can still hear this end.
        if matches!(prefix.kind, Kind::Response) {
            pending.heard();
        }
        let (header, payload) = link.receive_rest(prefix).await?;
        let bulk = !payload.is_empty();
        match prefix.kind {
            Kind::Response => pending.answer(prefix.id, (header, payload)),
            // A caller that wants no notices may have dropped the receiver.
            Kind::Notice => drop(notices.send(header)),
            Kind::Request => return Err(FrameError::Garbage.into()),
        }
        if bulk {
            // Let the waiting caller run first, because the socket may stay readable for a long
            // time.
            tokio::task::yield_now().await;
        }
    }
}

type Reply = (Vec<u8>, Bytes);

/// Calls that wait for their answers.
struct Pending {
    /// `None` when the connection is gone.
    waiting: Mutex<Option<Waiting>>,
    /// Notified when the first call begins to wait, or when the connection closes.
    changed: Notify,
}

struct Waiting {
    calls: HashMap<u64, oneshot::Sender<Reply>>,
    /// When the first of the calls began or the last reply arrived, whichever is later.
    quiet_since: Instant,
    heard: Instant,
}

impl Pending {
    fn new() -> Self {
        let now = Instant::now();
        let waiting = Waiting { calls: HashMap::new(), quiet_since: now, heard: now };
        Self { waiting: Mutex::new(Some(waiting)), changed: Notify::new() }
    }

    fn insert(&self, id: u64) -> Option<oneshot::Receiver<Reply>> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        let waiting = waiting.as_mut()?;
        if waiting.calls.is_empty() {
            waiting.quiet_since = Instant::now();
            self.changed.notify_one();
        }
        waiting.calls.insert(id, sender);
        Some(receiver)
    }

    fn remove(&self, id: u64) -> Option<oneshot::Sender<Reply>> {
        self.waiting.lock().as_mut()?.calls.remove(&id)
    }

    fn heard(&self) {
        if let Some(waiting) = self.waiting.lock().as_mut() {
            waiting.heard = Instant::now();
            waiting.quiet_since = waiting.heard;
        }
    }

    fn heard_since(&self, time: Instant) -> bool {
        self.waiting.lock().as_ref().is_some_and(|waiting| waiting.heard >= time)
    }

    async fn quiet_since(&self) -> Option<Instant> {
        loop {
            {
                let waiting = self.waiting.lock();
                let waiting = waiting.as_ref()?;
                if !waiting.calls.is_empty() {
                    return Some(waiting.quiet_since);
                }
            }
            self.changed.notified().await;
        }
    }

    /// Passes a reply to its caller, or drops it if the call was abandoned.
    fn answer(&self, id: u64, reply: Reply) {
        if let Some(waiting) = self.remove(id) {
            drop(waiting.send(reply));
        }
    }

    fn fail_all(&self) {
        let waiting = self.waiting.lock().take();
        drop(waiting);
        self.changed.notify_one();
    }
}

/// Removes a call's pending entry and queued frame when the call ends, even by timeout or
/// cancellation.
struct ForgetOnDrop<'a> {
    connection: &'a Inner,
    id: u64,
}

impl Drop for ForgetOnDrop<'_> {
    fn drop(&mut self) {
        if self.connection.pending.remove(self.id).is_some() {
            self.connection.link.unsend(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, pending, ready};
    use std::pin::Pin;

    use super::*;

    type Attempt = Pin<Box<dyn Future<Output = Result<u32, ConnectError>>>>;

    const DELAY: Duration = Duration::from_millis(5);
    /// Fails a test that would otherwise wait forever for a silent address.
    const HANGS: Duration = Duration::from_secs(10);

    async fn first(attempts: Vec<Attempt>) -> Option<Result<u32, ConnectError>> {
        let first = first_success(attempts.into_iter(), DELAY);
        tokio::time::timeout(HANGS, first).await.expect("the next address is tried meanwhile")
    }

    fn refused(by: &str) -> Ready<Result<u32, ConnectError>> {
        ready(Err(ConnectError::Refused { address: by.to_owned(), expect: Role::Monitor }))
    }

    #[tokio::test]
    async fn silent_addresses_do_not_block_an_address_that_answers() {
        let attempts: Vec<Attempt> = vec![
            Box::pin(pending()),
            Box::pin(refused("second")),
            Box::pin(pending()),
            Box::pin(ready(Ok(4))),
        ];
        let first = first(attempts).await;
        assert!(matches!(first, Some(Ok(4))), "{first:?}");
    }

    #[tokio::test]
    async fn an_address_that_is_slow_may_still_be_the_first() {
        let (begins, begun) = oneshot::channel();
        let slow = async {
            begun.await.expect("the second address is tried meanwhile");
            Ok(1)
        };
        let silent = async {
            begins.send(()).expect("the first is not given up");
            pending().await
        };
        let attempts: Vec<Attempt> = vec![Box::pin(slow), Box::pin(silent)];
        assert!(matches!(first(attempts).await, Some(Ok(1))));
    }

    #[tokio::test]
    async fn of_several_failures_that_is_told_which_does_not_pass() {
        let other = ConnectError::OtherCluster { address: "second".to_owned() };
        let attempts: Vec<Attempt> = vec![
            Box::pin(refused("first")),
            Box::pin(ready(Err(other))),
            Box::pin(refused("third")),
        ];
        let failure = first(attempts).await;
        assert!(matches!(failure, Some(Err(ConnectError::OtherCluster { .. }))), "{failure:?}");
        assert!(first_success(std::iter::empty::<Attempt>(), DELAY).await.is_none());
    }
}

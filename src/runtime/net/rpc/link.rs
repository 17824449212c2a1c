//! The framed transport that both ends of a connection use: a queue of outgoing frames, and a
//! reader for incoming ones.
//!
//! Both directions need the TLS session, so it is behind a mutex that is held for one step at a
//! time and never across an await. The outgoing queue has its own mutex, so that queueing never
//! waits for encryption.
//!
//! A caller that queues a small frame on an idle connection sends it immediately ([`Link::send`]),
//! without waking another task. Everything else is left to the **pump**, a task that sends as much
//! of the queue at once as the socket accepts. Both use the pump's waker, so it is always the pump
//! that continues when the socket becomes writable. A caller can therefore be dropped at any moment
//! without leaving half a frame.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_rustls::TlsStream;

use super::socket::DEAD_AFTER;
use crate::task;
use okapifs_protocol::codec::buffers::Buffer;
use okapifs_protocol::types::limits::{FRAME_HEADER_MAX, FRAME_PAYLOAD_MAX};
use okapifs_protocol::wire::frame::{FrameError, Kind, PREFIX_BYTES, Prefix};

pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// TLS over TCP, or a Unix socket.
pub(super) type Stream = Box<dyn Duplex>;

/// Size of one read from a socket, in bytes.
const READ_BYTES: usize = 128 << 10;
/// How many bytes the TLS session encrypts before it waits for the socket. A larger buffer means
/// fewer wake-ups at both ends.
const ENCRYPTED_BYTES_MAX: usize = 1 << 20;
/// How much is sent before the other direction gets its turn, in bytes.
const TURN_BYTES: usize = 1 << 20;
/// The largest payload that a caller sends itself, in bytes. Larger ones are left to the pump.
const SEND_INLINE_MAX: usize = 32 << 10;
/// The maximum number of frame parts in one vectored write.
const SLICES_MAX: usize = 32;

/// Prepares a stream that keeps using TLS after the handshake.
pub(super) fn encrypted(mut stream: TlsStream<impl Duplex + 'static>) -> Stream {
    match &mut stream {
        TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(Some(ENCRYPTED_BYTES_MAX)),
        TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(Some(ENCRYPTED_BYTES_MAX)),
    }
    Box::new(stream)
}

/// Prepares a socket for TLS, whose library reads 4 KiB at a time.
pub(super) fn buffered<T: Duplex>(stream: T) -> BufReader<T> {
    BufReader::with_capacity(READ_BYTES, stream)
}

/// Why nothing more can be read from a connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReceiveError {
    #[error("the connection is closed")]
    Closed,
    #[error(transparent)]
    Broken(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

pub(super) struct Link {
    /// `None` once the connection is closed.
    io: Mutex<Option<Io>>,
    queue: Mutex<VecDeque<Queued>>,
    pump: Arc<Pump>,
    pump_waker: Waker,
    closed: watch::Sender<bool>,
    pub(super) progress: Mutex<Progress>,
}

/// When a connection's long payloads last advanced. This tells a slow link from a hung peer.
#[derive(Clone, Copy, Default)]
pub struct Progress {
    pub received: Option<Instant>,
    /// When the socket accepted data after it had been full.
    pub sent: Option<Instant>,
}

struct Io {
    stream: Stream,
    /// Frames that left the queue; the first may be partly sent.
    sending: VecDeque<Bytes>,
    /// The total length of `sending`, in bytes.
    sending_bytes: usize,
    /// The time since which the socket has accepted no data.
    full_since: Option<Instant>,
}

struct Queued {
    id: u64,
    /// One buffer with the prefix and the header, followed by the parts of the payload.
    parts: Vec<Bytes>,
}

struct Pump(Notify);

impl Wake for Pump {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.0.notify_one();
    }
}

impl Link {
    /// Takes over a connection on which both ends have said hello, and starts its pump.
    pub(super) fn start(stream: Stream) -> Arc<Self> {
        let pump = Arc::new(Pump(Notify::new()));
        let link = Arc::new(Self {
            io: Mutex::new(Some(Io {
                stream,
                sending: VecDeque::new(),
                sending_bytes: 0,
                full_since: None,
            })),
            queue: Mutex::new(VecDeque::new()),
            pump_waker: Waker::from(Arc::clone(&pump)),
            pump,
            closed: watch::Sender::new(false),
            progress: Mutex::default(),
        });
        task::spawn(Arc::clone(&link).run_pump());
        link
    }

    /// Queues a frame, and sends it at once where that is cheap. On a closed connection it does
    /// nothing.
    ///
    /// # Panics
    ///
    /// Panics if the header or the payload exceeds the frame limits. Senders must limit their
    /// messages.
    pub(super) fn send(&self, kind: Kind, id: u64, header: &[u8], payload: Vec<Bytes>) {
        let payload_len = payload.iter().map(Bytes::len).sum();
        let mut parts = Vec::with_capacity(1 + payload.len());
        parts.push(frame_head(kind, id, header, payload_len));
        parts.extend(payload.into_iter().filter(|part| !part.is_empty()));

        let was_idle = {
            let mut queue = self.queue.lock();
            queue.push_back(Queued { id, parts });
            queue.len() == 1
        };
        // `close` empties the queue only once, possibly before this frame was added. Resources that
        // the payload holds would then never be released.
        if self.is_closed() {
            self.forget_queued();
            return;
        }
        if was_idle && payload_len <= SEND_INLINE_MAX {
            self.send_if_idle();
        } else {
            self.pump_waker.wake_by_ref();
        }
    }

    /// Forgets a frame that is still queued: its sender no longer wants it sent.
    pub(super) fn unsend(&self, id: u64) {
        self.queue.lock().retain(|queued| queued.id != id);
    }

    /// Reads and validates the prefix of the next frame, without allocating memory for the rest.
    pub(super) async fn receive_prefix(&self) -> Result<Prefix, ReceiveError> {
        let mut bytes = [0; PREFIX_BYTES];
        self.read_exact(&mut bytes).await?;
        Ok(Prefix::from_bytes(&bytes)?)
    }

    /// Waits for the header and the payload that `prefix` announced.
    pub(super) async fn receive_rest(
        &self,
        prefix: Prefix,
    ) -> Result<(Vec<u8>, Bytes), ReceiveError> {
        let mut header = vec![0; prefix.header_len as usize];
        self.read_exact(&mut header).await?;
        let mut payload = Buffer::new(prefix.payload_len as usize);
        self.read_exact(&mut payload).await?;
        Ok((header, payload.freeze()))
    }

    /// Closes the connection, discarding queued and partly sent frames.
    pub(super) fn close(&self) {
        drop(self.io.lock().take());
        self.closed.send_replace(true);
        self.forget_queued();
    }

    /// Drops the queued frames outside the lock, because a payload's destructor may use this link.
    fn forget_queued(&self) {
        let unsent = std::mem::take(&mut *self.queue.lock());
        drop(unsent);
    }

    /// Resolves when the connection is closed, by either end.
    pub(super) async fn closed(&self) {
        let mut closed = self.closed.subscribe();
        let seen = closed.wait_for(|closed| *closed).await;
        drop(seen.expect("the sender lives in `self`"));
    }

    pub(super) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Runs `work` unless the connection is closed, and keeps its socket open meanwhile.
    pub(super) fn if_open<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        self.io.lock().as_ref().map(|_| work())
    }

    async fn run_pump(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.pump.0.notified() => self.drive(),
                () = self.closed() => return,
                () = self.stalled() => self.close(),
            }
        }
    }

    /// Resolves when the peer has accepted no data for `DEAD_AFTER`. TCP would time out by itself,
    /// but a Unix socket never does.
    async fn stalled(&self) {
        loop {
            let Some(since) = self.io.lock().as_ref().and_then(|io| io.full_since) else {
                return std::future::pending().await;
            };
            if since.elapsed() >= DEAD_AFTER {
                return;
            }
            tokio::time::sleep_until(since + DEAD_AFTER).await;
            // Try again, because this process may have been the one that was paused.
            self.drive();
        }
    }

    /// Sends the frame that was just queued if the link is idle. Otherwise wakes the pump, because
    /// the current sender may have checked the queue before the frame was added.
    fn send_if_idle(&self) {
        match self.io.try_lock() {
            Some(io) if io.as_ref().is_some_and(|io| io.sending.is_empty()) => {
                self.drive_locked(io);
            }
            _ => self.pump_waker.wake_by_ref(),
        }
    }

    fn drive(&self) {
        self.drive_locked(self.io.lock());
    }

    fn drive_locked(&self, mut guard: parking_lot::MutexGuard<'_, Option<Io>>) {
        let Some(io) = guard.as_mut() else {
            return;
        };
        let mut context = Context::from_waker(&self.pump_waker);
        let full_since = io.full_since;
        let outcome = io.poll_send(&self.queue, &mut context);
        if full_since.is_some() && io.full_since != full_since {
            self.progress.lock().sent = Some(Instant::now());
        }
        if let Poll::Ready(Err(error)) = outcome {
            drop(guard);
            log::debug!("a connection broke while sending: {error}");
            self.close();
        }
    }

    async fn read_exact(&self, bytes: &mut [u8]) -> Result<(), ReceiveError> {
        let mut unread = ReadBuf::new(bytes);
        while unread.remaining() > 0 {
            let before = unread.remaining();
            poll_fn(|context| self.poll_read(context, &mut unread)).await?;
            if unread.remaining() == before {
                return Err(ReceiveError::Closed);
            }
            if unread.capacity() > SEND_INLINE_MAX {
                self.progress.lock().received = Some(Instant::now());
            }
        }
        Ok(())
    }

    fn poll_read(
        &self,
        context: &mut Context<'_>,
        unread: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.io.lock().as_mut() {
            Some(io) => Pin::new(&mut io.stream).poll_read(context, unread),
            None => Poll::Ready(Ok(())),
        }
    }
}

impl Io {
    /// Sends until all is sent (ready), the socket is full, or the turn is over (pending; the waker
    /// is or will be woken).
    fn poll_send(
        &mut self,
        queue: &Mutex<VecDeque<Queued>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut turn = TURN_BYTES;
        loop {
            self.refill(queue);
            if self.sending.is_empty() {
                return Pin::new(&mut self.stream).poll_flush(context);
            }
            if turn == 0 {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let sent = ready!(self.poll_write(context))?;
            turn = turn.saturating_sub(sent);
        }
    }

    /// Dequeues only as many frames as the next write can send, because queued frames can still be
    /// cancelled.
    fn refill(&mut self, queue: &Mutex<VecDeque<Queued>>) {
        while self.sending.len() < SLICES_MAX && self.sending_bytes < ENCRYPTED_BYTES_MAX {
            let Some(frame) = queue.lock().pop_front() else {
                return;
            };
            self.sending_bytes += frame.parts.iter().map(Bytes::len).sum::<usize>();
            self.sending.extend(frame.parts);
        }
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = slices.len().min(self.sending.len());
        for (slice, part) in slices.iter_mut().zip(&self.sending) {
            *slice = IoSlice::new(part);
        }
        let stream = Pin::new(&mut self.stream);
        let Poll::Ready(sent) = stream.poll_write_vectored(context, &slices[..count])? else {
            self.full_since.get_or_insert_with(Instant::now);
            return Poll::Pending;
        };
        self.full_since = None;
        if sent == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.advance(sent);
        Poll::Ready(Ok(sent))
    }

    fn advance(&mut self, mut sent: usize) {
        self.sending_bytes -= sent;
        while sent > 0 {
            let first = self.sending.front_mut().expect("no more is sent than there is");
            let of_first = sent.min(first.len());
            first.advance(of_first);
            sent -= of_first;
            if first.is_empty() {
                self.sending.pop_front();
            }
        }
    }
}

/// Prefix and header of a frame.
pub(super) fn frame_head(kind: Kind, id: u64, header: &[u8], payload_len: usize) -> Bytes {
    let bounded = |len: usize, max: u32| {
        u32::try_from(len).ok().filter(|len| *len <= max).expect("senders bound their messages")
    };
    let prefix = Prefix {
        kind,
        id,
        header_len: bounded(header.len(), FRAME_HEADER_MAX),
        payload_len: bounded(payload_len, FRAME_PAYLOAD_MAX),
    };
    let mut head = Vec::with_capacity(PREFIX_BYTES + header.len());
    head.extend(prefix.to_bytes());
    head.extend(header);
    head.into()
}

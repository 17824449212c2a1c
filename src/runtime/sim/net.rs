//! The simulated network: TCP connections as pairs of byte pipes with latency and bounded buffers.
//!
//! A cut stalls one direction between two machines. When it is mended, the stalled bytes still wait
//! for TCP's next retransmission. As with our socket options on a real network, a connection that
//! is stalled for [`DEAD_AFTER`] breaks at both ends. A killed process closes its connections; a
//! machine that loses power leaves them stalled for good. A [`Flaw`] affects only a part of the
//! traffic.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::process::{self, Process};
use super::world;
use crate::net::rpc::DEAD_AFTER;
use crate::random::Random;

/// How many bytes a pipe holds before the sender has to wait.
const BUFFER_BYTES: usize = 2 << 20;
/// How often an unanswered SYN is sent again, and stalled connections are looked for.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Linux's first retransmission timeout on a fast network. Each further one is twice as long.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(200);
/// On a flaky machine, one write in this many breaks its connection.
const FLAKY_ONE_IN: u64 = 12;
/// A longer write is a large packet. Handshakes and heartbeats are shorter.
const PACKET_BYTES: usize = 4096;

/// A connection queues this much time's data on a [`Wire`] in each turn. Timers have whole
/// milliseconds, so single packets could not fill a fast wire.
const TURN: Duration = Duration::from_millis(2);

/// A partial failure of the direction from one machine to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Flaw {
    /// A firewall drops the connections that are opened in this direction, also existing ones.
    BlockedPort,
    /// A connection stalls at its first large packet, as it does with a wrong MTU.
    LostLargePackets,
    /// The receiver's connections share this many kilobits a second, packet by packet.
    Bandwidth(u64),
}

/// One direction of the cable or radio between a machine and its switch.
#[derive(Clone, Copy)]
pub struct Wire {
    megabits: u64,
    delay: Duration,
    busy_until: Instant,
    /// The number of bytes that have been sent over it.
    pub carried: u64,
}

/// The connections that arrive at a port, with the addresses of their peers.
pub(crate) type Port = UnboundedReceiver<(Socket, SocketAddr)>;

#[derive(Default)]
pub struct Network {
    ports: BTreeMap<SocketAddr, UnboundedSender<(Socket, SocketAddr)>>,
    /// How many faults cut the direction from one machine to another.
    cuts: BTreeMap<(IpAddr, IpAddr), u32>,
    flaws: BTreeMap<(IpAddr, IpAddr), Vec<Flaw>>,
    /// The time until which each machine's slow link is taken.
    busy_until: BTreeMap<IpAddr, Instant>,
    /// The outgoing and the incoming direction of the machines whose link is modelled.
    pub wires: BTreeMap<IpAddr, [Wire; 2]>,
    /// The machines whose connections break at random, once for each such fault.
    pub flaky: Vec<IpAddr>,
    connections: Vec<Weak<Mutex<Connection>>>,
    /// When each socket last passed bytes to the other machine, by descriptor.
    pub(crate) deliveries: Vec<Option<Instant>>,
}

struct Connection {
    /// `pipes[end]` carries what `ends[end]` sends.
    pipes: [Pipe; 2],
    ends: [IpAddr; 2],
    stalled_since: Option<Instant>,
    /// One of the machines lost power, so nothing is ever delivered again.
    is_orphaned: bool,
    is_broken: bool,
}

#[derive(Default)]
struct Pipe {
    /// The writes with their times of arrival. An empty one is the end of the stream.
    chunks: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    /// How many bytes of the first write have had their turn on the link.
    transmitted: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Network {
    /// Gives a machine a link that all its connections share, with this speed in each direction.
    pub fn set_link(&mut self, machine: IpAddr, megabits: u64, round_trip: Duration) {
        let wire = Wire { megabits, delay: round_trip / 2, busy_until: Instant::now(), carried: 0 };
        self.wires.insert(machine, [wire; 2]);
    }

    fn wire(&mut self, from: IpAddr, to: IpAddr) -> Option<&mut Wire> {
        let (machine, direction) = if self.wires.contains_key(&from) { (from, 0) } else { (to, 1) };
        Some(&mut self.wires.get_mut(&machine)?[direction])
    }

    pub fn cut(&mut self, from: IpAddr, to: IpAddr) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    /// Undoes one [`Self::cut`].
    pub fn mend(&mut self, from: IpAddr, to: IpAddr) {
        *self.cuts.get_mut(&(from, to)).expect("it was cut") -= 1;
        self.retransmit(from, to);
    }

    pub fn impair(&mut self, from: IpAddr, to: IpAddr, flaw: Flaw) {
        self.flaws.entry((from, to)).or_default().push(flaw);
    }

    /// Undoes one [`Self::impair`].
    pub fn repair(&mut self, from: IpAddr, to: IpAddr, flaw: Flaw) {
        let flaws = self.flaws.entry((from, to)).or_default();
        flaws.remove(flaws.iter().position(|one| *one == flaw).expect("it was impaired"));
        self.retransmit(from, to);
    }

    fn retransmit(&self, from: IpAddr, to: IpAddr) {
        self.each_of(from, |connection| {
            if let Some(end) = connection.ends.iter().position(|ip| *ip == from)
                && connection.ends[1 - end] == to
            {
                connection.pipes[end].await_retransmission();
                connection.wake();
            }
        });
    }

    /// Breaks all connections of a machine at once, and loses the bytes in them.
    pub fn reset(&self, machine: IpAddr) {
        self.each_of(machine, Connection::break_off);
    }

    /// Stalls the connections of a machine for good, because it has lost power.
    pub fn orphan(&self, machine: IpAddr) {
        self.each_of(machine, |connection| connection.is_orphaned = true);
    }

    fn each_of(&self, machine: IpAddr, act: impl Fn(&mut Connection)) {
        for connection in self.connections.iter().filter_map(Weak::upgrade) {
            let mut connection = connection.lock();
            if connection.ends.contains(&machine) {
                act(&mut connection);
            }
        }
    }

    fn is_cut(&self, from: IpAddr, to: IpAddr) -> bool {
        self.cuts.get(&(from, to)).is_some_and(|faults| *faults > 0)
    }

    fn flaws(&self, from: IpAddr, to: IpAddr) -> &[Flaw] {
        self.flaws.get(&(from, to)).map_or(&[], Vec::as_slice)
    }

    fn is_blocked(&self, [caller, listener]: [IpAddr; 2]) -> bool {
        self.flaws(caller, listener).contains(&Flaw::BlockedPort)
    }

    fn can_connect(&self, ends @ [one, other]: [IpAddr; 2]) -> bool {
        !(self.is_cut(one, other) || self.is_cut(other, one) || self.is_blocked(ends))
    }

    /// Returns true if the caller can connect, and receive a large answer.
    pub fn can_fetch(&self, caller: IpAddr, listener: IpAddr) -> bool {
        self.can_connect([caller, listener])
            && !self.flaws(listener, caller).contains(&Flaw::LostLargePackets)
    }

    /// Returns true if the next bytes from this end of the connection cannot arrive.
    fn is_stalled(&self, connection: &Connection, end: usize) -> bool {
        let (from, to) = (connection.ends[end], connection.ends[1 - end]);
        let next = connection.pipes[end].chunks.front();
        let is_large = next.is_some_and(|(_, bytes)| bytes.len() > PACKET_BYTES);
        connection.is_orphaned
            || self.is_cut(from, to)
            || self.is_blocked(connection.ends)
            || (is_large && self.flaws(from, to).contains(&Flaw::LostLargePackets))
    }

    /// Sends the next part of a write, and returns its length. A slow link postpones `due`.
    fn transmit(&mut self, from: IpAddr, to: IpAddr, length: usize, due: &mut Instant) -> usize {
        let limit = self.flaws(from, to).iter().find_map(|flaw| match flaw {
            Flaw::Bandwidth(kilobits) => Some(*kilobits),
            _ => None,
        });
        let Some(kilobits) = limit.filter(|_| length > 0) else { return length };
        let (length, now) = (length.min(PACKET_BYTES), Instant::now());
        let busy_until = self.busy_until.entry(to).or_insert(now);
        *busy_until = now.max(*busy_until) + Duration::from_micros(length as u64 * 8000 / kilobits);
        *due = (*due).max(*busy_until);
        length
    }
}

impl Wire {
    fn bytes_in(&self, time: Duration) -> usize {
        (self.megabits * time.as_micros() as u64 / 8) as usize
    }

    /// Queues bytes, and returns the time of their arrival.
    fn send(&mut self, bytes: usize) -> Instant {
        let time = Duration::from_nanos(bytes as u64 * 8000 / self.megabits);
        self.busy_until = self.busy_until.max(Instant::now()) + time;
        self.carried += bytes as u64;
        self.busy_until + self.delay
    }
}

/// Breaks the connections that stay stalled. Runs for the whole simulation.
pub(crate) async fn time_out_connections() {
    loop {
        sleep(RETRY_INTERVAL).await;
        let mut network = world::get().network.lock();
        network.connections.retain(|connection| connection.strong_count() > 0);
        for connection in network.connections.iter().filter_map(Weak::upgrade) {
            let mut connection = connection.lock();
            if !(0..2).any(|end| network.is_stalled(&connection, end)) {
                connection.stalled_since = None;
            } else if connection.stalled_since.get_or_insert_with(Instant::now).elapsed()
                >= DEAD_AFTER
            {
                connection.break_off();
            }
        }
    }
}

/// Starts listening, and returns the port with its address. Port 0 is replaced by a number that was
/// never used.
pub(crate) fn listen(process: &Process, mut address: SocketAddr) -> (Port, SocketAddr) {
    assert_eq!(address.ip(), process.machine.ip, "a process listens on its own machine");
    let ((arrivals, port), ports) = (unbounded_channel(), &mut world::get().network.lock().ports);
    if address.port() == 0 {
        address.set_port(32_768 + ports.len() as u16);
    }
    ports.insert(address, arrivals);
    (port, address)
}

/// Connects to `address`, waiting for as long as the network between the machines is cut. Callers
/// have their own timeouts.
pub(crate) async fn connect(process: &Process, address: SocketAddr) -> io::Result<Socket> {
    let (network, ends) = (&world::get().network, [process.machine.ip, address.ip()]);
    sleep(latency()).await;
    while !network.lock().can_connect(ends) {
        sleep(RETRY_INTERVAL).await;
    }
    let connection = Arc::new(Mutex::new(Connection {
        pipes: Default::default(),
        ends,
        stalled_since: None,
        is_orphaned: false,
        is_broken: false,
    }));
    network.lock().connections.push(Arc::downgrade(&connection));
    let first = network.lock().deliveries.len();
    network.lock().deliveries.extend([None; 2]);
    let [ours, theirs] = [0, 1].map(|end| Socket {
        descriptor: first + end,
        connection: Arc::clone(&connection),
        end,
        arrival: Box::pin(sleep(Duration::ZERO)),
        next_turn: Box::pin(sleep(Duration::ZERO)),
        turn_bytes: 0,
    });
    let port = network.lock().ports.get(&address).cloned();
    let accepted = port.and_then(|port| port.send((theirs, (ends[0], 0).into())).ok());
    accepted.map(|()| ours).ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
}

/// One or two milliseconds, and sometimes as long as a retransmission takes.
fn latency() -> Duration {
    let random = &world::get().latency;
    let is_spike = random.below(100) == 0 && !world::get().is_calm.load(Ordering::Relaxed);
    Duration::from_millis(1 + random.below(if is_spike { 200 } else { 2 }))
}

impl Connection {
    fn wake(&mut self) {
        for Pipe { reader, writer, .. } in &mut self.pipes {
            reader.take().into_iter().chain(writer.take()).for_each(Waker::wake);
        }
    }

    fn break_off(&mut self) {
        self.is_broken = true;
        self.wake();
    }
}

impl Pipe {
    fn await_retransmission(&mut self) {
        let Some((due, _)) = self.chunks.front_mut() else { return };
        let (mut timeout, now) = (RETRANSMIT_AFTER, Instant::now());
        while *due < now {
            *due += timeout;
            timeout = (timeout * 2).min(DEAD_AFTER);
        }
    }

    fn push(&mut self, bytes: Bytes) {
        self.push_due(bytes, Instant::now() + latency());
    }

    fn push_due(&mut self, bytes: Bytes, due: Instant) {
        self.bytes += bytes.len();
        self.chunks.push_back((due, bytes));
        self.reader.take().into_iter().for_each(Waker::wake);
    }
}

/// One end of a connection.
pub(crate) struct Socket {
    connection: Arc<Mutex<Connection>>,
    pub(crate) descriptor: usize,
    end: usize,
    arrival: Pin<Box<Sleep>>,
    /// When this end may put more bytes on a [`Wire`].
    next_turn: Pin<Box<Sleep>>,
    turn_bytes: usize,
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { connection, end, arrival, .. } = self.get_mut();
        let mut connection = connection.lock();
        if connection.is_broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let (from, to) = (connection.ends[1 - *end], connection.ends[*end]);
        let is_stalled = world::get().network.lock().is_stalled(&connection, 1 - *end);
        let pipe = &mut connection.pipes[1 - *end];
        pipe.reader = Some(context.waker().clone());
        let Some((due, bytes)) = pipe.chunks.front_mut().filter(|_| !is_stalled) else {
            return Poll::Pending;
        };
        if pipe.transmitted == 0 {
            pipe.transmitted = world::get().network.lock().transmit(from, to, bytes.len(), due);
        }
        if *due > Instant::now() {
            arrival.set(sleep_until(*due));
            ready!(arrival.as_mut().poll(context));
        }
        let length = pipe.transmitted.min(into.remaining());
        pipe.transmitted -= length;
        into.put_slice(&bytes[..length]);
        bytes.advance(length);
        if bytes.is_empty() && length > 0 {
            pipe.chunks.pop_front();
        }
        pipe.bytes -= length;
        pipe.writer.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        mut bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if crate::is_killed() {
            return Poll::Pending;
        }
        let Self { connection, descriptor, end, next_turn, turn_bytes, .. } = self.get_mut();
        if next_turn.deadline() > Instant::now() {
            ready!(next_turn.as_mut().poll(context));
        }
        let mut connection = connection.lock();
        let is_flaky = world::get()
            .network
            .lock()
            .flaky
            .iter()
            .any(|machine| connection.ends.contains(machine));
        if is_flaky && world::get().latency.below(FLAKY_ONE_IN) == 0 {
            connection.break_off();
        }
        if connection.is_broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let mut network = world::get().network.lock();
        let is_stalled = network.is_stalled(&connection, *end);
        let (ends, pipe) = (connection.ends, &mut connection.pipes[*end]);
        let wire = network.wire(ends[*end], ends[1 - *end]);
        let travelling = wire.as_ref().map_or(0, |it| it.bytes_in(it.delay));
        if pipe.bytes >= BUFFER_BYTES + travelling {
            pipe.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        if !bytes.is_empty() {
            let due = match wire {
                None => Instant::now() + latency(),
                Some(wire) => {
                    bytes = &bytes[..bytes.len().min(wire.bytes_in(TURN))];
                    let due = wire.send(bytes.len());
                    *turn_bytes += bytes.len();
                    if *turn_bytes >= wire.bytes_in(TURN) {
                        *turn_bytes = 0;
                        next_turn.set(sleep_until(wire.busy_until - TURN));
                    }
                    due
                }
            };
            if !is_stalled && !network.is_cut(ends[1 - *end], ends[*end]) {
                network.deliveries[*descriptor] = Some(Instant::now());
            }
            // The bytes are encrypted, so their tail depends on all of them.
            world::get().record((ends, bytes.len(), bytes.last_chunk::<16>()));
            pipe.push_due(Bytes::copy_from_slice(bytes), due);
            process::current().expect("only processes have sockets").machine.count(|work| {
                work.sends += 1;
                work.bytes_sent += bytes.len() as u64;
            });
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection.lock().pipes[self.end].push(Bytes::new());
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.connection.lock().pipes[self.end].push(Bytes::new());
    }
}

//! Tests of a complete server over loopback, with a scripted monitor and a client.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::store::Store;
use super::*;
use okapifs_protocol::codec::shard::{StripeIdent, build};
use okapifs_protocol::crypto::{Authority, Role};
use okapifs_protocol::types::{
    ClusterId, Codec, Epoch, Incarnation, OpSeq, Operation, ServerId, SessionId, ShardIndex,
    StripeId, Ticket, TicketKey, Timestamp,
};
use okapifs_protocol::wire::backup::{Mark, Part, Progress, Turn};
use okapifs_protocol::wire::servers::{
    Compared, Heartbeat, HeartbeatReply, Listing, Registered, Restores,
};
use okapifs_protocol::wire::shards::{Refusal, Request, Response, ShardId};
use okapifs_protocol::wire::{decode, encode, metadata};
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::fixtures::{ident, issue, shard};
use okapifs_runtime::net::rpc::{Answer, Caller, Connection, Listener, Service};
use okapifs_runtime::system::disk::SystemDisk;

const TIMEOUT: Duration = Duration::from_secs(30);
const CLUSTER: ClusterId = ClusterId(0xabc);
const KEY: TicketKey = TicketKey([5; 32]);
const ID: ShardId = ShardId { stripe: StripeId(77), index: ShardIndex(0) };

fn authority(id: ClusterId) -> Authority {
    Authority::create(id, now()).unwrap()
}

fn now() -> Timestamp {
    SystemClock::new().now()
}

/// A monitor's reply without orders.
pub(super) fn reply(state: u64) -> HeartbeatReply {
    HeartbeatReply {
        reap: Vec::new(),
        restore: Restores::default(),
        allow_deleting: false,
        list: None,
        register: false,
        state: OpSeq(state),
        monitors: Vec::new(),
    }
}

/// A monitor that sends scripted replies, and forwards each request to the test.
struct FakeMonitor {
    register: Mutex<metadata::Response>,
    reply: Mutex<HeartbeatReply>,
    /// The queued replies to backup requests. When it is empty, the reply is `Turn::Later`.
    turns: Mutex<VecDeque<Turn>>,
    asked: mpsc::UnboundedSender<metadata::Request>,
}

impl Service for FakeMonitor {
    async fn call(self: Arc<Self>, _: Arc<Caller>, header: Vec<u8>, _: Bytes) -> Answer {
        let request: metadata::Request = decode(&header).unwrap();
        let response = match &request {
            metadata::Request::Register(_) => self.register.lock().clone(),
            metadata::Request::Heartbeat(_) => {
                metadata::Response::HeartbeatReply(self.reply.lock().clone())
            }
            metadata::Request::Inventory(inventory) => {
                let (to, garbage) = (inventory.to, Vec::new());
                metadata::Response::Compared(Compared { to, garbage })
            }
            metadata::Request::Backup(_) => {
                metadata::Response::Backup(self.turns.lock().pop_front().unwrap_or(Turn::Later))
            }
            metadata::Request::Describe { .. } | metadata::Request::DescribeDrive { .. } => {
                metadata::Response::Done
            }
            other => panic!("{other:?}"),
        };
        // The test may have dropped the receiver.
        drop(self.asked.send(request));
        Answer { header: encode(&response), payload: Vec::new() }
    }
}

struct Monitor {
    address: SocketAddr,
    fake: Arc<FakeMonitor>,
    asked: mpsc::UnboundedReceiver<metadata::Request>,
    _shutdown: watch::Sender<bool>,
}

fn registered(server: u64) -> metadata::Response {
    metadata::Response::Registered(Registered {
        server: ServerId(server),
        epoch: Epoch(2),
        key: KEY,
        state: OpSeq(100),
        monitors: vec![],
    })
}

fn monitor(cluster: &Authority) -> Monitor {
    let listener = Listener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_address();
    let (sender, asked) = mpsc::unbounded_channel();
    let fake = Arc::new(FakeMonitor {
        register: Mutex::new(registered(7)),
        reply: Mutex::new(reply(100)),
        turns: Mutex::default(),
        asked: sender,
    });
    let (shutdown, requested) = watch::channel(false);
    let credentials = issue(cluster, Role::Monitor, "m", now());
    tokio::spawn(listener.serve(credentials, Incarnation(1), Arc::clone(&fake), requested));
    Monitor { address, fake, asked, _shutdown: shutdown }
}

struct Server {
    address: SocketAddr,
    shutdown: watch::Sender<bool>,
    task: JoinHandle<Result<(), RunError>>,
}

async fn start(cluster: &Authority, monitor: SocketAddr, dir: &Path) -> Result<Server, RunError> {
    start_scrubbing(cluster, monitor, dir, None).await
}

/// Starts a server that scrubs all its shards once per `scrub` period.
async fn start_scrubbing(
    cluster: &Authority,
    monitor: SocketAddr,
    dir: &Path,
    scrub: Option<Duration>,
) -> Result<Server, RunError> {
    let config = Config {
        says_goodbye: false,
        description: Default::default(),
        drive: Default::default(),
        dir: dir.to_owned(),
        listen: "127.0.0.1:0".into(),
        advertise: None,
        domain: "here".into(),
        monitors: vec![monitor.to_string()],
        credentials: issue(cluster, Role::Server, "s", now()),
        limits: Default::default(),
        sharers: Arc::new(|| 1),
        rebuild_share: 10,
        scrub,
    };
    let (shutdown, requested) = watch::channel(false);
    let (ready, is_ready) = oneshot::channel();
    let ready = move |address, id| ready.send((address, id)).expect("waited for");
    let mut task = tokio::spawn(run(config, ready, requested));
    tokio::select! {
        Ok((address, id)) = is_ready => {
            assert_eq!(id, ServerId(7));
            Ok(Server { address, shutdown, task })
        }
        ended = &mut task => Err(ended.unwrap().unwrap_err()),
    }
}

async fn call(connection: &Connection, request: Request, payload: Vec<Bytes>) -> (Response, Bytes) {
    let (header, payload) = connection.call(encode(&request), payload, TIMEOUT).await.unwrap();
    (decode(&header).unwrap(), payload)
}

impl Monitor {
    /// Waits for a request that `wanted` accepts.
    async fn hears<T>(&mut self, wanted: impl Fn(metadata::Request) -> Option<T>) -> T {
        loop {
            let asked = tokio::time::timeout(TIMEOUT, self.asked.recv()).await;
            if let Some(found) = wanted(asked.unwrap().unwrap()) {
                return found;
            }
        }
    }

    /// Waits for a heartbeat that meets the condition.
    async fn heartbeat(&mut self, is_wanted: impl Fn(&Heartbeat) -> bool) -> Heartbeat {
        let heard = self.hears(|request| match request {
            metadata::Request::Heartbeat(heartbeat) => Some(heartbeat).filter(&is_wanted),
            _ => None,
        });
        heard.await
    }
}

#[tokio::test]
async fn a_server_joins_stores_lists_and_reaps() {
    let cluster = authority(CLUSTER);
    let mut monitor = monitor(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let server = start(&cluster, monitor.address, dir.path()).await.unwrap();
    let client = issue(&cluster, Role::Client, "c", now());
    let address = server.address.to_string();
    let opened = Connection::open(&address, &client, Role::Server, Incarnation(0), TIMEOUT).await;
    let (connection, _notices) = opened.unwrap();

    let ticket = |operation| {
        let (session, server) = (SessionId(1), ServerId(7));
        let (from, to) = (ID.stripe, StripeId(ID.stripe.0 + 1));
        let ticket = Ticket { server, session, operation, from, to, expires: now() };
        KEY.sign(ticket, client.identity())
    };
    let get = Request::Get { shard: ID, first: 0, count: 256 };
    let refused = Response::Refused(Refusal::NoTicket);
    assert_eq!(call(&connection, get.clone(), Vec::new()).await.0, refused);
    let admit = Request::Admit(vec![ticket(Operation::Read), ticket(Operation::Write)]);
    assert_eq!(call(&connection, admit, Vec::new()).await.0, Response::Admitted);
    let ident = StripeIdent { incarnation: Incarnation(1), ..ident(CLUSTER, ID.stripe.0, 2, 1) };
    let image = build(ident, Codec::ReedSolomon, &Bytes::from(vec![3; 2 << 20]), &[]).remove(0);
    let mut payload = vec![image.head.clone()];
    payload.extend(image.data.clone());
    let stored = Response::Stored { hash: image.hash, epoch: Epoch(2) };
    assert_eq!(call(&connection, Request::Put(ID), payload).await.0, stored);
    let (_, data) = call(&connection, get.clone(), Vec::new()).await;
    assert!(data == image.data.concat());

    monitor.fake.reply.lock().list = Some(Listing::ALL);
    let listed = monitor.hears(|request| match request {
        metadata::Request::Inventory(inventory) => Some((inventory.shards, inventory.to)),
        _ => None,
    });
    assert_eq!(listed.await, (vec![(ID, image.hash)], Listing::ALL.end()));
    *monitor.fake.reply.lock() = HeartbeatReply { reap: vec![ID], ..reply(101) };
    assert_eq!(monitor.heartbeat(|sent| !sent.reaped.is_empty()).await.reaped, [ID]);
    let (gone, _) = call(&connection, get, Vec::new()).await;
    assert_eq!(gone, Response::Refused(Refusal::NotFound));

    server.shutdown.send(true).unwrap();
    server.task.await.unwrap().unwrap();
    let identity = std::fs::read_to_string(dir.path().join("identity")).unwrap();
    assert!(identity.contains("server 7\nepoch 2\nstate 101\n"), "{identity}");

    *monitor.fake.register.lock() = registered(8);
    let error = start(&cluster, monitor.address, dir.path()).await.err().unwrap();
    assert!(error.to_string().contains("directory belongs to server 7"), "{error}");
}

/// Returns the image of the only shard of a 1+0 stripe.
fn image(id: ShardId, length: usize) -> Bytes {
    let ident = StripeIdent { incarnation: Incarnation(1), ..ident(CLUSTER, id.stripe.0, 1, 0) };
    let payload = Bytes::from(vec![u8::try_from(id.stripe.0).unwrap(); length]);
    build(ident, Codec::ReedSolomon, &payload, &[])[0].bytes()
}

/// Flips a bit to simulate bit rot.
fn flip(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 16], offset).unwrap();
}

fn cut(path: &Path, length: u64) {
    File::options().write(true).open(path).unwrap().set_len(length).unwrap();
}

/// No client reads in this test, so the server must find the damage by itself.
#[tokio::test]
async fn scrub_finds_corrupt_truncated_and_removed_shards() {
    const PACKED: usize = 200 << 10;
    let cluster = authority(CLUSTER);
    let mut monitor = monitor(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(SystemDisk::new(dir.path()));
    let store = Store::open(disk, CLUSTER, None).unwrap();
    // Two of these shards fill a segment.
    for stripe in 1..=8 {
        store.put(shard(stripe), &image(shard(stripe), PACKED)).unwrap();
    }
    for stripe in 11..=15 {
        store.put(shard(stripe), &image(shard(stripe), 1 << 20)).unwrap();
    }
    drop(store);
    let often = Some(Duration::from_secs(2));
    let server = start_scrubbing(&cluster, monitor.address, dir.path(), often).await.unwrap();
    assert_eq!(monitor.heartbeat(|sent| sent.scrub.ended.is_some()).await.scrub.damaged, 0);

    let pack = |number: u32| dir.path().join(format!("packs/{number:08x}.pack"));
    let file = |stripe: u64| dir.path().join(format!("shards/00/{stripe:016x}-00.shard"));
    let image_bytes = image(shard(1), PACKED).len() as u64;
    flip(&pack(0), 4096 + 50_000);
    cut(&pack(1), 4096 + image_bytes + 100_000);
    std::fs::remove_file(pack(2)).unwrap();
    flip(&file(11), 500_000);
    cut(&file(12), 700_000);
    std::fs::remove_file(file(13)).unwrap();
    flip(&file(14), 70);
    let expected = BTreeSet::from([1, 4, 5, 6, 11, 12, 13, 14].map(shard));
    let mut lost = BTreeSet::new();
    while lost.len() < expected.len() {
        lost.extend(monitor.heartbeat(|sent| !sent.lost.is_empty()).await.lost);
    }
    assert_eq!(lost, expected);
    let counted = monitor.heartbeat(|sent| sent.scrub.damaged >= 8).await.scrub;
    assert_eq!((counted.damaged, counted.damaged_lately, counted.damaged_days), (8, 8, 1));

    // The damage is still known after a restart, although scrubbing is now off and the scan reads
    // only heads.
    server.shutdown.send(true).unwrap();
    server.task.await.unwrap().unwrap();
    let _server = start(&cluster, monitor.address, dir.path()).await.unwrap();
    monitor.hears(|request| matches!(request, metadata::Request::Register(_)).then_some(())).await;
    monitor.heartbeat(|sent| sent.lost.contains(&shard(11))).await;
    let counted = monitor.heartbeat(|sent| sent.scrub.damaged >= 8).await.scrub;
    assert_eq!(counted.damaged, 8, "each once");
}

/// Replies have a limited size. If the server paused after each one, a fast writer would outrun the
/// backup.
#[tokio::test]
async fn a_backup_is_added_to_without_a_rest_while_there_is_more() {
    const PARTS: u64 = 30;
    let cluster = authority(CLUSTER);
    let mut monitor = monitor(&cluster);
    let part = |state| Part {
        changes: vec![(vec![1], Some(vec![2]))],
        progress: Progress { at: Mark::whole(OpSeq(state)), copied: None },
        time: now(),
    };
    let next = (2..=PARTS).map(|state| Turn::Next(part(state)));
    monitor.fake.turns.lock().extend([Turn::First(part(1))].into_iter().chain(next));
    let dir = tempfile::tempdir().unwrap();
    let _server = start(&cluster, monitor.address, dir.path()).await.unwrap();
    let mut has_come_to = async |state| {
        let asked = monitor.hears(|request| match request {
            metadata::Request::Backup(ask) => {
                ask.progress.filter(|progress| progress.at.state == OpSeq(state))
            }
            _ => None,
        });
        asked.await;
        std::time::Instant::now()
    };
    let (begun, ended) = (has_come_to(1).await, has_come_to(PARTS).await);
    assert!(ended - begun < Duration::from_secs(PARTS / 2), "{:?}", ended - begun);
}

#[tokio::test]
async fn a_server_that_does_not_belong_here_says_so() {
    let (cluster, other) = (authority(CLUSTER), authority(ClusterId(1)));
    let monitor = monitor(&cluster);
    let dir = tempfile::tempdir().unwrap();
    let error = start(&other, monitor.address, dir.path()).await.err().unwrap();
    assert!(error.to_string().contains("is for another cluster"), "{error}");
    let error = start(&cluster, monitor.address, dir.path()).await.err().unwrap();
    assert!(error.to_string().contains("this directory belongs to cluster"), "{error}");
    let dir = tempfile::tempdir().unwrap();
    *monitor.fake.register.lock() = metadata::Response::Refused(metadata::Refusal::Forbidden);
    let error = start(&cluster, monitor.address, dir.path()).await.err().unwrap();
    assert!(error.to_string().contains("do not accept this server"), "{error}");
}

//! Tests of complete monitors in the simulator, with small scripted clients and servers.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

mod administration;
mod attachments;
mod backups;
mod cluster;
mod consensus;
mod crowds;
mod delegations;
mod doors;
mod expulsion;
mod janitors;
mod late_renames;
mod leaderships;
mod locks;
mod losses;
mod membership;
mod metered;
mod migration;
mod nameless;
mod owners;
mod partial_failures;
mod restored;
mod size;
mod tickets;
mod trust;

use self::cluster::{Cluster, Monitors, Running, until};
use super::*;
use okapifs_protocol::crypto::{Authority, Credentials, Role};
use okapifs_protocol::types::timing::{GRANT_TERM, RECALL_TIMEOUT, SESSION_TIMEOUT};
use okapifs_protocol::types::{ClusterId, DiskRoom, Incarnation, MonitorId, Width};
use okapifs_protocol::types::{
    Codec, DataVersion, Epoch, Errno, FileKind, Ino, Program, ServerId, SessionId, ShardHash,
    ShardPlace, Slot, SlotSeq, StripeId, StripePiece, StripeRecord, Timestamp,
};
use okapifs_protocol::wire::leases::{Aftermath, GiveBack};
use okapifs_protocol::wire::metadata::{Attach, ClientInfo, Notice, Renew, Request, Response};
use okapifs_protocol::wire::mutations::{
    Commit, CommitPiece, Create, Mutation, Op, PieceOutcome, Removed, Reply, XattrMode,
};
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_protocol::wire::servers::{
    Heartbeat, HeartbeatReply, Register, Scrubbed, Usage, Witnessed,
};
use okapifs_protocol::wire::{admin, shards};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::fixtures::issue;
use okapifs_runtime::net::rpc::{Connection, serve_echo};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::sim::run::simulate;
use okapifs_runtime::task;

const LONG: Duration = Duration::from_secs(30);
const CLUSTER: ClusterId = ClusterId(0xabc);
const WIDTH: Width = Width { data: 1, parity: 1 };
/// The answer to a ping from a monitor with free space.
const ALIVE: Response = Response::Alive(DiskRoom::Enough);
const NO_LEADER: Response = Response::Refused(Refusal::NoLeader);
const MIB: usize = 1 << 20;

fn now() -> Timestamp {
    SystemClock::new().now()
}

/// A connection to a monitor.
struct Peer {
    connection: Connection,
    notices: mpsc::UnboundedReceiver<Vec<u8>>,
}

impl Peer {
    async fn connect(cluster: &Cluster, at: &Running, role: Role, name: &str) -> Self {
        Self::connect_as(&cluster.credentials(role, name), at).await
    }

    async fn connect_as(credentials: &Credentials, at: &Running) -> Self {
        Self::open(credentials, at.address).await
    }

    async fn open(credentials: &Credentials, address: SocketAddr) -> Self {
        let (address, any) = (address.to_string(), Incarnation(0));
        let opened = Connection::open(&address, credentials, Role::Monitor, any, LONG).await;
        let (connection, notices) = opened.unwrap();
        Self { connection, notices }
    }

    async fn call(&self, request: &Request) -> Response {
        ask(self.connection.clone(), encode(request)).await
    }

    async fn heartbeat(&self, heartbeat: Heartbeat) -> HeartbeatReply {
        let answer = self.call(&Request::Heartbeat(heartbeat)).await;
        let (Response::HeartbeatReply(reply) | Response::DeletionOrders(reply, _)) = answer else {
            panic!("{answer:?}")
        };
        reply
    }

    /// Returns the term and the address in the next `Notice::Leader`.
    async fn announced_leader(&mut self) -> (u64, String) {
        loop {
            let notice = timeout(LONG, self.notices.recv()).await.unwrap().unwrap();
            match decode(&notice).unwrap() {
                Notice::Leader { term, address } => return (term, address),
                Notice::Monitors(_) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns the next notice that is not about the leader or the monitors' addresses.
    async fn noticed(&mut self) -> Vec<u8> {
        loop {
            let notice = timeout(LONG, self.notices.recv()).await.unwrap().unwrap();
            if !matches!(decode(&notice).unwrap(), Notice::Leader { .. } | Notice::Monitors(_)) {
                return notice;
            }
        }
    }

    async fn recalled(&mut self) -> Vec<Ino> {
        let notice = self.noticed().await;
        match decode(&notice).unwrap() {
            Notice::Recall(inos) => inos,
            other => panic!("{other:?}"),
        }
    }
}

async fn ask(connection: Connection, header: Vec<u8>) -> Response {
    let (answer, _) = connection.call(header, Vec::new(), LONG).await.expect("an answer");
    match decode(&answer).unwrap() {
        Response::Uncopied(response) => *response,
        response => response,
    }
}

/// A client with a session.
struct Client {
    peer: Peer,
    session: SessionId,
    sent: u64,
    inodes: std::ops::Range<u64>,
    stripes: std::ops::Range<u64>,
}

impl Client {
    async fn open(cluster: &Cluster, at: &Running) -> Self {
        Self::open_as(&cluster.credentials(Role::Client, "mount"), at).await
    }

    async fn open_as(credentials: &Credentials, at: &Running) -> Self {
        let peer = Peer::connect_as(credentials, at).await;
        let Response::Session(opened) = peer.call(&open_session()).await else {
            panic!("no session");
        };
        let mut client =
            Self { peer, session: opened.session, sent: 0, inodes: 0..0, stripes: 0..0 };
        client.inodes = client.lease(Op::LeaseInodes).await;
        client.stripes = client.lease(Op::LeaseStripes { done_below: StripeId(0) }).await;
        client
    }

    async fn lease(&mut self, op: Op) -> std::ops::Range<u64> {
        let Ok(Reply::Range { first, count }) = self.mutate(op).await else { panic!("no range") };
        first..first + count
    }

    /// Builds a request that puts each operation into the next slot.
    fn request(&mut self, ops: Vec<Op>) -> Request {
        let mut mutation = |op| {
            let (round, slot) = (self.sent / 256, self.sent % 256);
            self.sent += 1;
            Mutation { slot: Slot(slot as u16), seq: SlotSeq(round + 1), op }
        };
        let mutations = ops.into_iter().map(&mut mutation).collect();
        Request::Mutate { session: self.session, mutations }
    }

    async fn mutate_all(&mut self, ops: Vec<Op>) -> Vec<Result<Reply, Errno>> {
        let request = self.request(ops);
        match self.peer.call(&request).await {
            Response::Mutated(replies, after) => {
                self.return_leases(after).await;
                replies
            }
            other => panic!("{other:?}"),
        }
    }

    /// Returns the leases that came with a reply, so that later changes need not revoke them.
    async fn return_leases(&self, after: Aftermath) {
        let Aftermath { attrs, leased } = after;
        if !attrs.is_empty() {
            let leases = attrs.iter().map(|attr| (attr.ino, leased.stamp)).collect();
            let back = GiveBack { session: self.session, leases, pins: Vec::new() };
            assert_eq!(self.peer.call(&Request::GiveBack(back)).await, Response::Done);
        }
    }

    async fn mutate(&mut self, op: Op) -> Result<Reply, Errno> {
        self.mutate_all(vec![op]).await.remove(0)
    }

    async fn create(&mut self, name: &[u8]) -> Ino {
        if self.inodes.is_empty() {
            self.inodes = self.lease(Op::LeaseInodes).await;
        }
        let ino = Ino(self.inodes.next().unwrap());
        self.mutate(create(ino, Ino::ROOT, name)).await.unwrap();
        ino
    }

    async fn ask(&self, query: Query) -> Result<Answer, Errno> {
        let request = Request::Query { session: self.session, queries: vec![query] };
        match self.peer.call(&request).await {
            Response::Answers(mut answers, _) => answers.remove(0),
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request in the background.
    fn begin(&self, request: &Request) -> JoinHandle<Response> {
        task::spawn(ask(self.peer.connection.clone(), encode(request)))
    }

    fn attr(&self, ino: Ino) -> Request {
        Request::Query { session: self.session, queries: vec![Query::Attr { ino }] }
    }

    fn renewal(&self) -> Request {
        let session = self.session;
        Request::Renew(Renew { session, placement_version: 0, stalled: Vec::new(), tickets: false })
    }

    async fn reattach(
        &mut self,
        cluster: &Cluster,
        at: &Running,
        pins: Vec<(Ino, u64)>,
    ) -> Response {
        self.peer = Peer::connect(cluster, at, Role::Client, "mount").await;
        let attach = Attach { session: self.session, pins, more: false };
        self.peer.call(&Request::Attach(attach)).await
    }
}

fn client_info() -> ClientInfo {
    ClientInfo {
        node: "node".to_owned(),
        boot: "boot".to_owned(),
        run_lock: "/run/lock".to_owned(),
        host: "host".to_owned(),
        mountpoint: "/mnt".to_owned(),
        pid: 7,
        program: Program::this(),
    }
}

fn create(ino: Ino, parent: Ino, name: &[u8]) -> Op {
    Op::Create(Create {
        parent,
        name: name.to_vec(),
        ino,
        kind: FileKind::Regular,
        mode: 0o644,
        uid: 0,
        gid: 0,
        umask: 0,
        rdev: 0,
        target: Vec::new(),
        open: true,
    })
}

/// Returns true if a removal took the file's last name, and no other client has the file open.
fn is_last_name_of(file: Ino, replies: &[Result<Reply, Errno>]) -> bool {
    let [Ok(Reply::Removed(Removed { attr, open_elsewhere: false }))] = replies else {
        return false;
    };
    (attr.ino, attr.nlink) == (file, 0)
}

fn unlink(name: &[u8]) -> Op {
    Op::Unlink { parent: Ino::ROOT, name: name.to_vec() }
}

fn set_xattr(ino: Ino, name: &[u8], value: Vec<u8>) -> Op {
    Op::SetXattr { ino, name: name.to_vec(), value, mode: XattrMode::Set, takes_setgid: false }
}

fn open_session() -> Request {
    Request::OpenSession { client: client_info(), nonce: SystemRandom.u128() }
}

fn register(name: &str, witnessed: Witnessed) -> Register {
    Register {
        address: "127.0.0.1:1".to_owned(),
        domain: name.to_owned(),
        node: "node".to_owned(),
        pid: 1,
        instance: 1,
        dir: format!("/{name}"),
        usage: Usage { used_bytes: 0, capacity_bytes: 1 << 40 },
        program: Program::this(),
        witnessed,
    }
}

/// Registers two servers, which commits can name.
async fn servers(cluster: &Cluster, at: &Running) -> Vec<(Peer, ServerId, Epoch)> {
    vec![server(cluster, at, "a").await, server(cluster, at, "b").await]
}

/// Registers a server in a failure domain of its own.
async fn server(cluster: &Cluster, at: &Running, name: &str) -> (Peer, ServerId, Epoch) {
    let peer = Peer::connect(cluster, at, Role::Server, name).await;
    let starting = encode(&shards::Response::Refused(shards::Refusal::NoLeader));
    let credentials = cluster.credentials(Role::Server, name);
    let (address, serving) = serve_echo("127.0.0.1:0", credentials, starting).unwrap();
    task::spawn(async { serving.await.unwrap() });
    let register =
        Register { address: address.to_string(), ..register(name, Witnessed::default()) };
    let Response::Registered(done) = peer.call(&Request::Register(register)).await else {
        panic!("not registered");
    };
    (peer, done.server, done.epoch)
}

/// The heartbeat of a server that has nothing to report.
fn quiet_heartbeat(server: ServerId, epoch: Epoch) -> Heartbeat {
    Heartbeat {
        server,
        epoch,
        usage: Usage::default(),
        trouble: None,
        reaped: Vec::new(),
        lost: Vec::new(),
        restored: Vec::new(),
        unrestored: Vec::new(),
        deletes: true,
        scrub: Scrubbed::default(),
        serves_clients: false,
    }
}

fn commit(servers: &[(Peer, ServerId, Epoch)], stripe: StripeId, ino: Ino) -> Op {
    let place = |(_, server, _): &(Peer, ServerId, Epoch)| ShardPlace {
        server: *server,
        hash: ShardHash::default(),
    };
    let shards = servers.iter().map(place).collect();
    let piece = StripePiece { ino, file_offset: 0, stripe_offset: 0, length: 4096 };
    Op::Commit(Commit {
        stripe: StripeRecord {
            id: stripe,
            width: WIDTH,
            codec: Codec::ReedSolomon,
            length: 4096,
            shards,
        },
        epochs: servers.iter().map(|(_, _, epoch)| *epoch).collect(),
        pieces: vec![CommitPiece { piece, mtime: None, md5: None, release: false }],
    })
}

#[test]
fn the_mutations_of_a_request_are_applied_in_order() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let servers = servers(&cluster, &monitor).await;
        let mut client = Client::open(&cluster, &monitor).await;
        let file = client.create(b"file").await;
        for _ in 0..20 {
            // Ten writes to the same bytes, of which the last must win. Then the grant is returned.
            let stripes: Vec<StripeId> = client.stripes.by_ref().take(10).map(StripeId).collect();
            let mut ops: Vec<Op> = stripes.iter().map(|id| commit(&servers, *id, file)).collect();
            ops.push(Op::Release { ino: file });
            ops.push(Op::Acquire { ino: file });
            let replies = client.mutate_all(ops).await;
            let mut last = DataVersion(0);
            for reply in &replies[..10] {
                let Ok(Reply::Committed(pieces)) = reply else { panic!("{reply:?}") };
                let [PieceOutcome::Accepted { dv, .. }] = pieces[..] else { panic!("{pieces:?}") };
                assert!(dv > last, "{dv:?} after {last:?}");
                last = dv;
            }
            assert_eq!(replies[10], Ok(Reply::Done));
            assert!(replies[11].is_ok());
            let map = Query::Map { ino: file, offset: 0, length: 4096, known: None };
            let Ok(Answer::Map(map)) = client.ask(map).await else { panic!("no map") };
            assert_eq!(map.extents.unwrap().extents[0].stripe, *stripes.last().unwrap());
        }
        monitor.stop().await;
    });
}

#[test]
fn nothing_overtakes_a_truncate_that_takes_several_commands() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let servers = servers(&cluster, &monitor).await;
        let mut client = Client::open(&cluster, &monitor).await;
        let file = client.create(b"file").await;
        // Writing every other block makes more extents than one command can truncate.
        for part in 0..2u64 {
            let id = StripeId(client.stripes.next().unwrap());
            let Op::Commit(mut many) = commit(&servers, id, file) else { panic!("a commit") };
            let one = many.pieces[0];
            many.pieces = (0..900)
                .map(|at: u32| {
                    let file_offset = (part * 900 + u64::from(at)) * 8192;
                    let stripe_offset = at * 4096;
                    CommitPiece {
                        piece: StripePiece { file_offset, stripe_offset, ..one.piece },
                        ..one
                    }
                })
                .collect();
            many.stripe.length = 900 * 4096;
            client.mutate(Op::Commit(many)).await.unwrap();
        }
        let truncate = Op::Truncate { ino: file, size: 0, mtime: None };
        let replies = client.mutate_all(vec![truncate, Op::Release { ino: file }]).await;
        let Ok(Reply::Inode(attr)) = &replies[0] else { panic!("{replies:?}") };
        assert_eq!(attr.size, 0);
        assert_eq!(replies[1], Ok(Reply::Done));
        monitor.stop().await;
    });
}

#[test]
fn names_that_are_too_long_for_the_store_are_refused() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut client = Client::open(&cluster, &monitor).await;
        let file = client.create(b"file").await;
        let long = vec![b'n'; 70_000];
        let ops = vec![
            unlink(&long),
            create(Ino(client.inodes.next().unwrap()), Ino::ROOT, &long),
            Op::Link { ino: file, parent: Ino::ROOT, name: long.clone() },
            Op::Rmdir { parent: Ino::ROOT, name: long.clone() },
            Op::RemoveXattr { ino: file, name: long.clone() },
            set_xattr(file, &long, Vec::new()),
        ];
        for reply in client.mutate_all(ops).await {
            assert!(reply.is_err(), "{reply:?}");
        }
        let query = Query::Lookup { parent: Ino::ROOT, name: long.clone() };
        assert_eq!(client.ask(query).await, Err(Errno::NameTooLong));
        let query = Query::GetXattr { ino: file, name: long };
        assert_eq!(client.ask(query).await, Err(Errno::NoAttribute));
        client.create(b"another").await;
        monitor.stop().await;
        cluster.start().await.stop().await;
    });
}

#[test]
fn a_mutation_that_is_too_long_for_the_log_is_refused() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut client = Client::open(&cluster, &monitor).await;
        let file = client.create(b"file").await;
        let limit = okapifs_protocol::types::limits::FRAME_HEADER_MAX as usize;
        for spare in [200, 80, 70, MIB] {
            let request = client.request(vec![set_xattr(file, b"user.a", vec![0; limit - spare])]);
            let Some(header) = okapifs_protocol::wire::try_encode(&request) else { continue };
            let answer = ask(client.peer.connection.clone(), header).await;
            assert!(
                matches!(answer, Response::Refused(Refusal::Malformed(_)))
                    || matches!(&answer, Response::Mutated(no, _) if no == &[Err(Errno::TooBig)]),
                "{answer:?}"
            );
        }
        client.create(b"another").await;
        monitor.stop().await;
    });
}

#[test]
fn a_query_whose_answer_is_too_long_is_refused() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut client = Client::open(&cluster, &monitor).await;
        let (ino, name) = (client.create(b"file").await, b"user.a".to_vec());
        let value = vec![7; okapifs_protocol::types::limits::XATTR_VALUE_MAX];
        client.mutate(set_xattr(ino, &name, value)).await.unwrap();
        let queries = vec![Query::GetXattr { ino, name }; 100];
        let request = Request::Query { session: client.session, queries };
        let answer = client.peer.call(&request).await;
        assert!(matches!(answer, Response::Refused(Refusal::Malformed(_))), "{answer:?}");
        let paths = Request::Admin(admin::Request::Paths(vec![ino; 500_000]));
        let answer = client.peer.call(&paths).await;
        assert!(matches!(answer, Response::Refused(Refusal::Malformed(_))), "{answer:?}");
        monitor.stop().await;
    });
}

#[test]
fn a_reader_waits_for_the_writer_to_release() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut writer = Client::open(&cluster, &monitor).await;
        let reader = Client::open(&cluster, &monitor).await;
        let file = writer.create(b"file").await;
        let answer = reader.begin(&reader.attr(file));
        assert_eq!(writer.peer.recalled().await, [file]);
        assert!(!answer.is_finished());
        writer.mutate(Op::Release { ino: file }).await.unwrap();
        let Response::Answers(answers, _) = answer.await.unwrap() else { panic!("no answer") };
        assert!(matches!(answers[..], [Ok(Answer::Attr(_))]));
        monitor.stop().await;
    });
}

#[test]
fn a_former_holder_is_not_penalized_for_the_next_holders_recall() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut first = Client::open(&cluster, &monitor).await;
        let mut second = Client::open(&cluster, &monitor).await;
        let reader = Client::open(&cluster, &monitor).await;
        let file = first.create(b"file").await;
        // The second client waits for the first, and the reader waits for any holder.
        let acquire = second.request(vec![Op::Acquire { ino: file }]);
        let acquired = second.begin(&acquire);
        assert_eq!(first.peer.recalled().await, [file]);
        let answer = reader.begin(&reader.attr(file));
        first.mutate(Op::Release { ino: file }).await.unwrap();
        acquired.await.unwrap();
        if !answer.is_finished() {
            // The second client is recalled now. The first only renews, past the recall timeout.
            let until = Instant::now() + RECALL_TIMEOUT + Duration::from_secs(2);
            while Instant::now() < until {
                sleep(Duration::from_secs(1)).await;
                for client in [&first, &reader] {
                    let renewed = client.peer.call(&client.renewal()).await;
                    let Response::Renewed(renewed) = renewed else { panic!("{renewed:?}") };
                    assert!(renewed.prolonged);
                }
            }
        }
        answer.await.unwrap();
        monitor.stop().await;
    });
}

#[test]
fn a_call_ends_with_its_connection_and_a_retry_is_done_once() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut writer = Client::open(&cluster, &monitor).await;
        let mut other = Client::open(&cluster, &monitor).await;
        let file = writer.create(b"file").await;
        let remove = other.request(vec![unlink(b"file")]);
        let connection = other.peer.connection.clone();
        let (lost, ()) = tokio::join!(connection.call(encode(&remove), Vec::new(), LONG), async {
            assert_eq!(writer.peer.recalled().await, [file]);
            connection.close();
        });
        lost.expect_err("the connection is gone");
        let attached = other.reattach(&cluster, &monitor, Vec::new()).await;
        assert!(matches!(attached, Response::Session(_)), "{attached:?}");
        let again = other.begin(&remove);
        writer.mutate(Op::Release { ino: file }).await.unwrap();
        let Response::Mutated(replies, _) = again.await.unwrap() else { panic!("no reply") };
        let [Ok(Reply::Removed(removed))] = &replies[..] else { panic!("{replies:?}") };
        assert_eq!((removed.attr.ino, removed.attr.nlink), (file, 0));
        assert!(removed.open_elsewhere);
        let Response::Mutated(same, _) = other.peer.call(&remove).await else { panic!("no reply") };
        assert_eq!(same, replies);
        monitor.stop().await;
    });
}

#[test]
fn a_file_that_is_created_and_open_outlives_its_name() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut client = Client::open(&cluster, &monitor).await;
        let file = client.create(b"file").await;
        client.mutate(unlink(b"file")).await.unwrap();
        let Ok(Answer::Attr(attr)) = client.ask(Query::Attr { ino: file }).await else {
            panic!("it is open and gone");
        };
        assert_eq!(attr.nlink, 0);
        let unpin = Request::Unpin { session: client.session, pins: vec![(file, 1)] };
        assert_eq!(client.peer.call(&unpin).await, Response::Done);
        assert_eq!(client.ask(Query::Attr { ino: file }).await, Err(Errno::Stale));
        monitor.stop().await;
    });
}

/// A client that gets no reply retries on a new connection, and the first call may arrive last.
#[test]
fn a_delayed_duplicate_does_not_reopen_a_closed_file() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut client = Client::open(&cluster, &monitor).await;
        let file = Ino(client.inodes.next().unwrap());
        let create = client.request(vec![create(file, Ino::ROOT, b"file")]);
        let queries = vec![Query::Open { ino: file, generation: 2 }];
        let open = Request::Query { session: client.session, queries };
        let opening = [&create, &open];
        for request in opening {
            client.peer.call(request).await;
        }
        client.mutate(Op::Release { ino: file }).await.unwrap();
        let unpin = Request::Unpin { session: client.session, pins: vec![(file, 2)] };
        assert_eq!(client.peer.call(&unpin).await, Response::Done);
        for request in opening {
            client.peer.call(request).await;
        }
        client.mutate(unlink(b"file")).await.unwrap();
        assert_eq!(client.ask(Query::Attr { ino: file }).await, Err(Errno::Stale));
        monitor.stop().await;
    });
}

#[test]
fn after_a_restart_removals_wait_until_all_clients_have_attached() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut holder = Client::open(&cluster, &monitor).await;
        let mut other = Client::open(&cluster, &monitor).await;
        let file = holder.create(b"file").await;
        holder.mutate(Op::Release { ino: file }).await.unwrap();
        let Response::Session(before) = other.reattach(&cluster, &monitor, Vec::new()).await else {
            panic!("not attached");
        };
        monitor.stop().await;

        let monitor = cluster.start().await;
        let Response::Session(after) = other.reattach(&cluster, &monitor, Vec::new()).await else {
            panic!("not attached");
        };
        assert!(after.placement.version > before.placement.version);
        let removal = other.request(vec![unlink(b"file")]);
        let removed = other.begin(&removal);
        // The removal has begun by the time that a later call is answered.
        other.ask(Query::Space { ino: Ino::ROOT }).await.unwrap();
        assert!(!removed.is_finished());
        holder.reattach(&cluster, &monitor, vec![(file, 1)]).await;
        removed.await.unwrap();
        assert!(holder.ask(Query::Attr { ino: file }).await.is_ok(), "it is open");

        // After another restart, closing the file frees it even though the holder did not list it.
        monitor.stop().await;
        let monitor = cluster.start().await;
        holder.reattach(&cluster, &monitor, Vec::new()).await;
        let unpin = Request::Unpin { session: holder.session, pins: vec![(file, 1)] };
        assert_eq!(holder.peer.call(&unpin).await, Response::Done);
        assert_eq!(holder.ask(Query::Attr { ino: file }).await, Err(Errno::Stale));
        monitor.stop().await;
    });
}

#[test]
fn after_a_restart_a_dead_client_delays_others_only_until_its_session_expires() {
    simulate(async || {
        let (cluster, monitor) = Cluster::new().started().await;
        let mut dead = Client::open(&cluster, &monitor).await;
        let mut other = Client::open(&cluster, &monitor).await;
        let file = dead.create(b"file").await;
        monitor.stop().await;

        let monitor = cluster.start().await;
        let started = Instant::now();
        other.reattach(&cluster, &monitor, Vec::new()).await;
        let removal = other.request(vec![unlink(b"file")]);
        let removed = other.begin(&removal);
        let renewing = async {
            loop {
                sleep(Duration::from_secs(2)).await;
                other.peer.call(&other.renewal()).await;
            }
        };
        let removed = tokio::select! {
            removed = removed => removed.unwrap(),
            () = renewing => unreachable!(),
        };
        let Response::Mutated(replies, _) = removed else { panic!("no reply: {removed:?}") };
        assert!(is_last_name_of(file, &replies), "{replies:?}");
        let took = started.elapsed();
        assert!(took > GRANT_TERM && took < SESSION_TIMEOUT + Duration::from_secs(5), "{took:?}");
        monitor.stop().await;
    });
}

//! A crash simulation that kills clients and servers between any two steps, a thousand times.
//!
//! Afterwards, no disk may hold data that no file needs, and no file may need data that no disk
//! holds. The test uses the real namespace, codec and shard stores, on simulated disks that lose
//! unsynced data and occasionally all their data. It simulates the protocol between them, in the
//! order of docs/design.md: put all shards, commit, report missing shards, delete, rebuild.

use std::sync::Arc;

use bytes::Bytes;
use okapifs::codec::restore::{is_whole, restore};
use okapifs::codec::shard::{StripeIdent, build};
use okapifs::env::random::Random;
use okapifs::env::sim::SeededRandom;
use okapifs::env::sim::disk::SimDisk;
use okapifs::monitor::namespace::check::check;
use okapifs::monitor::namespace::command::{Action, Command, Outcome, Removal};
use okapifs::monitor::namespace::{apply, grants, query};
use okapifs::monitor::store::Store as _;
use okapifs::monitor::store::memory::MemoryStore;
use okapifs::server::store::Store;
use okapifs::types::{
    ClusterId, Codec, Epoch, Errno, FileKind, Incarnation, Ino, OpSeq, Program, ServerId,
    SessionId, ShardIndex, ShardPlace, Slot, SlotSeq, StripeId, StripePiece, StripeRecord,
    TicketKey, Timestamp, Width,
};
use okapifs::wire::metadata::ClientInfo;
use okapifs::wire::mutations::{Commit, CommitPiece, Create, Mutation, Op, Reply};
use okapifs::wire::servers::{Listing, Register, Usage, Witnessed};
use okapifs::wire::shards::ShardId;

const WORLDS: u64 = 20;
const DEATHS: u64 = 50;
const CLUSTER: ClusterId = ClusterId(7);
const INCARNATION: Incarnation = Incarnation(1);
const WIDTH: Width = Width { data: 2, parity: 1 };

#[test]
fn whoever_dies_wherever_leaves_neither_garbage_nor_gaps() {
    let mut seen = Seen::default();
    for seed in 0..WORLDS {
        let mut world = World::new(seed);
        for _ in 0..DEATHS {
            world.something_dies();
            world.converge();
            world.verify();
        }
        seen.garbage += world.seen.garbage;
        seen.gaps += world.seen.gaps;
        seen.refused += world.seen.refused;
    }
    assert!(seen.garbage > 100 && seen.gaps > 10 && seen.refused > 10, "{seen:?}");
}

/// What there was to clean up.
#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    /// Shards that no stripe needed.
    garbage: usize,
    /// Shards that a stripe needed and that were not there.
    gaps: usize,
    /// Commits of what a server had acknowledged before it died.
    refused: usize,
}

struct Server {
    id: ServerId,
    epoch: Epoch,
    disk: SimDisk,
    store: Store,
}

struct World {
    seed: u64,
    random: SeededRandom,
    state: MemoryStore,
    commands: i64,
    servers: Vec<Server>,
    session: SessionId,
    seq: u64,
    inodes: std::ops::Range<u64>,
    stripes: std::ops::Range<u64>,
    files: Vec<(Ino, String)>,
    seen: Seen,
}

/// Where the client dies, if it does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Death {
    /// It does not.
    None,
    /// After so many puts.
    Putting(u64),
    /// When all is durable, before the commit.
    Committing,
    /// After the commit, of which it never hears.
    Hearing,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            seed,
            random: SeededRandom::new(seed),
            state: MemoryStore::new(),
            commands: 0,
            servers: Vec::new(),
            session: SessionId(0),
            seq: 0,
            inodes: 0..0,
            stripes: 0..0,
            files: Vec::new(),
            seen: Seen::default(),
        };
        let (cluster, incarnation) = (CLUSTER, INCARNATION);
        world.act(Action::Bootstrap { cluster, incarnation, width: WIDTH, min_copies: 2 });
        for number in 0..3 {
            let disk = SimDisk::new(1 << 30);
            let store = Store::open(Arc::new(disk.clone()), CLUSTER, None).expect("a new one");
            let (id, epoch) = world.register(number);
            world.servers.push(Server { id, epoch, disk, store });
        }
        world.open_session();
        world
    }

    fn below(&self, limit: u64) -> u64 {
        self.random.u64() % limit
    }

    fn act(&mut self, action: Action) -> Outcome {
        self.commands += 1;
        let time = Timestamp { seconds: self.commands, nanos: 0 };
        let command = Command { term: 1, time, actions: vec![action] };
        let mut applied = apply(&self.state, &command).expect("the store works");
        self.state.write(&applied.batch).expect("the store works");
        applied.outcomes.remove(0)
    }

    /// Each start is another process, and so another epoch.
    fn register(&mut self, number: usize) -> (ServerId, Epoch) {
        let name = format!("server-{number}");
        let register = Register {
            address: format!("{name}:1"),
            domain: name.clone(),
            node: String::new(),
            pid: 1,
            instance: self.random.u64(),
            dir: String::new(),
            usage: Usage { used_bytes: 0, capacity_bytes: 1 << 30 },
            program: Program::this(),
            witnessed: Witnessed::default(),
        };
        let action = Action::RegisterServer { name, register, key: TicketKey([1; 32]) };
        match self.act(action) {
            Outcome::Server { server, epoch, .. } => (server, epoch),
            other => panic!("{other:?}"),
        }
    }

    fn open_session(&mut self) {
        let client = ClientInfo {
            node: String::new(),
            boot: String::new(),
            run_lock: String::new(),
            host: String::new(),
            mountpoint: String::new(),
            pid: 1,
            program: Program::this(),
        };
        let (owner, nonce) = ("client".to_owned(), self.random.u128());
        match self.act(Action::OpenSession { owner, client, nonce }) {
            Outcome::Session(session) => self.session = session,
            other => panic!("{other:?}"),
        }
        self.seq = 0;
        self.inodes = self.range(Op::LeaseInodes);
        self.stripes = self.range(Op::LeaseStripes { done_below: StripeId(0) });
    }

    fn range(&mut self, op: Op) -> std::ops::Range<u64> {
        match self.mutate(op) {
            Ok(Reply::Range { first, count }) => first..first + count,
            other => panic!("{other:?}"),
        }
    }

    fn mutate(&mut self, op: Op) -> Result<Reply, Errno> {
        self.seq += 1;
        let mutation = Mutation { slot: Slot(0), seq: SlotSeq(self.seq), op };
        let removes = grants::removed_by_op(&self.state, &mutation.op).expect("the store works");
        let removes: Vec<_> =
            removes.into_iter().map(|ino| Removal { ino, pinned_by: Vec::new() }).collect();
        loop {
            let (session, mutation) = (self.session, mutation.clone());
            let (removes, moves) = (removes.clone(), Vec::new());
            match self.act(Action::mutate(session, mutation, removes, moves)) {
                Outcome::Mutated(reply) => return reply,
                Outcome::Partly => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// A file is written while somebody dies, or one is removed while a server does.
    fn something_dies(&mut self) {
        let victim = usize::try_from(self.below(4)).expect("few");
        if let Some(server) = self.servers.get(victim) {
            // In the middle of whatever it does next: between a write and its sync, say.
            server.disk.fail_after(self.below(12));
        }
        if !self.files.is_empty() && self.below(3) == 0 {
            let at = usize::try_from(self.below(self.files.len() as u64)).expect("few");
            let (_, name) = self.files.swap_remove(at);
            let name = name.into_bytes();
            self.mutate(Op::Unlink { parent: Ino::ROOT, name }).expect("it is there");
            self.free();
            self.delete();
        }
        let death = match self.below(6) {
            0 | 1 => Death::Putting(self.below(3)),
            2 => Death::Committing,
            3 => Death::Hearing,
            _ => Death::None,
        };
        self.write(death);
        if victim < self.servers.len() {
            if self.below(4) == 0 {
                // It comes back with another disk.
                self.servers[victim].disk = SimDisk::new(1 << 30);
            }
            self.restart(victim);
        }
        if death != Death::None {
            let session = self.session;
            while self.act(Action::CloseSession { session, evicted: true }) == Outcome::Partly {}
            self.open_session();
        }
    }

    fn free(&mut self) {
        for ino in query::doomed(&self.state, 100).expect("the store works") {
            while self.act(Action::Free { ino }) == Outcome::Partly {}
        }
    }

    fn restart(&mut self, number: usize) {
        let (id, epoch) = self.register(number);
        let seed = self.random.u64();
        let server = &mut self.servers[number];
        server.disk.crash(seed);
        server.store = Store::open(Arc::new(server.disk.clone()), CLUSTER, None).expect("it opens");
        (server.id, server.epoch) = (id, epoch);
    }

    /// Writes a new file, as a client does; it gives up when a server does.
    fn write(&mut self, death: Death) {
        let ino = Ino(self.inodes.next().expect("few files a session"));
        let name = format!("{}-{}", self.commands, ino);
        let create = Create {
            parent: Ino::ROOT,
            name: name.clone().into_bytes(),
            ino,
            kind: FileKind::Regular,
            mode: 0o644,
            uid: 0,
            gid: 0,
            umask: 0,
            rdev: 0,
            target: Vec::new(),
            open: true,
        };
        self.mutate(Op::Create(create)).expect("it is new");
        self.files.push((ino, name));
        let id = StripeId(self.stripes.next().expect("few stripes a session"));
        // Some lie in packs, others in files of their own.
        let most = if self.below(4) == 0 { 1 << 20 } else { 1 << 16 };
        let length = u32::try_from(1 + self.below(most)).expect("small");
        let mut payload = vec![0; length as usize];
        self.random.fill(&mut payload);
        let piece = StripePiece { ino, file_offset: 0, stripe_offset: 0, length };
        let ident =
            StripeIdent { cluster: CLUSTER, incarnation: INCARNATION, stripe: id, width: WIDTH };
        let images = build(ident, Codec::ReedSolomon, &Bytes::from(payload), &[piece]);
        let epochs: Vec<Epoch> = self.servers.iter().map(|server| server.epoch).collect();
        for (number, (image, server)) in (0..).zip(images.iter().zip(&self.servers)) {
            let shard = ShardId { stripe: id, index: ShardIndex(number) };
            let is_dead = death == Death::Putting(number.into());
            if is_dead || server.store.put(shard, &image.bytes()).is_err() {
                return;
            }
        }
        if death == Death::Committing {
            return;
        }
        let places = self.servers.iter().zip(&images);
        let places =
            places.map(|(server, image)| ShardPlace { server: server.id, hash: image.hash });
        let (codec, shards) = (Codec::ReedSolomon, places.collect());
        let stripe = StripeRecord { id, width: WIDTH, codec, length, shards };
        let pieces = vec![CommitPiece { piece, mtime: None, md5: None, release: false }];
        let reborn = usize::try_from(self.below(16)).expect("few");
        if reborn < self.servers.len() {
            self.restart(reborn);
        }
        match self.mutate(Op::Commit(Commit { stripe, epochs, pieces })) {
            Ok(Reply::Committed(_)) if reborn >= self.servers.len() => {}
            // What was acknowledged before a restart may be lost since.
            Err(Errno::Stale) if reborn < self.servers.len() => self.seen.refused += 1,
            other => panic!("seed {}: {other:?}", self.seed),
        }
    }

    /// What follows when everybody is back.
    fn converge(&mut self) {
        // The client has no stripe under way.
        let done_below = StripeId(self.stripes.start);
        self.mutate(Op::CloseStripes { done_below }).expect("they are its own");
        self.free();
        self.delete();
        for number in 0..self.servers.len() {
            let server = &self.servers[number];
            let (id, (present, _)) = (server.id, server.store.list(ShardId::default(), usize::MAX));
            let garbage = query::garbage(&self.state, id, &present).expect("the store works");
            assert_eq!(server.store.delete(&garbage).len(), garbage.len());
            self.seen.garbage += garbage.len();
            let (first, end) = (Listing::ALL.first(), Listing::ALL.end());
            let all = (first, end);
            let missing = query::missing(&self.state, id, all, OpSeq(u64::MAX), &present);
            let (missing, compared) = missing.expect("the store works");
            assert_eq!(compared, end, "there are few");
            for shard in missing {
                self.make_anew(number, shard);
                self.seen.gaps += 1;
            }
        }
    }

    /// Servers delete what they are told to, as far as they can.
    fn delete(&mut self) {
        for number in 0..self.servers.len() {
            let server = &self.servers[number];
            let id = server.id;
            let doomed = query::reap_list(&self.state, id, None, 1000).expect("the store works");
            let doomed: Vec<ShardId> = doomed.into_iter().map(|(shard, _)| shard).collect();
            let shards = server.store.delete(&doomed);
            self.act(Action::Reaped { server: id, shards });
        }
    }

    fn make_anew(&self, number: usize, shard: ShardId) {
        let stripe = query::stripe(&self.state, shard.stripe).expect("the store works");
        let stripe = stripe.expect("it is missed, so it lives");
        let images: Vec<Bytes> = (0..3)
            .map(ShardIndex)
            .filter(|index| *index != shard.index)
            .filter_map(|index| {
                let place = stripe.shards[usize::from(index.0)];
                let server = self.servers.iter().find(|server| server.id == place.server)?;
                let image = server.store.image(ShardId { index, ..shard }).ok()?;
                is_whole(&image, place.hash).then_some(image)
            })
            .collect();
        let made = restore(&stripe, shard.index, &images);
        let made = made.unwrap_or_else(|error| panic!("seed {}: {shard:?}: {error}", self.seed));
        self.servers[number].store.put(shard, &made.bytes()).expect("its disk is well");
    }

    /// Every disk has what it should, whole, and nothing else.
    fn verify(&self) {
        let (seed, checked) = (self.seed, check(&self.state, &[], u64::MAX));
        assert_eq!(checked.expect("the store works").problems, Vec::<String>::new(), "seed {seed}");
        let (live, _) = query::live_stripes(&self.state, StripeId(0), 10_000).expect("it works");
        for server in &self.servers {
            let (present, _) = server.store.list(ShardId::default(), usize::MAX);
            let mut wanted = Vec::new();
            for (stripe, _) in &live {
                for (index, place) in (0..).map(ShardIndex).zip(&stripe.shards) {
                    if place.server == server.id {
                        wanted.push((ShardId { stripe: stripe.id, index }, place.hash));
                    }
                }
            }
            assert_eq!(present, wanted, "seed {seed}, server {}", server.id);
            for (shard, hash) in present {
                let image = server.store.image(shard).expect("it is there");
                assert!(is_whole(&image, hash), "seed {seed}: {shard:?}");
            }
        }
    }
}

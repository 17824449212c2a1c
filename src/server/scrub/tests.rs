//! Tests of the scrubber's speed limit. A short period stands in for a large disk.

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::*;
use crate::admission::Admission;
use crate::backup::reporter::Reporter;
use crate::store::Store;
use crate::throttle::Throttle;
use okapifs_protocol::codec::shard::build;
use okapifs_protocol::crypto::{Authority, Role};
use okapifs_protocol::types::{ClusterId, Codec, Timestamp};
use okapifs_runtime::clock::Clock;
use okapifs_runtime::disk::Disk;
use okapifs_runtime::fixtures::{at, ident, issue, ms, shard};
use okapifs_runtime::sim::ManualClock;
use okapifs_runtime::sim::disk::SimDisk;

const CLUSTER: ClusterId = ClusterId(1);
const SHARDS: u64 = 20;
/// The time that one walk over the heads takes without the limit, and a little more.
const PERIOD: Duration = Duration::from_secs(1);

struct Server {
    clock: ManualClock,
    disk: SimDisk,
    scrub: Scrub,
}

impl Server {
    /// Stores the shards of stripes 1 to [`SHARDS`], each in its own file.
    fn new() -> Self {
        let (clock, disk) = (ManualClock::new(Timestamp::default()), SimDisk::new(1 << 30));
        let store = Store::open(Arc::new(disk.clone()), CLUSTER, None).unwrap();
        let payload = Bytes::from(vec![9; 260 << 10]);
        for stripe in 1..=SHARDS {
            let images = build(ident(CLUSTER, stripe, 1, 0), Codec::ReedSolomon, &payload, &[]);
            store.put(shard(stripe), &images[0].bytes()).unwrap();
        }
        let authority = Authority::create(CLUSTER, Timestamp::default()).unwrap();
        let shared = Shared {
            deriver: crate::deriver::Deriver::new(false),
            store,
            reporter: Reporter::new(Arc::new(disk.clone()), CLUSTER),
            credentials: issue(&authority, Role::Server, "s", Timestamp::default()),
            witness: Mutex::default(),
            witness_file: Mutex::default(),
            notes: Default::default(),
            verdict: Mutex::default(),
            set_aside: Mutex::default(),
            throttle: Arc::new(Throttle::new(Arc::new(clock.clone()), 10, None)),
            clock: Arc::new(clock.clone()),
            standing: RwLock::default(),
            admission: Admission::default(),
            scrubbed: Mutex::default(),
            unlisted: Mutex::default(),
            sharers: Arc::new(|| 1),
        };
        Self { clock, disk, scrub: Scrub::new(Arc::new(shared), String::new(), Some(PERIOD)) }
    }

    fn flip(&self, stripe: u64, byte: usize) {
        let name = format!("{stripe:016x}-00.shard");
        let path = self.disk.files().into_iter().find(|path| path.ends_with(&name)).unwrap();
        self.disk.flip(&path, byte, 0);
    }

    /// Runs only the walk over the heads, and returns how many it checks in that time.
    fn heads_in(&mut self, time: Duration) -> u64 {
        let (end, mut heads) = (self.clock.monotonic() + time, 0);
        while self.clock.monotonic() < end {
            let wait = self.scrub.walk(Depth::Heads);
            self.scrub.count();
            heads += u64::from(wait.is_zero() && self.scrub.state.heads != ShardId::default());
            self.clock.advance(wait.min(ms(100)));
        }
        heads
    }
}

#[test]
fn a_healthy_server_checks_two_heads_a_second() {
    let heads = Server::new().heads_in(at(60));
    assert!((100..=120).contains(&heads), "{heads}");
}

#[test]
fn a_bad_head_lifts_the_limit_for_one_walk() {
    let mut server = Server::new();
    assert_eq!(server.heads_in(at(2)), 3);
    server.flip(4, 20);
    server.flip(3, 20);
    // The walk must wrap around before it finds the second bad head.
    server.heads_in(2 * PERIOD);
    assert_eq!(server.scrub.shared.store.damaged(), 2);
    server.heads_in(2 * PERIOD);
    assert!(server.heads_in(at(10)) <= 20);
}

#[test]
fn a_read_lifts_the_limit_if_it_finds_a_bad_head_but_not_for_a_bad_block() {
    for (byte, is_lifted) in [(20, true), (100_000, false)] {
        let mut server = Server::new();
        server.flip(7, byte);
        server.scrub.shared.store.image(shard(7)).unwrap_err();
        let heads = server.heads_in(at(2));
        assert_eq!(heads > 4, is_lifted, "{heads}");
    }
}

#[test]
fn a_removed_file_is_found_within_a_day_without_the_walks() {
    let mut server = Server::new();
    let path = server.disk.files().into_iter().rfind(|path| path.ends_with(".shard")).unwrap();
    server.disk.remove(&path).unwrap();
    for _ in 0..256 {
        server.clock.advance(Duration::from_secs(DIRECTORY_SECONDS as u64));
        server.scrub.compare_names();
    }
    assert_eq!(server.scrub.shared.store.take_lost(), [shard(SHARDS)]);
}

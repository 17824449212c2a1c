//! Tests of rebalancing on synthetic clusters, in which shards move as planned and servers report
//! their usage a moment later.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::super::plan::{Look, Plan};
use super::{Level, NEAR, PARTS, UNEVEN};
use crate::namespace::query::{Absences, Impaired, Walk};
use crate::service::leader::state::rebuild::tests::{entry, plan_with_floor};
use crate::service::leader::state::servers::Host;
use okapifs_protocol::types::{
    Codec, ServerId, ServerState, ShardHash, ShardIndex, ShardPlace, StorageClass, StripeId,
    StripeRecord, Weight, Width,
};
use okapifs_protocol::wire::servers::Usage;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

const SHARD: u64 = 4 << 20;
/// The number of heartbeats before a server's reported usage reflects a move.
const LATE: usize = 2;
const HOUR: Duration = Duration::from_secs(60 * 60);

struct World {
    now: Duration,
    /// Raising this interrupts rebalancing for a moment.
    losses: u64,
    plan: Plan,
    hosts: Vec<Host>,
    stripes: BTreeMap<StripeId, StripeRecord>,
    /// The destination and source of each move that the servers have not reported yet.
    untold: VecDeque<Vec<(ServerId, ServerId)>>,
    /// How often each shard was moved.
    moved: BTreeMap<ShardId, u32>,
}

impl World {
    fn new(servers: impl IntoIterator<Item = (u64, u64)>) -> Self {
        let host = |(id, (domain, shards)): (u64, (u64, u64))| Host {
            entry: entry(id, domain),
            takes_data: true,
            deletes: true,
            is_missed: false,
            lost_from: None,
            is_assumed_up: false,
            usage: Usage { used_bytes: 0, capacity_bytes: shards * SHARD },
        };
        Self {
            now: Duration::from_secs(1),
            losses: 1,
            plan: plan_with_floor(),
            hosts: (1..).zip(servers).map(host).collect(),
            stripes: BTreeMap::new(),
            untold: VecDeque::new(),
            moved: BTreeMap::new(),
        }
    }

    fn host(&mut self, id: ServerId) -> &mut Host {
        self.hosts.iter_mut().find(|host| host.entry.id == id).unwrap()
    }

    /// Writes a stripe with one parity shard to these servers.
    fn write(&mut self, servers: &[ServerId]) {
        let id = StripeId(self.stripes.len() as u64 + 1);
        let data = u8::try_from(servers.len() - 1).unwrap();
        let place = |server: &ServerId| ShardPlace { server: *server, hash: ShardHash::default() };
        let record = StripeRecord {
            id,
            width: Width { data, parity: 1 },
            codec: Codec::ReedSolomon,
            length: u32::from(data) * SHARD as u32,
            shards: servers.iter().map(place).collect(),
        };
        self.stripes.insert(id, record);
        servers.iter().for_each(|server| self.host(*server).usage.used_bytes += SHARD);
    }

    /// Fills these servers at random with stripes of this width, until no more fit or half of the
    /// total capacity is used.
    fn fill(&mut self, random: &SeededRandom, servers: &[ServerId], width: usize) {
        loop {
            let used: u64 = self.hosts.iter().map(|host| host.usage.used_bytes).sum();
            let room: u64 = self.hosts.iter().map(|host| host.usage.capacity_bytes).sum();
            let mut order = servers.to_vec();
            order.sort_by_cached_key(|_| random.u64());
            let mut taken = BTreeSet::new();
            order.retain(|id| {
                let host = self.host(*id);
                Level::of(host).parts() < PARTS * 4 / 5
                    && taken.len() < width
                    && taken.insert(host.entry.domain.clone())
            });
            if order.len() < width || used > room / 2 {
                return;
            }
            self.write(&order);
        }
    }

    /// Simulates a walk over the stripes.
    fn find(&self, look: &Look) -> (Vec<Impaired>, Option<StripeId>) {
        let Look::For(Walk { from, found_max, .. }, absences) = look else {
            return (Vec::new(), None);
        };
        let mut found = Vec::new();
        for (id, stripe) in self.stripes.range(from..) {
            if found.len() == *found_max {
                return (found, Some(*id));
            }
            let shards = (0..).map(ShardIndex).zip(&stripe.shards);
            let wanted = shards.filter(|(_, place)| absences.leaving.contains(&place.server));
            let wanted: Vec<ShardId> =
                wanted.map(|(index, _)| ShardId { stripe: *id, index }).collect();
            if !wanted.is_empty() {
                let (stripe, class) = (stripe.clone(), StorageClass::NONE);
                found.push(Impaired { stripe, class, wanted, missing: Vec::new() });
            }
        }
        (found, None)
    }

    /// Advances the time, and returns the number of shards that moved.
    fn step(&mut self, time: Duration) -> usize {
        self.now += time;
        if self.untold.len() >= LATE {
            for (to, from) in self.untold.pop_front().unwrap() {
                self.host(to).usage.used_bytes += SHARD;
                self.host(from).usage.used_bytes -= SHARD;
            }
        }
        let mut moves = Vec::new();
        if let Some(look) = self.plan.next(self.now, &self.hosts, self.losses, Absences::default) {
            let found = self.find(&look);
            moves = self.plan.found(&look, found, &self.hosts, self.now);
        }
        let mut untold = Vec::new();
        for one in &moves {
            assert_eq!(self.plan.made(one.to, &[one.shard], self.now), [one.shard]);
            let stripe = self.stripes.get_mut(&one.shard.stripe).unwrap();
            let place = &mut stripe.shards[usize::from(one.shard.index.0)];
            untold.push((one.to, std::mem::replace(&mut place.server, one.to)));
            *self.moved.entry(one.shard).or_default() += 1;
            let servers: Vec<ServerId> = stripe.shards.iter().map(|place| place.server).collect();
            let domains: BTreeSet<String> =
                servers.iter().map(|server| self.host(*server).entry.domain.clone()).collect();
            assert_eq!(domains.len(), servers.len(), "two shards in one domain");
        }
        self.untold.push_back(untold);
        moves.len()
    }

    /// Runs until no shard has moved for ten minutes.
    fn settle(&mut self) {
        let (mut quiet, mut steps) = (0, 0);
        while quiet < 600 {
            quiet = if self.step(Duration::from_secs(1)) > 0 { 0 } else { quiet + 1 };
            steps += 1;
            assert!(steps < 20_000, "it never ends");
        }
        assert!(!self.plan.is_balancing());
    }

    fn spread(&self) -> u64 {
        let levels = || self.hosts.iter().map(|host| Level::of(host).parts());
        levels().max().unwrap() - levels().min().unwrap()
    }
}

#[test]
fn a_new_server_gets_its_share_and_then_nothing_moves() {
    let random = SeededRandom::new(1);
    let mut world = World::new((1..=5).map(|domain| (domain, 1000)));
    world.fill(&random, &[1, 2, 3, 4].map(ServerId), 3);
    assert!(world.spread() > PARTS / 2);
    world.settle();
    assert!(world.spread() <= NEAR + 2 * PARTS / 1000, "{}", world.spread());
    assert!(world.moved.values().all(|times| *times == 1), "no shard moves twice");
    let fair = world.host(ServerId(5)).usage.used_bytes / SHARD;
    assert!(world.moved.len() as u64 <= fair * 11 / 10, "{} for {fair}", world.moved.len());
}

#[test]
fn a_new_server_gives_space_to_all_servers_of_a_full_cluster() {
    let mut world = World::new([(1, 100), (2, 100), (3, 100), (4, 50)]);
    for _ in 0..97 {
        world.write(&[1, 2, 3].map(ServerId));
    }
    let new = world.hosts.pop().unwrap();
    world.settle();
    world.hosts.push(new);
    world.losses += 1;
    world.step(Duration::from_secs(1));
    while world.moved.is_empty() || world.plan.is_balancing() {
        assert!(world.plan.is_rebalancing_now(world.now), "writers wait, and history stays");
        world.step(Duration::from_secs(1));
    }
    world.settle();
    assert!(!world.plan.is_rebalancing_now(world.now));
    assert!(world.hosts.iter().all(|host| host.usage.room_bytes() >= 5 * SHARD));
}

#[test]
fn a_high_weight_does_not_take_the_last_space_from_writers() {
    let mut world = World::new([(1, 100), (2, 100), (3, 100)]);
    for pair in [[1, 2], [2, 3], [3, 1]].repeat(35) {
        world.write(&pair.map(ServerId));
    }
    world.hosts[..2].iter_mut().for_each(|host| host.entry.weight = Weight::MAX);
    world.settle();
    let room: u64 = world.hosts[..2].iter().map(|host| host.usage.room_bytes()).sum();
    assert_eq!(2 * room, 256 << 20);
}

/// Rebalancing used to stop with levels a tenth apart if a server was briefly missing near the end.
#[test]
fn an_interrupted_rebalance_is_finished() {
    let mut world = World::new((1..=5).map(|domain| (domain, 20_000)));
    world.fill(&SeededRandom::new(3), &[1, 2, 3, 4].map(ServerId), 3);
    while world.spread() >= UNEVEN {
        world.step(Duration::from_secs(1));
    }
    assert!(world.spread() > 3 * NEAR, "{}", world.spread());
    world.losses += 1;
    world.settle();
    assert!(world.spread() <= 2 * NEAR, "{}", world.spread());
}

#[test]
fn a_new_leader_continues_rebalancing_once_all_servers_have_reported() {
    let mut world = World::new((1..=4).map(|domain| (domain, 1000)));
    for _ in 0..80 {
        world.write(&[1, 2, 3].map(ServerId));
    }
    assert!(world.spread() < UNEVEN);
    world.plan = Plan::for_new_leader(true);
    for is_assumed_up in [true, false] {
        assert!(world.plan.is_balancing());
        world.hosts[0].is_assumed_up = is_assumed_up;
        let moved: usize = (0..15).map(|_| world.step(Duration::from_millis(200))).sum();
        assert_eq!(moved == 0, is_assumed_up);
    }
    world.settle();
    assert!(world.spread() <= 2 * NEAR, "{}", world.spread());
}

#[test]
fn a_new_leader_does_not_rebalance_by_outdated_usage() {
    let mut world = World::new((1..=4).map(|domain| (domain, 1000)));
    world.fill(&SeededRandom::new(1), &[1, 2, 3, 4].map(ServerId), 3);
    // This server was empty when it last registered, and its first heartbeat is late.
    let heard = world.hosts[0].clone();
    (world.hosts[0].is_assumed_up, world.hosts[0].usage.used_bytes) = (true, 0);
    for _ in 0..5 {
        world.step(Duration::from_millis(200));
    }
    world.hosts[0] = heard;
    world.settle();
    assert_eq!(world.moved.len(), 0);
}

#[test]
fn small_differences_and_absent_servers_are_left_alone() {
    let mut world = World::new((1..=4).map(|domain| (domain, 100)));
    for _ in 0..9 {
        world.write(&[1, 2, 3].map(ServerId));
    }
    world.settle();
    assert_eq!(world.moved.len(), 0, "less than a tenth");
    for _ in 0..40 {
        world.write(&[1, 2, 3].map(ServerId));
    }
    world.hosts[1].entry.state = ServerState::Suspect;
    world.settle();
    assert_eq!(world.moved.len(), 0, "it is missed");
    world.hosts[1].entry.state = ServerState::Up;
    world.settle();
    assert!(world.moved.len() > 30);
}

#[test]
fn weights_are_followed() {
    let mut world = World::new((1..=6).map(|domain| (domain, 500)));
    world.fill(&SeededRandom::new(2), &[1, 2, 3, 4, 5, 6].map(ServerId), 3);
    let (before, frozen) = (world.spread(), world.hosts[5].usage);
    assert!(before < PARTS / 10, "{before}");
    world.hosts[0].entry.weight = Weight(50);
    world.hosts[5].entry.weight = Weight(0);
    world.settle();
    let used = |at: usize| world.hosts[at].usage.used_bytes;
    assert!((45..55).contains(&(100 * used(0) / used(1))), "{} of {}", used(0), used(1));
    assert_eq!(world.hosts[5].usage, frozen, "it gets nothing new, and keeps what it has");
}

/// With any sizes and domains, rebalancing ends, moves little more than necessary, and does not
/// restart.
#[test]
fn any_cluster_comes_to_rest() {
    let (mut moved, mut needed) = (0, 0);
    for seed in 0..60 {
        let random = SeededRandom::new(seed);
        let below = |most: u64| random.u64() % most;
        let domains = 3 + below(6);
        let servers = (0..domains + below(domains)).map(|at| (at % domains, 200 << below(3)));
        let mut world = World::new(servers);
        for host in &mut world.hosts {
            host.entry.weight = Weight([50, 100, 100, 100, 200][below(5) as usize]);
        }
        let all: Vec<ServerId> = world.hosts.iter().map(|host| host.entry.id).collect();
        let old: Vec<ServerId> = all.iter().copied().filter(|_| below(4) > 0).collect();
        world.fill(&random, &old, 2 + below(domains - 1) as usize);
        let before: Vec<u64> = world.hosts.iter().map(|host| host.usage.used_bytes).collect();
        world.settle();
        let after = world.hosts.iter().map(|host| host.usage.used_bytes);
        let given: u64 = before.iter().zip(after).map(|(then, now)| then.saturating_sub(now)).sum();
        needed += given / SHARD;
        moved += world.moved.values().sum::<u32>();
        for _ in 0..30 {
            assert_eq!(world.step(HOUR / 10), 0, "seed {seed}: it moves again");
        }
    }
    assert!(u64::from(moved) <= needed * 5 / 4, "{moved} moves where {needed} were needed");
}

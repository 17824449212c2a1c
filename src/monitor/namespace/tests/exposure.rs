//! Tests that the counts, the bounds and the walks agree with the plain queries in `risk`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures::poll;

use super::super::command::ShardMove;
use super::super::query::{Exposure, Figures, Outage, ShardCounts, ShardSet, StripeWalk};
use super::*;
use crate::counted::CountedStore;
use crate::store::prefix_end;

/// Returns a world with stripes of 2+1 and of 1+0, some of which have died or moved. The fourth
/// server is in the first one's domain.
fn mixed_world() -> (World, Vec<ServerId>) {
    let mut world = World::new(1);
    let file = world.file(0, "f");
    for n in 0..40 {
        let mut commit = world.commit(0, &[piece(file, n * BLOCK, BLOCK, 0)]);
        if n % 5 == 0 {
            commit.stripe.width = Width { data: 1, parity: 0 };
            commit.stripe.shards.rotate_left(n as usize % 3);
            commit.stripe.shards.truncate(1);
            commit.epochs.truncate(1);
        }
        world.op(0, Op::Commit(commit)).unwrap();
    }
    let to = world.register("four", "one");
    let first = |stripe| ShardId { stripe, index: ShardIndex(0) };
    let shards = Vec::from_iter(world.live_stripes().into_iter().step_by(3).map(first));
    world.act(Action::BeginMoves(shards.iter().map(|&shard| ShardMove { shard, to }).collect()));
    world.act(Action::FinishMoves { server: to, epoch: Epoch(1), shards });
    world.op(0, truncate(file, 33 * BLOCK)).unwrap();
    world.verify();
    let servers = world.servers.iter().copied().chain([to]).collect();
    (world, servers)
}

fn parity(parity: u8) -> VolumeChanges {
    VolumeChanges { parity: Some(parity), ..VolumeChanges::default() }
}

fn set_parity(world: &mut World, directory: Ino, to: u8) {
    assert_eq!(world.act(Action::SetVolume { directory, changes: parity(to) }), Outcome::Done);
}

/// Returns the stripes at risk and the domains to spare while all servers are up.
fn risk(world: &World) -> (u64, u8) {
    let (read, outage) = (&world.store, &Outage::default());
    assert!(check_outage(world, outage));
    let exposure = Exposure::from_counts(read, Some(&scanned(read)), outage).unwrap();
    let Figures { stripes, to_spare, .. } = exposure.unwrap().figures();
    (stripes.at_risk, to_spare)
}

fn scanned(read: &dyn Read) -> ShardCounts {
    let mut counts = ShardCounts::empty(read).unwrap();
    assert_eq!(counts.scan(read, StripeId(0)).unwrap(), None);
    counts
}

/// Checks all ways to assess an outage. Returns true if the counts determine it.
fn check_outage(world: &World, outage: &Outage) -> bool {
    let (read, counts) = (&world.store, scanned(&world.store));
    let (servers, lost) = (&outage.servers, &outage.lost.to_set());
    let stripes = query::stripes_status(read, servers, lost).unwrap();
    let figures = Figures {
        stripes,
        to_spare: query::to_spare(read, servers, lost).unwrap(),
        without_parity: query::without_parity(read, servers, lost).unwrap(),
    };
    let expected = (figures, query::losses(read, servers, lost).unwrap());
    let told = |exposure: Exposure| (exposure.figures(), exposure.losses(read).unwrap());

    let walked = StripeWalk::new(read.snapshot(), outage.clone()).unwrap().step().unwrap();
    assert_eq!(told(walked.unwrap()), expected, "{outage:?}");
    for counts in [None, Some(&counts)] {
        let bounds = Figures::bounds(read, counts, outage).unwrap();
        assert!(bounds.stripes.at_risk >= stripes.at_risk, "{outage:?}");
        assert!(bounds.stripes.missing_shards >= stripes.missing_shards, "{outage:?}");
        assert!(bounds.to_spare <= figures.to_spare && bounds.stripes.unreadable == 0);
    }
    let Some(mut counted) = Exposure::from_counts(read, Some(&counts), outage).unwrap() else {
        return false;
    };
    counted.find_examples(read, outage).unwrap();
    assert_eq!(told(counted), expected, "{outage:?}");
    true
}

#[test]
fn the_counts_are_exact_for_one_domain_and_a_walk_for_any_outage() {
    let (mut world, all) = mixed_world();
    // Some of these stripes are dead, and each server is also said to have lost shards that it does
    // not hold.
    let mut damaged = ShardSet::default();
    for n in 0..13 {
        let stripe = StripeId(world.live_stripes()[0].0 + 3 * n + n % 2);
        damaged.insert(ShardId { stripe, index: ShardIndex(n as u8 % 3) });
    }
    for (parity, set) in (0..3).flat_map(|parity| (0..16).map(move |set| (parity, set))) {
        set_parity(&mut world, Ino::ROOT, parity);
        let servers: BTreeSet<_> = (0..4).filter(|n| set >> n & 1 == 1).map(|n| all[n]).collect();
        let is_one_domain = servers.len() < 2 || set == 0b1001;
        for shards in [ShardSet::default(), damaged.clone()] {
            let others = all.iter().filter(|server| !servers.contains(server));
            let lost = others.map(|server| (*server, shards.clone())).collect();
            let outage = Outage { servers: servers.clone(), lost, last_loss: 0 };
            assert_eq!(check_outage(&world, &outage), is_one_domain, "{outage:?}");
        }
    }
}

#[test]
fn stripes_are_judged_by_the_current_parity_of_their_volume() {
    let mut world = World::new(1);
    let file = world.file(0, "f");
    world.write(0, &[piece(file, 0, BLOCK, 0)]);
    assert_eq!(risk(&world), (0, 1));
    set_parity(&mut world, Ino::ROOT, 2);
    assert_eq!(risk(&world), (1, 1));
    // This stripe has one parity shard too, and is marked as thin for good.
    world.write(0, &[piece(file, BLOCK, BLOCK, 0)]);
    assert_eq!(risk(&world), (2, 1));
    set_parity(&mut world, Ino::ROOT, 1);
    assert_eq!(risk(&world), (0, 1));
}

#[test]
fn an_inner_volume_has_its_own_parity() {
    let mut world = World::new(1);
    let directory = world.directory(Ino::ROOT, "inner");
    assert_eq!(world.act(Action::CreateVolume { directory, changes: parity(1) }), Outcome::Done);
    let file = world.create(0, directory, "f", FileKind::Regular);
    world.write(0, &[piece(file, 0, BLOCK, 0)]);
    set_parity(&mut world, Ino::ROOT, 2);
    assert_eq!(risk(&world), (0, 1));
    set_parity(&mut world, directory, 0);
    assert_eq!(risk(&world), (0, 2), "a volume without parity promises nothing");
    set_parity(&mut world, directory, 3);
    assert_eq!(risk(&world), (1, 1));
    world.op(0, truncate(file, 0)).unwrap();
    assert_eq!(risk(&world), (0, 2));
}

#[test]
fn without_counts_no_stripe_is_known_to_be_safe() {
    let mut world = World::new(1);
    let uncounted = |world: &World| {
        let exposure = Exposure::from_counts(&world.store, None, &Outage::default());
        let exposure = exposure.unwrap().expect("it needs no walk");
        assert_eq!(exposure.losses(&world.store).unwrap(), Default::default());
        let Figures { stripes, to_spare, .. } = exposure.figures();
        (stripes.at_risk, stripes.missing_shards, to_spare)
    };
    assert_eq!(uncounted(&world), (0, 0, 1));
    let file = world.file(0, "f");
    world.write(0, &[piece(file, 0, BLOCK, 0)]);
    assert_eq!(uncounted(&world), (1, 0, 0));
}

#[test]
fn the_counts_are_not_exact_while_two_shards_share_a_domain() {
    let (mut world, all) = mixed_world();
    world.register("three", "two");
    let without = |servers: &[ServerId]| Outage {
        servers: servers.iter().copied().collect(),
        ..Outage::default()
    };
    assert!(!check_outage(&world, &without(&all[1..3])));
    assert!(check_outage(&world, &without(&all[1..2])), "no server has two shards of a stripe");
}

#[test]
fn many_lost_shards_are_left_to_a_walk() {
    let (world, all) = mixed_world();
    let (mut wiped, first) = (ShardSet::default(), world.live_stripes()[0].0);
    for id in first..first + 1001 {
        wiped.insert(ShardId { stripe: StripeId(id), index: ShardIndex(1) });
    }
    let outage = Outage { lost: [(all[1], wiped)].into_iter().collect(), ..Outage::default() };
    assert!(!check_outage(&world, &outage));
}

#[tokio::test]
async fn the_counts_follow_writes_during_a_scan_a_change_of_domain_and_a_received_state() {
    let (mut world, _) = mixed_world();
    let before_the_change = world.store.snapshot();
    world.register("three", "two");
    let (early, late) = world.log.split_at(20);

    let store = Arc::new(CountedStore::new(Arc::new(MemoryStore::new())));
    let write = |command: &Command| store.write(&apply(&*store, command).unwrap().batch).unwrap();
    let mut counting = pin!(Arc::clone(&store).keep_counted());
    early.iter().for_each(write);
    // The first poll takes the snapshot of the store.
    assert!(poll!(&mut counting).is_pending());
    let mut assert_counted = async |is_crowded: bool| {
        while store.view().unwrap().counts.is_none() {
            assert!(poll!(&mut counting).is_pending());
            tokio::task::yield_now().await;
        }
        let counts = store.view().unwrap().counts.unwrap();
        assert_eq!((&*counts, counts.has_crowds()), (&scanned(&*store), is_crowded));
    };
    let (change, late) = late.split_last().unwrap();
    late.iter().for_each(write);
    assert_counted(false).await;
    write(change);
    assert_counted(true).await;
    store.replace(before_the_change.scan(&[], &prefix_end(&[]))).unwrap();
    assert_counted(false).await;
}

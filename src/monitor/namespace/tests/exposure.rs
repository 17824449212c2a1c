//! Tests that the counts, the bounds and the walks agree with the plain queries in `risk`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures::poll;

use super::super::command::ShardMove;
use super::super::query::{Exposure, Figures, Outage, ShardCounts, ShardSet, StripeWalk};
use super::*;
use crate::monitor::counted::CountedStore;
use crate::monitor::store::prefix_end;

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
    let figures = Figures { stripes, to_spare: query::to_spare(read, servers, lost).unwrap() };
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
    let (world, all) = mixed_world();
    // Some of these stripes are dead, and each server is also said to have lost shards that it does
    // not hold.
    let mut damaged = ShardSet::default();
    for n in 0..13 {
        let stripe = StripeId(world.live_stripes()[0].0 + 3 * n + n % 2);
        damaged.insert(ShardId { stripe, index: ShardIndex(n as u8 % 3) });
    }
    for set in 0..16 {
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

//! Tests of shard moves, and of adding and removing servers.

use super::super::command::ShardMove;
use super::super::query::{Absences, Walk, impaired, losses, moves, surplus};
use super::model::Random;
use super::*;

/// A world with a fourth server, in a domain of its own, that no commit names.
fn with_spare(clients: usize) -> (World, ServerId) {
    let mut world = World::new(clients);
    let spare = world.register("four", "four");
    (world, spare)
}

fn shard(stripe: StripeId, index: u8) -> ShardId {
    ShardId { stripe, index: ShardIndex(index) }
}

impl World {
    fn begin(&mut self, shard: ShardId, to: ServerId) -> bool {
        self.act(Action::BeginMoves(vec![ShardMove { shard, to }]));
        moves(&self.store).unwrap().contains(&(shard, to))
    }

    fn finish(&mut self, server: ServerId, shard: ShardId) {
        let epoch = query::server(&self.store, server).unwrap().unwrap().epoch;
        self.act(Action::FinishMoves { server, epoch, shards: vec![shard] });
    }

    fn place(&self, shard: ShardId) -> ServerId {
        let stripe = query::stripe(&self.store, shard.stripe).unwrap().unwrap();
        stripe.shards[usize::from(shard.index.0)].server
    }
}

#[test]
fn a_shard_moves_and_the_old_copy_goes() {
    let (mut world, spare) = with_spare(1);
    let file = world.file(0, "f");
    let (stripe, _) = world.write(0, &[piece(file, 0, BLOCK, 0)]);
    let (moved, before) = (shard(stripe, 1), world.servers[1]);
    assert!(!world.begin(moved, world.servers[0]), "that one has another shard of it");
    assert!(world.begin(moved, spare));
    world.verify();
    let here = [(moved, ShardHash::default())];
    assert_eq!(surplus(&world.store, spare, &here).unwrap(), [], "it is awaited");
    let epoch = Epoch(9);
    world.act(Action::FinishMoves { server: spare, epoch, shards: vec![moved] });
    assert_eq!(world.place(moved), before, "the disk of another epoch proves nothing");
    world.finish(spare, moved);
    assert_eq!(world.place(moved), spare);
    assert_eq!(world.reap_list(before), [moved]);
    world.verify();
    assert!(!world.begin(moved, before), "an order to delete it is on its way there");
    world.reap();
    assert!(world.begin(moved, before));
    world.act(Action::CancelMoves(vec![moved]));
    assert_eq!((world.place(moved), world.reap_list(before)), (spare, vec![moved]));
    world.verify();
}

#[test]
fn a_move_ends_with_its_stripe_and_leaves_nothing() {
    let (mut world, spare) = with_spare(1);
    let file = world.file(0, "f");
    let (stripe, _) = world.write(0, &[piece(file, 0, BLOCK, 0)]);
    assert!(world.begin(shard(stripe, 2), spare));
    world.op(0, truncate(file, 0)).unwrap();
    world.verify();
    assert_eq!(moves(&world.store).unwrap(), []);
    assert_eq!(world.reap_list(spare), [shard(stripe, 2)]);
    world.finish(spare, shard(stripe, 2));
    world.verify();
}

#[test]
fn unrecorded_copies_of_a_shard_are_queued_for_deletion() {
    let (mut world, spare) = with_spare(1);
    let file = world.file(0, "f");
    let (stripe, _) = world.write(0, &[piece(file, 0, BLOCK, 0)]);
    let copy = shard(stripe, 0);
    let present = [(copy, ShardHash::default())];
    assert_eq!(surplus(&world.store, spare, &present).unwrap(), [copy]);
    assert_eq!(surplus(&world.store, world.servers[0], &present).unwrap(), []);
    world.act(Action::Surplus { server: spare, shards: vec![copy] });
    assert_eq!(world.reap_list(spare), [copy]);
    assert_eq!(surplus(&world.store, spare, &present).unwrap(), [], "it was told");
    world.verify();
}

#[test]
fn a_server_goes_when_no_stripe_needs_it() {
    let (mut world, spare) = with_spare(1);
    let file = world.file(0, "f");
    let (stripe, _) = world.write(0, &[piece(file, 0, BLOCK, 0)]);
    let (dead, _) = world.write(0, &[piece(file, BLOCK, BLOCK, 0)]);
    world.op(0, truncate(file, BLOCK)).unwrap();
    let remove = Action::RemoveServer { name: "two".to_owned() };
    let Outcome::Refused(why) = world.act(remove.clone()) else { panic!("removed") };
    assert!(why.contains("okapifs server drain two"), "{why}");
    assert!(world.begin(shard(stripe, 1), spare));
    world.finish(spare, shard(stripe, 1));
    let gone = world.servers.remove(1);
    assert_eq!(world.reap_list(gone), [shard(stripe, 1), shard(dead, 1)]);
    assert_eq!(world.act(remove), Outcome::Done);
    world.verify();
    assert!(query::server(&world.store, gone).unwrap().is_none());
    // The tombstone does not wait for a server that will never answer.
    world.lease_stripes(0, StripeId(dead.0 + 1));
    world.reap();
    let tombstone = [b"S/", &dead.0.to_be_bytes()[..]].concat();
    assert!(!world.pairs().iter().any(|(key, _)| *key == tombstone));
    let info = query::server(&world.store, spare).unwrap().unwrap().info;
    let (name, key) = ("two".to_owned(), TicketKey([1; 32]));
    let back = world.act(Action::RegisterServer { name, register: info, key });
    assert!(matches!(back, Outcome::Refused(_)), "{back:?}");
}

#[test]
fn urgent_rebuilds_are_distinguished_from_routine_moves() {
    let (mut world, _) = with_spare(1);
    let file = world.file(0, "f");
    let stripes: Vec<StripeId> =
        (0..4).map(|at| world.write(0, &[piece(file, at * BLOCK, BLOCK, 0)]).0).collect();
    let find = |absences: &Absences, urgent, from, found_max| {
        let walk = Walk { urgent, from, found_max, looked_at_max: 100 };
        let (found, rest) = impaired(&world.store, absences, walk).unwrap();
        let wanted: Vec<ShardId> = found.into_iter().flat_map(|found| found.wanted).collect();
        (wanted, rest)
    };
    let (start, all) = (StripeId(0), 100);
    let lost = shard(stripes[2], 0);
    let at = |server: usize| [(lost, world.servers[server])].into();
    let drained = Absences { leaving: [world.servers[1]].into(), ..Absences::default() };
    assert_eq!(find(&drained, true, start, all), (vec![], None));
    let every: Vec<ShardId> = stripes.iter().map(|stripe| shard(*stripe, 1)).collect();
    assert_eq!(find(&drained, false, start, all), (every.clone(), None));
    assert_eq!(find(&drained, false, start, 3), (every[..3].to_vec(), Some(stripes[3])));
    assert_eq!(find(&drained, false, stripes[3], 3), (every[3..].to_vec(), None));
    let damaged = Absences { lost: at(0), ..drained.clone() };
    assert_eq!(find(&damaged, true, start, all), (vec![lost], None));
    let away = Absences { missed: [world.servers[1]].into(), ..Absences::default() };
    assert_eq!(find(&away, true, start, all), (every, None));
    let elsewhere = Absences { lost: at(1), ..Absences::default() };
    assert_eq!(find(&elsewhere, false, start, all), (vec![], None), "that server need not have it");
    let lost_for_good = Absences { lost: at(0), ..away };
    assert!(!find(&lost_for_good, true, start, all).0.contains(&lost), "it cannot be read");
    let two = [lost, shard(stripes[2], 1)];
    let places = two.iter().copied().zip(world.servers.iter().copied());
    let in_part = Absences { lost: places.collect(), ..Absences::default() };
    assert_eq!(
        find(&in_part, false, start, all),
        (two.to_vec(), None),
        "each may lack another part"
    );
    assert_eq!(find(&in_part, true, start, all), (vec![], None), "what is certain comes first");

    let without = |servers: &[usize]| {
        let away = servers.iter().map(|at| world.servers[*at]).collect();
        let losses = losses(&world.store, &away, &at(0)).unwrap();
        (losses.at_risk, losses.unreadable, losses.files_unreadable)
    };
    assert_eq!(without(&[]), (1, 0, vec![]));
    assert_eq!(without(&[1]), (3, 1, vec![file]));
    assert_eq!(without(&[0, 1]), (0, 4, vec![file]));
}

/// Under any mix of moves, cancellations, writes and truncations, no shard that a stripe refers to
/// is queued for deletion, and all other invariants hold.
#[test]
fn random_moves_contradict_nothing() {
    for seed in 0..30 {
        let (mut world, spare) = with_spare(1);
        let mut random = Random(seed);
        let file = world.file(0, "f");
        let mut stripes = Vec::new();
        for _ in 0..120 {
            let servers = [&world.servers[..], &[spare]].concat();
            let server = random.pick(&servers);
            let known = if stripes.is_empty() { StripeId(1) } else { random.pick(&stripes) };
            let shard = shard(known, random.below(3) as u8);
            match random.below(8) {
                0 | 1 => {
                    let at = random.below(6) * BLOCK;
                    stripes.push(world.write(0, &[piece(file, at, BLOCK, 0)]).0);
                }
                2 => drop(world.op(0, truncate(file, random.below(6) * BLOCK))),
                3 | 4 => drop(world.begin(shard, server)),
                5 => world.finish(server, shard),
                6 => drop(world.act(Action::CancelMoves(vec![shard]))),
                _ => {
                    let shards = world.reap_list(server);
                    world.act(Action::Reaped { server, shards });
                }
            }
            world.verify();
        }
    }
}

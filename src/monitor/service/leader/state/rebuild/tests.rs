//! Tests of the rebuild plan, with synthetic hosts and losses.

mod space;

use std::time::Duration;

use super::Stall;
use super::plan::{Look, Plan};
use crate::namespace::command::ShardMove;
use crate::namespace::query::{Absences, Impaired, Walk};
use crate::service::leader::state::servers::Host;
use okapifs_protocol::types::{
    Codec, Epoch, RoomKind, ServerDuty, ServerEntry, ServerId, ServerState, ShardHash, ShardIndex,
    ShardPlace, StorageClass, StripeId, StripeRecord, Weight, Width,
};
use okapifs_protocol::wire::servers::Usage;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::fixtures::at;

pub(super) fn entry(id: u64, domain: u64) -> ServerEntry {
    ServerEntry {
        id: ServerId(id),
        epoch: Epoch(1),
        address: String::new(),
        domain: format!("d{domain}"),
        state: ServerState::Up,
        duty: ServerDuty::Serve,
        weight: Weight::default(),
        class: StorageClass::default(),
        free_bytes: 0,
    }
}

fn host(id: u64, domain: u64) -> Host {
    let usage = Usage { used_bytes: 0, capacity_bytes: 1 << 40 };
    Host {
        entry: entry(id, domain),
        takes_data: true,
        deletes: true,
        is_missed: false,
        lost_from: None,
        is_assumed_up: false,
        usage,
    }
}

/// Returns a plan that leaves space for a volume with one parity shard.
pub(super) fn plan_with_floor() -> Plan {
    let mut plan = Plan::default();
    plan.writers.kinds.insert(RoomKind { class: StorageClass::NONE, copies: 2 });
    plan
}

/// Returns a 2+1 stripe on servers 1, 2 and 3, whose shard on server 2 is missing.
fn stripe(id: u64) -> Impaired {
    let place = |id| ShardPlace { server: ServerId(id), hash: ShardHash::default() };
    let stripe = StripeRecord {
        id: StripeId(id),
        width: Width { data: 2, parity: 1 },
        codec: Codec::ReedSolomon,
        length: 8 << 20,
        shards: [1, 2, 3].map(place).to_vec(),
    };
    let lost = vec![shard(id)];
    Impaired { stripe, class: StorageClass::NONE, wanted: lost.clone(), missing: lost }
}

fn shard(stripe: u64) -> ShardId {
    ShardId { stripe: StripeId(stripe), index: ShardIndex(1) }
}

fn away(id: u64) -> Absences {
    Absences { missed: [ServerId(id)].into(), ..Absences::default() }
}

/// Runs the plan's next search, with `found` as its result.
fn look(plan: &mut Plan, hosts: &[Host], found: Vec<Impaired>, now: Duration) -> Vec<ShardMove> {
    let look = plan.next(now, hosts, 1, || away(2)).expect("there is room");
    plan.found(&look, (found, None), hosts, now)
}

fn urgency(look: Option<Look>) -> Option<(bool, StripeId)> {
    match look {
        Some(Look::For(Walk { urgent, from, .. }, _)) => Some((urgent, from)),
        _ => None,
    }
}

#[test]
fn a_lost_shard_is_made_in_a_domain_that_has_none() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 3), host(5, 5), host(6, 6)];
    hosts[1].takes_data = false;
    hosts[5].entry.weight = Weight(0);
    let mut plan = Plan::default();
    let moves = look(&mut plan, &hosts, vec![stripe(7)], at(1));
    assert_eq!(moves, [ShardMove { shard: shard(7), to: ServerId(5) }]);
    let orders = plan.of_server(ServerId(5));
    assert_eq!(orders.len(), 1);
    assert!(orders[0].urgent && orders[0].readable == [ShardIndex(0), ShardIndex(2)]);
    assert_eq!(look(&mut plan, &hosts, vec![stripe(7)], at(2)), [], "it is ordered already");
    assert_eq!(plan.made(ServerId(4), &[shard(7)], at(3)), [], "that was another server");
    assert_eq!(plan.made(ServerId(5), &[shard(7)], at(3)), [shard(7)]);
    assert_eq!(plan.progress(at(3)).shards_done, 1);
}

#[test]
fn a_lost_shard_is_made_on_a_server_of_the_class_that_its_volume_asks_for() {
    let mut hosts = [1, 2, 3, 4, 5].map(|id| host(id, id));
    hosts[1].takes_data = false;
    let class = "ssd".parse().unwrap();
    let lost = || vec![Impaired { class, ..stripe(7) }];
    let mut plan = Plan::default();
    assert_eq!(look(&mut plan, &hosts, lost(), at(1)), [], "there is none");
    hosts[4].entry.class = class;
    let mut plan = Plan::default();
    let to = ServerId(5);
    assert_eq!(look(&mut plan, &hosts, lost(), at(1)), [ShardMove { shard: shard(7), to }]);
}

#[test]
fn a_server_with_a_stale_copy_is_avoided_or_reported() {
    let mut hosts = [1, 2, 3, 4, 5].map(|id| host(id, id));
    hosts[1].takes_data = false;
    let stale = |ids: &[u64]| ids.iter().map(|id| (shard(7), ServerId(*id))).collect();
    for (avoided, to) in [(4, ServerId(5)), (5, ServerId(4))] {
        let mut plan = Plan::default();
        plan.avoid(stale(&[avoided]));
        let moves = look(&mut plan, &hosts, vec![stripe(7)], at(1));
        assert_eq!(moves, [ShardMove { shard: shard(7), to }]);
    }
    let mut plan = Plan::default();
    plan.avoid(stale(&[4]));
    assert_eq!(look(&mut plan, &hosts[..4], vec![stripe(7)], at(1)), []);
    assert_eq!(plan.stalls(at(30)), [], "the copy is usually deleted at once");
    assert_eq!(look(&mut plan, &hosts[..4], vec![stripe(7)], at(31)), []);
    assert_eq!(plan.stalls(at(31)), [(ServerId(4), Stall::StaleCopy)]);
    assert_eq!(plan.stalls(at(200)), []);
}

#[test]
fn where_its_server_is_well_a_lost_shard_stays() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 4)];
    hosts[1].entry.weight = Weight(0);
    let mut plan = Plan::default();
    assert_eq!(look(&mut plan, &hosts, vec![stripe(7)], at(1)), []);
    assert_eq!(plan.of_server(ServerId(2)).len(), 1);
    assert_eq!(plan.made(ServerId(2), &[shard(7)], at(1)), [], "nothing is moved");
}

#[test]
fn a_failing_rebuild_is_retried_with_growing_delays() {
    let hosts = [host(1, 1), host(2, 2), host(3, 3)];
    let lost = Absences { lost: [(shard(7), ServerId(2))].into(), ..Absences::default() };
    let mut plan = Plan::default();
    let mut tries = Vec::new();
    for seconds in 1..1000 {
        while let Some(look) = plan.next(at(seconds), &hosts, 1, || lost.clone()) {
            // The shard is damaged but not missing, so a rebuild can still read its intact blocks.
            let found = match look {
                Look::For(Walk { urgent: false, .. }, _) => {
                    vec![Impaired { missing: Vec::new(), ..stripe(7) }]
                }
                _ => Vec::new(),
            };
            plan.found(&look, (found, None), &hosts, at(seconds));
        }
        if !plan.of_server(ServerId(2)).is_empty() {
            tries.push(seconds);
            assert_eq!(plan.failed(ServerId(2), &[shard(7)], at(seconds)), []);
        }
    }
    assert!((5..9).contains(&tries.len()), "{tries:?}");
    assert!(tries[2] < 120 && tries[tries.len() - 1] > 400, "{tries:?}");
}

#[test]
fn shards_without_a_destination_are_reported_and_retried() {
    let mut hosts = vec![host(1, 1), host(2, 2), host(3, 3)];
    hosts[1].takes_data = false;
    let mut plan = Plan::default();
    assert_eq!(look(&mut plan, &hosts, vec![stripe(7), stripe(8)], at(1)), []);
    assert_eq!(plan.progress(at(1)).shards_without_place, 2);
    hosts.push(host(4, 4));
    let moves = look(&mut plan, &hosts, vec![stripe(7), stripe(8)], at(2));
    assert_eq!(moves.len(), 2, "a server came");
}

#[test]
fn the_urgent_come_first_and_again_whenever_more_is_lost() {
    let hosts = [host(1, 1), host(3, 3), host(4, 4)];
    let mut plan = Plan::default();
    let first = plan.next(at(1), &hosts, 1, || away(2)).expect("it begins");
    let rest = (Vec::new(), Some(StripeId(50)));
    plan.found(&first, rest, &hosts, at(1));
    let next = plan.next(at(1), &hosts, 1, || panic!("it is known"));
    assert_eq!(urgency(next.clone()), Some((true, StripeId(50))));
    plan.found(&next.expect("a look"), (Vec::new(), None), &hosts, at(1));
    let next = plan.next(at(1), &hosts, 1, || panic!("it is known"));
    assert_eq!(urgency(next), Some((false, StripeId(0))));
    let next = plan.next(at(1), &hosts, 2, || away(3));
    assert_eq!(urgency(next), Some((true, StripeId(0))));
}

#[test]
fn a_pass_ends_and_the_next_comes_later() {
    let hosts = [host(1, 1), host(3, 3), host(4, 4)];
    let mut plan = Plan::default();
    for _ in 0..3 {
        look(&mut plan, &hosts, Vec::new(), at(1));
    }
    assert!(plan.next(at(2), &hosts, 1, Absences::default).is_none(), "all was looked at");
    assert!(plan.next(at(60), &hosts, 1, Absences::default).is_some());
    assert!(plan.next(at(60), &hosts, 1, Absences::default).is_some());
}

#[test]
fn a_rebuild_is_cancelled_if_its_server_fails_or_stops_taking_data() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 4)];
    hosts[1].takes_data = false;
    let mut plan = Plan::default();
    look(&mut plan, &hosts, vec![stripe(7)], at(1));
    assert_eq!(plan.abandon(&hosts), []);
    hosts[3].takes_data = false;
    assert_eq!(plan.abandon(&hosts), [shard(7)]);
    hosts[3].takes_data = true;
    assert_eq!(look(&mut plan, &hosts, vec![stripe(7)], at(2)).len(), 1);
    assert_eq!(plan.failed(ServerId(4), &[shard(7)], at(3)), [shard(7)]);
    assert_eq!(look(&mut plan, &hosts, vec![stripe(7)], at(4)), [], "it rests for a moment");
}

#[test]
fn there_are_never_more_orders_than_can_be_looked_after() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 4)];
    hosts[1].takes_data = false;
    let mut plan = Plan::default();
    look(&mut plan, &hosts, (1..=100).map(stripe).collect(), at(1));
    assert!(plan.next(at(1), &hosts, 1, || away(2)).is_none());
    let done: Vec<ShardId> = (1..=50).map(shard).collect();
    plan.made(ServerId(4), &done, at(2));
    assert!(plan.next(at(2), &hosts, 1, || away(2)).is_some());
}

#[test]
fn an_urgent_rebuild_is_ordered_even_if_the_servers_are_busy() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 4)];
    hosts[1].takes_data = false;
    let mut plan = Plan::default();
    look(&mut plan, &hosts, Vec::new(), at(1));
    look(&mut plan, &hosts, (1..=100).map(stripe).collect(), at(1));
    assert!(plan.next(at(1), &hosts, 1, || away(2)).is_none(), "the servers have enough to do");
    let urgent = plan.next(at(2), &hosts, 2, || away(2)).expect("more is lost");
    plan.found(&urgent, (vec![stripe(500)], None), &hosts, at(2));
    assert!(plan.of_server(ServerId(4)).iter().any(|order| order.urgent));
}

#[test]
fn a_server_is_given_no_more_than_a_message_holds() {
    let hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 4)];
    let small = |id| {
        let mut small = stripe(id);
        small.stripe.length = 4096;
        small
    };
    let mut plan = Plan::default();
    look(&mut plan, &hosts, Vec::new(), at(1));
    look(&mut plan, &hosts, (1..=600).map(small).collect(), at(1));
    let urgent = plan.next(at(2), &hosts, 2, || away(2)).expect("more is lost");
    plan.found(&urgent, (vec![small(900)], None), &hosts, at(2));
    // Server 2 came back empty, so all orders go to it.
    let orders = plan.of_server(ServerId(2));
    assert!(orders.len() < 300 && orders.is_sorted_by_key(|order| order.shard()));
    assert!(orders.last().is_some_and(|order| order.urgent && order.shard() == shard(900)));
}

#[test]
fn an_ordered_rebuild_is_promoted_when_it_becomes_urgent() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 4)];
    hosts[1].takes_data = false;
    let mut plan = Plan::default();
    look(&mut plan, &hosts, Vec::new(), at(1));
    look(&mut plan, &hosts, (0..100).map(stripe).collect(), at(1));
    assert!(plan.of_server(ServerId(4)).iter().all(|restore| !restore.urgent));
    assert!(plan.next(at(1), &hosts, 1, || panic!("it is known")).is_none(), "that is enough");
    let next = plan.next(at(1), &hosts, 2, || away(3));
    assert_eq!(urgency(next.clone()), Some((true, StripeId(0))));
    let moves = plan.found(&next.expect("a look"), (vec![stripe(7)], None), &hosts, at(1));
    assert_eq!(moves, [], "it is ordered already");
    let orders = plan.of_server(ServerId(4));
    let urgent = orders.iter().filter(|restore| restore.urgent).map(|restore| restore.shard());
    assert!(urgent.eq([shard(7)]));
}

#[test]
fn a_second_shard_in_a_domain_moves_out_of_it() {
    let hosts = [host(1, 1), host(2, 1), host(3, 3), host(4, 4)];
    let mut plan = Plan::default();
    look(&mut plan, &hosts, Vec::new(), at(1));
    look(&mut plan, &hosts, Vec::new(), at(1));
    let crowded = Impaired { missing: Vec::new(), ..stripe(7) };
    let look = plan.next(at(1), &hosts, 1, || away(9)).expect("crowds");
    assert!(matches!(look, Look::Crowds { .. }));
    let moves = plan.found(&look, (vec![crowded], None), &hosts, at(1));
    assert_eq!(moves, [ShardMove { shard: shard(7), to: ServerId(4) }]);
}

#[test]
fn a_shard_is_rebuilt_in_a_crowded_domain_if_there_is_no_other() {
    let mut hosts = vec![host(1, 1), host(2, 1), host(3, 3)];
    let mut plan = Plan::default();
    assert_eq!(look(&mut plan, &hosts, vec![stripe(7)], at(1)), [], "no move");
    assert_eq!(plan.of_server(ServerId(2)).len(), 1);
    hosts.push(host(4, 4));
    let mut plan = Plan::default();
    let moves = look(&mut plan, &hosts, vec![stripe(7)], at(1));
    assert_eq!(moves, [ShardMove { shard: shard(7), to: ServerId(4) }]);
}

/// This happens, for example, if a cable fails every second while a server is being drained.
#[test]
fn routine_rebuilds_are_not_starved_by_repeated_losses() {
    let hosts = [host(1, 1), host(2, 2), host(3, 3)];
    let (mut plan, mut rest) = (Plan::default(), Vec::new());
    let at = |tick| Duration::from_millis(200 * tick);
    for tick in 0..2000 {
        let look = plan.next(at(tick), &hosts, tick, || away(2)).expect("there is room");
        let Some((urgent, from)) = urgency(Some(look.clone())) else { continue };
        // Either walk takes a hundred steps.
        let next = Some(StripeId(from.0 + 1)).filter(|next| next.0 < 100);
        plan.found(&look, (Vec::new(), next), &hosts, at(tick));
        if !urgent {
            rest.push(from.0);
        }
    }
    assert!(rest.len() > 500, "{}", rest.len());
    assert!((0..100).all(|stripe| rest.contains(&stripe)));
}

#[test]
fn a_newly_missing_server_restarts_the_urgent_walk_despite_flapping() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3)];
    let mut plan = Plan::default();
    let next = |plan: &mut Plan, hosts: &[Host], losses| {
        plan.next(at(1), hosts, losses, || away(2)).expect("there is room")
    };
    for losses in 0..4 {
        let look = next(&mut plan, &hosts, losses);
        assert_eq!(urgency(Some(look.clone())), Some((true, StripeId(0))));
        plan.found(&look, (Vec::new(), Some(StripeId(5))), &hosts, at(1));
    }
    let left_alone = next(&mut plan, &hosts, 4);
    assert_eq!(urgency(Some(left_alone)), Some((true, StripeId(5))));
    hosts[2].is_missed = true;
    let another = next(&mut plan, &hosts, 5);
    assert_eq!(urgency(Some(another)), Some((true, StripeId(0))));
}

#[test]
fn no_pass_goes_on_rebuilding_the_shards_of_a_server_that_has_returned() {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3)];
    for earlier_passes in 0..8 {
        let mut plan = Plan::default();
        let outages = std::iter::repeat_n(false, earlier_passes).chain([true, false, true]);
        for (losses, is_missed) in (0..).zip(outages) {
            hosts[1].is_missed = is_missed;
            // Server 3 is in maintenance, and goes down and returns with server 2.
            hosts[2].entry.state = if is_missed { ServerState::Down } else { ServerState::Up };
            let outage = Absences { stopped: [ServerId(3)].into(), ..away(2) };
            let present = if is_missed { outage } else { Absences::default() };
            let look = plan.next(at(1), &hosts, losses, || present.clone());
            let Some(Look::For(_, assumed)) = look else { panic!("{look:?}") };
            assert_eq!(*assumed, present, "after {earlier_passes} passes");
        }
    }
}

/// Finishes both walks for lost shards, and begins the scan for crowded ones if it is due.
fn look_for_crowds(plan: &mut Plan, hosts: &[Host], now: Duration) -> Option<Look> {
    for _ in 0..2 {
        look(plan, hosts, Vec::new(), now);
    }
    plan.next(now, hosts, 1, || away(9))
}

#[test]
fn a_failed_move_out_of_a_crowded_domain_is_retried() {
    let mut hosts = [host(1, 1), host(2, 1), host(3, 3), host(4, 4)];
    hosts[3].takes_data = false;
    let crowded = || vec![Impaired { missing: Vec::new(), ..stripe(7) }];
    let mut plan = Plan::default();
    let first = look_for_crowds(&mut plan, &hosts, at(1)).expect("domains are new");
    assert_eq!(plan.found(&first, (crowded(), None), &hosts, at(2)), [], "there is no place");
    assert_eq!(plan.progress(at(2)).shards_without_place, 1);
    hosts[3].takes_data = true;
    let second = look_for_crowds(&mut plan, &hosts, at(100)).expect("one was left");
    assert_eq!(plan.found(&second, (crowded(), None), &hosts, at(100)).len(), 1);
    plan.failed(ServerId(4), &[shard(7)], at(101));
    let third = look_for_crowds(&mut plan, &hosts, at(200)).expect("it failed");
    assert_eq!(plan.found(&third, (Vec::new(), None), &hosts, at(200)), []);
    assert_eq!(plan.progress(at(200)).shards_without_place, 0);
    assert!(look_for_crowds(&mut plan, &hosts, at(300)).is_none(), "all is well");
}

/// Server 2 is fast and holds this many of 100 GiB. Server 4 is in its machine.
fn with_fast_server(used_gib: u64) -> (Plan, [Host; 5]) {
    let mut hosts = [host(1, 1), host(2, 2), host(3, 3), host(4, 2), host(5, 5)];
    hosts[1].entry.class = StorageClass::FAST;
    hosts[1].usage = Usage { used_bytes: used_gib << 30, capacity_bytes: 100 << 30 };
    let mut plan = Plan::default();
    plan.descent.heard(ServerId(2), Usage { used_bytes: 0, capacity_bytes: 1 << 30 }, &[]);
    (plan, hosts)
}

/// Offers 40 shards to a descent, if one is due. The odd ones are packed and take 8 KiB, and the
/// others take 4 MiB.
fn descend(plan: &mut Plan, hosts: &[Host], now: Duration) -> Option<Vec<ShardMove>> {
    let search = plan.next_descent(hosts, 1, now)?;
    let mut found = Vec::from_iter((1..=40).map(stripe));
    found.iter_mut().step_by(2).for_each(|it| it.stripe.length = 8192);
    Some(plan.descend(search.server, (found, None), hosts, now))
}

#[test]
fn the_oldest_shards_move_down_within_their_machine_until_the_lower_mark() {
    let (mut plan, mut hosts) = with_fast_server(80);
    assert_eq!(descend(&mut plan, &hosts, at(1)), None);
    hosts[1].usage = Usage { used_bytes: 81 << 20, capacity_bytes: 100 << 20 };
    hosts[1].deletes = false;
    assert_eq!(descend(&mut plan, &hosts, at(1)), None);
    hosts[1].deletes = true;
    let oldest = [1, 2, 3, 4, 5, 6].map(shard);
    let moves = oldest.map(|shard| ShardMove { shard, to: ServerId(4) });
    assert_eq!(descend(&mut plan, &hosts, at(1)).unwrap(), moves);
    assert_eq!(descend(&mut plan, &hosts, at(2)), None, "ordered moves count as done");
    assert_eq!(plan.made(ServerId(4), &oldest, at(3)), oldest);
    assert_eq!(descend(&mut plan, &hosts, at(4)), None, "the old copies will be deleted");
}

#[test]
fn only_packed_shards_move_down_for_the_limit_on_packs() {
    let (mut plan, hosts) = with_fast_server(1);
    plan.descent.heard(ServerId(2), Usage { used_bytes: 76 << 10, capacity_bytes: 100 << 10 }, &[]);
    let moves = [1, 3].map(|id| ShardMove { shard: shard(id), to: ServerId(4) });
    assert_eq!(descend(&mut plan, &hosts, at(1)).unwrap(), moves);
}

#[test]
fn a_descent_without_a_destination_pauses_for_an_hour_or_until_there_is_space() {
    let (mut plan, mut hosts) = with_fast_server(90);
    hosts[3..].iter_mut().for_each(|host| host.usage.used_bytes = host.usage.open_bytes());
    let walks = [1, 3600, 3601].map(|now| descend(&mut plan, &hosts, at(now)));
    assert_eq!(walks, [Some(Vec::new()), None, Some(Vec::new())]);
    hosts[4].usage.used_bytes = 0;
    assert_eq!(descend(&mut plan, &hosts, at(3602)).unwrap()[0].to, ServerId(5));
}

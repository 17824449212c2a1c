//! Tests of the plan on nearly full servers. Shards have 4 MiB, and the floor is 256 MiB.

use super::*;

/// Returns servers of 1,000 MiB with this much space for new data. Server 2 takes no data.
fn with_rooms(mib: &[u64]) -> Vec<Host> {
    let sized = |(id, room): (u64, &u64)| {
        let usage = Usage { used_bytes: (950 - room) << 20, capacity_bytes: 1000 << 20 };
        Host { usage, takes_data: id != 2, ..host(id, id) }
    };
    (1..).zip(mib).map(sized).collect()
}

fn draining(mib: &[u64]) -> Vec<Host> {
    let mut hosts = with_rooms(mib);
    hosts[1].entry.duty = ServerDuty::Drain;
    hosts
}

/// Offers 60 shards of server 2 to the next search. Returns how many are ordered to move.
fn offer(plan: &mut Plan, hosts: &[Host], now: Duration) -> usize {
    look(plan, hosts, (1..=60).map(stripe).collect(), now).len()
}

#[test]
fn a_drain_pauses_at_the_floor_and_counts_its_pending_orders() {
    let (mut plan, hosts) = (plan_with_floor(), draining(&[100, 100, 100, 100]));
    assert_eq!([1, 2].map(|now| offer(&mut plan, &hosts, at(now))), [11, 0]);
    let shortfall = plan.shortfall();
    assert_eq!((shortfall.bytes, shortfall.servers), (196 << 20, [ServerId(4)].into()));
    plan.made(ServerId(4), &Vec::from_iter((1..=11).map(shard)), at(3));
    assert_eq!(
        [4, 14].map(|now| plan.is_moving_shards(StorageClass::NONE, at(now))),
        [true, false]
    );
}

#[test]
fn a_drain_below_the_floor_uses_only_space_that_writers_cannot_use() {
    assert_eq!(offer(&mut plan_with_floor(), &draining(&[20, 0, 20, 200]), at(1)), 40);
    let moved = offer(&mut plan_with_floor(), &draining(&[0, 0, 0, 200]), at(1));
    assert_eq!(moved, 46, "the reserve stays free");
}

#[test]
fn a_disk_is_replaced_by_an_equal_one_however_full_the_cluster_is() {
    for room in [0, 2, 40] {
        let mut hosts = draining(&[room, 950 - 240, room, room + 240]);
        hosts[3].entry.domain = hosts[1].entry.domain.clone();
        assert_eq!(offer(&mut plan_with_floor(), &hosts, at(1)), 60);
    }
}

#[test]
fn a_drain_leaves_the_floor_of_another_class() {
    let (mut plan, mut hosts) = (plan_with_floor(), draining(&[900, 0, 900, 200]));
    let class = "ssd".parse().unwrap();
    hosts[2..].iter_mut().for_each(|host| host.entry.class = class);
    plan.writers.kinds.insert(RoomKind { class, copies: 2 });
    assert_eq!(offer(&mut plan, &hosts, at(1)), 18);
}

#[test]
fn only_a_lost_server_is_rebuilt_below_the_floor_and_the_janitor_keeps_its_space() {
    let (mut plan, mut hosts) = (plan_with_floor(), with_rooms(&[0, 500, 0, 168]));
    hosts[1].lost_from = Some(at(900));
    assert_eq!(offer(&mut plan, &hosts, at(899)), 10, "the floor exists again after a reboot");
    assert_eq!(10 + offer(&mut plan, &hosts, at(900)), (168 + 50 - 16) / 4);
}

#[test]
fn a_paused_drain_and_rebalancing_take_turns() {
    let (mut plan, mut hosts) = (plan_with_floor(), draining(&[0, 0, 0, 0, 900]));
    hosts[4].entry.domain = hosts[0].entry.domain.clone();
    assert_eq!([1, 1].map(|now| offer(&mut plan, &hosts, at(now))), [0, 0]);
    look(&mut plan, &hosts, Vec::new(), at(1));
    let search = plan.next(at(1), &hosts, 1, Absences::default).expect("rebalancing begins");
    let first =
        Impaired { wanted: vec![ShardId { index: ShardIndex(0), ..shard(1) }], ..stripe(1) };
    assert_eq!(plan.found(&search, (vec![first], Some(StripeId(2))), &hosts, at(400)).len(), 1);
    assert!(plan.begins_pass(at(400), &hosts, 1));
}

#[test]
fn a_descent_pauses_at_the_floor_until_space_is_freed() {
    let (mut plan, mut hosts) = with_fast_server(90);
    plan.writers = plan_with_floor().writers;
    for host in hosts.iter_mut().filter(|host| !host.entry.is_fast()) {
        host.usage.used_bytes = host.usage.open_bytes() - (1 << 30);
    }
    assert_eq!([1, 2].map(|now| descend(&mut plan, &hosts, at(now))), [Some(Vec::new()), None]);
    hosts[3].usage.used_bytes = 0;
    assert_eq!(descend(&mut plan, &hosts, at(3)).unwrap().len(), 40);
}

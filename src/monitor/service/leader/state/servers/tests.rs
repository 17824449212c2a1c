//! Tests of server tracking: registration, silence, missing servers and full disks.

use std::collections::BTreeSet;

use super::inventory::LIST_INTERVAL;
use super::*;
use crate::namespace::query::Absences;
use crate::service::leader::state::giving_way::{Allowance, Shortage};
use okapifs_protocol::types::{
    Codec, MonitorId, OpSeq, Program, RoomKind, ShardHash, ShardIndex, ShardPlace, StripeId,
    StripeRecord, TicketKey, VolumeId, VolumePolicy, Width,
};
use okapifs_protocol::wire::peers::Echo;
use okapifs_protocol::wire::scan::{ScanProgress, ScanStage};
use okapifs_protocol::wire::servers::{Listing, Register, Witnessed};
use okapifs_runtime::fixtures::{at, shard};
use okapifs_runtime::steady::Aging;

pub(super) const ONE: ServerId = ServerId(1);
pub(super) const EPOCH: Epoch = Epoch(1);
/// The kind of space for 2+1 stripes on servers of any class.
pub(super) const ANY: RoomKind = RoomKind { class: StorageClass::NONE, copies: 2 };
const END: ShardId = ShardId { stripe: StripeId(u64::MAX), index: ShardIndex(0) };

pub(super) fn volumes() -> Vec<VolumeEntry> {
    let policy = VolumePolicy::of_width(Width { data: 2, parity: 1 });
    vec![VolumeEntry::new(VolumeId::ROOT, &policy)]
}

pub(super) fn record(epoch: Epoch) -> records::Server {
    let info = Register {
        address: "a:1".into(),
        domain: "a".into(),
        node: String::new(),
        pid: 1,
        instance: 1,
        dir: String::new(),
        usage: Usage::default(),
        program: Program::this(),
        witnessed: Witnessed::default(),
    };
    records::Server { epoch, ..records::Server::new("a", &info, TicketKey([1; 32]), OpSeq(1)) }
}

pub(super) fn on(duty: ServerDuty) -> ServerChanges {
    ServerChanges { duty: Some(duty), ..ServerChanges::default() }
}

fn one_server() -> Servers {
    let mut servers = Servers::new(volumes(), 1);
    servers.known(ONE, &record(EPOCH), at(0));
    servers
}

#[test]
fn a_long_silent_server_is_given_up_and_must_register_again() {
    let mut servers = one_server();
    servers.tick(at(16));
    assert_eq!(servers.absences().missed, BTreeSet::from([ONE]));
    assert_eq!(servers.silent_for(Some(at(900)), at(899)), []);
    assert_eq!(servers.silent_for(Some(at(900)), at(900)), [(ONE, EPOCH)]);
    servers.set(ONE, on(ServerDuty::Maintenance));
    assert_eq!(servers.silent_for(Some(at(900)), at(900)), []);
    let announced = BTreeSet::from([ONE]);
    let stopped =
        Absences { announced: announced.clone(), stopped: announced, ..Absences::default() };
    assert_eq!(servers.absences(), stopped);
    servers.set(ONE, on(ServerDuty::Serve));
    servers.given_up(ONE, EPOCH);
    assert_eq!(servers.absences().leaving, BTreeSet::from([ONE]));
    assert_eq!(servers.silent_for(Some(at(900)), at(901)), []);
    assert_eq!(servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(902)), None);
    servers.known(ONE, &record(Epoch(2)), at(903));
    assert_eq!(servers.absences(), Absences::default());
}

#[test]
fn a_silent_server_counts_as_rebooting_unless_it_is_known_to_be_gone() {
    let lost_from = |while_down: fn(&mut Servers)| {
        let mut servers = one_server();
        servers.set(ONE, on(ServerDuty::Drain));
        servers.tick(at(16));
        while_down(&mut servers);
        servers.hosts()[0].lost_from
    };
    assert_eq!(lost_from(|_| ()), Some(at(900)));
    assert_eq!(lost_from(|it| it.set(ONE, on(ServerDuty::Drain))), Some(at(0)));
    assert_eq!(lost_from(|it| it.given_up(ONE, EPOCH)), Some(at(0)));
    assert_eq!(lost_from(|it| it.told_absent(ONE, Absence::disk_failure("EIO"))), Some(at(0)));
    let reports_dead_disk = |servers: &mut Servers| {
        let rounds = servers.begin_rounds(at(16));
        servers.echoed(&rounds[0], &Echo::BadDisk);
    };
    assert_eq!(lost_from(reports_dead_disk), Some(at(0)));
}

#[test]
fn a_server_reported_as_lost_is_given_up_without_waiting() {
    let never = |servers: &Servers, now| servers.silent_for(None, at(now));
    let mut servers = one_server();
    servers.tick(at(1_000));
    assert_eq!(never(&servers, 1_000), [], "it may come back");
    servers.told_absent(ONE, Absence::DiskAway("/mnt/1".to_owned()));
    assert_eq!(never(&servers, 1_000), []);
    servers.told_absent(ONE, Absence::Lost);
    assert_eq!(never(&servers, 1_000), [(ONE, EPOCH)]);
    servers.set(ONE, on(ServerDuty::Maintenance));
    assert_eq!(never(&servers, 1_000), [], "its directory may be on its way to another machine");

    // The agent's report overrides a new leader's assumption, but not the server's own heartbeat.
    let mut servers = one_server();
    servers.told_absent(ONE, Absence::Lost);
    assert_eq!((servers.state(ONE), never(&servers, 1)), (ServerState::Down, vec![(ONE, EPOCH)]));
    servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(2));
    servers.says_deletes(ONE, true);
    servers.told_absent(ONE, Absence::Lost);
    assert_eq!((servers.state(ONE), servers.absence(ONE)), (ServerState::Up, None));
}

#[test]
fn a_server_is_assumed_up_until_it_reports_or_stays_silent() {
    let assumed = |servers: &Servers| (servers.assumes_any_up(), servers.hosts()[0].is_assumed_up);
    let [mut heard, mut silent, mut restarted] = [(); 3].map(|()| one_server());
    assert_eq!(assumed(&heard), (true, true));
    heard.says_deletes(ONE, true);
    silent.tick(at(6));
    restarted.registered(ONE, &record(Epoch(2)), at(1));
    assert_eq!([&heard, &silent, &restarted].map(assumed), [(false, false); 3]);
}

#[test]
fn a_server_in_maintenance_is_not_counted_on() {
    let mut servers = one_server();
    assert_eq!(servers.not_counted_on(), BTreeSet::new());
    servers.set(ONE, on(ServerDuty::Maintenance));
    assert_eq!((servers.absent(), servers.not_counted_on()), (BTreeSet::new(), [ONE].into()));
}

fn ids(from: u64, to: u64) -> Listing {
    Listing { from: StripeId(from), to: StripeId(to) }
}

fn heartbeat(servers: &mut Servers) -> Option<Listing> {
    servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(1)).expect("it is known")
}

#[test]
fn servers_are_asked_to_list_closed_id_ranges() {
    let mut servers = one_server();
    servers.closed(&[ids(10, 20), ids(30, 40)]);
    assert_eq!(heartbeat(&mut servers), Some(Listing::ALL), "all of it first");
    servers.listed(ONE, EPOCH, shard(0), END, [], at(1));
    assert_eq!(heartbeat(&mut servers), Some(ids(10, 20)));
    servers.listed(ONE, EPOCH, shard(10), shard(15), [], at(1));
    assert_eq!(heartbeat(&mut servers), Some(ids(15, 20)), "a part was listed");
    servers.listed(ONE, EPOCH, shard(15), shard(20), [], at(1));
    assert_eq!(heartbeat(&mut servers), Some(ids(30, 40)));
    servers.listed(ONE, EPOCH, shard(30), shard(40), [], at(1));
    assert_eq!(heartbeat(&mut servers), None);
    // Adjacent ranges are merged.
    servers.closed(&[ids(50, 60), ids(70, 80), ids(60, 70)]);
    assert_eq!(heartbeat(&mut servers), Some(ids(50, 80)));
}

#[test]
fn a_range_that_closes_while_its_listing_is_compared_is_listed_again() {
    let mut servers = one_server();
    servers.listed(ONE, EPOCH, shard(0), END, [], at(1));
    servers.closed(&[ids(10, 20)]);
    servers.listed(ONE, EPOCH, shard(10), shard(20), [], at(1));
    assert_eq!(heartbeat(&mut servers), Some(ids(10, 20)));
}

#[test]
fn a_stripe_that_is_listed_again_and_again_does_not_block_higher_ranges() {
    let mut servers = one_server();
    servers.listed(ONE, EPOCH, shard(0), END, [], at(1));
    servers.closed(&[ids(30, 40)]);
    for expected in [ids(5, 6), ids(30, 40), ids(5, 6)] {
        servers.list_again(ONE, StripeId(5));
        assert_eq!(heartbeat(&mut servers), Some(expected));
        servers.listed(ONE, EPOCH, expected.first(), expected.end(), [], at(1));
    }
}

#[test]
fn a_server_lists_its_shards_every_day() {
    let mut servers = one_server();
    servers.listed(ONE, EPOCH, shard(0), END, [], at(10));
    let mut heartbeat = |now| servers.heartbeat(ONE, EPOCH, Usage::default(), &[], now);
    assert_eq!(heartbeat(at(10) + LIST_INTERVAL - at(1)), Some(None));
    assert_eq!(heartbeat(at(10) + LIST_INTERVAL), Some(Some(Listing::ALL)));
}

#[test]
fn silence_makes_suspect_then_down_and_a_heartbeat_brings_it_back() {
    let mut servers = one_server();
    servers.tick(at(5));
    assert_eq!(servers.state(ONE), ServerState::Up);
    let before = servers.version();
    servers.tick(at(6));
    assert_eq!(servers.state(ONE), ServerState::Suspect);
    assert!(servers.version() > before);
    servers.tick(at(16));
    assert_eq!(servers.state(ONE), ServerState::Down);
    assert_eq!(
        servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(17)),
        Some(Some(Listing::ALL))
    );
    assert_eq!(servers.state(ONE), ServerState::Up);
    assert_eq!(servers.heartbeat(ONE, Epoch(2), Usage::default(), &[], at(17)), None);
}

#[test]
fn only_healthy_domains_with_free_space_count_for_compaction() {
    let mut servers = one_server();
    servers.says_deletes(ONE, true);
    let mut with = |used_gib: u64, trouble: Option<&str>| {
        let usage = Usage { used_bytes: used_gib << 30, capacity_bytes: 100 << 30 };
        servers.heartbeat(ONE, EPOCH, usage, &[], at(1));
        servers.troubled(ONE, trouble.map(str::to_owned));
        (servers.domains_with_room()[&StorageClass::NONE], servers.is_short())
    };
    assert_eq!(with(50, None), (1, false));
    assert_eq!(with(50, Some("Input/output error")), (0, false));
    assert_eq!(with(90, None), (1, true));
    assert_eq!(with(98, None), (0, true));
}

#[test]
fn a_volume_is_short_when_its_servers_are_however_much_others_have() {
    let mut servers = one_server();
    servers.says_deletes(ONE, true);
    let mut with = |used_gib: u64| {
        let usage = Usage { used_bytes: used_gib << 30, capacity_bytes: 100 << 30 };
        servers.heartbeat(ONE, EPOCH, usage, &[], at(1));
        servers.shortages(&BTreeMap::new()).into_keys().next_back()
    };
    assert_eq!(with(50), None);
    assert_eq!(with(85), Some(Shortage::Low(StorageClass::NONE)));
    assert_eq!(with(94), Some(Shortage::Severe(StorageClass::NONE)));
    let after_deleting = servers.shortages(&BTreeMap::from([(ONE, 20 << 30)]));
    assert_eq!(Vec::from_iter(after_deleting.into_values()), [0, 0]);
    servers.histories_hold(BTreeMap::from([(VolumeId::ROOT, 10 << 30)]));
    assert!(!servers.writer_waits(VolumeId::ROOT, at(1)), "one server cannot take writes anyway");
}

/// Returns a new leader's view of servers in separate domains, with 10 GiB of history.
fn servers_with_history(count: u64) -> Servers {
    let mut servers = Servers::new(volumes(), 1);
    for number in 1..=count {
        let mut record = record(EPOCH);
        record.info.domain = number.to_string();
        servers.known(ServerId(number), &record, at(0));
    }
    servers.histories_hold(BTreeMap::from([(VolumeId::ROOT, 10 << 30)]));
    servers
}

/// A server reports that it has no space for new data, although it has deleted that many GiB.
fn report_full(servers: &mut Servers, id: ServerId, deleted_gib: u64) {
    let usage =
        Usage { used_bytes: (99 - deleted_gib) << 30, capacity_bytes: (100 - deleted_gib) << 30 };
    servers.heartbeat(id, EPOCH, usage, &[], at(1));
    servers.says_deletes(id, true);
    servers.deleted(
        id,
        Reading { usage, deleted_bytes: deleted_gib << 30, has_orders: false },
        at(1),
    );
}

#[test]
fn a_new_leader_allows_no_drop_and_lets_writers_wait_until_it_has_heard_all_servers() {
    let mut servers = servers_with_history(3);
    let allowances = [1, 2, 3].map(|number| {
        report_full(&mut servers, ServerId(number), 0);
        assert!(servers.writer_waits(VolumeId::ROOT, at(1)));
        servers.circumstances(ANY.class, &BTreeMap::new(), at(1)).allowance
    });
    assert_eq!(allowances, [Allowance::Nothing, Allowance::Nothing, Allowance::Round]);
    let writer = servers.circumstances(ANY.class, &BTreeMap::new(), at(1)).writer.unwrap();
    assert_eq!(writer.bytes >> 30, 12, "each server has 4 GiB in its reserve, which must go first");
    servers.histories_hold(BTreeMap::from([(VolumeId::ROOT, 3 << 30)]));
    assert!(!servers.writer_waits(VolumeId::ROOT, at(9)), "all history would not be enough");
    assert_eq!(servers.circumstances(ANY.class, &BTreeMap::new(), at(9)).writer, None);
}

#[test]
fn servers_without_deletions_are_assumed_to_retain_shards_if_the_majority_does() {
    let mut servers = servers_with_history(5);
    (1..=5).for_each(|number| report_full(&mut servers, ServerId(number), 0));
    let pauses = [1, 2, 3].map(|number| {
        report_full(&mut servers, ServerId(number), 1);
        servers.frees_nothing(ANY.class)
    });
    assert_eq!(pauses, [false, false, true]);
}

#[test]
fn the_reboot_of_a_draining_server_makes_no_shortage_real() {
    for has_new_leader in [false, true] {
        let mut servers = servers_with_history(4);
        report_full(&mut servers, ONE, 0);
        if has_new_leader {
            servers.known(ONE, &record(EPOCH), at(1));
        }
        servers.set(ONE, on(ServerDuty::Drain));
        servers.tick(at(20));
        (2..=4).for_each(|number| report_full(&mut servers, ServerId(number), 0));
        let is_real =
            |time| servers.circumstances(ANY.class, &BTreeMap::new(), at(time)).is_settled;
        assert_eq!([20, 900, 901].map(is_real), [false, false, true]);
    }
}

#[test]
fn a_draining_server_in_maintenance_is_awaited_unless_it_is_known_to_be_gone() {
    let mut servers = servers_with_history(4);
    report_full(&mut servers, ONE, 0);
    servers.set(ONE, on(ServerDuty::Drain));
    servers.set_stop_announced(ONE, true);
    servers.tick(at(20));
    (2..=4).for_each(|number| report_full(&mut servers, ServerId(number), 0));
    let is_real = |it: &Servers| it.circumstances(ANY.class, &BTreeMap::new(), at(901)).is_settled;
    assert!(!is_real(&servers));
    assert!(!servers.silent_for(Some(at(900)), at(901)).contains(&(ONE, EPOCH)));
    let absences = servers.absences();
    assert!(absences.stopped.contains(&ONE) && absences.leaving.contains(&ONE));
    servers.revoked(ONE);
    assert!(is_real(&servers) && servers.absences().missed.contains(&ONE));
}

fn one_of_three_full() -> Servers {
    let mut servers = servers_with_history(3);
    (1..=3).for_each(|number| report_full(&mut servers, ServerId(number), 0));
    for id in [ONE, ServerId(2)] {
        servers.heartbeat(id, EPOCH, Usage { used_bytes: 0, capacity_bytes: 1 << 40 }, &[], at(1));
    }
    servers
}

#[test]
fn a_shortage_of_only_a_volume_with_more_parity_is_never_real() {
    let (mut servers, mut volumes) = (one_of_three_full(), volumes());
    volumes
        .push(VolumeEntry::new(VolumeId(9), &VolumePolicy::of_width(Width { data: 1, parity: 2 })));
    servers.set_volumes(volumes);
    assert!(servers.is_short());
    assert!(!servers.circumstances(ANY.class, &BTreeMap::new(), at(1)).is_settled);
}

#[test]
fn a_question_from_before_the_leader_misses_a_server_is_no_reason_to_drop_history() {
    let mut servers = one_of_three_full();
    servers.writer_waits(VolumeId::ROOT, at(1));
    servers.disconnected(ONE, EPOCH);
    assert_eq!(servers.circumstances(ANY.class, &BTreeMap::new(), at(2)).writer, None);
}

#[test]
fn one_server_that_retains_deleted_shards_pauses_drops_on_two_machines_but_not_on_three() {
    for (count, is_paused) in [(2, true), (3, false)] {
        let mut servers = servers_with_history(count);
        (1..=count).for_each(|number| report_full(&mut servers, ServerId(number), 0));
        servers.history_dropped(at(1));
        report_full(&mut servers, ONE, 1);
        assert_eq!(servers.frees_nothing(ANY.class), is_paused);
        assert_eq!(servers.fullness(&volumes()[0]).free_bytes == 0, is_paused);
        let waits = [60, 61, 3601].map(|second| servers.writer_waits(VolumeId::ROOT, at(second)));
        assert_eq!(waits, [true, !is_paused, true]);
    }
}

#[test]
fn a_closed_connection_makes_suspect_at_once_unless_it_is_an_old_one() {
    let mut servers = one_server();
    servers.disconnected(ONE, Epoch(0));
    assert_eq!(servers.state(ONE), ServerState::Up);
    servers.disconnected(ONE, EPOCH);
    assert_eq!(servers.state(ONE), ServerState::Suspect);
    servers.tick(at(1));
    assert_eq!(servers.state(ONE), ServerState::Suspect, "only a heartbeat brings it back");
}

#[test]
fn clients_hear_of_room_the_sooner_the_less_there_is() {
    let mut servers = one_server();
    let mut heartbeat = |capacity_mib: u64| {
        let usage = Usage { used_bytes: 0, capacity_bytes: capacity_mib << 20 };
        let before = servers.version();
        servers.heartbeat(ONE, EPOCH, usage, &[], at(1));
        servers.version() > before
    };
    assert!(heartbeat(1000));
    assert!(!heartbeat(950));
    assert!(heartbeat(800));
    assert!(heartbeat(10));
    assert!(heartbeat(7));
    assert!(heartbeat(0));
    assert!(!heartbeat(1), "a few blocks are no news");
}

#[test]
fn the_space_of_a_down_server_counts_only_if_writes_wait_for_it() {
    let mut servers = Servers::new(volumes(), 1);
    let usage = Usage { used_bytes: 0, capacity_bytes: 100 };
    for id in 1..=3 {
        let mut record = record(EPOCH);
        (record.info.domain, record.info.usage) = (id.to_string(), usage);
        servers.known(ServerId(id), &record, at(0));
    }
    assert_eq!(servers.raw_room(ANY), 3 * 95);
    servers.heartbeat(ONE, EPOCH, usage, &[], at(20));
    servers.heartbeat(ServerId(2), EPOCH, usage, &[], at(20));
    servers.tick(at(20));
    assert_eq!(servers.raw_room(ANY), 2 * 95);
    servers.heartbeat(ONE, EPOCH, usage, &[], at(40));
    servers.tick(at(40));
    assert_eq!(servers.raw_room(ANY), 3 * 95, "writes wait, they do not fail");
}

#[test]
fn volumes_have_the_room_of_their_class() {
    let mut servers = Servers::new(volumes(), 1);
    let ssd = "ssd".parse().unwrap();
    for id in 1..=4 {
        let mut record = record(EPOCH);
        record.info.domain = id.to_string();
        record.info.usage = Usage { used_bytes: 0, capacity_bytes: 100 };
        record.class = if id <= 2 { ssd } else { StorageClass::NONE };
        servers.known(ServerId(id), &record, at(0));
    }
    let mut fast = VolumeEntry { id: VolumeId(7), class: ssd, ..volumes()[0] };
    fast.width.parity = 2;
    servers.set_volumes(vec![volumes()[0], fast]);
    assert_eq!(servers.room_kinds(), [ANY, RoomKind { class: ssd, copies: 3 }].into());
    assert_eq!(servers.raw_room(ANY), 4 * 95);
    assert_eq!(servers.raw_room(fast.room_kind()), 2 * 95);
    assert_eq!(servers.domains_with_room().len(), 2);
    assert_eq!(servers.volumes_waiting(&[]).next(), None);
    assert_eq!(servers.volumes_waiting(&[ONE]).collect::<Vec<_>>(), [VolumeId(7)]);
    servers.set(ONE, ServerChanges { class: Some(StorageClass::NONE), ..ServerChanges::default() });
    assert_eq!(servers.volumes_waiting(&[]).collect::<Vec<_>>(), [VolumeId(7)]);
}

#[test]
fn commits_since_the_last_heartbeat_reduce_the_free_space() {
    let mut servers = one_server();
    let usage = Usage { used_bytes: 0, capacity_bytes: 100 << 20 };
    servers.heartbeat(ONE, EPOCH, usage, &[], at(1));
    assert_eq!(servers.raw_room(ANY), 95 << 20);
    let width = Width { data: 2, parity: 1 };
    let shards = [ONE, ServerId(2), ServerId(3)]
        .map(|server| ShardPlace { server, hash: ShardHash::default() });
    let codec = Codec::ReedSolomon;
    let length = 10 << 20;
    let id = StripeId(1);
    servers.committed(&StripeRecord { id, width, codec, length, shards: shards.into() });
    assert_eq!(servers.raw_room(ANY), 90 << 20);
    servers.heartbeat(ONE, EPOCH, usage, &[], at(2));
    assert_eq!(servers.raw_room(ANY), 95 << 20, "the server knows best");
}

#[test]
fn a_volume_is_cramped_unless_a_quarter_of_its_space_is_free() {
    let mut servers = one_server();
    servers.says_deletes(ONE, true);
    for (free, is_cramped) in [(26, false), (24, true)] {
        let usage = Usage { used_bytes: 0, capacity_bytes: 100 << 30 };
        let usage = Usage { used_bytes: usage.open_bytes() - (free << 30), ..usage };
        servers.heartbeat(ONE, EPOCH, usage, &[], at(1));
        assert_eq!(servers.cramped_volumes().contains(&VolumeId::ROOT), is_cramped);
    }
}

#[test]
fn a_listing_replaces_the_missing_shards_in_its_range() {
    let mut servers = one_server();
    servers.heartbeat(ONE, EPOCH, Usage::default(), &[shard(5), shard(50)], at(1));
    assert_eq!(servers.lost().to_set(), BTreeSet::from([(shard(5), ONE), (shard(50), ONE)]));
    servers.listed(ONE, EPOCH, shard(0), shard(10), [shard(7)], at(1));
    assert_eq!(servers.lost().to_set(), BTreeSet::from([(shard(7), ONE), (shard(50), ONE)]));
    assert_eq!(
        servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(1)),
        Some(Some(Listing::ALL))
    );
    servers.listed(ONE, EPOCH, shard(10), END, [], at(1));
    assert_eq!(servers.lost().to_set(), BTreeSet::from([(shard(7), ONE)]));
    assert_eq!(servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(1)), Some(None));
}

#[test]
fn a_listing_begun_under_the_previous_leader_is_repeated() {
    let mut servers = one_server();
    // The server continues a listing that it began for the previous leader.
    servers.listed(ONE, EPOCH, shard(10), END, [], at(1));
    let heartbeat = |servers: &mut Servers| {
        servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(1)).unwrap()
    };
    assert_eq!(heartbeat(&mut servers), Some(Listing::ALL));
    servers.listed(ONE, EPOCH, shard(0), shard(10), [shard(7)], at(1));
    assert_eq!(heartbeat(&mut servers), Some(Listing::ALL));
    servers.listed(ONE, EPOCH, shard(10), END, [], at(1));
    assert_eq!(heartbeat(&mut servers), None);
    assert_eq!(servers.lost().to_set(), BTreeSet::from([(shard(7), ONE)]));
}

#[test]
fn only_a_newly_missing_shard_counts_as_a_loss() {
    let mut servers = one_server();
    servers.listed(ONE, EPOCH, shard(0), END, [shard(7), shard(8)], at(1));
    let last_loss = |servers: &Servers| servers.outage(BTreeSet::new()).last_loss;
    let before = last_loss(&servers);
    servers.listed(ONE, EPOCH, shard(0), END, [shard(8)], at(2));
    assert_eq!(last_loss(&servers), before);
    servers.listed(ONE, EPOCH, shard(0), END, [shard(9)], at(3));
    assert!(last_loss(&servers) > before);
}

#[test]
fn a_shard_that_its_stripe_has_not_may_go() {
    let mut servers = one_server();
    let place = ShardPlace { server: ONE, hash: ShardHash::default() };
    let (width, codec) = (Width { data: 1, parity: 0 }, Codec::ReedSolomon);
    let stripe = StripeRecord { id: StripeId(7), width, codec, length: 4096, shards: vec![place] };
    let beyond = ShardId { index: ShardIndex(3), ..shard(7) };
    assert_eq!(servers.may_delete(ONE, &[(beyond, Some(stripe))]), [beyond]);
}

#[test]
fn a_surplus_copy_does_not_block_the_move_of_a_shard_that_a_full_server_has_lost() {
    let (mut servers, two) = (one_server(), ServerId(2));
    servers.known(two, &record(EPOCH), at(0));
    servers.listed(two, EPOCH, shard(0), END, [], at(1));
    let shards = [ONE, two].map(|server| ShardPlace { server, hash: ShardHash::default() }).into();
    let (width, codec) = (Width { data: 1, parity: 1 }, Codec::ReedSolomon);
    let stripe = StripeRecord { id: StripeId(7), width, codec, length: 4096, shards };
    let [copy, other] = [0, 1].map(|index| ShardId { index: ShardIndex(index), ..shard(7) });
    let orders = [(copy, Some(stripe))];
    let mut deleted_after = |server: ServerId, free_bytes: u64, lost: &[ShardId]| {
        let usage = Usage { used_bytes: (1 << 40) - free_bytes, capacity_bytes: 1 << 40 };
        servers.heartbeat(server, EPOCH, usage, lost, at(1));
        servers.may_delete(ServerId(3), &orders)
    };
    assert_eq!(deleted_after(ONE, 4 << 20, &[]), [], "the server has not listed its shards yet");
    assert_eq!(deleted_after(ONE, 1 << 30, &[copy]), [], "the shard is rebuilt in place");
    assert_eq!(deleted_after(ONE, 4 << 20, &[]), [copy]);
    assert_eq!(deleted_after(two, 1 << 30, &[other]), [], "the copy may be the only one");
}

#[test]
fn a_list_from_before_a_registration_says_nothing() {
    let mut servers = one_server();
    servers.known(ONE, &record(Epoch(2)), at(1));
    servers.known(ONE, &record(EPOCH), at(1));
    servers.listed(ONE, EPOCH, shard(0), END, [shard(7)], at(1));
    assert_eq!(servers.lost().to_set(), BTreeSet::new());
    assert_eq!(
        servers.heartbeat(ONE, Epoch(2), Usage::default(), &[], at(1)),
        Some(Some(Listing::ALL))
    );
}

#[test]
fn no_version_of_the_map_returns_with_the_next_leader() {
    let mut before = Servers::new(volumes(), 7);
    for epoch in 1..=20 {
        before.known(ONE, &record(Epoch(epoch)), at(0));
    }
    assert!(Servers::new(volumes(), 8).version() > before.version());
}

#[test]
fn a_restarted_server_is_absent_until_it_has_listed_its_shards() {
    let mut servers = one_server();
    let told = |servers: &Servers| (servers.absent().len(), servers.unlisted().count());
    assert_eq!(told(&servers), (0, 1), "a new leader takes everybody for what they were");
    servers.registered(ONE, &record(Epoch(2)), at(1));
    servers.heartbeat(ONE, Epoch(2), Usage::default(), &[], at(1));
    assert_eq!(told(&servers), (1, 1), "it may have lost its disk");
    servers.listed(ONE, Epoch(2), shard(0), shard(10), [], at(2));
    assert_eq!(told(&servers), (1, 1));
    servers.listed(ONE, Epoch(2), shard(10), END, [], at(2));
    assert_eq!(told(&servers), (0, 0));
    let next_day = at(2) + LIST_INTERVAL;
    let asked = servers.heartbeat(ONE, Epoch(2), Usage::default(), &[], next_day);
    assert_eq!((asked, told(&servers)), (Some(Some(Listing::ALL)), (0, 0)), "that is routine");
}

#[test]
fn writes_wait_without_servers_that_their_copies_need() {
    let mut servers = one_server();
    let two = ServerId(2);
    let mut record = record(EPOCH);
    record.info.domain = "b".into();
    servers.known(two, &record, at(0));
    assert_eq!(servers.volumes_waiting(&[]).count(), 0);
    assert_eq!(servers.volumes_waiting(&[two]).collect::<Vec<_>>(), [VolumeId::ROOT]);
}

#[test]
fn a_server_that_said_goodbye_is_not_missed_until_it_is_given_up() {
    let mut servers = Servers::new(volumes(), 1);
    servers.registered(ONE, &record(EPOCH), at(0));
    let evening = Timestamp { seconds: 1000, nanos: 0 };
    servers.said_goodbye(ONE, Epoch(0), evening);
    assert_eq!(servers.state(ONE), ServerState::Up, "that was another process");
    servers.said_goodbye(ONE, EPOCH, evening);
    assert_eq!(servers.heartbeat(ONE, EPOCH, Usage::default(), &[], at(1)), None, "it is late");
    servers.tick(at(3600));
    assert_eq!(servers.state(ONE), ServerState::Down);
    assert_eq!(servers.silent_for(Some(at(900)), at(3600)), []);
    assert!(servers.absences().missed.is_empty() && !servers.hosts()[0].is_missed);
    let overdue = |ages| servers.away_for(3000, ages).count();
    assert_eq!([3999, 4000].map(|now| overdue(Aging::settled(now))), [0, 1]);
    assert_eq!(overdue(Aging { steady_s: 5, ..Aging::settled(9_000_000) }), 0, "the clock jumped");
    assert_eq!(overdue(Aging::settled(0)), 1, "the clock was ahead at the goodbye");

    servers.given_up(ONE, EPOCH);
    let Absences { missed, leaving, .. } = servers.absences();
    assert_eq!((missed, leaving, servers.away()), ([ONE].into(), [ONE].into(), [].into()));
}

/// Returns servers that a new leader knows, numbered from 1.
fn many_servers(count: u64) -> Servers {
    let mut servers = Servers::new(volumes(), 1);
    (1..=count).for_each(|id| servers.known(ServerId(id), &record(EPOCH), at(0)));
    servers
}

/// Sends a heartbeat for each server, and returns those that are told to list all their shards.
fn told_to_list(servers: &mut Servers, used_bytes: u64, now: Duration) -> Vec<u64> {
    let usage = Usage { used_bytes, capacity_bytes: 1 << 40 };
    let all = 1..=servers.count() as u64;
    all.filter(|&id| {
        servers.says_deletes(ServerId(id), true);
        servers.heartbeat(ServerId(id), EPOCH, usage, &[], now) == Some(Some(Listing::ALL))
    })
    .collect()
}

#[test]
fn four_servers_list_at_a_time_and_restarted_ones_come_first() {
    let mut servers = many_servers(8);
    servers.registered(ServerId(8), &record(EPOCH), at(0));
    assert_eq!(told_to_list(&mut servers, 1 << 30, at(0)), [1, 2, 3, 4]);
    servers.listed(ServerId(2), EPOCH, shard(0), END, [], at(1));
    servers.listed(ServerId(3), EPOCH, shard(0), END, [], at(1));
    assert_eq!(told_to_list(&mut servers, 1 << 30, at(1)), [1, 4, 5, 8]);

    // Only the first one advances, so the others lose their turns to the servers that wait.
    servers.listed(ONE, EPOCH, shard(0), shard(10), [], at(5));
    assert_eq!(told_to_list(&mut servers, 1 << 30, at(6)), [1, 4, 6, 7]);
}

#[test]
fn daily_listings_take_turns_too_but_nearly_empty_servers_need_not_wait() {
    let mut servers = many_servers(8);
    assert_eq!(told_to_list(&mut servers, 1 << 20, at(0)).len(), 8);
    (1..=8).for_each(|id| servers.listed(ServerId(id), EPOCH, shard(0), END, [], at(0)));
    assert_eq!(told_to_list(&mut servers, 1 << 30, at(1)), [0; 0]);
    assert_eq!(told_to_list(&mut servers, 1 << 30, LIST_INTERVAL), [1, 2, 3, 4]);
}

#[test]
fn scanning_servers_leave_their_turns_to_the_others() {
    let mut servers = many_servers(8);
    assert_eq!(told_to_list(&mut servers, 1 << 30, at(0)), [1, 2, 3, 4]);
    let scan = ScanProgress { stage: ScanStage::Heads, done: 1, total: 9, seconds_left: None };
    (1..=3).for_each(|id| servers.troubled(ServerId(id), Some(scan.to_trouble())));
    assert_eq!(told_to_list(&mut servers, 1 << 30, at(1)), [4, 5, 6, 7]);
}

#[test]
fn a_new_class_of_a_volume_makes_the_planner_look_again() {
    let (mut servers, mut volumes) = (one_server(), volumes());
    let before = servers.losses();
    volumes[0].class = "ssd".parse().unwrap();
    servers.set_volumes(volumes);
    assert!(servers.losses() > before);
}

/// Runs the round that is due at this second, in which each monitor gets its echo.
fn ping_round(servers: &mut Servers, second: u64, echoes: &[Echo]) {
    let [round] = &servers.begin_rounds(at(second))[..] else { panic!("no round at {second} s") };
    echoes.iter().for_each(|echo| servers.echoed(round, echo));
    servers.end_round(round, (1..).map(MonitorId).zip(echoes.iter().cloned()).collect());
}

const UNANSWERED: Echo = Echo::Unanswered(String::new());

#[test]
fn three_unanswered_rounds_cause_a_doubt_that_changes_no_placement() {
    let mut servers = one_server();
    let before = (servers.placement(), servers.losses(), servers.hosts());
    for second in [0, 5, 10] {
        assert!(servers.doubted().is_empty() && servers.awaits_first_verdict(ONE));
        ping_round(&mut servers, second, &[UNANSWERED]);
    }
    assert_eq!(servers.doubt(ONE), Some(Doubt::Unreachable));
    assert_eq!((servers.placement(), servers.losses(), servers.hosts()), before);
    // The server may have come back during a round, so one round proves nothing about a path.
    for second in [15, 20, 25] {
        ping_round(&mut servers, second, &[UNANSWERED, Echo::Answered]);
        assert_eq!(servers.doubt(ONE), None);
        assert_eq!(servers.failing_paths(ONE).is_empty(), second < 25);
    }
    assert_eq!(Vec::from_iter(servers.failing_paths(ONE).into_keys()), [MonitorId(1)]);
}

#[test]
fn a_bad_disk_is_remembered_until_its_server_answers_well() {
    let mut servers = one_server();
    ping_round(&mut servers, 0, &[Echo::Answered]);
    // The server's silence makes the next round due early.
    ping_round(&mut servers, 3, &[Echo::BadDisk]);
    assert!(servers.runs_without_disk(ONE));
    servers.tick(at(20));
    for second in [20, 25, 30, 35] {
        ping_round(&mut servers, second, &[UNANSWERED]);
    }
    assert!(!servers.runs_without_disk(ONE));
    servers.registered(ONE, &record(Epoch(2)), at(36));
    assert_eq!(servers.doubt(ONE), Some(Doubt::DeadDisk));
    ping_round(&mut servers, 36, &[Echo::Answered]);
    assert_eq!(servers.doubt(ONE), None);
}

#[test]
fn an_answer_from_before_a_registration_confirms_nothing() {
    let mut servers = one_server();
    let old = servers.begin_rounds(at(0)).remove(0);
    servers.registered(ONE, &record(Epoch(2)), at(1));
    servers.listed(ONE, Epoch(2), shard(0), END, [], at(1));
    servers.echoed(&old, &Echo::Answered);
    assert_eq!(servers.unconfirmed(), [ONE].into());
    ping_round(&mut servers, 1, &[Echo::Answered]);
    assert!(servers.unconfirmed().is_empty());
}

#[test]
fn a_shard_that_is_readable_again_wakes_the_planner() {
    let mut servers = one_server();
    servers.listed(ONE, EPOCH, shard(0), END, [shard(5)], at(1));
    let before = servers.losses();
    servers.listed(ONE, EPOCH, shard(0), END, [shard(5)], at(2));
    assert_eq!(servers.losses(), before, "nothing has changed yet");
    servers.listed(ONE, EPOCH, shard(5), shard(6), [], at(2));
    assert!(servers.losses() > before);
}

#[test]
fn a_volume_that_an_absent_server_has_left_without_space_counts_as_full() {
    let mut servers = Servers::new(volumes(), 1);
    for (id, capacity_bytes) in [(1, 1 << 30), (2, 0), (3, 1 << 30)] {
        let mut record = record(EPOCH);
        (record.info.domain, record.info.usage.capacity_bytes) = (id.to_string(), capacity_bytes);
        servers.known(ServerId(id), &record, at(0));
    }
    assert_eq!(servers.volumes_full(&[]).count(), 0);
    servers.told_absent(ServerId(3), Absence::Lost);
    assert_eq!(Vec::from_iter(servers.volumes_full(&[ONE])), [VolumeId::ROOT]);
}

#[test]
fn only_a_server_with_space_for_a_stripe_is_missed_by_writers() {
    for (third_bytes, has_space) in [(1 << 30, true), (1 << 20, false)] {
        let mut servers = Servers::new(volumes(), 1);
        for (id, bytes) in [(1, 1 << 30), (2, 0), (3, third_bytes)] {
            let mut record = record(EPOCH);
            (record.info.domain, record.info.usage.capacity_bytes) = (id.to_string(), bytes);
            servers.known(ServerId(id), &record, at(0));
        }
        assert_eq!(servers.volumes_full(&[ONE]).count(), usize::from(has_space));
        servers.set(
            ONE,
            ServerChanges { duty: Some(ServerDuty::Maintenance), ..ServerChanges::default() },
        );
        assert_eq!(servers.volumes_full(&[ONE]).count(), usize::from(has_space));
    }
}

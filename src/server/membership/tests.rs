//! Tests of a server's behaviour when the monitors answer, are silent, or have an older state.

use super::*;
use crate::tests::reply;
use okapifs_protocol::types::{Incarnation, ShardIndex, StripeId, TicketKey};
use okapifs_protocol::wire::servers::Listing;
use okapifs_runtime::fixtures::{ms, shard};

const END: ShardId = ShardId { stripe: StripeId(u64::MAX), index: ShardIndex(0) };

const MEMBER: Member = Member { server: ServerId(9), epoch: Epoch(1) };

fn answer_at(state: u64) -> Registered {
    let Member { server, epoch } = MEMBER;
    let key = TicketKey([1; 32]);
    Registered { server, epoch, key, state: OpSeq(state), monitors: Vec::new() }
}

fn registered(seen: u64, state: u64) -> Membership {
    let mut membership = Membership::new(OpSeq(seen), false);
    assert_eq!(membership.next(ms(0)), Step::Register);
    let answer = answer_at(state);
    membership.registered(ms(0), ms(10), &answer);
    membership
}

fn heartbeat(reaped: &[ShardId], lost: &[ShardId]) -> Step {
    Step::Heartbeat {
        member: MEMBER,
        reaped: reaped.to_vec(),
        lost: lost.to_vec(),
        restored: Vec::new(),
        unrestored: Vec::new(),
        deletes: true,
    }
}

#[test]
fn it_registers_and_sends_a_heartbeat_each_second() {
    let mut membership = Membership::new(OpSeq(0), false);
    assert_eq!(membership.standing(), None);
    assert_eq!(membership.next(ms(0)), Step::Register);
    membership.failed(ms(100));
    assert_eq!(membership.next(ms(200)), Step::Wait(ms(400)));
    assert_eq!(membership.next(ms(600)), Step::Register);
    let mut membership = registered(0, 5);
    assert_eq!(membership.next(ms(10)), heartbeat(&[], &[]));
    assert_eq!(membership.heartbeat_answered(ms(10), ms(20), reply(6)), []);
    assert_eq!(membership.next(ms(20)), Step::Wait(ms(990)));
    assert_eq!(membership.next(ms(1010)), heartbeat(&[], &[]));
    assert_eq!(membership.seen(), OpSeq(6));
}

#[test]
fn the_servers_own_listings_do_not_displace_one_that_the_leader_asks_for() {
    let mut membership = registered(0, 5);
    let own = Listing { from: StripeId(7), to: StripeId(8) };
    membership.list_if_idle(ms(10), || Some(own));
    assert_eq!(membership.next(ms(10)), heartbeat(&[], &[]));
    let answer = HeartbeatReply { list: Some(Listing::ALL), ..reply(5) };
    membership.heartbeat_answered(ms(10), ms(20), answer);
    for ids in [Listing::ALL, own] {
        membership.list_if_idle(ms(20), || Some(own));
        let (from, end) = (ids.first(), ids.end());
        assert_eq!(membership.next(ms(20)), Step::List { member: MEMBER, from, end });
        membership.listed(end, Vec::new(), 0, ms(20));
    }
}

#[test]
fn reports_are_repeated_until_they_are_answered() {
    let mut membership = registered(0, 5);
    membership.report_reaped(vec![shard(1)]);
    membership.report_lost(vec![shard(2)]);
    assert_eq!(membership.next(ms(10)), heartbeat(&[shard(1)], &[shard(2)]));
    membership.report_reaped(vec![shard(3)]);
    membership.failed(ms(20));
    let both = [shard(1), shard(3)];
    assert_eq!(membership.next(ms(520)), heartbeat(&both, &[shard(2)]));
    membership.report_reaped(vec![shard(4)]);
    membership.heartbeat_answered(ms(520), ms(530), reply(5));
    assert_eq!(membership.next(ms(1520)), heartbeat(&[shard(4)], &[]));
}

#[test]
fn a_deleted_shard_is_not_deleted_again() {
    let mut membership = registered(0, 5);
    membership.next(ms(10));
    // The shard is deleted while the heartbeat is in flight, so the replies to the heartbeat and to
    // a listing still name it.
    membership.report_reaped(vec![shard(1)]);
    let reap = HeartbeatReply { reap: vec![shard(1), shard(2)], ..reply(5) };
    assert_eq!(membership.heartbeat_answered(ms(10), ms(20), reap), [shard(2)]);
    assert_eq!(membership.listed(END, vec![shard(1), shard(3)], 9, ms(20)), [shard(3)]);
    assert_eq!(membership.next(ms(1010)), heartbeat(&[shard(1)], &[]));
    membership.heartbeat_answered(ms(1010), ms(1020), reply(6));
    assert_eq!(membership.listed(END, vec![shard(1)], 9, ms(1020)), [shard(1)]);
}

#[test]
fn it_lists_in_portions_between_heartbeats() {
    let mut membership = registered(0, 5);
    membership.next(ms(10));
    let answer = HeartbeatReply { list: Some(Listing::ALL), ..reply(5) };
    membership.heartbeat_answered(ms(10), ms(20), answer.clone());
    let list = |from| Step::List { member: MEMBER, from, end: END };
    assert_eq!(membership.next(ms(20)), list(ShardId::default()));
    assert_eq!(membership.listed(shard(7), vec![shard(3)], 9, ms(20)), [shard(3)]);
    assert_eq!(membership.next(ms(1010)), heartbeat(&[], &[]));
    // A repeated request does not restart the listing.
    membership.heartbeat_answered(ms(1010), ms(1020), answer);
    assert_eq!(membership.next(ms(1020)), list(shard(7)));
    // The leader is too busy to compare the portion, so a heartbeat precedes the retry.
    membership.failed(ms(4020));
    assert_eq!(membership.next(ms(4020)), Step::Wait(ms(500)));
    assert_eq!(membership.next(ms(4520)), heartbeat(&[], &[]));
    membership.heartbeat_answered(ms(4520), ms(4530), reply(5));
    assert_eq!(membership.next(ms(4530)), list(shard(7)));
    membership.listed(END, vec![], 9, ms(4540));
    assert!(matches!(membership.next(ms(4540)), Step::Wait(_)));
}

#[test]
fn it_registers_again_when_it_is_told_to() {
    let mut membership = registered(0, 5);
    membership.report_lost(vec![shard(2)]);
    assert_eq!(membership.next(ms(10)), heartbeat(&[], &[shard(2)]));
    let answer = HeartbeatReply { register: true, reap: vec![shard(1)], ..reply(5) };
    assert_eq!(membership.heartbeat_answered(ms(10), ms(20), answer), []);
    assert_eq!(membership.standing(), None);
    assert_eq!(membership.next(ms(20)), Step::Register);
    let answer = answer_at(5);
    membership.registered(ms(20), ms(30), &answer);
    assert_eq!(membership.next(ms(30)), heartbeat(&[], &[shard(2)]), "it was not heard before");
}

#[test]
fn silence_ends_puts() {
    let mut membership = registered(0, 5);
    membership.next(ms(10));
    membership.heartbeat_answered(ms(10), ms(4000), reply(5));
    let standing = membership.standing().unwrap();
    assert!(standing.may_put(ms(10_009)) && standing.may_delete(ms(10_009)));
    assert!(!standing.may_put(ms(10_010)) && !standing.may_delete(ms(10_010)));
}

#[test]
fn deletion_orders_from_restored_monitors_are_ignored_until_allowed() {
    let mut membership = registered(100, 100);
    let reap = |state| HeartbeatReply { reap: vec![shard(1)], ..reply(state) };
    membership.next(ms(10));
    membership.report_lost(vec![shard(2)]);
    assert_eq!(membership.heartbeat_answered(ms(10), ms(20), reap(99)), []);
    assert!(!membership.deletes());
    assert_eq!(membership.next(ms(20)), Step::Register, "they have to hear what it has seen");
    let first = Incarnation(2).first_number().unwrap();
    membership.registered(ms(20), ms(30), &answer_at(first));
    assert!(!membership.standing().unwrap().may_delete(ms(30)));
    membership.next(ms(1010));
    assert_eq!(
        membership.heartbeat_answered(ms(1010), ms(1020), reap(first + 1)),
        [],
        "another past"
    );
    assert_eq!(membership.listed(END, vec![shard(1)], 9, ms(1020)), []);
    let allowed = HeartbeatReply { allow_deleting: true, ..reap(first + 2) };
    assert!(matches!(membership.next(ms(2010)), Step::Heartbeat { deletes: false, .. }));
    assert_eq!(membership.heartbeat_answered(ms(2010), ms(2020), allowed), [shard(1)]);
    assert!(matches!(membership.next(ms(3010)), Step::Heartbeat { deletes: true, .. }));
    assert_eq!(membership.heartbeat_answered(ms(3010), ms(3020), reap(first + 3)), [shard(1)]);

    // After a restart, the server deletes as usual.
    let mut membership = Membership::new(membership.seen(), !membership.deletes());
    membership.next(ms(0));
    membership.registered(ms(0), ms(10), &answer_at(first + 4));
    assert!(membership.deletes());
}

#[test]
fn a_server_that_missed_a_restore_detects_it_by_the_incarnation() {
    let first = Incarnation(2).first_number().unwrap();
    let mut membership = registered(100, 100);
    membership.next(ms(10));
    let answer = HeartbeatReply { reap: vec![shard(1)], ..reply(first) };
    assert_eq!(membership.heartbeat_answered(ms(10), ms(20), answer), []);
    assert!(!membership.deletes());
    assert!(!registered(100, first).deletes());
    assert!(registered(0, first).deletes(), "it has no past");
}

#[test]
fn too_much_garbage_at_once_is_asked_about() {
    let garbage = |count: usize| (0..count as u64).map(shard).collect::<Vec<_>>();
    let mut membership = registered(0, 5);
    assert_eq!(membership.listed(END, garbage(2000), 9, ms(10)).len(), 2000);
    assert_eq!(membership.listed(END, garbage(1), 9, ms(20)), []);
    let mut membership = registered(0, 5);
    assert_eq!(membership.listed(END, garbage(5000), 100_000, ms(10)).len(), 5000);
    let later = ms(10) + GARBAGE_PERIOD;
    assert_eq!(membership.listed(END, garbage(5000), 100_000, later).len(), 5000);
    assert_eq!(membership.listed(END, garbage(1), 100_000, later), []);

    // The permission covers all current garbage, however many portions the listing takes.
    membership.next(later);
    membership.heartbeat_answered(
        later,
        later,
        HeartbeatReply { allow_deleting: true, ..reply(5) },
    );
    let list = Step::List { member: MEMBER, from: ShardId::default(), end: END };
    assert_eq!(membership.next(later), list);
    for to in [shard(8000), END] {
        assert_eq!(membership.listed(to, garbage(8000), 100_000, later).len(), 8000);
    }
    assert_eq!(membership.listed(END, garbage(5001), 100_000, later), [], "and nothing later");
}

#[test]
fn rebuilt_shards_are_reported_promptly_and_until_acknowledged() {
    let mut membership = registered(0, 5);
    membership.next(ms(10));
    membership.heartbeat_answered(ms(10), ms(20), reply(5));
    membership.report_rebuilds(vec![shard(1)], vec![shard(2)]);
    assert_eq!(membership.next(ms(20)), Step::Wait(ms(990)));
    membership.report_soon();
    assert_eq!(membership.next(ms(20)), Step::Wait(ms(90)));
    for _ in 0..2 {
        let Step::Heartbeat { restored, unrestored, .. } = membership.next(ms(5000)) else {
            panic!()
        };
        assert_eq!((restored, unrestored), (vec![shard(1)], vec![shard(2)]));
        membership.failed(ms(110));
    }
    membership.next(ms(6000));
    membership.heartbeat_answered(ms(6000), ms(6010), reply(5));
    assert_eq!(membership.next(ms(9000)), heartbeat(&[], &[]));
}

#[test]
fn a_scanning_server_changes_nothing_and_registers_again_at_the_end() {
    let mut membership = registered(0, 5);
    membership.scanned(Some(ms(0)));
    assert_eq!(membership.next(ms(10)), heartbeat(&[], &[]));
    let orders = HeartbeatReply { reap: vec![shard(1)], list: Some(Listing::ALL), ..reply(6) };
    assert_eq!(membership.heartbeat_answered(ms(10), ms(20), orders), []);
    assert_eq!(membership.next(ms(20)), Step::Wait(ms(990)), "it does not list");
    let standing = membership.standing().unwrap();
    assert!(!standing.may_put(ms(20)) && !standing.may_delete(ms(20)));
    assert!(standing.may_back_up(ms(20)));

    assert_eq!(membership.next(ms(60_000)), Step::Wait(ms(1000)), "a stalled scan is silent");
    membership.scanned(None);
    assert_eq!(membership.standing(), None, "no put precedes the second registration");
    assert_eq!(membership.next(ms(60_000)), Step::Register);
    membership.registered(ms(60_000), ms(60_010), &answer_at(7));
    assert!(membership.standing().unwrap().may_delete(ms(60_010)));
}

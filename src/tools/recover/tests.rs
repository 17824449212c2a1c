//! Tests the choice of a state, on rosters that hold nothing but a position.

use std::collections::BTreeSet;

use super::census::Source;
use super::*;
use okapifs_monitor::namespace::records::Recovery;
use okapifs_monitor::store::memory::MemoryStore;
use okapifs_protocol::types::{ClusterId, Incarnation, OpSeq, Position};
use okapifs_protocol::wire::recovery::Report;
use okapifs_runtime::sim::SeededRandom;

fn op(incarnation: Incarnation, count: u64) -> OpSeq {
    OpSeq(incarnation.first_number().unwrap() + count)
}

fn backup(name: &str, term: u64, count: u64) -> Source {
    Source {
        name: name.to_owned(),
        place: Place::RemoteBackup { address: String::new(), end: 0 },
        time: None,
        roster: MemoryStore::new(),
        position: Position { term, index: count },
        state: op(Incarnation(1), count),
        recovery: None,
    }
}

fn census(sources: Vec<Source>) -> Census {
    let notices = sources.iter().flat_map(|one| &one.recovery).map(|one| one.signed.clone());
    Census { notices: notices.collect(), sources, ..Census::default() }
}

/// A state of the group that was recovered from `base`.
fn recovered(name: &str, base: Source, is_open: bool, seed: u64) -> Source {
    let (origin, time) = (base.origin(), Timestamp::default());
    let notice =
        census(vec![base]).notice((ClusterId(1), ""), time, &SeededRandom::new(seed)).unwrap();
    let state = op(notice.incarnation, 5);
    let recovery = Recovery {
        signed: SignedNotice { notice, signature: Vec::new() },
        origin,
        accepted: origin.state,
        retired: Vec::new(),
        servers: 3,
        awaited: BTreeSet::new(),
        lost: BTreeSet::new(),
        unsurveyed: BTreeSet::new(),
        ahead: BTreeSet::new(),
        is_open,
        awaits_key: false,
    };
    Source { state, recovery: Some(recovery), ..backup(name, 1001, 5) }
}

fn chosen(sources: Vec<Source>) -> Result<String, String> {
    let census = census(sources);
    Plan::new(&census, None, &[])
        .map(|plan| plan.source.name.clone())
        .map_err(|error| error.to_string())
}

#[test]
fn a_later_term_beats_a_longer_log() {
    assert_eq!(chosen(vec![backup("deposed", 3, 90), backup("later", 4, 80)]).unwrap(), "later");
}

#[test]
fn a_recovered_state_beats_the_states_that_it_contains() {
    let sources = vec![backup("old", 3, 70), recovered("new", backup("", 3, 80), true, 1)];
    assert_eq!(chosen(sources).unwrap(), "new");
}

#[test]
fn a_newer_backup_beats_a_group_that_is_still_read_only() {
    let sources = vec![backup("late", 3, 90), recovered("new", backup("", 3, 80), false, 1)];
    assert_eq!(chosen(sources).unwrap(), "late");
}

#[test]
fn the_operator_chooses_between_different_pasts() {
    let group = |name, seed| recovered(name, backup("", 3, 80), true, seed);
    for other in [backup("other", 3, 90), group("other", 2)] {
        let forked = census(vec![group("new", 1), other]);
        assert!(matches!(Plan::new(&forked, None, &[]), Err(RecoverError::Forked(_))));
        assert_eq!(Plan::new(&forked, Some("other"), &[]).unwrap().source.name, "other");
    }
}

#[test]
fn servers_that_have_seen_or_deleted_more_make_a_state_older() {
    let is_older = |settled, obeyed| {
        let (settled, obeyed) = (op(Incarnation(1), settled), op(Incarnation(1), obeyed));
        let reports = vec![Report { settled, obeyed, ..Report::default() }];
        Plan::new(&Census { reports, ..census(vec![backup("b", 3, 80)]) }, None, &[])
            .unwrap()
            .is_older()
    };
    assert_eq!([is_older(80, 80), is_older(81, 0), is_older(0, 81)], [false, true, true]);
}

#[test]
fn a_notice_retires_all_known_groups_and_takes_few_inode_numbers() {
    let first = recovered("first", backup("", 3, 80), true, 1);
    let earlier = first.recovery.clone().unwrap().signed.notice;
    let notice = recovered("second", first, true, 2).recovery.unwrap().signed.notice;
    assert!(notice.supersedes(Some(&earlier)) && !earlier.supersedes(Some(&notice)));
    assert!(notice.incarnation > earlier.incarnation);
    assert_eq!([earlier.inodes, notice.inodes], [Incarnation(2), Incarnation(3)]);
}

#[test]
fn only_the_authority_can_sign_a_notice() {
    let now = Timestamp::default();
    let [ours, other] = [(); 2].map(|()| Authority::create(ClusterId(1), now).unwrap());
    let member = operator(&ours, now).unwrap();
    let notice =
        census(Vec::new()).notice((ClusterId(1), "a:1"), now, &SeededRandom::new(1)).unwrap();
    let mut signed = ours.sign_notice(notice.clone()).unwrap();
    assert!(member.trusts(&signed) && !member.trusts(&other.sign_notice(notice).unwrap()));
    signed.notice.monitor = "b:1".to_owned();
    assert!(!member.trusts(&signed));
}

//! Tests of temporary snapshots and of the records of mirrors.

use super::*;
use crate::namespace::query::Clocks;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_protocol::wire::survey::{Cursor, Row, Step, Survey};

fn temporary(name: &str) -> Action {
    Action::CreateTemporary { directory: Ino::ROOT, name: name.to_owned() }
}

fn record(id: u32, base: &str) -> Action {
    let [host, source, destination] = ["host", "/mnt/okapi", "/mnt/usb"].map(str::to_owned);
    let bases = vec![base.to_owned()];
    let (every_s, created, copied, trouble) = (60, 0, None, None);
    let mirror = Mirror { id, host, source, destination, every_s, bases, created, copied, trouble };
    Action::RecordMirror { owner: "client".to_owned(), mirror }
}

#[test]
fn a_failing_mirror_is_overdue_after_two_runs_or_after_one_if_it_is_daily() {
    let Action::RecordMirror { mirror, .. } = record(1, "_base") else { unreachable!() };
    let is_overdue = |every_s, has_failed: bool, now| {
        let trouble = has_failed.then(|| "no disk".to_owned());
        Mirror { every_s, trouble, copied: Some(0), ..mirror.clone() }.is_overdue(now)
    };
    assert!(!is_overdue(3600, false, 7000) && !is_overdue(3600, true, 3610));
    assert!(is_overdue(3600, true, 3910) && is_overdue(86_400, true, 86_410));
}

#[test]
fn thinning_spares_a_temporary_snapshot_that_is_new_or_read_or_a_base() {
    let mut world = World::with_history();
    for action in [temporary("_base"), temporary("_diff"), record(1, "_base")] {
        world.done(action);
    }
    let unused = |world: &World, age_s: i64, is_read: bool| {
        let ages = &Clocks::settled(world.now().seconds + age_s);
        let all = query::superfluous(&world.store, ages, |_| is_read).unwrap();
        Vec::from_iter(all.into_iter().map(|(_, name)| name))
    };
    assert!(unused(&world, 500, false).is_empty() && unused(&world, 700, true).is_empty());
    assert_eq!(unused(&world, 100 * 24 * 3600, false), ["_diff"]);
    world.done(Action::ForgetMirror { id: 1 });
    assert_eq!(unused(&world, 700, false), ["_base", "_diff"]);
}

#[test]
fn a_base_gives_way_like_history_but_is_no_part_of_it() {
    let mut world = World::with_history();
    world.file_of("file", 4);
    world.idle_s += 20;
    world.done(temporary("_base"));
    world.done(record(1, "_base"));
    let before = world.automatic().len();
    world.op(0, unlink(Ino::ROOT, "file")).unwrap();
    assert_eq!(world.automatic().len(), before + 1, "it has stood in for an automatic snapshot");
    assert_eq!(world.footprint().yielding_bytes, 4 * BLOCK);

    let all = query::snapshots(&world.store, VolumeId::ROOT).unwrap();
    let from = all.iter().find(|snapshot| snapshot.name == "_base").unwrap().id;
    world.drop_history(vec!["_base".to_owned()]);
    assert!(world.events_of(EventKind::HistoryDropped).is_empty());
    let survey = Survey::Changed { top: Ino::ROOT, from, to: all[all.len() - 1].id.op };
    let step = Step { survey, cursor: Cursor::default() };
    assert_eq!(world.ask(&Query::Survey(step)), Err(Errno::Stale));
    world.verify();
}

#[test]
fn a_change_in_the_same_command_as_the_snapshot_is_found() {
    let mut world = World::with_history();
    let mut actions = Vec::new();
    for name in ["before", "after"] {
        let op = create(Ino::ROOT, name, world.inode_number(0), FileKind::Fifo);
        world.clients[0].seq += 1;
        let mutation = Mutation { slot: Slot(3), seq: SlotSeq(world.clients[0].seq), op };
        actions.push(Action::mutate(world.session(0), mutation, Vec::new(), Vec::new()));
        actions.push(temporary(&format!("_{name}")));
    }
    let applied = apply(&world.store, &Command { term: 1, time: world.now(), actions }).unwrap();
    world.store.write(&applied.batch).unwrap();
    let all = query::snapshots(&world.store, VolumeId::ROOT).unwrap();
    let [.., from, to] = all.as_slice() else { panic!("{all:?}") };
    let survey = Survey::Changed { top: Ino::ROOT, from: from.id, to: to.id.op };
    let answer = world.ask(&Query::Survey(Step { survey, cursor: Cursor::default() }));
    let Ok(Answer::Survey(page)) = answer else { panic!("{answer:?}") };
    assert!(matches!(page.rows[..], [Row::Changed { node, .. }] if node.ino == Ino::ROOT));
}

#[test]
fn of_two_disks_at_one_path_only_the_latest_can_be_overdue() {
    let mut world = World::with_history();
    world.done(record(1, "_one"));
    world.done(record(2, "_two"));
    let records = query::mirrors(&world.store).unwrap().into_iter();
    let overdue = records.map(|it| [120, 121].map(|now| it.mirror.is_overdue(now)));
    assert_eq!(Vec::from_iter(overdue), [[false, false], [false, true]]);
    for refused in [temporary("named"), temporary("_a/b"), record(3, "named")] {
        assert!(matches!(world.act(refused), Outcome::Refused(_)));
    }
}

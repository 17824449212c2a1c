//! Tests that named snapshots do not disturb the history, and that the state counts the space that
//! only the history holds.

use super::history::file_in_volume;
use super::model::{Run, STEPS};
use super::*;
use crate::namespace::query::Clocks;
use crate::namespace::query::Footprint;
use okapifs_protocol::wire::events::EventKind;

impl World {
    /// A cluster with one client, whose root volume has a history.
    pub(super) fn with_history() -> Self {
        let mut world = Self::new(1);
        world.done(Action::SetHistory { directory: Ino::ROOT, days: 30 });
        world
    }

    pub(super) fn done(&mut self, action: Action) {
        assert_eq!(self.act(action), Outcome::Done);
    }

    /// The automatic snapshots of the root volume.
    pub(super) fn automatic(&self) -> Vec<SnapshotEntry> {
        let mut all = query::snapshots(&self.store, VolumeId::ROOT).unwrap();
        all.retain(|snapshot| snapshot.name.starts_with(|c: char| c.is_ascii_digit()));
        all
    }

    pub(super) fn footprint(&self) -> Footprint {
        self.footprints().remove(0)
    }

    /// Returns the footprints at a time when no temporary snapshot is in use any more.
    fn footprints(&self) -> Vec<Footprint> {
        query::footprints(&self.store, &Clocks::settled(1 << 40), &[].into(), |_| false).unwrap()
    }

    /// Creates a file with that many blocks.
    pub(super) fn file_of(&mut self, name: &str, blocks: u64) -> Ino {
        let file = self.file(0, name);
        self.write(0, &[piece(file, 0, blocks * BLOCK, 0)]);
        file
    }

    /// Waits until a file is old enough to enter the history, and then removes it.
    pub(super) fn remove_later(&mut self, name: &str) {
        self.idle_s += 20;
        self.op(0, unlink(Ino::ROOT, name)).unwrap();
        self.sweep();
    }

    pub(super) fn drop_history(&mut self, names: Vec<String>) {
        self.done(Action::DropHistory { volume: VolumeId::ROOT, names });
        self.sweep();
    }

    pub(super) fn drop_all_history(&mut self) {
        self.drop_history(self.automatic().into_iter().map(|snapshot| snapshot.name).collect());
    }

    pub(super) fn events_of(&self, kind: EventKind) -> Vec<String> {
        let events = query::events(&self.store, 0).unwrap().into_iter();
        events.filter(|event| event.kind == kind).map(|event| event.text).collect()
    }
}

#[test]
fn named_snapshots_never_take_the_place_of_an_automatic_one() {
    for (count, pause_s) in [(1, 0), (1, 20), (3, 0), (1000, 0)] {
        let mut world = World::with_history();
        let file = world.file_of("f", 1);
        world.idle_s += 20;
        let names: Vec<String> = (0..count).map(|number| format!("s{number}")).collect();
        for name in &names {
            world.snapshot(Ino::ROOT, name);
        }
        world.idle_s += pause_s;
        world.op(0, unlink(Ino::ROOT, "f")).unwrap();
        for name in names {
            world.done(Action::DeleteSnapshot { directory: Ino::ROOT, name });
        }
        world.sweep();
        let (snapshot, query) = (world.automatic().pop().unwrap().id, Query::Attr { ino: file });
        let shown = world.ask(&Query::AsOf { snapshot, query: Box::new(query) });
        assert!(shown.is_ok(), "{count} snapshots, {pause_s} s before the removal");
        world.verify();
    }
}

#[test]
fn a_named_snapshot_pins_only_the_blocks_that_it_shows() {
    let mut world = World::with_history();
    world.file_of("old", 3);
    let grown = world.file_of("grown", 1);
    world.snapshot(Ino::ROOT, "mine");
    world.file_of("new", 50);
    world.write(0, &[piece(grown, BLOCK, 200 * BLOCK, 0)]);
    for name in ["old", "grown", "new"] {
        world.remove_later(name);
    }
    assert_eq!((world.kept().1, world.footprint().yielding_bytes), (254 * BLOCK, 250 * BLOCK));
    world.drop_all_history();
    assert_eq!((world.kept().1, world.footprint().yielding_bytes), (4 * BLOCK, 0));
    assert!(world.footprint().snapshots.iter().all(|held| held.size.bytes == 0));
    world.verify();
}

#[test]
fn history_from_before_a_migration_gives_way_too() {
    let mut world = World::of(before(Rule::Holdings), 1);
    world.done(Action::SetHistory { directory: Ino::ROOT, days: 30 });
    world.file_of("f", 8);
    world.remove_later("f");
    world.migrate();
    world.snapshot(Ino::ROOT, "later");
    let footprint = world.footprint();
    let held: u64 = footprint.snapshots.iter().map(|held| held.size.bytes).sum();
    assert_eq!(
        (footprint.yielding_bytes, held, footprint.leaving_bytes),
        (8 * BLOCK, 8 * BLOCK, 0)
    );
}

/// Under random operations, dropping a run of snapshots frees exactly the bytes counted for it.
#[test]
fn the_counted_bytes_are_those_that_dropping_history_frees() {
    let mut freed_in_all = 0;
    for seed in 0..12 {
        let mut run = Run::new(Program::this(), seed);
        run.world.done(Action::SetHistory { directory: Ino::ROOT, days: 30 });
        for step in 0..STEPS {
            run.step();
            let (world, directory) = (&mut run.world, Ino::ROOT);
            match step % 60 {
                7 | 31 => {
                    world.snapshot(directory, &format!("s{step}"));
                }
                50 => world
                    .done(Action::DeleteSnapshot { directory, name: format!("s{}", step - 43) }),
                20 | 40 => {
                    let middle = world.automatic().into_iter().rev().nth(2).map(|one| one.name);
                    world.done(Action::DropHistory {
                        volume: VolumeId::ROOT,
                        names: Vec::from_iter(middle),
                    });
                }
                _ => {}
            }
            if step % 100 == 99 {
                world.sweep();
                let (footprint, before) = (world.footprint(), world.kept().1);
                assert_eq!(footprint.leaving_bytes, 0, "seed {seed}");
                let mut names = Vec::new();
                for (index, held) in footprint.snapshots.iter().enumerate() {
                    let run = footprint.snapshots[held.bytes_from..=index].iter();
                    names.extend(run.filter(|_| held.size.bytes > 0).map(|one| one.name.clone()));
                }
                world.drop_history(names);
                assert_eq!(before - world.kept().1, footprint.yielding_bytes, "seed {seed}");
                assert_eq!(world.footprint().yielding_bytes, 0, "seed {seed}");
                freed_in_all += footprint.yielding_bytes;
                world.verify();
            }
        }
    }
    assert!(freed_in_all > 100 * BLOCK, "{freed_in_all}");
}

#[test]
fn dropped_history_is_recorded_and_announced_once_an_hour() {
    let mut world = World::with_history();
    let mut announced_after = |pause_s| {
        world.file_of("f", 1);
        world.idle_s += pause_s;
        world.remove_later("f");
        world.drop_history(vec![world.automatic().remove(0).name]);
        world.events_of(EventKind::HistoryDropped).len()
    };
    assert_eq!([0, 1000, 1000, 2000].map(&mut announced_after), [1, 1, 1, 2]);
    let [shortened] = query::shortened(&world.store).unwrap()[..] else { panic!("one volume") };
    assert_eq!(shortened.complete_since, world.automatic()[0].time);
    world.verify();
    world.done(Action::SetHistory { directory: Ino::ROOT, days: 30 });
    assert_eq!(query::shortened(&world.store).unwrap(), []);
}

#[test]
fn a_volume_can_be_removed_before_its_deleted_history_is_swept() {
    let mut world = World::with_history();
    let (directory, file) = file_in_volume(&mut world);
    world.write(0, &[piece(file, 0, BLOCK, 0)]);
    world.idle_s += 20;
    world.op(0, unlink(directory, "f")).unwrap();
    let rmdir = || Op::Rmdir { parent: Ino::ROOT, name: b"v".to_vec() };
    assert_eq!(world.op(0, rmdir()), Err(Errno::Busy));
    world.done(Action::SetHistory { directory, days: 0 });
    for SnapshotEntry { name, .. } in
        query::snapshots(&world.store, VolumeId::of(directory)).unwrap()
    {
        world.done(Action::DeleteSnapshot { directory, name });
    }
    world.op(0, rmdir()).unwrap();
    world.verify();
    world.sweep();
    world.verify();
    assert_eq!((world.live_stripes(), world.footprints().len()), (vec![], 1));
}

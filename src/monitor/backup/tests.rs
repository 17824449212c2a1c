//! Tests that a backup matches the state, even if the state keeps changing while it is copied.

use std::collections::BTreeMap;

use super::*;
use crate::store::memory::MemoryStore;
use crate::store::prefix_end;
use okapifs_protocol::types::{Incarnation, Levels, OpSeq, Timestamp};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::{ManualClock, SeededRandom};

const CLUSTER: ClusterId = ClusterId(7);

/// A monitor's store, and the backup of one server.
struct World {
    clock: ManualClock,
    recorder: Recorder,
    random: SeededRandom,
    state: u64,
    backup: BTreeMap<Vec<u8>, Vec<u8>>,
    progress: Option<Progress>,
}

impl World {
    fn new(seed: u64) -> Self {
        let clock = ManualClock::new(Timestamp::default());
        let store = Arc::new(MemoryStore::new());
        let recorder = Recorder::new(store, Arc::new(clock.clone())).unwrap();
        let (random, backup) = (SeededRandom::new(seed), BTreeMap::new());
        Self { clock, recorder, random, state: 0, backup, progress: None }
    }

    fn below(&self, end: u64) -> u64 {
        self.random.u64() % end
    }

    /// Writes or removes `pairs` random records, chosen from a few hundred keys per family.
    fn change(&mut self, pairs: u64, bytes: usize) {
        self.state += 1 + self.below(3);
        let mut batch = backup::batch_of(OpSeq(self.state));
        for _ in 0..pairs {
            let family = ["D/", "I/", "P/", "X/", "Q/"][self.below(5) as usize];
            let key = [family.as_bytes(), &self.below(300).to_be_bytes()].concat();
            let value = (self.below(3) > 0).then(|| vec![self.below(256) as u8; bytes]);
            batch.insert(key.into(), value.map(Into::into));
        }
        self.recorder.write(&batch).unwrap();
    }

    /// Starts a new process on the same store and directory.
    fn restart(&mut self, dir: &Path) {
        let (store, clock) = (Arc::clone(&self.recorder.store), Arc::new(self.clock.clone()));
        self.recorder = Recorder::new(store, clock).unwrap();
        self.recorder.resume(dir, CLUSTER);
    }

    fn turn(&self) -> Turn {
        self.recorder.next(self.progress.as_ref(), OpSeq(u64::MAX)).unwrap()
    }

    /// Handles one request from the server. Returns true if the backup received a part.
    fn step(&mut self) -> bool {
        let part = match self.recorder.next(self.progress.as_ref(), OpSeq(0)).unwrap() {
            Turn::Later => return false,
            Turn::Unchanged(at) => {
                self.progress.as_mut().unwrap().at = at;
                return false;
            }
            Turn::Elsewhere => unreachable!("that is not for the recorder to say"),
            Turn::First(part) => {
                self.backup.clear();
                part
            }
            Turn::Next(part) => part,
        };
        for (key, value) in part.changes {
            match value {
                Some(value) => self.backup.insert(key, value),
                None => self.backup.remove(&key),
            };
        }
        self.progress = Some(part.progress);
        true
    }

    /// Brings the backup up to date and compares it with the store. Returns the number of steps.
    fn finish(&mut self) -> usize {
        self.clock.advance(PROGRESS_TIMEOUT);
        let mut steps = 0;
        while self.step() {
            steps += 1;
        }
        let progress = self.progress.as_ref().unwrap();
        assert!(progress.is_whole());
        assert_eq!(self.recorder.up_to_date_until(progress), Some(self.clock.monotonic()));
        let mut expected = BTreeMap::new();
        for family in ["D/", "I/", "P/", "X/", "meta/"] {
            let to = prefix_end(family.as_bytes());
            let pairs = self.recorder.scan(family.as_bytes(), &to).map(Result::unwrap);
            expected.extend(pairs.map(|(key, value)| (key.to_vec(), value.to_vec())));
        }
        assert!(self.backup == expected, "state {}", self.state);
        steps
    }
}

#[test]
fn a_backup_that_is_made_while_everything_changes_is_the_state() {
    for seed in 1..=20 {
        let mut world = World::new(seed);
        for _ in 0..100 {
            world.change(20, 9_000);
        }
        for _ in 0..10 {
            for _ in 0..world.below(20) {
                world.change(5, 9_000);
                if world.below(2) == 0 {
                    world.step();
                }
            }
            world.finish();
        }
    }
}

#[test]
fn a_backup_that_lags_behind_the_remembered_changes_starts_over() {
    let mut world = World::new(7);
    world.change(300, 100);
    world.finish();
    let before = world.progress.clone().unwrap();
    for _ in 0..600 {
        world.change(20, 9_000);
    }
    assert_eq!(world.recorder.up_to_date_until(&before), None);
    assert!(matches!(world.recorder.next(Some(&before), OpSeq(0)).unwrap(), Turn::First(_)));
    world.finish();
}

#[test]
fn a_current_backup_continues_after_the_monitor_restarts() {
    let mut world = World::new(8);
    world.change(300, 100);
    world.finish();
    let (store, clock) = (Arc::clone(&world.recorder.store), Arc::new(world.clock.clone()));
    world.recorder = Recorder::new(store, clock).unwrap();
    assert!(!world.step());
    world.change(5, 100);
    assert_eq!(world.finish(), 1, "what has changed, and nothing else");
}

#[test]
fn changes_wait_until_they_are_worth_a_write() {
    let mut world = World::new(9);
    world.change(10, 100);
    world.finish();
    assert!(!world.step(), "nothing has changed");
    let before = world.clock.monotonic();
    world.change(10, 100);
    world.clock.advance(PROGRESS_TIMEOUT / 2);
    assert!(!world.step(), "a few changes can wait");
    let progress = world.progress.clone().unwrap();
    assert_eq!(world.recorder.up_to_date_until(&progress), Some(before));
    world.clock.advance(PROGRESS_TIMEOUT / 2);
    assert!(world.step());
    while world.recorder.ring.lock().waiting(world.progress.as_ref().unwrap().at).unwrap().bytes
        < WORTHWHILE_BYTES
    {
        world.change(20, 9_000);
    }
    assert!(world.step(), "many cannot");
}

#[test]
fn a_backup_from_the_future_is_left_as_it_is() {
    let mut world = World::new(11);
    world.change(10, 100);
    let at = Mark::whole(OpSeq(world.state + 1));
    let progress = Progress { at, copied: None };
    assert_eq!(world.recorder.next(Some(&progress), OpSeq(0)).unwrap(), Turn::Later);
    assert_eq!(world.recorder.up_to_date_until(&progress), None, "it is none of this state");
}

#[test]
fn a_backup_from_an_earlier_incarnation_starts_over() {
    let mut world = World::new(12);
    world.change(300, 100);
    world.finish();
    // The backup has received later changes from monitors that no longer exist.
    let at = Mark::whole(OpSeq(world.state + 1000));
    let progress = Progress { at, copied: None };
    world.state = Incarnation(2).first_number().unwrap();
    world.change(10, 100);
    assert_eq!(world.recorder.up_to_date_until(&progress), None);
    assert!(matches!(world.recorder.next(Some(&progress), OpSeq(0)).unwrap(), Turn::First(_)));
    world.progress = Some(progress);
    world.finish();
}

#[test]
fn a_lagging_backup_continues_at_once_after_clean_restarts() {
    let (mut world, dir) = (World::new(13), tempfile::tempdir().unwrap());
    world.change(300, 100);
    world.finish();
    for _ in 0..2 {
        world.change(5, 100);
        world.recorder.save(dir.path(), CLUSTER);
        world.restart(dir.path());
    }
    assert!(matches!(world.turn(), Turn::Next(_)));
    assert!(world.step(), "the changes have waited before the restart");
    assert_eq!(world.finish(), 0);
    assert!(!dir.path().join(saved::NAME).exists());
}

/// An older release has run in between, and has left the file alone.
#[test]
fn saved_changes_that_lead_to_another_state_are_ignored() {
    let (mut world, dir) = (World::new(14), tempfile::tempdir().unwrap());
    world.change(300, 100);
    world.finish();
    world.recorder.save(dir.path(), CLUSTER);
    world.change(5, 100);
    world.restart(dir.path());
    assert!(matches!(world.turn(), Turn::First(_)));
    world.finish();
}

#[test]
fn a_migration_restarts_a_backup_and_an_ordinary_rise_does_not() {
    let mut world = World::new(15);
    for (level, restarts) in [(Levels::OURS.oldest, true), (Levels::OURS.newest, false)] {
        world.state += 1;
        world.recorder.write(&backup::batch_of_level(OpSeq(world.state), level)).unwrap();
        assert_eq!(matches!(world.turn(), Turn::First(_)), restarts, "level {level}");
        while world.step() {}
    }
}

//! Tests that a backup matches the state, even if the state keeps changing while it is copied.

use std::collections::BTreeMap;

use super::*;
use crate::env::random::Random;
use crate::env::sim::{ManualClock, SeededRandom};
use crate::monitor::store::memory::MemoryStore;
use crate::monitor::store::prefix_end;
use crate::types::{Incarnation, OpSeq, Timestamp};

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

    /// Writes and removes some of a few hundred pairs.
    fn change(&mut self, pairs: u64, bytes: usize) {
        self.state += 1 + self.below(3);
        let mut batch = backup::batch_of(OpSeq(self.state));
        for _ in 0..pairs {
            let family = ["D/", "I/", "P/", "X/", "S/"][self.below(5) as usize];
            let key = [family.as_bytes(), &self.below(300).to_be_bytes()].concat();
            let value = (self.below(3) > 0).then(|| vec![self.below(256) as u8; bytes]);
            batch.insert(key.into(), value.map(Into::into));
        }
        self.recorder.write(&batch).unwrap();
    }

    /// One question of the server; whether there was something to add.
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

    /// Has it up to date; how many steps it took.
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
        for family in ["D/", "I/", "P/", "X/"] {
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
fn who_lags_behind_what_is_remembered_begins_anew() {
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
fn who_is_up_to_date_goes_on_with_a_monitor_that_has_just_started() {
    let mut world = World::new(8);
    world.change(300, 100);
    world.finish();
    // Nothing that is backed up, such as a session.
    world.change(0, 0);
    assert!(!world.step());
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
fn a_backup_of_another_past_begins_anew() {
    let mut world = World::new(12);
    world.change(300, 100);
    world.finish();
    // What it has heard since from monitors that are gone.
    let at = Mark::whole(OpSeq(world.state + 1000));
    let progress = Progress { at, copied: None };
    world.state = Incarnation(2).first_number().unwrap();
    world.change(10, 100);
    assert_eq!(world.recorder.up_to_date_until(&progress), None);
    assert!(matches!(world.recorder.next(Some(&progress), OpSeq(0)).unwrap(), Turn::First(_)));
    world.progress = Some(progress);
    world.finish();
}

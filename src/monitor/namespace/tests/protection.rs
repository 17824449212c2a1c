//! Tests that protected snapshots last for their period, regardless of commands and clocks.

use super::history::file_in_volume;
use super::*;
use crate::namespace::query::Clocks;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::peers::Profile;
use okapifs_protocol::wire::retention::{Protection, Weakening};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
const ROOT: Ino = Ino::ROOT;

impl World {
    /// Returns a world whose root volume has a file `f` and is protected for a week.
    fn protected() -> Self {
        let mut world = Self::with_history();
        world.file_of("f", 4);
        world.done(Action::Protect { directory: ROOT, days: 7 });
        world
    }

    /// Reports that `seconds` have elapsed, as a leader does, without moving the date forward.
    fn pass(&mut self, seconds: u64) {
        let since = query::op_seq(&self.store).unwrap();
        self.done(Action::AgeProtection { volume: VolumeId::ROOT, since, seconds });
        self.verify();
    }

    fn protection(&self) -> Option<Protection> {
        query::protections(&self.store).unwrap().pop()
    }

    fn protected_names(&self) -> Vec<String> {
        self.protection().into_iter().flat_map(|one| one.snapshots).map(|(name, _)| name).collect()
    }

    fn change(&mut self) {
        let name = format!("d{}", self.log.len());
        self.directory(ROOT, &name);
    }

    /// The days of protection, the days of history and the parity of the root volume.
    fn settings(&self) -> (u32, u32, u8) {
        let days = self.protection().map_or(0, |protection| protection.days);
        let parity = query::volumes(&self.store).unwrap()[0].parity;
        (days, query::days(&self.store, VolumeId::ROOT).unwrap(), parity)
    }

    fn set_all(&mut self, (protect, history, parity): (u32, u32, u8)) {
        self.done(Action::Protect { directory: ROOT, days: protect });
        self.done(Action::SetHistory { directory: ROOT, days: history });
        let changes = VolumeChanges { parity: Some(parity), ..VolumeChanges::default() };
        self.done(Action::SetVolume { directory: ROOT, changes });
    }
}

#[test]
fn a_protected_snapshot_neither_gives_way_nor_can_be_deleted_until_its_period_is_over() {
    let mut world = World::protected();
    let name = world.protected_names().remove(0);
    assert!(name.starts_with("1970-01-01_") && name.ends_with('Z'), "{name}");
    world.remove_later("f");
    world.drop_all_history();
    assert_eq!((world.kept().1, world.footprint().yielding_bytes), (4 * BLOCK, 0));
    let is_thinned = |world: &World| {
        !query::superfluous(&world.store, &Clocks::settled(1 << 40), |_| false).unwrap().is_empty()
    };
    let delete = Action::DeleteSnapshot { directory: ROOT, name };
    world.pass(7 * DAY - 1);
    assert!(!is_thinned(&world), "the date is thousands of years ahead");
    let refusal = world.act(delete.clone());
    assert!(
        matches!(&refusal, Outcome::Refused(why) if why.contains("another 1 hour")),
        "{refusal:?}"
    );
    world.pass(1);
    assert!(is_thinned(&world));
    assert_eq!(world.footprint().yielding_bytes, 4 * BLOCK);
    world.done(delete);
}

#[test]
fn a_day_has_one_protected_snapshot_even_if_the_clock_jumps_or_stops() {
    let mut world = World::protected();
    for days in [400, -800, 400] {
        world.idle_s += days * DAY.cast_signed();
        world.change();
        world.done(Action::Protect { directory: ROOT, days: 7 });
    }
    assert_eq!(world.protected_names().len(), 1);
    let frozen = world.now().seconds;
    for day in 1..10 {
        world.pass(DAY);
        for _ in 0..2 {
            world.idle_s += frozen - world.now().seconds;
            world.change();
        }
        let names = std::collections::BTreeSet::from_iter(world.protected_names());
        assert_eq!(names.len(), 7.min(day + 1));
    }
}

#[test]
fn a_volume_that_was_idle_or_has_no_history_is_protected_before_its_next_change() {
    let mut world = World::new(1);
    world.file_of("f", 4);
    world.done(Action::Protect { directory: ROOT, days: 1 });
    world.pass(90 * DAY);
    world.drop_all_history();
    world.remove_later("f");
    assert_eq!((world.protected_names().len(), world.kept().1), (1, 4 * BLOCK));
}

#[test]
fn time_from_before_a_snapshot_does_not_age_it() {
    let mut world = World::with_history();
    let since = query::op_seq(&world.store).unwrap();
    world.done(Action::Protect { directory: ROOT, days: 1 });
    world.done(Action::AgeProtection { volume: VolumeId::ROOT, since, seconds: 9 * DAY });
    assert_eq!(world.protection().unwrap().snapshots[0].1, DAY);
}

#[test]
fn weakening_takes_effect_only_after_the_old_period() {
    for weaker in [(1, 0, 0), (0, 0, 0)] {
        let mut world = World::protected();
        world.set_all(weaker);
        world.pass(7 * DAY - HOUR);
        world.set_all(weaker);
        assert_eq!(world.settings(), (7, 30, 1));
        let pending = [Weakening::Period(weaker.0), Weakening::HistoryOff, Weakening::Parity(0)];
        assert_eq!(world.protection().unwrap().pending, pending.map(|change| (change, HOUR)));
        world.pass(HOUR);
        assert_eq!(world.settings(), weaker);
        assert_eq!(world.events_of(EventKind::Protection).len(), 7);
    }
}

#[test]
fn a_pending_change_is_cancelled_by_the_old_setting() {
    let mut world = World::protected();
    world.set_all((0, 0, 0));
    world.set_all((7, 30, 1));
    world.pass(30 * DAY);
    assert_eq!(world.settings(), (7, 30, 1));
    world.set_all((9, 2, 2));
    assert_eq!(world.settings(), (9, 2, 2), "nothing here weakens protected snapshots");
}

#[test]
fn a_protected_volume_cannot_be_removed() {
    let mut world = World::with_history();
    let (directory, _) = file_in_volume(&mut world);
    world.op(0, unlink(directory, "f")).unwrap();
    world.done(Action::Protect { directory, days: 1 });
    world.directory(ROOT, "other");
    assert_eq!(world.op(0, Op::Rmdir { parent: ROOT, name: b"v".to_vec() }), Err(Errno::Busy));
    assert_eq!(
        world.op(0, rename(ROOT, "other", ROOT, "v", RenameMode::Replace)),
        Err(Errno::Busy)
    );
}

#[test]
fn a_majority_of_the_monitors_lifts_protection_within_an_hour() {
    let mut world = World::protected();
    for name in ["a", "b", "c"].map(str::to_owned) {
        let (address, node, program) = (format!("{name}:1"), name.clone(), Program::this());
        let profile = Profile { address, agent: None, start: 0, program, node, pid: 1 };
        let added = world.act(Action::AddMonitor { name: name.clone(), profile: profile.clone() });
        let Outcome::Monitor(id) = added else { panic!("{added:?}") };
        world.done(Action::IntroduceMonitor { id, name, profile });
    }
    let vote = |name: &str| Action::LiftProtection { volume: VolumeId::ROOT, monitor: name.into() };
    world.done(Action::SetHistory { directory: ROOT, days: 0 });
    assert!(matches!(world.act(vote("stranger")), Outcome::Refused(_)));
    world.done(vote("a"));
    world.done(vote("a"));
    world.pass(HOUR);
    world.done(vote("b"));
    assert_eq!(world.protection().unwrap().votes_missing, 1);
    world.done(vote("c"));
    assert_eq!(world.settings(), (0, 30, 1));
}

#[test]
fn only_changes_to_protected_files_add_protected_metadata() {
    let mut world = World::protected();
    world.file_of("newer", 1);
    let adds = |world: &World, op| query::adds_to_protected(&world.store, &op).unwrap();
    assert!(adds(&world, unlink(ROOT, "f")) && adds(&world, Op::Hold { dir: ROOT }));
    assert!(adds(&world, rename(ROOT, "newer", ROOT, "f", RenameMode::Replace)));
    assert!(!adds(&world, unlink(ROOT, "newer")));
    world.pass(DAY);
    assert!(adds(&world, unlink(ROOT, "newer")), "its removal would make today's snapshot");
}

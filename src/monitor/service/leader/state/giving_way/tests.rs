//! Tests of which history is dropped, with synthetic footprints.

use super::*;
use okapifs_protocol::types::{VolumePolicy, Width};

const MIB: u64 = 1 << 20;
const DAY: i64 = 24 * 3600;
const TODAY: i64 = 100 * DAY;
const LOW: Shortage = Shortage::Low(StorageClass::NONE);
const SEVERE: Shortage = Shortage::Severe(StorageClass::NONE);

/// A leader, and volumes with two copies of everything.
#[derive(Default)]
struct Scene {
    planner: GivingWay,
    footprints: Vec<Footprint>,
    last_drop: Option<Timestamp>,
    seconds: u64,
    circumstances: Circumstances,
    /// The MiB to free for a writer that keeps asking.
    writer_mib: Option<u64>,
}

impl Scene {
    fn settled() -> Self {
        let circumstances = Circumstances { is_settled: true, ..Circumstances::default() };
        Self { circumstances, ..Self::default() }
    }

    /// Returns settled servers with one volume, whose 16 old snapshots hold 10 MiB each.
    fn with_history() -> Self {
        let mut scene = Self::settled();
        scene.volume("a", None, &[(2 * DAY, 10); 16]);
        scene
    }

    /// Adds a volume whose snapshots have these ages in seconds, and each hold that many MiB.
    fn volume(&mut self, name: &str, quota_mib: Option<u64>, snapshots: &[(i64, u64)]) {
        let held = |(index, (age, mib)): (usize, &(i64, u64))| Held {
            name: format!("{name}{index}"),
            time: TODAY - age,
            is_of_last_day: *age <= DAY,
            size: Size { bytes: mib * MIB, metadata: mib * MIB / 8 },
            bytes_from: index,
            metadata_from: index,
            ..Held::default()
        };
        let snapshots: Vec<Held> = snapshots.iter().enumerate().map(held).collect();
        self.footprints.push(Footprint {
            volume: VolumeId(self.footprints.len() as u64),
            quota_bytes: quota_mib.map(|mib| mib * MIB),
            total: snapshots.iter().map(|held| held.size).sum(),
            snapshots,
            ..Footprint::default()
        });
    }

    /// Plans once a second, until snapshots are dropped or the time is up. Returns their names.
    fn drops(&mut self, shortage: Option<(Shortage, u64)>, seconds: u64) -> Vec<String> {
        let policy = VolumePolicy::of_width(Width { data: 1, parity: 1 });
        let entry = |footprint: &Footprint| VolumeEntry::new(footprint.volume, &policy);
        let volumes: Vec<VolumeEntry> = self.footprints.iter().map(entry).collect();
        let shortages = shortage.map(|(kind, mib)| (kind, mib * MIB)).into_iter().collect();
        for _ in 0..seconds {
            self.seconds += 1;
            let now = Duration::from_secs(self.seconds);
            let writer = self.writer_mib.map(|mib| Writer {
                since: Duration::ZERO,
                asked_at: now,
                bytes: mib * MIB,
            });
            self.circumstances.writer = writer.or(self.circumstances.writer);
            let drops = self.planner.plan(&Situation {
                shortages: &shortages,
                classes: &BTreeMap::from([(StorageClass::NONE, self.circumstances)]),
                footprints: &self.footprints,
                volumes: &volumes,
                last_drop: self.last_drop,
                time: Timestamp { seconds: TODAY, nanos: 0 },
                now,
            });
            if !drops.is_empty() {
                return drops.into_values().flatten().collect();
            }
        }
        Vec::new()
    }

    /// After a calm minute, a volume grows by that many MiB.
    fn grow(&mut self, volume: usize, mib: u64) {
        assert!(self.drops(None, 60).is_empty());
        self.footprints[volume].total += Size { bytes: mib * MIB, metadata: mib * MIB / 8 };
    }
}

#[test]
fn a_small_quota_pushes_out_no_other_history_even_under_a_new_leader() {
    for (shortage, expected) in [(LOW, &[][..]), (SEVERE, &["churn0", "churn1"])] {
        let mut scene = Scene::settled();
        scene.volume("calm", Some(100), &[(20 * DAY, 500), (2 * DAY, 500), (5, 90)]);
        scene.volume("churn", Some(10), &[(900, 10), (800, 10), (700, 10)]);
        assert_eq!(scene.drops(Some((shortage, 15)), 4000), expected);
    }
}

#[test]
fn the_volume_that_grows_gives_way_first_although_it_has_no_quota() {
    let mut scene = Scene::settled();
    scene.volume("calm", None, &[(20 * DAY, 500), (60, 500)]);
    scene.volume("busy", None, &[(900, 40), (800, 40)]);
    scene.grow(1, 50);
    assert!(scene.drops(Some((LOW, 100)), 600).is_empty(), "it stays blamed after it has stopped");
    scene.writer_mib = Some(128);
    assert_eq!(scene.drops(Some((SEVERE, 30)), 1), ["busy0"]);
}

#[test]
fn a_new_leader_blames_the_volume_that_rewrites_and_not_the_one_that_removed() {
    let mut scene = Scene::settled();
    scene.volume("calm", None, &[(20, 500)]);
    scene.volume("busy", None, &[(10, 40)]);
    scene.footprints[1].live_bytes = 40 * MIB;
    scene.writer_mib = Some(128);
    assert_eq!(scene.drops(Some((SEVERE, 30)), 9), ["busy0"]);
}

#[test]
fn data_that_is_being_freed_costs_no_history() {
    let mut scene = Scene::settled();
    scene.volume("calm", None, &[(20 * DAY, 500)]);
    scene.volume("churn", Some(10), &[]);
    scene.footprints[1].leaving_bytes = 30 * MIB;
    assert!(scene.drops(Some((SEVERE, 50)), 4000).is_empty());
}

#[test]
fn live_data_gets_the_oldest_history_of_all_volumes_and_no_more_than_it_needs() {
    let mut scene = Scene::settled();
    scene.volume("a", None, &[(9 * DAY, 10), (2 * DAY, 10), (60, 100)]);
    scene.volume("b", None, &[(5 * DAY, 10), (600, 10)]);
    scene.volume("writer", Some(5), &[(5, 6)]);
    scene.grow(2, 100);
    assert_eq!(scene.drops(Some((SEVERE, 50)), 1), ["writer0"]);
    assert_eq!(scene.drops(Some((SEVERE, 50)), 3), ["a0", "b0", "writer0"]);
}

#[test]
fn of_the_last_day_the_snapshot_that_frees_the_most_goes_first() {
    let mut scene = Scene { writer_mib: Some(128), ..Scene::settled() };
    scene.volume("a", None, &[(900, 8), (600, 500), (300, 8)]);
    assert_eq!(scene.drops(Some((SEVERE, 100)), 9), ["a1"]);
}

#[test]
fn a_mild_shortage_takes_only_history_older_than_a_day_and_then_pauses() {
    let mut scene = Scene::settled();
    scene.volume("a", None, &[(2 * DAY, 10), (600, 10)]);
    assert_eq!(scene.drops(Some((LOW, 900)), 3604), ["a0"]);
    assert!(scene.drops(Some((LOW, 900)), 59).is_empty());
    assert_eq!(scene.drops(Some((LOW, 900)), 1), ["a0"]);
}

#[test]
fn only_snapshots_whose_loss_frees_space_are_dropped() {
    let mut scene = Scene::settled();
    scene.volume("a", None, &[(9 * DAY, 0), (900, 0), (800, 10), (700, 0)]);
    scene.footprints[0].snapshots[2].bytes_from = 1;
    assert_eq!(scene.drops(Some((SEVERE, 900)), 3609), ["a1", "a2"]);
}

#[test]
fn full_monitors_take_the_history_that_grew_and_other_history_only_much_later() {
    let mut scene = Scene::settled();
    scene.volume("calm", None, &[(20 * DAY, 500), (60, 500)]);
    scene.volume("churn", None, &[(900, 8), (800, 8)]);
    scene.grow(1, 8);
    assert_eq!(scene.drops(Some((Shortage::Monitors, 0)), 1), ["churn0"]);
    scene.footprints[1].snapshots.clear();
    (scene.planner, scene.last_drop) =
        (GivingWay::default(), Some(Timestamp { seconds: TODAY, nanos: 0 }));
    assert!(scene.drops(Some((Shortage::Monitors, 0)), 3600).is_empty(), "under a new leader");
    assert_eq!(scene.drops(Some((Shortage::Monitors, 0)), 1), ["calm0"]);
}

#[test]
fn monitors_that_live_metadata_has_filled_take_history_after_two_minutes() {
    let mut scene = Scene::settled();
    scene.volume("calm", None, &[(20 * DAY, 500), (60, 500)]);
    assert!(scene.drops(Some((Shortage::Monitors, 0)), 120).is_empty());
    assert_eq!(scene.drops(Some((Shortage::Monitors, 0)), 1), ["calm0"]);
}

#[test]
fn a_shortage_on_unsettled_servers_takes_only_what_a_waiting_writer_needs() {
    let mut scene = Scene::with_history();
    scene.circumstances.is_settled = false;
    scene.grow(0, 900);
    assert!(scene.drops(Some((SEVERE, 900)), 4000).is_empty());
    scene.writer_mib = Some(30);
    assert!(scene.drops(Some((LOW, 900)), 9).is_empty());
    assert_eq!(scene.drops(Some((SEVERE, 900)), 1), ["a0", "a1"]);
    scene.writer_mib = None;
    assert!(scene.drops(Some((SEVERE, 900)), 9).is_empty(), "the writer has not asked again");
}

#[test]
fn a_shortage_that_recent_growth_does_not_explain_must_last_an_hour() {
    let mut scene = Scene::with_history();
    scene.grow(0, 900);
    assert!(scene.drops(None, 300).is_empty());
    scene.grow(0, 2);
    assert!(scene.drops(Some((SEVERE, 10)), 3600).is_empty());
    assert_eq!(scene.drops(Some((SEVERE, 10)), 1), ["a0"]);
}

#[test]
fn a_round_takes_a_quarter_of_the_history_and_awaits_its_deletions() {
    let mut scene = Scene::with_history();
    scene.grow(0, 900);
    assert_eq!(scene.drops(Some((SEVERE, 900)), 1).len(), 4);
    scene.circumstances.garbage_bytes = 80 * MIB;
    assert!(scene.drops(Some((SEVERE, 900)), 15).is_empty());
    scene.circumstances.garbage_bytes = 0;
    assert_eq!(scene.drops(Some((SEVERE, 900)), 1).len(), 4);
}

#[test]
fn while_deleting_frees_nothing_only_a_waiting_writer_gets_one_snapshot() {
    let mut scene = Scene::with_history();
    scene.circumstances.allowance = Allowance::OneStep;
    assert!(scene.drops(Some((SEVERE, 900)), 4000).is_empty());
    scene.writer_mib = Some(128);
    assert_eq!(scene.drops(Some((SEVERE, 900)), 9), ["a0"]);
    scene.circumstances.allowance = Allowance::Nothing;
    assert!(scene.drops(Some((SEVERE, 900)), 600).is_empty());
}

#[test]
fn a_running_mirror_gives_way_last_and_only_if_that_helps_a_waiting_writer() {
    for (history_mib, writer_mib, in_use_bytes, expected) in [
        (0, Some(128), MIB, &["mirror0"][..]),
        (5, Some(128), MIB, &["a0"]),
        (0, None, MIB, &[]),
        (0, Some(128), MIB - 1, &[]),
    ] {
        let mut scene = Scene { writer_mib, ..Scene::settled() };
        scene.volume("mirror", None, &[(600, 0)]);
        scene.volume("a", None, &[(60, history_mib)]);
        scene.footprints[0].snapshots[0].in_use_bytes = in_use_bytes;
        assert_eq!(scene.drops(Some((SEVERE, 900)), 4000), expected);
    }
}

#[test]
fn the_same_growth_does_not_explain_a_second_shortfall() {
    let mut scene = Scene::with_history();
    scene.grow(0, 3);
    assert_eq!(scene.drops(Some((SEVERE, 10)), 1), ["a0"]);
    assert!(scene.drops(Some((SEVERE, 10)), 600).is_empty());
}

#[test]
fn a_writer_first_waits_for_the_space_that_compaction_makes() {
    let mut scene = Scene { writer_mib: Some(10), ..Scene::with_history() };
    scene.circumstances.is_making_space = true;
    assert!(scene.drops(Some((SEVERE, 900)), 20).is_empty());
    assert_eq!(scene.drops(Some((SEVERE, 900)), 3), ["a0"]);
}

#[test]
fn growth_explains_neither_a_much_larger_fall_in_free_space_nor_a_change_of_class() {
    for class_before in [StorageClass::NONE, StorageClass::LENT] {
        let mut scene = Scene::with_history();
        scene.grow(0, 100);
        assert!(scene.drops(None, 1).is_empty());
        for free in [(class_before, 900 * MIB), (StorageClass::NONE, 60 * MIB)] {
            scene.planner.reasons.note_free([free].into(), Duration::from_secs(scene.seconds));
        }
        assert!(scene.drops(Some((SEVERE, 68)), 600).is_empty());
    }
}

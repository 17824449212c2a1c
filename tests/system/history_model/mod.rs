//! Several users change a tree at random, and a model predicts what its snapshots give them.
//!
//! The test records the present [`tree`] after each of the [`changes`]. From those records alone,
//! the [`model`] decides who may read each old version. [`reads`] and [`restores`] compare the
//! filesystem with it. A failure prints all commands of its seed; `SEEDS="7 9"` chooses seeds.

mod changes;
mod model;
mod reads;
mod restores;
mod tree;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Output;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;

use self::model::Model;
use self::tree::{ROOT, User, scan};
use crate::common::cluster::{Cluster, OKAPIFS, text};
use crate::common::files::Random;
use crate::common::mounts::{shell, shell_as};
use crate::common::runner::{long, tests};
use crate::common::tools::need;
use crate::common::wait_for;

tests![reads_and_restores_match_a_model];

/// The least number of cases whose name begins so. The test must not pass by checking nothing.
const MINIMUM: &[(&str, usize)] = &[
    ("Allow(the owner)", 100),
    ("Allow(nothing is closed)", 100),
    ("Deny(unreadable then)", 10),
    ("Deny(the file", 5),
    ("Deny", 30),
    ("restores by users", 2),
    ("restores by root", 2),
    ("replaced files", 1),
    ("rollbacks that were undone", 2),
];

/// How often each kind of case has occurred.
type Counts = BTreeMap<String, usize>;

fn reads_and_restores_match_a_model() {
    need(&["setpriv", "setfacl", "setfattr"]);
    let mut cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    shell(cluster.scratch(), "chmod 755 .");
    let mounts = [cluster.mnt(), cluster.add_mount()];
    let chosen = std::env::var("SEEDS").ok();
    let seeds: Vec<u64> = match &chosen {
        Some(seeds) => seeds.split_whitespace().map(|it| it.parse().expect("a seed")).collect(),
        None => (1..=if long() { 60 } else { 2 }).collect(),
    };
    let (mut counts, mut failed) = (Counts::new(), Vec::new());
    // Each seed has its own volume, so two can run side by side.
    for pair in seeds.chunks(2) {
        std::thread::scope(|scope| {
            let mounts = &mounts;
            let start = |seed: u64| (seed, scope.spawn(move || run_seed(seed, mounts)));
            for (seed, thread) in pair.iter().copied().map(start).collect::<Vec<_>>() {
                match thread.join() {
                    Ok(found) => {
                        for (case, count) in found {
                            *counts.entry(case).or_default() += count;
                        }
                    }
                    Err(_) => failed.push(seed),
                }
            }
        });
    }
    println!("{counts:#?}");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    // The kernel denies these by itself.
    counts.remove("Deny(the old modes)");
    for (case, minimum) in MINIMUM.iter().filter(|_| chosen.is_none()) {
        let found = counts.iter().filter(|(name, _)| name.starts_with(case)).map(|(_, n)| n);
        assert!(found.sum::<usize>() >= *minimum, "too few of: {case}");
    }
    cluster.assert_clean();
}

/// Makes the changes on the first mount, and reads on both in turn.
fn run_seed(seed: u64, mounts: &[PathBuf; 2]) -> Counts {
    println!("seed {seed}");
    let volume = format!("seed-{seed}");
    shell(&mounts[0], &format!("{OKAPIFS} volume create {volume} && chmod 777 {volume}"));
    let mut world = World::new(seed, mounts[0].join(&volume));
    world.populate();
    for round in 0..3 {
        // Chance seldom reopens a directory that was closed in a snapshot.
        if round == 0 {
            world.apply(ROOT, "[ -d c ] || { rm -f c; mkdir c; }; chmod 700 c");
        }
        // A second of its own costs waiting, so most snapshots are only used by name.
        world.take_snapshot(round == 1 && seed % 4 == 1);
        if round == 0 {
            world.apply(ROOT, "chmod 755 c");
        }
        world.change(10);
        if round > 0 {
            world.check_reads(&mounts[(seed as usize + round) % 2].join(&volume));
        }
    }
    // Users go first: the model cannot see the order of the removals within a rollback.
    for check in [
        World::check_restore_by_user,
        World::check_replace,
        World::check_restore,
        World::check_rollback,
    ] {
        for snapshot in world.snapshots.clone() {
            world.change(1);
            check(&mut world, &snapshot);
        }
    }
    std::mem::take(&mut world.counts)
}

#[derive(Clone)]
struct Snapshot {
    name: String,
    /// The index of its state in the model.
    step: usize,
    /// Its time, if no other snapshot was made in the same second.
    second: Option<i64>,
}

/// The volume of one seed, and its model.
struct World {
    top: PathBuf,
    random: Random,
    model: Model,
    snapshots: Vec<Snapshot>,
    log: Vec<String>,
    counts: Counts,
}

impl World {
    fn new(seed: u64, top: PathBuf) -> Self {
        let mut model = Model::default();
        model.record(scan(&top));
        // Small seeds would begin with similar numbers.
        let random = Random::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Self { top, random, model, snapshots: Vec::new(), log: Vec::new(), counts: Counts::new() }
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.random.below(from.len() as u64) as usize].clone()
    }

    fn count(&mut self, case: &str) {
        *self.counts.entry(case.to_owned()).or_default() += 1;
    }

    /// Runs a shell line at the top of the volume, and records the state afterwards.
    fn run(&mut self, user: User, line: &str) -> Output {
        let script = format!("export LC_ALL=C; umask 022; {line}");
        let output = shell_as(user.id, user.groups, &self.top, &script);
        let note = if output.status.success() { "" } else { " # failed" };
        self.log.push(format!("{:4}: {line}{note}", user.id));
        self.model.record(scan(&self.top));
        output
    }

    fn take_snapshot(&mut self, in_own_second: bool) {
        let name = format!("S{}", self.snapshots.len());
        if in_own_second {
            wait_for_next_second();
        }
        let output = self.run(ROOT, &format!("okapifs snapshot create {name} ."));
        assert!(output.status.success(), "{}", text(&output));
        let second = in_own_second.then(|| {
            wait_for_next_second();
            let list = shell(&self.top, &format!("{OKAPIFS} snapshot list --json ."));
            let list: Vec<Value> = serde_json::from_str(&list).expect("a list");
            let is_here = |volume: &str| self.top.ends_with(volume.trim_start_matches('/'));
            let is_new =
                |it: &&Value| it["name"] == name && it["volume"].as_str().is_some_and(is_here);
            list.iter().find(is_new).and_then(|it| it["time"].as_i64()).expect("the new snapshot")
        });
        self.snapshots.push(Snapshot { name, step: self.model.states.len() - 1, second });
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("commands in {}, by user:\n{}", self.top.display(), self.log.join("\n"));
        }
    }
}

fn wait_for_next_second() {
    let now = || clock_gettime(ClockId::Realtime).tv_sec;
    let start = now();
    wait_for("the next second", Duration::from_secs(10), || (now() > start).then_some(()));
}

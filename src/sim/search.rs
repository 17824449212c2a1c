//! Runs plans, each in a child process, and shrinks a plan that fails.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;

use super::coverage;
use super::plan::Plan;
use okapifs_runtime::sim::marks::{self, REACHED};
use okapifs_runtime::sim::run::{INPUT_VARIABLE, Outcome, in_child, input, is_child, seeds_in};

/// The seeds that `cargo test` runs.
const USUAL_SEEDS: Range<u64> = 0..4;
/// One seed in this many runs twice, to check that runs are deterministic. `OKAPIFS_TWICE` makes
/// all of them.
const REPEATED_ONE_IN: u64 = 20;
/// A search of this many seeds must reach every mark, and everything that `coverage.table` calls
/// drawn.
const SEEDS_FOR_ALL_MARKS: u64 = 1000;
const UNREACHED_SHOWN: usize = 20;
/// Names a directory that keeps the output of each passed seed, so that a search can be continued.
const PASSED_VARIABLE: &str = "OKAPIFS_PASSED_SEEDS";

#[test]
fn random_plans_keep_every_promise() {
    if let Some(plan) = input() {
        let plan = serde_json::from_str(&plan).expect("OKAPIFS_PLAN is a plan as JSON");
        if is_child() {
            super::run::run(plan);
        }
        let Outcome { output, broken } = run(&plan);
        println!("{output}");
        return assert_eq!(broken, None);
    }
    let seeds = seeds_in("OKAPIFS_SEEDS").unwrap_or(USUAL_SEEDS);
    let (is_long, seeds) = (seeds.end - seeds.start >= SEEDS_FOR_ALL_MARKS, Mutex::new(seeds));
    let (failures, unreached) = (
        Mutex::new(Vec::new()),
        Mutex::new(BTreeSet::from_iter(marks::all().chain(coverage::drawn()))),
    );
    let passed = std::env::var_os(PASSED_VARIABLE).map(PathBuf::from);
    let next = || seeds.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let plan = Plan::of(seed);
                    let outcome = match &passed {
                        Some(dir) => unless_passed(dir, seed, || try_plan(&plan)),
                        None => try_plan(&plan),
                    };
                    note_reached(&mut unreached.lock(), &outcome);
                    failures.lock().extend(outcome.broken.is_some().then_some((plan, outcome)));
                }
            });
        }
    });
    let mut failures = failures.into_inner();
    failures.sort_by_key(|(plan, _)| plan.seed);
    let seeds: Vec<u64> = failures.iter().map(|(plan, _)| plan.seed).collect();
    let unreached = unreached.into_inner();
    println!("no passing seed has reached: {unreached:?}");
    let Some((plan, outcome)) = failures.into_iter().next() else {
        return assert!(
            !is_long || unreached.is_empty(),
            "add a call or a fault that reaches them"
        );
    };
    println!("shrinking the plan of seed {}", plan.seed);
    let (plan, outcome) = shrink(plan, outcome);
    // An apostrophe would end the shell's quotes.
    let json = serde_json::to_string(&plan).expect("it is plain data").replace('\'', r"\u0027");
    panic!(
        "the seeds {seeds:?} fail. The first, shrunk:\n{plan}{}\nTo repeat it, set {INPUT_VARIABLE}='{json}'",
        outcome.output
    );
}

#[test]
fn mapped_pages_are_merged_although_extent_maps_are_evicted() {
    let Outcome { output, broken } = run(&Plan::with_crowded_mappings(1));
    assert_eq!(broken, None, "{output}");
}

#[test]
fn quotas_of_users_hold_through_elections_and_crashes() {
    let Outcome { output, broken } = run(&Plan::with_filled_quotas(1));
    assert_eq!(broken, None, "{output}");
}

/// Removes the names that a run has reached. Prints the last few that remain, so that a search that
/// is interrupted has still reported its coverage.
fn note_reached(unreached: &mut BTreeSet<&str>, outcome: &Outcome) {
    let before = unreached.len();
    for name in outcome.output.lines().filter_map(|line| line.strip_prefix(REACHED)) {
        unreached.remove(name);
    }
    if unreached.len() < before.min(UNREACHED_SHOWN) {
        println!("not reached so far: {unreached:?}");
    }
}

/// Runs a seed unless it has passed before. The stored output lists what the seed has reached, so
/// coverage is checked over all parts of an interrupted search together.
fn unless_passed(dir: &Path, seed: u64, run: impl FnOnce() -> Outcome) -> Outcome {
    let path = dir.join(seed.to_string());
    if let Ok(output) = fs::read_to_string(&path) {
        return Outcome { output, broken: None };
    }
    let outcome = run();
    if outcome.broken.is_none() {
        let unfinished = path.with_extension("new");
        fs::create_dir_all(dir)
            .and_then(|()| fs::write(&unfinished, &outcome.output))
            .and_then(|()| fs::rename(&unfinished, &path))
            .expect("the directory of passed seeds is writable");
    }
    outcome
}

#[test]
fn a_continued_search_repeats_only_failed_seeds() {
    let dir = tempfile::tempdir().unwrap();
    let search = |output: &str, broken: Option<&str>| {
        let outcome = Outcome { output: output.to_owned(), broken: broken.map(str::to_owned) };
        unless_passed(dir.path(), 7, || outcome).output
    };
    assert_eq!(search("first", Some("Content")), "first");
    assert_eq!(search("second", None), "second");
    assert_eq!(search("third", None), "second");
}

fn try_plan(plan: &Plan) -> Outcome {
    let (seed, since) = (plan.seed, Instant::now());
    let mut outcome = run(plan);
    let is_repeated =
        seed.is_multiple_of(REPEATED_ONE_IN) || std::env::var_os("OKAPIFS_TWICE").is_some();
    if is_repeated && outcome.broken.is_none() {
        let again = run(plan).output;
        if again != outcome.output {
            let output = format!(
                "BROKEN Determinism\nTwo runs differ; compare their logs:\n{}{again}",
                outcome.output
            );
            outcome = Outcome { output, broken: Some("Determinism".to_owned()) };
        }
    }
    let shown = Vec::from_iter(outcome.output.lines().filter(|line| !line.starts_with(REACHED)));
    println!("seed {seed} ({:.1?}): {}", since.elapsed(), shown.join("\n").trim());
    if outcome.broken.is_some() {
        println!("{INPUT_VARIABLE}='{}'", serde_json::to_string(plan).expect("it is plain data"));
    }
    outcome
}

fn run(plan: &Plan) -> Outcome {
    let json = serde_json::to_string(plan).expect("it is plain data");
    in_child("search::random_plans_keep_every_promise", &json)
}

/// Drops faults and programs, one at a time, as long as the same checker still fails.
fn shrink(mut plan: Plan, mut outcome: Outcome) -> (Plan, Outcome) {
    if matches!(outcome.broken.as_deref(), Some("Watchdog" | "Determinism")) {
        return (plan, outcome);
    }
    let mut is_shrinking = true;
    while std::mem::take(&mut is_shrinking) {
        for at in (0..plan.programs.len() + plan.faults.len()).rev() {
            let mut smaller = plan.clone();
            match at.checked_sub(plan.programs.len()) {
                Some(fault) => drop(smaller.faults.remove(fault)),
                None => drop(smaller.programs.remove(at)),
            }
            let tried = run(&smaller);
            if tried.broken == outcome.broken {
                (plan, outcome, is_shrinking) = (smaller, tried, true);
            }
        }
    }
    (plan, outcome)
}

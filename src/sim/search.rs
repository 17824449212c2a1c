//! Runs plans, each in a child process, and shrinks a plan that fails.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

use parking_lot::Mutex;

use super::coverage;
use super::plan::Plan;
use crate::env::sim::marks::{self, REACHED};
use crate::env::sim::run::{INPUT_VARIABLE, Outcome, in_child, input, seeds_in};

/// The seeds that `cargo test` runs.
const USUAL_SEEDS: Range<u64> = 0..4;
/// One seed in this many runs twice, to check that runs are deterministic. `OKAPIFS_TWICE` makes
/// all of them.
const REPEATED_ONE_IN: u64 = 20;
/// A search of this many seeds must reach every mark, and everything that `coverage.table` calls
/// drawn.
const SEEDS_FOR_ALL_MARKS: u64 = 1000;
const UNREACHED_SHOWN: usize = 20;

#[test]
fn random_plans_keep_every_promise() {
    if let Some(plan) = input() {
        super::run::run(serde_json::from_str(&plan).expect("OKAPIFS_PLAN is a plan as JSON"));
    }
    let seeds = seeds_in("OKAPIFS_SEEDS").unwrap_or(USUAL_SEEDS);
    let (is_long, seeds) = (seeds.end - seeds.start >= SEEDS_FOR_ALL_MARKS, Mutex::new(seeds));
    let (failures, unreached) = (
        Mutex::new(Vec::new()),
        Mutex::new(BTreeSet::from_iter(marks::all().chain(coverage::drawn()))),
    );
    let next = || seeds.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let (plan, outcome) = try_seed(seed);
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
    let json = serde_json::to_string(&plan).expect("it is plain data");
    panic!(
        "the seeds {seeds:?} fail. The first, shrunk:\n{plan}{}\nTo repeat it, set {INPUT_VARIABLE}='{json}'",
        outcome.output
    );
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

fn try_seed(seed: u64) -> (Plan, Outcome) {
    let (plan, since) = (Plan::of(seed), Instant::now());
    let mut outcome = run(&plan);
    let is_repeated =
        seed.is_multiple_of(REPEATED_ONE_IN) || std::env::var_os("OKAPIFS_TWICE").is_some();
    if is_repeated && outcome.broken.is_none() {
        let again = run(&plan).output;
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
        println!("{INPUT_VARIABLE}='{}'", serde_json::to_string(&plan).expect("it is plain data"));
    }
    (plan, outcome)
}

fn run(plan: &Plan) -> Outcome {
    let json = serde_json::to_string(plan).expect("it is plain data");
    in_child("sim::search::random_plans_keep_every_promise", &json)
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

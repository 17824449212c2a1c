//! Runs plans, each in a child process, and shrinks a plan that fails.

use std::ops::Range;
use std::time::Instant;

use parking_lot::Mutex;

use super::plan::Plan;
use crate::env::sim::run::{INPUT_VARIABLE, Outcome, in_child, input};

/// The seeds that `cargo test` runs.
const USUAL_SEEDS: Range<u64> = 0..4;
/// One seed in this many runs twice, to check that runs are deterministic.
const REPEATED_ONE_IN: u64 = 20;

#[test]
fn random_plans_keep_every_promise() {
    if let Some(plan) = input() {
        super::run::run(serde_json::from_str(&plan).expect("OKAPIFS_PLAN is a plan as JSON"));
    }
    let seeds = Mutex::new(std::env::var("OKAPIFS_SEEDS").map_or(USUAL_SEEDS, |text| parse(&text)));
    let failures = Mutex::new(Vec::new());
    let next = || seeds.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    if let Err(failure) = try_seed(seed) {
                        failures.lock().push(failure);
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner();
    failures.sort_by_key(|(plan, _)| plan.seed);
    let seeds: Vec<u64> = failures.iter().map(|(plan, _)| plan.seed).collect();
    let Some((plan, outcome)) = failures.into_iter().next() else { return };
    println!("shrinking the plan of seed {}", plan.seed);
    let (plan, outcome) = shrink(plan, outcome);
    let json = serde_json::to_string(&plan).expect("it is plain data");
    panic!(
        "the seeds {seeds:?} fail. The first, shrunk:\n{plan}{}\nTo repeat it, set {INPUT_VARIABLE}='{json}'",
        outcome.output
    );
}

fn parse(seeds: &str) -> Range<u64> {
    let range = seeds
        .split_once("..")
        .and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
    range.filter(|range| !range.is_empty()).expect("write OKAPIFS_SEEDS=FIRST..END, such as 17..18")
}

fn try_seed(seed: u64) -> Result<(), (Plan, Outcome)> {
    let (plan, since) = (Plan::of(seed), Instant::now());
    let mut outcome = run(&plan);
    println!("seed {seed} ({:.1?}): {}", since.elapsed(), outcome.output.trim());
    if seed.is_multiple_of(REPEATED_ONE_IN) && outcome.broken.is_none() {
        let again = run(&plan).output;
        if again != outcome.output {
            let output = format!("Two runs differ; compare their logs:\n{}{again}", outcome.output);
            outcome = Outcome { output, broken: Some("Determinism".to_owned()) };
        }
    }
    if outcome.broken.is_some() { Err((plan, outcome)) } else { Ok(()) }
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

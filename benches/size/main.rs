//! Measures how costs grow with the amount of data, and extrapolates them to 20 TB a disk and
//! 100 TB in all.
//!
//! ```text
//! cargo bench -p okapifs --bench size -- [--stripes N] [--only STEP,…] [--skip STEP,…] [--released PROGRAM]
//! ```
//!
//! The benchmark builds a cluster with N stripes ([`fill`]), runs the [`steps`], and repeats both
//! with 10 N. It then prints each step's [`costs`] at both sizes ([`report`]). It fails if a step
//! misses a required bound, or if the records that it reads grow faster than it has declared. Times
//! never fail it, because loop devices do not seek and the state fits in memory.
//!
//! It needs root, loop devices, `/dev/fuse`, mkfs.ext4, ip and curl. The steps `throttled` and
//! `upgrade` also need cgroups v1, and the latter needs xfs_io.

#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod bench;
mod cluster;
mod command;
#[path = "../common/mod.rs"]
mod common;
mod costs;
mod disk;
mod fill;
mod heads;
mod mocks;
mod opens;
mod report;
mod sandbox;
mod settling;
mod steps;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use clap::{Parser, ValueEnum};

use report::Report;
use steps::{Plan, Step};

#[derive(Parser, Debug)]
struct Arguments {
    /// The smaller of the two sizes. Below 500, linear costs are too small to be noticed.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(100..))]
    stripes: u64,

    /// Omit the larger size, and with it the checks on growth.
    #[arg(long)]
    one_size: bool,

    /// Run only these steps.
    #[arg(long, value_name = "STEP", value_delimiter = ',')]
    only: Vec<Step>,

    /// Omit these steps.
    #[arg(long, value_name = "STEP", value_delimiter = ',')]
    skip: Vec<Step>,

    /// The program of the last release. Without it, the step `upgrade` is omitted.
    #[arg(long, value_name = "PROGRAM", required_if_eq("only", "upgrade"))]
    released: Option<PathBuf>,

    /// Where the clusters are created, and removed in the end.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,

    /// Measure this program instead of the one that was built with the benchmark.
    #[arg(long, default_value = env!("CARGO_BIN_EXE_okapifs"))]
    program: PathBuf,

    /// The sandbox's directory, if this process runs inside it.
    #[arg(long, hide = true)]
    inside: Option<PathBuf>,

    /// Ignored. `cargo bench` passes this flag to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

impl Arguments {
    fn steps(&self) -> Vec<Step> {
        let mut steps = Step::value_variants().to_vec();
        steps.retain(|step| self.only.is_empty() || self.only.contains(step));
        steps.retain(|step| !self.skip.contains(step));
        steps.retain(|step| *step != Step::Upgrade || self.released.is_some());
        steps
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    match &arguments.inside {
        None => {
            let is_slow = |step: &Step| matches!(step, Step::Throttled | Step::Upgrade);
            sandbox::run(&arguments.dir, arguments.steps().iter().any(is_slow))
        }
        Some(dir) => run(&arguments, dir),
    }
}

fn run(arguments: &Arguments, dir: &Path) -> anyhow::Result<ExitCode> {
    let plan = Plan {
        dir: dir.to_owned(),
        program: arguments.program.canonicalize()?,
        released: arguments.released.as_deref().map(Path::canonicalize).transpose()?,
        steps: arguments.steps(),
    };
    let (began, mut report) = (Instant::now(), Report::default());
    plan.run(arguments.stripes, &mut report);
    if !arguments.one_size {
        plan.run(10 * arguments.stripes, &mut report);
    }
    report.print_table();
    let mut omitted = Step::value_variants().to_vec();
    omitted.retain(|step| !plan.steps.contains(step));
    println!("\nThe run took {} s. Omitted steps: {omitted:?}", began.elapsed().as_secs());
    let failures = report.into_failures();
    failures.iter().for_each(|failure| println!("FAILED {failure}"));
    Ok(ExitCode::from(u8::from(!failures.is_empty())))
}

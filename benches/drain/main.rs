//! Benchmarks how much of their speed programs keep while a server is drained, and how fast an idle
//! cluster drains.
//!
//! ```text
//! cargo bench -p okapifs --bench drain -- --rounds 5
//! ```
//!
//! The benchmark creates a 2+1 cluster of four servers on this machine and fills it. In each round,
//! every workload runs for a few seconds alone, and then again while one server is drained. Each
//! round drains the next server. The output shows the median speeds, and the median of the share of
//! speed kept in each round. That share is the number to compare on a machine that has other load.
//! *Drained* is how much of the server's data was moved in that time. The last line is measured
//! without any workload.
//!
//! All servers share this machine's CPUs and, unless `--dir` is set up specially, one disk. On
//! separate machines they would interfere with each other less.

#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

#[path = "../common/mod.rs"]
mod common;
mod work;

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Parser;

use common::driver::{Driver, server};
use work::{Work, Worker};

#[derive(Parser, Debug)]
struct Arguments {
    /// How much the cluster is filled with, in MiB; a server has three eighths of that.
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u64).range(1024..))]
    mib: u64,

    /// Rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,

    /// How long each kind of work is done at a time, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,

    /// Where the cluster is made, and removed in the end.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,

    /// Measure this program instead of the one that was built along.
    #[arg(long, default_value = env!("CARGO_BIN_EXE_okapifs"))]
    program: PathBuf,

    /// What `cargo bench` says.
    #[arg(long, hide = true)]
    bench: bool,
}

const SERVERS: u32 = 4;
/// The size of a shard, when a stripe of 8 MiB has two data shards.
const SHARD_MIB: f64 = 4.0;
/// How long nobody works while the server is drained.
const IDLE: Duration = Duration::from_secs(2);

/// What was measured of one kind of work, in MiB/s, a value a round.
#[derive(Default)]
struct Figures {
    alone: Vec<f64>,
    beside: Vec<f64>,
    drained: Vec<f64>,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let flags = format!("--servers {SERVERS} --mount mnt");
    let cluster = Driver::up(&arguments.program, &arguments.dir, &flags)?;
    let mut worker = Worker::new(&cluster.dir.join("mnt"), arguments.mib)?;
    let time = Duration::from_secs(arguments.seconds);
    let mut all: Vec<Figures> = Work::ALL.iter().map(|_| Figures::default()).collect();
    let mut idle = Vec::new();
    for round in 0..arguments.rounds {
        cluster.wait_for_status("no shard moves", |status| Ok(status["rebuild"].is_null()))?;
        for (work, figures) in Work::ALL.into_iter().zip(&mut all) {
            figures.alone.push(worker.work(work, time)?);
        }
        let name = format!("server-{}", 1 + round % SERVERS);
        cluster.run(&format!("okapifs server drain {name}"))?;
        cluster.wait_for_status("shards move", |status| Ok(!status["rebuild"].is_null()))?;
        for (work, figures) in Work::ALL.into_iter().zip(&mut all) {
            let (before, since) = (moved_mib(&cluster)?, Instant::now());
            figures.beside.push(worker.work(work, time)?);
            figures.drained.push((moved_mib(&cluster)? - before) / since.elapsed().as_secs_f64());
        }
        let (before, since) = (moved_mib(&cluster)?, Instant::now());
        thread::sleep(IDLE);
        idle.push((moved_mib(&cluster)? - before) / since.elapsed().as_secs_f64());
        if server(&cluster.status()?, &name)?["shards_left"] == 0 {
            bail!("{name} was empty before the round was over: there has to be more (--mib)");
        }
        cluster.run(&format!("okapifs server drain {name} --undo"))?;
    }
    print(&all, &idle);
    Ok(())
}

/// Returns how much the cluster has moved since it was created.
fn moved_mib(cluster: &Driver) -> anyhow::Result<f64> {
    let shards = cluster.status()?["rebuild"]["shards_done"].as_f64();
    Ok(shards.context("nothing is being moved any more")? * SHARD_MIB)
}

fn print(all: &[Figures], idle: &[f64]) {
    println!(
        "{:<36}{:>8}{:>10}{:>8}{:>20}{:>9}",
        "MiB/s", "alone", "draining", "kept", "least-most", "drained"
    );
    for (work, Figures { alone, beside, drained }) in Work::ALL.iter().zip(all) {
        let kept = sorted(alone.iter().zip(beside).map(|(alone, beside)| 100.0 * beside / alone));
        println!(
            "{:<36}{:>8.1}{:>10.1}{:>7.0}%{:>20}{:>9.1}",
            work.name(),
            median(alone),
            median(beside),
            median(&kept),
            format!("{:.0}-{:.0}%", kept[0], kept[kept.len() - 1]),
            median(drained)
        );
    }
    println!("{:<36}{:>55.1}", "nothing", median(idle));
}

fn median(values: &[f64]) -> f64 {
    let sorted = sorted(values.iter().copied());
    sorted[sorted.len() / 2]
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    sorted
}

//! Benchmarks `okapifs mirror` beside rsync, and `okapifs du` beside du(1). It also measures how
//! much `diff` and `du` delay the changes of another client.
//!
//! ```text
//! cargo bench -p okapifs --bench backups -- --files 1000000
//! ```
//!
//! The benchmark creates a cluster on this machine, with 1,000 files in each directory. One file in
//! a hundred has 4 KiB, and the others are empty. Before each timed copy, 100 of them are changed.
//! It needs root, rsync and GNU time.

#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod common;

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Parser;

use common::driver::Driver;

const FILES_PER_DIRECTORY: u64 = 1000;
const CHANGED: u64 = 100;
/// How long the other client's changes are timed in each round.
const PROBE_TIME: Duration = Duration::from_secs(4);

#[derive(Parser, Debug)]
struct Arguments {
    /// How many files the tree has.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(10_000..))]
    files: u64,

    /// How often `mirror`, `du` and the delays are measured. rsync and du(1) run once.
    #[arg(long, default_value_t = 3)]
    rounds: u64,

    /// Where the cluster and the copy are created, and removed in the end.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,

    /// Measure this program instead of the one that was built along.
    #[arg(long, default_value = env!("CARGO_BIN_EXE_okapifs"))]
    program: PathBuf,

    /// Ignored. `cargo bench` passes this flag to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

fn main() -> anyhow::Result<()> {
    let Arguments { files, rounds, dir, program, .. } = Arguments::parse();
    let lab = Driver::up(&program, &dir, "--mount one --mount two")?;
    let tree = lab.dir.join("one/tree");
    let path = |number: u64| tree.join(format!("{}/{number}", number / FILES_PER_DIRECTORY));
    for number in 0..files {
        if number % FILES_PER_DIRECTORY == 0 {
            fs::create_dir_all(path(number).with_file_name(""))?;
        }
        fs::write(path(number), &[1; 4096][..if number % 100 == 0 { 4096 } else { 0 }])?;
    }
    let change = |round: u64| {
        let mut numbers = (0..CHANGED).map(|step| step * (files / CHANGED));
        numbers.try_for_each(|number| fs::write(path(number), [2 + round as u8; 4096]))
    };

    println!("{files} files{:>45}{:>8}", "seconds", "MiB");
    lab.measure("okapifs mirror one/tree copy")?;
    lab.run("okapifs snapshot create before one")?;
    for round in 0..rounds {
        change(round)?;
        lab.measure("okapifs mirror one/tree copy")?;
        lab.measure("okapifs du one/tree")?;
    }
    lab.measure("okapifs diff one/tree --from before")?;
    for _ in 0..rounds {
        let beside = [None, Some("okapifs du one/tree"), Some("okapifs diff one --from yesterday")];
        let [alone, du, diff] = beside.map(|line| lab.p99_beside(line));
        println!(
            "p99 of a change: {:.2?} alone, {:.2?} beside du, {:.2?} beside diff",
            alone?, du?, diff?
        );
    }
    change(rounds)?;
    lab.measure("rsync -a one/tree/ copy/")?;
    lab.measure("du -s one/tree")
}

impl Driver {
    /// Prints the time that a command takes, and its peak memory.
    fn measure(&self, line: &str) -> anyhow::Result<()> {
        self.run(&format!("time -f %e,%M -o costs {line}"))?;
        let costs = fs::read_to_string(self.dir.join("costs"))?;
        let (seconds, kib) = costs.trim().split_once(',').context("this is not GNU time")?;
        println!("{line:<48}{seconds:>10}{:>8}", kib.parse::<u64>()? >> 10);
        Ok(())
    }

    /// Times chmods on the second mount, each of which waits for the monitors, while a command is
    /// repeated on the first.
    fn p99_beside(&self, line: Option<&str>) -> anyhow::Result<Duration> {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let load = scope.spawn(|| {
                while let Some(line) = line.filter(|_| !is_over.load(Ordering::Relaxed)) {
                    let mut child = self.command(line).stdout(Stdio::null()).spawn()?;
                    while child.try_wait()?.is_none() && !is_over.load(Ordering::Relaxed) {
                        thread::sleep(Duration::from_millis(10));
                    }
                    child.kill()?;
                    ensure!(child.wait()?.code() != Some(1), "`{line}` has failed");
                }
                Ok(())
            });
            let times = self.time_changes();
            is_over.store(true, Ordering::Relaxed);
            load.join().ok().context("a thread has panicked")??;
            times.map(|times| times[times.len() * 99 / 100])
        })
    }

    fn time_changes(&self) -> anyhow::Result<Vec<Duration>> {
        let (dir, began, mut times) = (self.dir.join("two"), Instant::now(), Vec::new());
        while began.elapsed() < PROBE_TIME {
            let since = Instant::now();
            rustix::fs::chmod(&dir, (0o750 + times.len() as u32 % 2).into())?;
            times.push(since.elapsed());
        }
        times.sort();
        Ok(times)
    }
}

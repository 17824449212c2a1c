//! Benchmarks the cost of fixed workloads in messages, context switches and CPU time, over all
//! processes of a cluster.
//!
//! ```text
//! okapifs up DIR --mount A --mount B --detach
//! cargo bench -p okapifs --bench costs -- DIR A B
//! ```
//!
//! Other load on the machine affects these costs far less than it affects throughput, so they
//! reveal regressions that timings cannot. Data is written on A and read on B, which has not cached
//! it.

#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod common;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Parser;

use common::driver::{Driver, output};

#[derive(Parser, Debug)]
struct Arguments {
    /// The directory of `okapifs up`.
    cluster: PathBuf,

    /// One directory, on each of two of its mounts.
    #[arg(num_args = 2, required = true)]
    mounts: Vec<PathBuf>,

    /// What `cargo bench` says.
    #[arg(long, hide = true)]
    bench: bool,
}

/// What is done 1,024 times, on which mount, and how.
const WORK: &[(&str, usize, &str)] = &[
    ("write 1 MiB", 0, "mkdir costs; dd if=/dev/zero of=costs/big bs=1M count=1024"),
    ("read 1 MiB", 1, "dd if=costs/big of=/dev/null bs=1M"),
    ("write 4 KiB + fsync", 0, "dd if=/dev/zero of=costs/log bs=4k count=1024 oflag=sync"),
    ("small file: write", 0, "mkdir costs/d; for n in $(seq 1024); do echo $n > costs/d/$n; done"),
    ("small file: read", 1, "cd costs/d; cat $(seq 1024)"),
    ("create in an old directory", 0, "cd costs; for n in $(seq 1024); do : > $n; done"),
    ("unlink", 0, "cd costs; rm $(seq 1024)"),
];

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let pids = Driver::new(env!("CARGO_BIN_EXE_okapifs").as_ref(), &arguments.cluster)?.pids("")?;
    println!("{:<28} {:>9} {:>9} {:>9}", "EACH", "MESSAGES", "SWITCHES", "CPU-us");
    for (what, mount, line) in WORK {
        let mount = &arguments.mounts[*mount];
        let before = counts(mount, &pids)?;
        output(Command::new("sh").arg("-ec").arg(line).current_dir(mount))?;
        fs::File::open(mount)?.sync_all()?;
        let after = counts(mount, &pids)?;
        // Idle threads exit, so a difference of totals would subtract all their earlier work.
        let [messages, switches, cpu] = [0, 1, 2].map(|at| {
            let earlier = |source: &PathBuf| before.get(source).map_or(0, |counts| counts[at]);
            let added = after.iter().map(|(source, counts)| counts[at] - earlier(source));
            added.sum::<u64>() as f64 / 1024.0
        });
        println!("{what:<28} {messages:>9.2} {switches:>9.1} {:>9.0}", cpu / 1e3);
    }
    Ok(fs::remove_dir_all(arguments.mounts[0].join("costs"))?)
}

/// Returns the messages, context switches and CPU nanoseconds so far, for the mount and each
/// thread.
fn counts(mount: &Path, pids: &[u32]) -> anyhow::Result<HashMap<PathBuf, [u64; 3]>> {
    let mut stats = [0; 1024];
    let length = rustix::fs::getxattr(mount, "user.okapifs.stats", &mut stats)?;
    let mut messages = 0;
    for (_, calls) in
        str::from_utf8(&stats[..length])?.lines().filter_map(|line| line.split_once("_calls "))
    {
        messages += calls.parse::<u64>()?;
    }
    let mut counts = HashMap::from([(mount.to_owned(), [messages, 0, 0])]);
    for pid in pids {
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let thread = thread?.path();
            // It may just have ended.
            let told = fs::read_to_string(thread.join("schedstat")).unwrap_or_default();
            if let [running, _, turns] = told.split_whitespace().collect::<Vec<_>>()[..] {
                counts.insert(thread, [0, turns.parse()?, running.parse()?]);
            }
        }
    }
    Ok(counts)
}

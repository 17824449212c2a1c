//! A seeded test on real mounts, for the parts that the simulator does not run: the kernel, the
//! FUSE adapter, keepers, the agent and command lines.
//!
//! A seed draws a [`plan`], from which [`world`] builds a cluster with two mounts. Four threads
//! make random [`calls`], each in its own [`tree`] and in a local directory, while [`faults`]
//! strike. All results must be equal, apart from the manual's [`exceptions`]. A seed repeats its
//! plan and its calls, but not their timing. After each fault, more threads race on a [`shared`]
//! file. The [`mappers`] share pages all the time.
//!
//! Each seed runs in a process with its own namespaces, where a mount can discover only that seed's
//! cluster.

pub(crate) mod calls;
mod exceptions;
mod faults;
mod mappers;
mod plan;
pub(crate) mod shared;
pub(crate) mod steps;
mod story;
mod tree;
mod world;

use std::env;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use rustix::mount::{UnmountFlags, unmount};

use crate::common::cluster::{OKAPIFS, need_fuse, success};
use crate::common::daemons::need_resend;
use crate::common::net::Net;
use crate::common::record;
use crate::common::runner::{runs_in, seeds, tests};
use crate::common::tested::need_marks;

tests![programs_notice_no_fault];

/// The environment variable that selects the seeds, as `7` or `0..40`.
const SEEDS: &str = "OKAPIFS_MOUNT_SEEDS";
/// The environment variable that makes this program call [`run_isolated`].
pub(crate) const ISOLATED_SEED: &str = "OKAPIFS_TEST_ISOLATED_SEED";

fn programs_notice_no_fault() {
    let seeds = seeds(SEEDS, 40);
    need_fuse();
    need_resend();
    need_marks();
    // Only this process can skip the test if the machine has no network namespaces.
    drop(Net::new(0));
    let failed: Vec<u64> = seeds.filter(|seed| !passes(*seed)).collect();
    assert!(failed.is_empty(), "seeds {failed:?} failed: set {SEEDS} to repeat one");
}

/// Runs a seed, unless it has passed before. If it fails, prints its plan, its calls and the ends
/// of its logs.
fn passes(seed: u64) -> bool {
    let name = format!("seeded::{seed}");
    if record::has_passed(&name) {
        return true;
    }
    let dir = tempfile::Builder::new().prefix("okapifs-").tempdir().expect("made");
    runs_in(dir.path());
    let (since, output) = (Instant::now(), dir.path().join("output"));
    let file = File::create(&output).expect("made");
    let mut command = Command::new("unshare");
    command.args(["--pid", "--net", "--kill-child", "--mount-proc"]);
    // The shell stays as process 1, and reaps killed daemons.
    command.args(["sh", "-c", r#""$0"; exit"#]).arg(env::current_exe().expect("there is /proc"));
    command.env(ISOLATED_SEED, seed.to_string()).env("TMPDIR", dir.path());
    command.env(world::TRAPS, world::traps(0)).env_remove("OKAPIFS_CLUSTER");
    command.stdout(file.try_clone().expect("cloned")).stderr(file);
    let has_passed = command.status().expect("unshare runs").success();
    if has_passed {
        record::note_passed(&name, since.elapsed());
    } else {
        eprintln!("{}", String::from_utf8_lossy(&fs::read(output).expect("read")));
    }
    let verdict = if has_passed { "passed" } else { "FAILED" };
    eprintln!("mount seed {seed} {verdict} after {} s", since.elapsed().as_secs());
    has_passed
}

/// The main function of a seed's process.
pub(crate) fn run_isolated(seed: &str) {
    detach_mounts_of_other_tests();
    // A mount must not discover the machine's own cluster.
    for dir in ["/run", "/etc/okapifs", "/var/lib/okapifs"] {
        if Path::new(dir).exists() {
            success(Command::new("mount").args(["-t", "tmpfs", "none", dir]));
        }
    }
    // The local model must refuse to open a whiteout in the same way as a mount does.
    let scratch = env::temp_dir();
    success(Command::new("mount").args(["--bind", "-o", "nodev"]).args([&scratch, &scratch]));
    story::run(plan::Plan::draw(seed.parse().expect("a number")));
}

/// This namespace's copy of a mount would keep it alive after its test has unmounted it.
fn detach_mounts_of_other_tests() {
    let own = env::temp_dir();
    let shared = own.parent().expect("a temporary directory");
    let mounts = fs::read("/proc/self/mounts").expect("read");
    for line in String::from_utf8_lossy(&mounts).lines() {
        let at = line.split(' ').nth(1).expect("a mountpoint").replace("\\040", " ");
        let at = Path::new(&at);
        if at.starts_with(shared) && at != shared && !Path::new(OKAPIFS).starts_with(at) {
            // It may have gone with its parent, or with its test.
            unmount(at, UnmountFlags::DETACH).ok();
        }
    }
}

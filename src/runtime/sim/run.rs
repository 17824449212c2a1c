//! Runs a simulation in a child process, and reports how it ended.
//!
//! A process of its own gives each run the same statics and thread-locals, and its own working
//! directory. The child is this test binary, started for one test with its input in
//! [`INPUT_VARIABLE`]. So a test that simulates runs twice: as the parent, and as the child.

#![allow(clippy::print_stdout, reason = "a run reports to the process that started it")]

use std::fmt::Display;
use std::fs::{self, File};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use super::process::{self, Machine, Process};
use super::{libc, net, world};
use crate::system::priority;

pub const INPUT_VARIABLE: &str = "OKAPIFS_PLAN";
/// The address of the machine on which the test itself runs.
pub const HOME: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const CHILD_TMPDIR: &str = "/proc/self/cwd";
/// Begins the line that says what a failed run has broken.
const BROKEN: &str = "BROKEN ";
/// Begins the line with the trace hash of a run that passed.
const PASSED: &str = "PASSED ";
/// A run that takes this long in real time is stuck in a loop or on a lock.
const WATCHDOG: Duration = Duration::from_secs(3600);
/// A scripted test that takes this long in simulated time waits for something that never happens.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(1800);
/// Unoptimized futures need more than the default.
const STACK_BYTES: usize = 64 << 20;

/// By default, ahash mixes a memory address into its seeds, which decide what a cache evicts.
struct NoAddresses;

impl ahash::random_state::RandomSource for NoAddresses {
    fn gen_hasher_seed(&self) -> usize {
        0
    }
}

/// The output of a run, and the checker that has failed it.
pub struct Outcome {
    pub output: String,
    pub broken: Option<String>,
}

/// Runs the body of the calling test on a simulated machine. `OKAPIFS_SCHEDULE` is its seed.
pub fn simulate<F: AsyncFnOnce() + Send + 'static>(test: F) {
    simulate_as::<F>(test);
}

/// Like [`simulate`], with the small sizes of [`knob`](crate::knob).
pub fn simulate_with_small_sizes<F: AsyncFnOnce() + Send + 'static>(test: F) {
    run_test::<F>(true, 0..1, test);
}

/// Like [`simulate`], for the test that has defined the closure `F`.
pub fn simulate_as<F>(test: impl AsyncFnOnce() + Send + 'static) {
    run_test::<F>(false, 0..1, test);
}

/// Like [`simulate`], for a test that derives its scenario from the seed. It runs once for each
/// seed.
pub fn simulate_seeds<F: AsyncFnOnce() + Send + 'static>(usual: Range<u64>, test: F) {
    run_test::<F>(false, usual, test);
}

/// Returns the seeds that a variable names, as one number or as `FIRST..END`.
pub fn seeds_in(variable: &str) -> Option<Range<u64>> {
    let text = std::env::var(variable).ok()?;
    let parse = || match text.split_once("..") {
        Some((first, end)) => Some(first.parse().ok()?..end.parse().ok()?),
        None => text.parse().ok().map(|seed: u64| seed..seed + 1),
    };
    let seeds = parse().filter(|seeds| !seeds.is_empty());
    Some(seeds.unwrap_or_else(|| panic!("write {variable}=SEED or {variable}=FIRST..END")))
}

fn run_test<F>(
    has_small_sizes: bool,
    usual: Range<u64>,
    test: impl AsyncFnOnce() + Send + 'static,
) {
    let path = std::any::type_name::<F>().trim_end_matches("::{{closure}}");
    let name = path.split_once("::").expect("a path begins with the crate").1;
    if let Some(seed) = input().and_then(|input| input.strip_prefix(name)?.trim().parse().ok()) {
        enter(seed, has_small_sizes, async || {
            let mut script = Box::pin(test());
            // The time is counted in steps, so that a jump over days uses up only one.
            for _ in 0..30 {
                if tokio::time::timeout(SCRIPT_TIMEOUT / 30, &mut script).await.is_ok() {
                    return;
                }
            }
            fail("Liveness", format_args!("the test still waits after {SCRIPT_TIMEOUT:?}"));
        });
    }
    let failed = Vec::from_iter(seeds_in("OKAPIFS_SCHEDULE").unwrap_or(usual).filter(|seed| {
        let Outcome { output, broken } = in_child(name, &format!("{name} {seed}"));
        println!("seed {seed}: {}", output.trim());
        broken.is_some()
    }));
    assert!(
        failed.is_empty(),
        "the simulation has failed: set OKAPIFS_SCHEDULE to one of {failed:?}"
    );
}

/// Returns what the parent has passed to [`in_child`].
pub fn input() -> Option<String> {
    std::env::var(INPUT_VARIABLE).ok()
}

/// Returns true if [`in_child`] has started this process, which then has a directory of its own.
pub fn is_child() -> bool {
    std::env::var_os("TMPDIR").is_some_and(|dir| dir == CHILD_TMPDIR)
}

/// Runs the test of this name in a child process, where it must call [`enter`].
pub fn in_child(test: &str, input: &str) -> Outcome {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("output");
    let output = File::create(&path).expect("the directory is writable");
    let mut child = Command::new(std::env::current_exe().expect("/proc is mounted"))
        .args(["--exact", test, "--nocapture", "--quiet"])
        .env(INPUT_VARIABLE, input)
        // The child runs no destructors, so its temporary files must go with this directory.
        .env("TMPDIR", CHILD_TMPDIR)
        .current_dir(dir.path())
        .stderr(output.try_clone().expect("a descriptor is free"))
        .stdout(output)
        .spawn()
        .expect("the test binary can be started");
    let since = Instant::now();
    while child.try_wait().expect("it is our child").is_none() {
        if since.elapsed() > WATCHDOG {
            child.kill().expect("it is our child");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let output = without_runner_lines(&fs::read_to_string(path).expect("it is text"), test);
    let word_after =
        |mark: &str| output.lines().find_map(|line| line.strip_prefix(mark)?.split(' ').next());
    let broken =
        word_after(PASSED).is_none().then(|| word_after(BROKEN).unwrap_or("Watchdog").to_owned());
    Outcome { output, broken }
}

/// Removes what the test runner has printed. Two runs of a seed must have the same output, even if
/// one of them was slow.
fn without_runner_lines(output: &str, test: &str) -> String {
    let warning = format!("test {test} has been running for over 60 seconds\n");
    output.replace("\nrunning 1 test\n", "").replace(&warning, "")
}

/// Creates the world, runs `main` on the machine [`HOME`], and exits. No destructors run, because
/// the simulated processes are still alive.
pub fn enter(seed: u64, has_small_sizes: bool, main: impl AsyncFnOnce() + Send + 'static) -> ! {
    // A run does not care about real time, but the unit tests beside it do.
    priority::give_way();
    // A new thread has not seeded its hash maps yet.
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        libc::interpose(seed);
        ahash::random_state::set_random_source(NoAddresses).expect("ahash has not been used yet");
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("it needs no I/O");
        runtime.block_on(async {
            let world = world::create(seed, has_small_sizes);
            report_panics_and_logs();
            let home = Process::new(&Machine::new("test", HOME));
            home.spawn(net::time_out_connections());
            home.run(main()).await;
            println!("\n{PASSED}{:016x} after {} s", world.trace(), now());
            std::process::exit(0)
        })
    });
    thread.expect("a thread can be started").join().expect("a panic ends the run")
}

/// Ends the run as failed. `broken` is one word.
pub fn fail(broken: impl Display, what: impl Display) -> ! {
    println!("\n{BROKEN}{broken} at {} s\n{what}", now());
    std::process::exit(1)
}

/// The simulated time, in seconds.
pub fn now() -> String {
    format!("{:.3}", world::get().elapsed().as_secs_f64())
}

/// Makes panics fail the run, and merges the logs of all processes if `OKAPIFS_LOG` is set.
fn report_panics_and_logs() {
    std::panic::set_hook(Box::new(|panic| {
        fail("Crash", format_args!("{panic}\n{}", std::backtrace::Backtrace::capture()))
    }));
    env_logger::Builder::from_env(env_logger::Env::new().filter_or("OKAPIFS_LOG", "off"))
        .target(env_logger::Target::Stdout)
        .format(|out, record| {
            let machine = process::current().map(|process| process.machine.name.clone());
            writeln!(out, "{:>8} {:<9} {}", now(), machine.unwrap_or_default(), record.args())
        })
        .init();
}

#[test]
fn a_slow_run_has_the_same_output_as_a_quick_one() {
    let quick = "\nrunning 1 test\n\nPASSED 1\n";
    let slow = "\nrunning 1 test\ntest a::b has been running for over 60 seconds\n\nPASSED 1\n";
    assert_eq!([quick, slow].map(|it| without_runner_lines(it, "a::b")), ["\nPASSED 1\n"; 2]);
}

//! Runs the system tests on `libtest-mimic`.
//!
//! The standard runner supports neither custom flags nor tests that discover at run time that they
//! cannot run. `cargo test --test system -- --help` lists the flags. A test's name begins with the
//! name of its file, as in `network::members_are_parted`.
//!
//! A test that cannot run on this machine calls [`skip`], and is reported as ignored. If
//! [`NO_SKIPS`] is set, as it is in `.ci/run`, the test fails instead.
//!
//! A test that hangs fails: after [`TEST_TIMEOUT`] its clusters are shut down, which ends any call
//! that the test is blocked in.

use std::collections::HashMap;
use std::panic::{catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{LazyLock, Mutex};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use clap::Parser;
use libtest_mimic::{Arguments, Completion, Trial};

use super::cluster::pids_in;
use super::daemons::{abort_mounts_in, kill_all};

/// The longest a test may take, and the longest with `--long`.
const TEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const LONG_TEST_TIMEOUT: Duration = Duration::from_secs(90 * 60);

/// The environment variable that turns skips into failures.
const NO_SKIPS: &str = "OKAPIFS_TEST_NO_SKIPS";

/// A test function and its path, relative to the file that registers it.
pub(crate) type Test = (&'static str, fn());

/// Defines a file's `TESTS`. They start in this order, and are named after their functions.
macro_rules! tests {
    ($($test:path),+ $(,)?) => {
        pub(crate) const TESTS: &[$crate::common::runner::Test] = &[$((stringify!($test), $test)),+];
    };
}
pub(crate) use tests;

#[derive(Parser)]
struct Options {
    /// Use the full sizes that the project promises to handle
    #[arg(long)]
    long: bool,
    /// Keep one server of each cluster dead
    #[arg(long)]
    server_dead: bool,
    /// Kill the leader of each cluster repeatedly
    #[arg(long)]
    leaders_killed: bool,
    /// Encrypt the root volume of each new cluster
    #[arg(long)]
    encrypted: bool,
    /// The standard runner's newer spelling of --nocapture
    #[arg(long = "no-capture", hide = true)]
    _no_capture: bool,
    #[command(flatten)]
    standard: Arguments,
    /// Also run the tests that match any of these filters
    more_filters: Vec<String>,
}

static OPTIONS: LazyLock<Options> = LazyLock::new(Options::parse);

/// The payload that unwinds an ignored test, with the reason.
struct Ignored(String);

/// A test that is under way.
struct Running {
    name: String,
    since: Instant,
    /// The temporary directories of its clusters.
    dirs: Vec<PathBuf>,
}

static RUNNING: LazyLock<Mutex<HashMap<ThreadId, Running>>> = LazyLock::new(Mutex::default);

/// Whether the full sizes are wanted.
pub(crate) fn long() -> bool {
    OPTIONS.long
}

/// Whether a server of each cluster is to be dead.
pub(crate) fn server_dead() -> bool {
    OPTIONS.server_dead
}

/// Whether the leaders of each cluster are to be killed.
pub(crate) fn leaders_killed() -> bool {
    OPTIONS.leaders_killed
}

/// Whether all that tests write is to be encrypted.
pub(crate) fn encrypted() -> bool {
    OPTIONS.encrypted
}

/// Ends the running test, because this machine lacks a tool or a privilege.
pub(crate) fn skip(why: &str) -> ! {
    assert!(std::env::var_os(NO_SKIPS).is_none(), "{why}, and {NO_SKIPS} forbids skipping");
    resume_unwind(Box::new(Ignored(why.to_owned())))
}

/// Ends the running test unless `--long` was given. This does not count as a skip.
pub(crate) fn only_if_long(why: &str) {
    if !long() {
        resume_unwind(Box::new(Ignored(format!("needs --long: {why}"))));
    }
}

/// The running test starts a cluster in that temporary directory.
pub(crate) fn runs_in(dir: &Path) {
    let mut running = RUNNING.lock().expect("no panic while noting");
    if let Some(test) = running.get_mut(&thread::current().id()) {
        test.dirs.push(dir.to_owned());
    }
}

/// Runs the selected tests of these files, and starts them in the given order.
pub(crate) fn run(files: &[(&str, &[Test])]) -> ExitCode {
    let all = files.iter().flat_map(|(file, tests)| tests.iter().map(|test| trial(file, *test)));
    let selected = all.filter(|trial| is_selected(trial.name())).collect();
    let test_threads = Some(OPTIONS.standard.test_threads.unwrap_or_else(usual_threads).max(1));
    let arguments = Arguments { filter: None, test_threads, ..OPTIONS.standard.clone() };
    usual_signals();
    thread::spawn(|| {
        loop {
            thread::sleep(Duration::from_secs(1));
            end_hanging();
        }
    });
    libtest_mimic::run(&arguments, selected).exit_code()
}

/// Applies the filters here, because `libtest-mimic` accepts only one.
fn is_selected(name: &str) -> bool {
    let Options { standard, more_filters, .. } = &*OPTIONS;
    let matches =
        |filter: &String| if standard.exact { name == filter } else { name.contains(filter) };
    standard.filter.as_ref().is_none_or(matches) || more_filters.iter().any(matches)
}

fn trial(file: &str, (path, test): Test) -> Trial {
    let function = path.rsplit([':', ' ']).next().unwrap_or(path);
    let name = format!("{file}::{function}");
    Trial::ignorable_test(name.clone(), move || {
        let (this, since) = (thread::current().id(), Instant::now());
        let running = Running { name: name.clone(), since, dirs: Vec::new() };
        RUNNING.lock().expect("no panic while noting").insert(this, running);
        let result = catch_unwind(test);
        RUNNING.lock().expect("no panic while noting").remove(&this);
        if !OPTIONS.standard.quiet {
            eprintln!("{name} took {:.1} s", since.elapsed().as_secs_f32());
        }
        match result.map_err(|panic| panic.downcast::<Ignored>()) {
            Ok(()) => Ok(Completion::Completed),
            Err(Ok(ignored)) => Ok(Completion::ignored_with(ignored.0)),
            Err(Err(panic)) => resume_unwind(panic),
        }
    })
}

/// `RUST_TEST_THREADS`, or two threads per processor, because many tests mostly wait.
fn usual_threads() -> usize {
    let told = std::env::var("RUST_TEST_THREADS").ok().and_then(|number| number.parse().ok());
    told.unwrap_or_else(|| 2 * thread::available_parallelism().map_or(2, usize::from))
}

/// A shell without job control has what it puts into the background ignore SIGINT and SIGQUIT, nohup(1) SIGHUP, and
/// children inherit that. The programs of tests do what they do at a terminal, however the tests were started.
fn usual_signals() {
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT] {
        // SAFETY: the default action is no function of ours, and no other thread runs yet.
        let before = unsafe { libc::signal(signal, libc::SIG_DFL) };
        assert_ne!(before, libc::SIG_ERR, "signal {signal} cannot be set to its default");
    }
}

/// Ends the clusters of tests that take too long: their calls fail, and so do they.
fn end_hanging() {
    let patience = if long() { LONG_TEST_TIMEOUT } else { TEST_TIMEOUT };
    let mut running = RUNNING.lock().expect("no panic while noting");
    for test in running.values_mut().filter(|test| test.since.elapsed() > patience) {
        for dir in std::mem::take(&mut test.dirs) {
            println!("test {} hangs: after {patience:?} what runs in {dir:?} is ended", test.name);
            kill_all(|| pids_in(&dir));
            abort_mounts_in(&dir);
        }
    }
}

//! Runs the system tests on `libtest-mimic`.
//!
//! The standard runner supports neither custom flags nor tests that discover at run time that they
//! cannot run. `cargo test --test system -- --help` lists the flags. A test's name begins with the
//! name of its file, as in `network::members_are_parted`.
//!
//! Without a filter, `--long` or [`ALL`], only the tests that are marked [`Mark::Quick`] run.
//!
//! A test that cannot run on this machine calls [`skip`], and is reported as ignored. If
//! [`NO_SKIPS`] is set, as it is in `.ci/run`, the test fails instead, and so does a filter that
//! matches no test.
//!
//! A test that hangs fails: after [`TEST_TIMEOUT`] its clusters are shut down, which ends any call
//! that the test is blocked in.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::panic::{catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, LazyLock, Mutex};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use clap::Parser;
use libtest_mimic::{Arguments, Completion, Trial};

use super::cluster::pids_in;
use super::daemons::{abort_mounts_in, kill_all};
use super::record;
use super::schedule::{Load, Schedule};

/// The longest a test may take, and the longest with `--long`.
const TEST_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const LONG_TEST_TIMEOUT: Duration = Duration::from_secs(90 * 60);

/// The environment variable that turns skips into failures.
const NO_SKIPS: &str = "OKAPIFS_TEST_NO_SKIPS";

/// The environment variable that selects all tests instead of the quick ones.
const ALL: &str = "OKAPIFS_TEST_ALL";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    /// A plain `cargo test` runs the test. It must be short, and download nothing.
    Quick,
    /// No other test runs beside it, usually because it checks a bound in seconds.
    Quiet,
    /// The test checks such a bound only with `--long`.
    QuietIfLong,
    /// The test mostly waits for a timeout, so it runs outside the limit on concurrent tests.
    Waits,
}

#[derive(Clone, Copy)]
pub(crate) struct Test {
    /// The function's path, relative to the file that registers it.
    pub(crate) path: &'static str,
    pub(crate) function: fn(),
    pub(crate) marks: &'static [Mark],
}

impl Test {
    fn name(&self, file: &str) -> String {
        format!("{file}::{}", self.path.rsplit([':', ' ']).next().unwrap_or(self.path))
    }

    fn load(&self) -> Load {
        let has = |mark| self.marks.contains(&mark);
        if has(Mark::Quiet) || (has(Mark::QuietIfLong) && long()) {
            Load::Quiet
        } else if has(Mark::Waits) {
            Load::Waiting
        } else {
            Load::Working
        }
    }
}

/// Defines a file's `TESTS`. They start in this order, and are named after their functions. A test
/// may have [`Mark`]s, as in `leaders_are_killed: Quick + QuietIfLong`.
macro_rules! tests {
    ($($test:path $(: $first:ident $(+ $more:ident)*)?),+ $(,)?) => {
        pub(crate) const TESTS: &[$crate::common::runner::Test] = &[$($crate::common::runner::Test {
            path: stringify!($test),
            function: $test,
            marks: &[$($crate::common::runner::Mark::$first $(, $crate::common::runner::Mark::$more)*)?],
        }),+];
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
    assert_may_skip(why);
    resume_unwind(Box::new(Ignored(why.to_owned())))
}

/// Fails the running test if it may not leave anything out.
pub(crate) fn assert_may_skip(why: &str) {
    assert!(std::env::var_os(NO_SKIPS).is_none(), "{why}, and {NO_SKIPS} forbids skipping");
}

/// Ends the running test unless `--long` was given. This does not count as a skip.
pub(crate) fn only_if_long(why: &str) {
    if !long() {
        resume_unwind(Box::new(Ignored(format!("needs --long: {why}"))));
    }
}

/// Returns the seeds that an environment variable selects, as `7` or `0..40`. Without the variable,
/// the test needs `--long`, and gets `count` random seeds.
pub(crate) fn seeds(variable: &str, count: u64) -> Range<u64> {
    let Ok(text) = std::env::var(variable) else {
        only_if_long(&format!("{count} seeds take many minutes"));
        let first = RandomState::new().hash_one(()) >> 32;
        return first..first + count;
    };
    let number = |text: &str| text.parse::<u64>().expect("write the seeds as 7 or 0..40");
    match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    }
}

/// The running test starts a cluster in that temporary directory.
pub(crate) fn runs_in(dir: &Path) {
    record::note_directory(dir);
    let mut running = RUNNING.lock().expect("no panic while noting");
    if let Some(test) = running.get_mut(&thread::current().id()) {
        test.dirs.push(dir.to_owned());
    }
}

/// Runs the selected tests of these files, and starts them in the given order.
pub(crate) fn run(files: &[(&str, &[Test])]) -> ExitCode {
    let named =
        files.iter().flat_map(|(file, tests)| tests.iter().map(|test| (test.name(file), *test)));
    let mut tests: Vec<(String, Test)> = named.collect();
    let unmatched = filters().find(|filter| !tests.iter().any(|(name, _)| matches(name, filter)));
    if let (Some(filter), Some(_)) = (unmatched, std::env::var_os(NO_SKIPS)) {
        eprintln!("no system test matches {filter:?}: --list shows their names");
        return ExitCode::FAILURE;
    }
    tests.retain(|(name, _)| is_selected(name));
    let left_out = tests.extract_if(.., |(_, test)| !is_in_tier(test)).count();
    continue_earlier_run(&mut tests);
    tests.sort_by_key(|(_, test)| test.load() == Load::Quiet);
    let schedule = Arc::new(Schedule::new(tests.iter().map(|(name, _)| name.clone()).collect()));
    // Unless the user sets a limit, each test has a thread on which it waits for its turn.
    let told = std::env::var("RUST_TEST_THREADS").ok().and_then(|number| number.parse().ok());
    let test_threads = Some(OPTIONS.standard.test_threads.or(told).unwrap_or(tests.len()).max(1));
    let arguments = Arguments { filter: None, test_threads, ..OPTIONS.standard.clone() };
    usual_signals();
    let ticking = Arc::clone(&schedule);
    thread::spawn(move || {
        loop {
            thread::sleep(Duration::from_secs(1));
            ticking.tick();
            end_hanging();
        }
    });
    let trials = tests.into_iter().map(|(name, test)| trial(name, test, Arc::clone(&schedule)));
    let conclusion = libtest_mimic::run(&arguments, trials.collect());
    if left_out > 0 {
        println!(
            "Left out: {left_out} more system tests, among them the POSIX suites, browsers and containers.\n\
             `{ALL}=1 cargo test` runs them too, and `.ci/run` installs their tools first.\n"
        );
    }
    conclusion.exit_code()
}

/// Omits the tests that the [`record`] lists as passed, and stops the clusters of interrupted ones.
fn continue_earlier_run(tests: &mut Vec<(String, Test)>) {
    let passed = tests.extract_if(.., |(name, _)| record::has_passed(name)).count();
    if passed > 0 {
        println!("Omitted because they passed in an earlier run: {passed} of the tests");
    }
    for dir in record::abandoned_directories() {
        println!("Stopping the cluster that an interrupted test left in {dir:?}");
        end_cluster(dir);
    }
}

/// Returns the filters. They are applied here, because `libtest-mimic` accepts only one.
fn filters() -> impl Iterator<Item = &'static String> {
    OPTIONS.standard.filter.iter().chain(&OPTIONS.more_filters)
}

fn matches(name: &str, filter: &str) -> bool {
    if OPTIONS.standard.exact { name == filter } else { name.contains(filter) }
}

fn is_selected(name: &str) -> bool {
    (filters().next().is_none() || filters().any(|filter| matches(name, filter)))
        && !OPTIONS.standard.skip.iter().any(|filter| matches(name, filter))
}

fn is_in_tier(test: &Test) -> bool {
    let wants_all = long() || OPTIONS.standard.list || std::env::var_os(ALL).is_some();
    wants_all || filters().next().is_some() || test.marks.contains(&Mark::Quick)
}

fn trial(name: String, test: Test, schedule: Arc<Schedule>) -> Trial {
    Trial::ignorable_test(name.clone(), move || {
        let (result, took) = schedule.run(&name, test.load(), || {
            let (this, since) = (thread::current().id(), Instant::now());
            let running = Running { name: name.clone(), since, dirs: Vec::new() };
            RUNNING.lock().expect("no panic while noting").insert(this, running);
            let result = catch_unwind(test.function);
            RUNNING.lock().expect("no panic while noting").remove(&this);
            (result, since.elapsed())
        });
        if !OPTIONS.standard.quiet {
            eprintln!("{name} took {:.1} s", took.as_secs_f32());
        }
        match result.map_err(|panic| panic.downcast::<Ignored>()) {
            Ok(()) => {
                record::note_passed(&name, took);
                Ok(Completion::Completed)
            }
            Err(Ok(ignored)) => Ok(Completion::ignored_with(ignored.0)),
            Err(Err(panic)) => resume_unwind(panic),
        }
    })
}

/// A shell without job control has what it puts into the background ignore SIGINT and SIGQUIT,
/// nohup(1) SIGHUP, and children inherit that. The programs of tests do what they do at a terminal,
/// however the tests were started.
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
            end_cluster(&dir);
        }
    }
}

fn end_cluster(dir: &Path) {
    kill_all(|| pids_in(dir));
    abort_mounts_in(dir);
}

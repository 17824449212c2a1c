//! The course of one seed: it starts the threads, injects the faults, and checks the final state.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{env, thread};

use rustix::fs::{FlockOperation, fcntl_lock, flock};
use rustix::io::Errno;

use super::calls::{USER, as_user};
use super::faults::{inject, wait_until_guarded};
use super::mappers::start_mappers;
use super::plan::Plan;
use super::shared::Phase;
use super::tree::{TREES, Tree, assert_equal};
use super::world::World;
use crate::common::cluster::{pids_in, text};
use crate::common::daemons::{abort_mounts_in, kill_all};
use crate::common::files::Random;
use crate::common::programs::{Programs, Rounds, Waits};
use crate::common::wait_for;

/// How long a mount may take to recover from a fault.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The steps of all threads between two faults.
const STEPS: u64 = 100;

pub(super) fn run(plan: Plan) {
    let begin = start_watchdog();
    begin(&format!("{plan:?}"));
    let world = World::build(plan);
    // The second user needs directories and files that it can change.
    let umask = rustix::process::umask(rustix::fs::Mode::empty());
    let (trees, readers) = (start_trees(&world), start_history_readers(&world));
    let holders = start_lock_holders(&world);
    let mappers = start_mappers(&world);
    holders.none_is_stuck();
    trees.none_is_stuck();
    fs::create_dir(world.volume().join("shared")).expect("made");
    rustix::process::umask(umask);
    let (random, mut shared) = (&mut Random::scrambled(!world.plan.seed), Vec::new());
    trees.work_on(STEPS);
    for &(target, fault) in &world.plan.faults {
        begin(&format!("FAULT {fault:?} of mount {target}"));
        inject(&world, &world.views[target], fault);
        begin("the fault is over");
        trees.none_is_stuck();
        readers.none_is_stuck();
        mappers.none_is_stuck();
        trees.work_on(STEPS);
        wait_until_guarded(&world.views[target]);
        let phase = random.one_of(&Phase::ALL);
        let name = format!("volume/shared/{}", shared.len());
        begin(&format!("{phase:?} in {name}"));
        let content = phase.run(&world.views.each_ref().map(|it| it.subtree.join(&name)), random);
        shared.push((name, content));
    }
    begin("the final checks");
    trees.finish();
    readers.finish();
    holders.finish();
    mappers.finish();
    check_files(&world, &shared, &begin);
    check_cluster(&world);
}

/// Prints a line with the time of day, as the logs have it.
pub(super) fn report(line: &str) {
    let line = format!("{} {line}\n", jiff::Timestamp::now().strftime("%T%.3f"));
    eprint!("{line}");
}

/// Returns a function that reports the start of a phase. If a phase hangs, the cluster is killed,
/// which fails the calls that wait for it.
fn start_watchdog() -> impl Fn(&str) {
    let (begun, phases) = mpsc::channel();
    thread::spawn(move || {
        let mut ends = std::iter::repeat_with(|| phases.recv_timeout(2 * TIMEOUT));
        if ends.find_map(Result::err) == Some(RecvTimeoutError::Timeout) {
            report("this phase HANGS, so the cluster is killed");
            kill_all(|| pids_in(&env::temp_dir()));
            abort_mounts_in(&env::temp_dir());
        }
    });
    move |phase| {
        report(phase);
        begun.send(()).expect("no phase has hung");
    }
}

fn start_trees(world: &World) -> Programs {
    let mut programs = Programs::new(&world.volume(), "trees");
    for (index, name) in TREES.into_iter().enumerate() {
        let mut tree = Tree::new(world, index);
        programs.start(name, move |_, rounds| {
            isolate_thread();
            rounds.for_each(|_| tree.step());
            Waits::default()
        });
    }
    programs
}

/// On each mount, a user keeps trying to open the old version of a file that is now private.
fn start_history_readers(world: &World) -> Programs {
    let mut programs = Programs::new(world.cluster.scratch(), "readers");
    if !world.plan.has_snapshot {
        return programs;
    }
    let volume = world.volume();
    fs::write(volume.join("private"), "secret").expect("written");
    world.cluster.have_done(&["snapshot", "create", "old", &volume.to_string_lossy()]);
    fs::set_permissions(volume.join("private"), Permissions::from_mode(0o600)).expect("changed");
    world.cluster.sync();
    for (view, name) in world.views.iter().zip(["reader-0", "reader-1"]) {
        let snapshot = view.subtree.join("volume/.snapshot/old");
        programs.start(name, move |_, rounds| read_history(&snapshot, rounds));
    }
    programs
}

fn read_history(snapshot: &Path, rounds: Rounds) -> Waits {
    isolate_thread();
    env::set_current_dir(snapshot).expect("the snapshot exists");
    for _ in rounds {
        fs::metadata("private").expect("root sees the old version");
        thread::sleep(Duration::from_millis(100));
        let refusal = as_user(USER, || File::open("private")).expect_err("history is private");
        assert_eq!(refusal.kind(), ErrorKind::PermissionDenied, "{refusal}");
    }
    Waits::default()
}

/// On each mount, an idle program holds locks that no other program wants until the end.
fn start_lock_holders(world: &World) -> Programs {
    let mut programs = Programs::new(&world.volume(), "locks");
    for (index, name) in ["holder-0", "holder-1"].into_iter().enumerate() {
        let [here, there] = [index, 1 - index]
            .map(|view| world.views[view].subtree.join(format!("volume/locks/{name}/file")));
        programs.start(name, move |_, rounds| hold_locks(&here, &there, rounds));
    }
    programs
}

fn hold_locks(here: &Path, there: &Path, rounds: Rounds) -> Waits {
    isolate_thread();
    let exclusive = FlockOperation::NonBlockingLockExclusive;
    let lock = |file: &File| [flock(file, exclusive), fcntl_lock(file, exclusive)];
    let mut file = File::create(here).expect("created");
    assert_eq!(lock(&file), [Ok(()); 2]);
    rounds.for_each(|_| thread::sleep(Duration::from_millis(100)));
    file.write_all(b"kept").and_then(|()| file.sync_all()).expect("the locked handle works");
    let rival = File::options().write(true).open(there).expect("opened");
    assert_eq!(lock(&rival), [Err(Errno::AGAIN); 2], "a lock on {here:?} was lost");
    drop(file);
    assert_eq!(fcntl_lock(&rival, exclusive), Ok(()), "a lock on {here:?} has outlived its handle");
    // The kernel reports the end of a flock(2) lock only after `close` has returned.
    wait_for("the flock has ended", Duration::from_secs(10), || flock(&rival, exclusive).ok());
    Waits::default()
}

/// Gives this thread its own working directory, umask and descriptors. Otherwise each command that
/// the test starts would close copies of the thread's files, and so wait for a mount that is away.
pub(super) fn isolate_thread() {
    // SAFETY: the thread has no descriptor yet, and shares none with another thread later. It
    // closes only its own copies, which could be the pipes of a running command.
    unsafe {
        assert_eq!(libc::unshare(libc::CLONE_FILES | libc::CLONE_FS), 0);
        assert_eq!(libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0), 0);
    }
}

fn check_files(world: &World, shared: &[(String, Vec<u8>)], begin: &impl Fn(&str)) {
    for view in &world.views {
        File::open(view.trees()).and_then(|dir| dir.sync_all()).expect("no change was lost");
    }
    let compare = |trees: PathBuf| {
        for name in TREES {
            begin(&format!("comparing {name} in {trees:?}"));
            assert_equal(&trees.join(name), &world.local().join(name));
        }
    };
    let fresh = world.fresh_view();
    compare(fresh.trees());
    for (name, content) in shared {
        assert!(fs::read(fresh.subtree.join(name)).expect("read") == *content, "{name} differs");
    }
    for (index, view) in world.views.iter().enumerate() {
        compare(view.trees());
        if world.plan.has_mirror(index) {
            compare(world.mirror(view));
        }
    }
}

fn check_cluster(world: &World) {
    let assert_absent = |pattern: &str, files: &str| {
        let mut grep = Command::new("sh");
        grep.args(["-c", &format!("grep -rs -A1 '{pattern}' {files}")]);
        let found = grep.current_dir(world.cluster.scratch()).output().expect("sh runs");
        assert!(found.stdout.is_empty(), "{pattern:?} was found: {}", text(&found));
    };
    // A restart would hide a panic from the programs.
    assert_absent("panicked", "*.log cluster/logs");
    if world.plan.volume.contains(&"--encrypt-names") {
        assert_absent("name [1-4]", "cluster/monitor-*");
    }
    world.cluster.assert_clean();
}

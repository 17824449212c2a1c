//! Tests that a running cluster of the previous release is upgraded, and that no program notices.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock};

use crate::common::cluster::{
    Cluster, DETECTION, OKAPIFS, install, is_okapifs, send, status_of, success,
};
use crate::common::daemons::{Mount, need_resend};
use crate::common::files::{assert_same, make_tree};
use crate::common::load;
use crate::common::mounts::{count, shell};
use crate::common::programs::{Programs, Rounds, Waits};
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;
use crate::common::workloads::Workloads;
use crate::handover::{locks_and_their_waiters_survive, what_programs_hold_survives};
use crate::identity::run_commands_with_labels;
use crate::upgrade::restart;

use crate::common::releases::{
    LEVEL, PREVIOUS_LEVEL, previous_program, upgrade_machine, wait_for_level,
};

/// Rounds of the programs that are at work between two steps.
const A_WHILE: u64 = 100;

tests![
    it_forms_one_raft_group_with_this_one,
    it_loses_no_machine_to_a_label_after_an_upgrade,
    it_hands_over_open_files_and_bind_mounts,
    it_hands_over_locks_and_their_waiters,
    it_hands_over_delegated_locks,
    it_hands_over_locks_that_then_survive_an_outage,
    it_hands_over_unsaved_writes,
    it_hands_over_unsaved_writes_with_encrypted_names,
    it_works_beside_this_one,
];

/// Only two monitors run for most of this test, so each write needs both, and the one with the
/// longer log must lead.
fn it_forms_one_raft_group_with_this_one() {
    let (old, new) = (&*previous_program(), Path::new(OKAPIFS));
    let cluster = &Cluster::of_release(old);
    let mut group = Group::take_over(cluster);
    let [first, second, third] = Group::NAMES;
    let other_than = |name: &str| if name == first { second } else { first };
    group.start(first, new);
    group.start(second, new);
    for (sender, receiver) in [(new, old), (old, new)] {
        group.stop(third, libc::SIGKILL);
        group.write();
        let logs = BTreeMap::from([first, second].map(|name| (name, group.segments(name))));
        group.write();
        let follower = other_than(&cluster.leader());
        let leader = other_than(follower);
        group.stop(follower, libc::SIGKILL);
        group.stop(leader, libc::SIGTERM);
        // With its store ahead of its log, the leader drops the log and must send a snapshot.
        for (path, bytes) in &logs[leader] {
            fs::write(path, bytes).expect("written");
        }
        group.start(leader, sender);
        group.start(third, receiver);
        group.write();
        let log = fs::read_to_string(group.output(third)).expect("read");
        assert!(log.contains("taking over a whole state"), "{log}");

        group.stop(leader, libc::SIGKILL);
        group.start(follower, sender);
        group.write();
        assert_eq!(cluster.leader(), third);
        group.start(leader, sender);
        group.wait_until_up(3);
    }

    // A new leader leaves old monitors behind, and then an old leader leaves a new one.
    group.remove(third);
    let learner = other_than(&cluster.leader());
    group.stop(learner, libc::SIGTERM);
    group.start(learner, new);
    group.write();
    group.wait_until_up(2);
    group.remove(other_than(learner));
    assert_eq!(fs::read_dir(cluster.mnt()).expect("listed").count(), group.files);
    cluster.assert_clean();
}

/// A cluster's monitors, which the test runs in place of the agent to choose each one's program.
struct Group<'a> {
    cluster: &'a Cluster,
    running: BTreeMap<&'static str, Child>,
    files: usize,
}

impl<'a> Group<'a> {
    const NAMES: [&'static str; 3] = ["monitor-1", "monitor-2", "monitor-3"];

    /// Stops the agent and its monitors.
    fn take_over(cluster: &'a Cluster) -> Self {
        let pids = Self::NAMES.map(|name| cluster.unit_pid(name));
        cluster.kill_agent();
        for pid in pids {
            send(pid, libc::SIGTERM);
            wait_for("the monitor exits", DETECTION, || (!is_okapifs(pid)).then_some(()));
        }
        Self { cluster, running: BTreeMap::new(), files: 0 }
    }

    /// Returns the file with the messages of a monitor's latest process.
    fn output(&self, name: &str) -> PathBuf {
        self.cluster.root().join(format!("logs/{name}.log"))
    }

    fn start(&mut self, name: &'static str, program: &Path) {
        let mut command = Command::new(program);
        command.args(["monitor", "run"]).arg(self.cluster.root().join(name));
        command.stderr(File::create(self.output(name)).expect("created"));
        self.running.insert(name, command.spawn().expect("started"));
    }

    fn stop(&mut self, name: &str, signal: i32) {
        if let Some(mut child) = self.running.remove(name) {
            send(child.id(), signal);
            wait_for("the monitor exits", DETECTION, || child.try_wait().expect("a child"));
        }
    }

    fn remove(&mut self, name: &str) {
        self.cluster.have_done(&["monitor", "remove", name, "--yes"]);
        let mut child = self.running.remove(name).expect("it runs");
        wait_for("the removed monitor exits", DETECTION, || child.try_wait().expect("a child"));
        self.write();
    }

    fn wait_until_up(&self, count: usize) {
        wait_for("the monitors are up", DETECTION, || {
            let status = status_of(&self.cluster.root())?;
            let up = status["monitors"].as_array()?.iter().filter(|it| it["state"] == "up");
            (up.count() == count).then_some(())
        });
    }

    /// Returns the paths and contents of the files with a monitor's Raft entries.
    fn segments(&self, name: &str) -> Vec<(PathBuf, Vec<u8>)> {
        let files = fs::read_dir(self.cluster.root().join(name).join("raft")).expect("listed");
        let paths = files.map(|file| file.expect("read").path());
        let segments = paths.filter(|path| path.extension().is_some_and(|it| it == "log"));
        segments.map(|path| (path.clone(), fs::read(path).expect("read"))).collect()
    }

    fn write(&mut self) {
        // A call on the mount would wait forever.
        wait_for("a monitor leads", DETECTION, || {
            status_of(&self.cluster.root())?["monitors"].get(0).map(drop)
        });
        self.files += 1;
        let file = File::create_new(self.cluster.mnt().join(self.files.to_string()));
        file.expect("created").sync_all().expect("synced");
    }
}

fn it_loses_no_machine_to_a_label_after_an_upgrade() {
    run_commands_with_labels(&previous_program());
}

fn it_hands_over_open_files_and_bind_mounts() {
    let (cluster, upgrade) = before_an_upgrade();
    what_programs_hold_survives(cluster, upgrade);
}

fn it_hands_over_locks_and_their_waiters() {
    let (cluster, upgrade) = before_an_upgrade();
    locks_and_their_waiters_survive(cluster, upgrade);
}

/// When the upgrade begins, only the old daemon knows of the `flock` lock and of the last writes.
fn it_hands_over_delegated_locks() {
    need(&["getfattr"]);
    let (mut cluster, upgrade) = before_an_upgrade();
    let (mount, other) = (Mount::of(&cluster, &cluster.mnt()), cluster.add_mount());
    let [locked, mut log] =
        ["locked", "log"].map(|name| File::create(mount.at.join(name)).expect("created"));
    locked.sync_all().expect("synced");
    let mut written = String::new();
    let lock_and_upgrade = || {
        wait_for("the mount grants a lock without the monitors", DETECTION, || {
            locked.unlock().expect("unlocked");
            let before = count(&mount.at, "monitor_calls ");
            locked.lock().expect("free");
            (count(&mount.at, "monitor_calls ") == before).then_some(())
        });
        upgrade(&mount);
    };
    repeat_during(&lock_and_upgrade, || {
        // These locks keep the delegation in use, and do not conflict with `flock`.
        fcntl_lock(&locked, FlockOperation::NonBlockingLockExclusive).expect("free");
        fcntl_lock(&locked, FlockOperation::Unlock).expect("unlocked");
        append_line(&mut log, &mut written);
    });
    let rival = File::options().write(true).open(other.join("locked")).expect("opened");
    assert!(matches!(rival.try_lock(), Err(TryLockError::WouldBlock)), "the lock was lost");
    fcntl_lock(&rival, FlockOperation::NonBlockingLockExclusive).expect("it was released");
    locked.unlock().expect("unlocked");
    rival.try_lock().expect("it was released");
    assert_eq!(fs::read_to_string(other.join("log")).expect("read"), written);
    log.sync_all().expect("no write has failed");
    cluster.assert_clean();
}

/// The programs take their locks from the old daemon and the old monitors, and keep writing.
fn it_hands_over_locks_that_then_survive_an_outage() {
    let (mut cluster, upgrade) = before_an_upgrade();
    let (mount, other) = (Mount::of(&cluster, &cluster.mnt()), cluster.add_mount());
    let mut programs = Workloads::with_locks(cluster.scratch(), &[cluster.mnt()], &other);
    let mut work_on = || (0..5).for_each(|_| programs.none_is_stuck());
    work_on();
    upgrade(&mount);
    work_on();
    upgrade_machine(&cluster, LEVEL);
    work_on();
    let daemon = mount.daemon();
    let wait_for_session = |exists: bool| {
        wait_for(&format!("the daemon has a session: {exists}"), 2 * DETECTION, || {
            let status = status_of(&cluster.root())?;
            let mut sessions = status["clients"].as_array()?.iter();
            (sessions.any(|session| session["pid"] == daemon) == exists).then_some(())
        });
    };
    wait_for_session(true);
    send(daemon, libc::SIGSTOP);
    wait_for_session(false);
    send(daemon, libc::SIGCONT);
    work_on();
    programs.finish();
    cluster.assert_clean();
}

/// One file stays open and locked through the upgrade of the whole machine, and a crash after it.
fn it_hands_over_unsaved_writes() {
    need_resend();
    let (mut cluster, upgrade) = before_an_upgrade();
    let (mount, other) = (Mount::of(&cluster, &cluster.mnt()), cluster.add_mount());
    let mut file = File::create(mount.at.join("log")).expect("created");
    file.lock().expect("free");
    let mut written = String::new();
    let mut write_during = |step: &(dyn Fn() + Sync)| {
        repeat_during(step, || append_line(&mut file, &mut written));
    };
    write_during(&|| upgrade(&mount));
    write_during(&|| upgrade_machine(&cluster, LEVEL));
    write_during(&|| mount.crash());
    let seen = File::open(other.join("log")).expect("opened");
    assert!(seen.try_lock().is_err(), "the lock was lost");
    assert_eq!(std::io::read_to_string(seen).expect("read"), written);
    file.sync_all().expect("no write has failed");
    cluster.assert_clean();
}

fn repeat_during(step: &(dyn Fn() + Sync), mut work: impl FnMut()) {
    thread::scope(|scope| {
        let step = scope.spawn(step);
        wait_for("the step ends", Duration::from_secs(300), || {
            work();
            step.is_finished().then_some(())
        });
    });
}

/// Appends a line to a file without syncing, and to its expected contents.
fn append_line(file: &mut File, written: &mut String) {
    let line = format!("{}\n", written.len());
    file.write_all(line.as_bytes()).expect("written");
    written.push_str(&line);
}

/// The crash shows that the inherited journal has all that a restart needs.
fn it_hands_over_unsaved_writes_with_encrypted_names() {
    need_resend();
    let (mut cluster, upgrade) = before_an_upgrade();
    let (mount, other) = (Mount::of(&cluster, &cluster.mnt()), cluster.add_mount());
    let volume = mount.at.join("hidden");
    cluster.save_key();
    cluster.have_done(&["volume", "create", &volume.to_string_lossy(), "--encrypt-names"]);
    let mut programs = Programs::new(&volume, "work");
    for name in ["one", "two", "three"] {
        let elsewhere = other.join("hidden/work").join(name);
        programs.start(name, move |home, rounds| store_secrets(&home, &elsewhere, rounds));
    }
    programs.work_on(20);
    for replace in [&upgrade as &dyn Fn(&Mount), &Mount::crash] {
        replace(&mount);
        programs.none_is_stuck();
        programs.work_on(20);
    }
    programs.finish();
    cluster.sync();
    let plain = shell(&cluster.root(), "grep -rls secret- monitor-* || true");
    assert_eq!(plain, "", "these files have plaintext names");
    cluster.assert_clean();
}

/// Fills new directories and an open file without syncing. Reads each directory back at once, and
/// everything through another mount at the end.
fn store_secrets(home: &Path, elsewhere: &Path, rounds: Rounds) -> Waits {
    let check = |home: &Path, name: &str| {
        let entries = fs::read_dir(home.join(name)).expect("listed");
        let mut names: Vec<_> = entries.map(|entry| entry.expect("read").file_name()).collect();
        names.sort_unstable();
        assert_eq!(names, ["secret-file", "secret-link"]);
        assert_eq!(fs::read_to_string(home.join(name).join("secret-link")).expect("read"), name);
    };
    let (mut log, mut names) = (File::create(home.join("secret-log")).expect("made"), Vec::new());
    for name in rounds.map(|round| format!("secret-{round}")) {
        let dir = home.join(&name);
        fs::create_dir(&dir).expect("made");
        fs::write(dir.join("secret-file"), &name).expect("written");
        symlink("secret-file", dir.join("secret-link")).expect("linked");
        log.write_all(name.as_bytes()).expect("written");
        check(home, &name);
        names.push(name);
        // This limits the number of files.
        thread::sleep(Duration::from_millis(20));
    }
    log.sync_all().expect("no write has failed");
    names.iter().for_each(|name| check(elsewhere, name));
    assert_eq!(fs::read_to_string(elsewhere.join("secret-log")).expect("read"), names.concat());
    Waits::default()
}

/// Returns a cluster of the previous release, and a function that upgrades one of its mounts to this program.
/// [`Mount::upgrade`] asserts that the old daemon exits and that `st_dev` stays.
fn before_an_upgrade() -> (Cluster, impl Fn(&Mount) + Sync) {
    let cluster = Cluster::of_release(&previous_program());
    let scratch = cluster.scratch().to_owned();
    (cluster, move |mount: &Mount| {
        let installed = install(&scratch, |path| fs::copy(OKAPIFS, path).map(drop));
        mount.upgrade();
        assert_eq!(
            fs::read_link(format!("/proc/{}/exe", mount.daemon())).expect("it runs"),
            installed
        );
    })
}

/// Processes of the released program are replaced by today's one after another, and back, while
/// programs work on mounts of both.
fn it_works_beside_this_one() {
    let released = previous_program();
    let mut cluster = Cluster::of_release(&released);
    let source = cluster.scratch().join("source");
    make_tree(&source, 60, 2, 7);
    // The agent's mount changes with the program; this one stays what it is.
    let old_mount = cluster.mount_root_with("noatime");
    let loads = [
        load::start(&cluster.mnt(), "changing", &source),
        load::start(&old_mount, "released", &source),
    ];
    let work_on = || loads.iter().for_each(|load| load.work_on(A_WHILE));
    work_on();
    for program in [Path::new(OKAPIFS), &released] {
        cluster.install_program(program);
        work_on();
        for name in ["monitor-3", "server-1", "monitor-1", "server-2", "server-3", "monitor-2"] {
            restart(&cluster, name);
            work_on();
        }
        assert_eq!(
            cluster.status()["level"],
            PREVIOUS_LEVEL,
            "a mount of the released program is there"
        );
    }
    cluster.install_release();
    let copy = cluster.mnt().join("copy");
    success(Command::new("cp").arg("-a").arg(&source).arg(&copy));
    assert_same(&source, &old_mount.join("copy"));
    for load in loads {
        println!("two releases in one cluster: {}", load.finish());
    }
    for name in ["monitor-1", "monitor-2", "monitor-3", "server-1", "server-2", "server-3"] {
        restart(&cluster, name);
    }
    success(Command::new("umount").arg(&old_mount));
    // This also detaches the copies in other tests' mount namespaces, which would keep it running.
    fs::remove_dir(&old_mount).expect("removed");
    wait_for_level(&cluster, LEVEL);
    assert_same(&source, &copy);
    Mount::of(&cluster, &cluster.mnt()).upgrade();
    cluster.assert_clean();
}

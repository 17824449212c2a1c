//! Tests of backward compatibility: data from every release opens intact, and its processes work
//! alongside the current ones.
//!
//! For each release, `tests/released/` has the directory of a small cluster and a listing of
//! everything that was visible on its mount (`make.sh` in that folder created both). The
//! certificates in these directories have expired or soon will, so the tests also show that a
//! cluster renews them when it starts after a long time.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::Duration;

use rustix::fs::{CWD, FlockOperation, RenameFlags, fcntl_lock, renameat_with};
use serde_json::Value;

use crate::common::cluster::{
    Cluster, DETECTION, OKAPIFS, install, is_okapifs, send, status_of, success, text,
};
use crate::common::daemons::{Mount, need_resend};
use crate::common::files::{assert_same, copy, make_tree};
use crate::common::load;
use crate::common::mounts::{count, finish, read_line, shell, spawn};
use crate::common::programs::{Programs, Rounds, Waits};
use crate::common::runner::{assert_may_skip, only_if_long, skip, tests};
use crate::common::tools::{cache_dir, is_installed, need};
use crate::common::workloads::Workloads;
use crate::common::{wait_for, wait_until};
use crate::handover::{locks_and_their_waiters_survive, what_programs_hold_survives};
use crate::identity::run_commands_with_labels;
use crate::recover::wait_until_writable;
use crate::upgrade::restart;

/// Today's level.
pub(crate) const LEVEL: u64 = okapifs::types::Levels::OURS.newest as u64;
/// The volumes of `level-3.tar.gz` that have snapshots.
const WITH_SNAPSHOTS: [&str; 3] = [".", "encrypted", "hidden"];
/// Rounds of the programs that are at work between two steps.
const A_WHILE: u64 = 100;

tests![
    data_stored_at_level_2_opens_whole: Quick,
    data_stored_at_level_3_opens_whole: Quick,
    data_stored_at_level_4_opens_whole_and_is_recovered: Quick,
    data_stored_at_level_5_opens_whole_and_is_recovered: Quick,
    release_e122bc5_works_beside_this_one,
    release_fd52118_works_beside_this_one,
    release_9dd2eb13_works_beside_this_one,
    release_9dd2eb13_forms_one_raft_group_with_this_one,
    release_9dd2eb13_loses_no_machine_to_a_label,
    release_9dd2eb13_loses_no_machine_to_a_label_after_an_upgrade,
    release_9dd2eb13_hands_over_open_files_and_bind_mounts,
    release_9dd2eb13_hands_over_locks_and_their_waiters,
    release_9dd2eb13_hands_over_unsaved_writes,
    release_9dd2eb13_hands_over_unsaved_writes_with_encrypted_names,
    release_c3197f61_works_beside_this_one,
    release_c3197f61_forms_one_raft_group_with_this_one,
    release_c3197f61_loses_no_machine_to_a_label_after_an_upgrade,
    release_c3197f61_hands_over_open_files_and_bind_mounts,
    release_c3197f61_hands_over_locks_and_their_waiters,
    release_c3197f61_hands_over_delegated_locks,
    release_c3197f61_hands_over_locks_that_then_survive_an_outage,
    release_c3197f61_hands_over_unsaved_writes,
    release_c3197f61_hands_over_unsaved_writes_with_encrypted_names,
];

fn release_e122bc5_works_beside_this_one() {
    two_releases_work_in_one_cluster("e122bc5", 2);
}

fn release_fd52118_works_beside_this_one() {
    two_releases_work_in_one_cluster("fd52118", 3);
}

fn release_9dd2eb13_works_beside_this_one() {
    two_releases_work_in_one_cluster("9dd2eb13", 4);
}

fn release_c3197f61_works_beside_this_one() {
    two_releases_work_in_one_cluster("c3197f61", 5);
}

/// That release has openraft 0.9.
fn release_9dd2eb13_forms_one_raft_group_with_this_one() {
    two_releases_form_one_raft_group("9dd2eb13");
}

fn release_c3197f61_forms_one_raft_group_with_this_one() {
    two_releases_form_one_raft_group("c3197f61");
}

/// Only two monitors run for most of this test, so each write needs both, and the one with the
/// longer log must lead.
fn two_releases_form_one_raft_group(commit: &str) {
    let (old, new) = (&*released_program(commit), Path::new(OKAPIFS));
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

fn release_9dd2eb13_loses_no_machine_to_a_label() {
    let released = released_program("9dd2eb13");
    run_commands_with_labels(&released, &released);
}

fn release_9dd2eb13_loses_no_machine_to_a_label_after_an_upgrade() {
    run_commands_with_labels(&released_program("9dd2eb13"), Path::new(OKAPIFS));
}

fn release_9dd2eb13_hands_over_open_files_and_bind_mounts() {
    let (cluster, upgrade) = before_an_upgrade("9dd2eb13");
    what_programs_hold_survives(cluster, upgrade);
}

fn release_9dd2eb13_hands_over_locks_and_their_waiters() {
    let (cluster, upgrade) = before_an_upgrade("9dd2eb13");
    locks_and_their_waiters_survive(cluster, upgrade);
}

fn release_c3197f61_loses_no_machine_to_a_label_after_an_upgrade() {
    run_commands_with_labels(&released_program("c3197f61"), Path::new(OKAPIFS));
}

fn release_c3197f61_hands_over_open_files_and_bind_mounts() {
    let (cluster, upgrade) = before_an_upgrade("c3197f61");
    what_programs_hold_survives(cluster, upgrade);
}

fn release_c3197f61_hands_over_locks_and_their_waiters() {
    let (cluster, upgrade) = before_an_upgrade("c3197f61");
    locks_and_their_waiters_survive(cluster, upgrade);
}

/// When the upgrade begins, only the old daemon knows of the `flock` lock and of the last writes.
fn release_c3197f61_hands_over_delegated_locks() {
    need(&["getfattr"]);
    let (mut cluster, upgrade) = before_an_upgrade("c3197f61");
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
fn release_c3197f61_hands_over_locks_that_then_survive_an_outage() {
    let (mut cluster, upgrade) = before_an_upgrade("c3197f61");
    let (mount, other) = (Mount::of(&cluster, &cluster.mnt()), cluster.add_mount());
    let mut programs = Workloads::with_locks(cluster.scratch(), &[cluster.mnt()], &other);
    let mut work_on = || (0..5).for_each(|_| programs.none_is_stuck());
    work_on();
    upgrade(&mount);
    work_on();
    upgrade_machine(&cluster);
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

fn release_9dd2eb13_hands_over_unsaved_writes() {
    unsaved_writes_are_handed_over("9dd2eb13");
}

fn release_c3197f61_hands_over_unsaved_writes() {
    unsaved_writes_are_handed_over("c3197f61");
}

/// One file stays open and locked through the upgrade of the whole machine, and a crash after it.
fn unsaved_writes_are_handed_over(commit: &str) {
    need_resend();
    let (mut cluster, upgrade) = before_an_upgrade(commit);
    let (mount, other) = (Mount::of(&cluster, &cluster.mnt()), cluster.add_mount());
    let mut file = File::create(mount.at.join("log")).expect("created");
    file.lock().expect("free");
    let mut written = String::new();
    let mut write_during = |step: &(dyn Fn() + Sync)| {
        repeat_during(step, || append_line(&mut file, &mut written));
    };
    write_during(&|| upgrade(&mount));
    write_during(&|| upgrade_machine(&cluster));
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

fn release_9dd2eb13_hands_over_unsaved_writes_with_encrypted_names() {
    encrypted_names_are_handed_over("9dd2eb13");
}

fn release_c3197f61_hands_over_unsaved_writes_with_encrypted_names() {
    encrypted_names_are_handed_over("c3197f61");
}

/// The crash shows that the inherited journal has all that a restart needs.
fn encrypted_names_are_handed_over(commit: &str) {
    need_resend();
    let (mut cluster, upgrade) = before_an_upgrade(commit);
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

/// Returns a cluster of a release, and a function that upgrades one of its mounts to this program.
/// [`Mount::upgrade`] asserts that the old daemon exits and that `st_dev` stays.
fn before_an_upgrade(commit: &str) -> (Cluster, impl Fn(&Mount) + Sync) {
    let cluster = Cluster::of_release(&released_program(commit));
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

/// Replaces all processes with the installed program, and waits until the level has risen.
fn upgrade_machine(cluster: &Cluster) {
    success(Command::new(cluster.scratch().join("okapifs")).arg("upgrade").arg(cluster.root()));
    wait_for_level(cluster);
}

/// A released janitor that is stopped at work can leave its session behind, which counts for ten
/// minutes. No other member may delay the rise.
fn wait_for_level(cluster: &Cluster) {
    let has_risen = || {
        let status = cluster.status();
        if status["level"] == LEVEL { Ok(()) } else { Err(status["rise"]["waits_for"].clone()) }
    };
    let is_only_janitor = |members: &Value| {
        members[0].as_str().is_some_and(|it| it.contains("janitor")) && members[1].is_null()
    };
    wait_until("only a janitor delays the rise", Duration::from_secs(30), || match has_risen() {
        Err(members) if is_only_janitor(&members) => Ok(()),
        risen => risen,
    });
    wait_until("the level has risen", Duration::from_secs(11 * 60), has_risen);
}

fn fixture(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(file)
}

/// Compares the files and the snapshots of `volumes` with an archive's list.
fn assert_whole(cluster: &Cluster, name: &str, volumes: &[&str], when: &str) {
    let expected = fs::read(fixture(&format!("{name}.list"))).expect("read");
    let mut expected = String::from_utf8_lossy(&expected).into_owned();
    if !is_installed("getfattr") {
        assert_may_skip("getfattr is not installed");
        println!("extended attributes are not compared, because getfattr is not installed");
        let is_of_getfattr =
            |line: &str| line == "\n" || line.starts_with("# file: ") || line.contains("=0x");
        expected = expected.split_inclusive('\n').filter(|line| !is_of_getfattr(line)).collect();
    }
    let found = success(Command::new(fixture("list.sh")).arg(cluster.mnt()).args(volumes));
    let differs = found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
    assert!(differs.is_none(), "{when}, found and expected: {differs:?}");
    assert_eq!(found.len(), expected.len(), "{when}");
}

/// Starts the cluster in an archive, and compares it with its list: at once, and again after the
/// level has risen and the power was cut.
fn open_whole(name: &str, volumes: &[&str]) -> Cluster {
    let cluster = Cluster::unpacked(&fixture(&format!("{name}.tar.gz")), |_| {});
    let assert_whole = |when| assert_whole(&cluster, name, volumes, when);
    assert_whole("opened");
    cluster.wait_healthy();
    wait_for_level(&cluster);
    let volumes = text(&cluster.okapifs(&["volume", "list", "--json"]));
    assert!(volumes.contains("/volume") && volumes.contains("1073741824"), "{volumes}");
    cluster.kill_everything();
    cluster.up();
    assert_whole("after a power cut");
    cluster
}

fn data_stored_at_level_5_opens_whole_and_is_recovered() {
    let volumes = [".", "encrypted", "hidden", "protected", "containers/exclusive"];
    open_and_recover("level-5", &volumes, |cluster| {
        assert_volumes_keep_their_settings(cluster);
        let status = cluster.status();
        let servers = status["servers"].as_array().expect("a list");
        assert_eq!(servers.iter().filter(|it| it["class"] == "+fast").count(), 3, "{status}");
        assert_claim_is_exclusive(cluster);
    });
}

/// Mounts the claim as the Kubernetes driver does. The release has used the first generation of its
/// hold.
fn assert_claim_is_exclusive(cluster: &Cluster) {
    let volumes = text(&cluster.okapifs(&["volume", "list"]));
    assert!(volumes.contains("default/data"), "{volumes}");
    let directory = fs::metadata(cluster.mnt().join("containers/exclusive")).expect("found").ino();
    let status = cluster.status();
    let monitor = status["monitors"][0]["address"].as_str().expect("text");
    let mount = |generation: u64| {
        let pod = cluster.scratch().join(format!("pod{generation}"));
        fs::create_dir(&pod).expect("created");
        let options = format!(
            "config={},run_dir={},hold={directory}:{generation}:0:node{generation}",
            cluster.root().join("client").display(),
            cluster.scratch().display(),
        );
        let mut command = Command::new(OKAPIFS);
        command.args(["mount", &format!("{monitor}:/containers/exclusive")]).arg(pod);
        command.args(["-o", &options]).output().expect("it can be run")
    };
    let [stale, next, rival] = [1, 2, 3].map(mount);
    assert!(next.status.success(), "{}", text(&next));
    let table = shell(cluster.scratch(), "cat pod2/table && umount pod2");
    assert_eq!(table, "after the snapshot\n");
    for refused in [stale, rival] {
        assert!(text(&refused).contains("another node has taken this claim"), "{}", text(&refused));
    }
}

fn data_stored_at_level_4_opens_whole_and_is_recovered() {
    let volumes = [".", "encrypted", "hidden", "protected"];
    open_and_recover("level-4", &volumes, assert_volumes_keep_their_settings);
}

/// Runs `check` on the opened cluster and on a recovered one. Both belong in one test, because two
/// copies of a cluster would use the same ports and certificates.
fn open_and_recover(name: &str, volumes: &[&str], check: fn(&Cluster)) {
    let cluster = open_whole(name, volumes);
    check(&cluster);
    let (source, mirror) = (cluster.mnt().join("protected"), cluster.root().join("mirror"));
    let said =
        text(&cluster.okapifs(&["mirror", &source.to_string_lossy(), &mirror.to_string_lossy()]));
    // The mirror has moved, so all its paths are checked. Only its old base can show the rename.
    assert!(said.contains(" paths: 1 copied (6 bytes), 1 renamed, 1 removed"), "{said}");
    success(Command::new("diff").args(["-r", "--exclude=.okapifs-mirror"]).args([source, mirror]));
    cluster.assert_clean();
    drop(cluster);

    // No process of this release has rewritten the metadata backups of a fresh copy.
    let cluster = Cluster::unpacked(&fixture(&format!("{name}.tar.gz")), |root| {
        fs::remove_dir_all(root.join("monitor-1")).expect("removed");
        success(Command::new(OKAPIFS).args(["recover", "--yes"]).arg(root));
    });
    cluster.have_done(&["key", "load", &cluster.root().join("master.key").to_string_lossy()]);
    assert_whole(&cluster, name, volumes, "recovered");
    check(&cluster);
    wait_until_writable(&cluster.root());
    fs::write(cluster.mnt().join("hidden/new"), "new").expect("written");
    cluster.sync();
    cluster.assert_clean();
}

fn assert_volumes_keep_their_settings(cluster: &Cluster) {
    let protected = cluster.mnt().join("protected");
    let snapshot = shell(&protected, "ls .snapshot");
    let refused =
        cluster.okapifs(&["snapshot", "delete", snapshot.trim(), &protected.to_string_lossy()]);
    assert!(
        !refused.status.success() && text(&refused).contains("is protected"),
        "{}",
        text(&refused)
    );
    let volumes = container_volumes(cluster);
    assert!(volumes.contains(r#""Name":"database""#), "{volumes}");
}

/// Returns the volume plugin's answer when Docker lists the volumes.
fn container_volumes(cluster: &Cluster) -> String {
    // The plugin uses fixed paths. It ends with the namespace when the script's input is closed.
    let script = r#"mount -t tmpfs none /run; mount -t tmpfs none /var/lib; echo; /proc/self/fd/3 plugin --cluster "$PWD" & cat"#;
    let mut plugin = spawn(
        &cluster.root(),
        &format!("exec unshare --pid --fork --mount-proc sh -ec '{script}' 3< '{OKAPIFS}'"),
    );
    assert_eq!(read_line(&mut plugin), "\n", "the plugin has no /run of its own");
    let path = format!("/proc/{}/root/run/docker/plugins/okapifs.sock", plugin.id());
    let mut socket =
        wait_until("the plugin listens", Duration::from_secs(30), || UnixStream::connect(&path));
    socket
        .write_all(b"POST /VolumeDriver.List HTTP/1.0\r\nContent-Length: 0\r\n\r\n")
        .expect("sent");
    let answer = std::io::read_to_string(socket).expect("read");
    finish(plugin);
    answer
}

fn data_stored_at_level_3_opens_whole() {
    let cluster = open_whole("level-3", &WITH_SNAPSHOTS);
    cluster.have_done(&["key", "load", &cluster.root().join("master.key").to_string_lossy()]);
    for volume in WITH_SNAPSHOTS.map(|name| cluster.mnt().join(name)) {
        let file = |name| volume.join("past/directory").join(name).display().to_string();
        cluster.have_done(&["restore", &file("removed-later")]);
        cluster.have_done(&["restore", &file("removed-first"), "--snapshot", "named"]);
        cluster.have_done(&["snapshot", "delete", "named", &volume.to_string_lossy()]);
        for name in ["removed-first", "removed-later"] {
            assert_eq!(fs::read_to_string(file(name)).expect("restored"), format!("{name}\n"));
        }
    }
    cluster.assert_clean();
}

fn data_stored_at_level_2_opens_whole() {
    let cluster = open_whole("level-2", &[]);
    // It has no history until somebody wants one.
    assert!(!cluster.mnt().join(".snapshot").exists());
    let volume = cluster.mnt().join("volume");
    let (path, before) = (volume.to_str().expect("text"), cluster.scratch().join("before"));
    copy(&volume, &before);
    cluster.have_done(&["volume", "set", path, "--history", "30d"]);
    success(Command::new("find").args([path, "-mindepth", "1", "-delete"]));
    cluster.have_done(&["restore", path, "--at", "1 hour ago"]);
    success(Command::new("diff").args(["-r", "--no-dereference", path]).arg(before));
    cluster.assert_clean();
}

/// Processes of the released program are replaced by today's one after another, and back, while
/// programs work on mounts of both.
fn two_releases_work_in_one_cluster(commit: &str, level: u64) {
    let released = released_program(commit);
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
        assert_eq!(cluster.status()["level"], level, "a mount of the released program is there");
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
    wait_for_level(&cluster);
    assert_same(&source, &copy);
    // A mount learns the new level up to a second after the rise. Whiteouts and handovers both need
    // level 4, so a whiteout shows that the mount is ready.
    wait_until("the mount knows the new level", DETECTION, || {
        renameat_with(CWD, copy.join("large"), CWD, copy.join("moved"), RenameFlags::WHITEOUT)
    });
    Mount::of(&cluster, &cluster.mnt()).upgrade();
    cluster.assert_clean();
}

/// Builds a released program from this repository's history, once, and keeps it in the cache.
pub(crate) fn released_program(commit: &str) -> PathBuf {
    only_if_long("building the released program takes minutes");
    let root = cache_dir().join("released");
    fs::create_dir_all(&root).expect("made");
    // The releases share one target directory, because they have most dependencies in common.
    let lock = File::create(root.join("lock")).expect("made");
    lock.lock().expect("locked");
    let program = root.join(format!("okapifs-{commit}"));
    if program.exists() {
        return program;
    }
    let source = tempfile::tempdir().expect("made");
    let mut git = Command::new("git");
    git.args(["-C", env!("CARGO_MANIFEST_DIR"), "archive", commit, "-o"]);
    let output = git.arg(source.path().join("source.tar")).output().expect("git can be run");
    if !output.status.success() {
        skip(&format!("{commit} is not in this repository: {}", text(&output)));
    }
    // With the commit's old times, Cargo would take another release's build for this one's.
    shell(source.path(), "tar --touch -xf source.tar");
    println!("building {commit}");
    let mut build = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned()));
    build
        .args(["build", "--locked"])
        .current_dir(&source)
        .env("CARGO_TARGET_DIR", root.join("target"));
    success(&mut build);
    fs::rename(root.join("target/debug/okapifs"), &program).expect("renamed");
    program
}

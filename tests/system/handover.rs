//! Tests in which a mount's new daemon continues on the old one's kernel connection, after an
//! upgrade or a crash.

use std::fs::{self, File};
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock, inotify};

use crate::common::cluster::{Cluster, OKAPIFS, pids_in, send, success};
use crate::common::daemons::{Mount, Replace, need_resend};
use crate::common::mounts::{finish, read_line, shell, spawn};
use crate::common::runner::{long, tests};
use crate::common::tested::need_marks;
use crate::common::tools::need;
use crate::common::workloads::Workloads;
use crate::common::{ledger, wait_for, wait_until};
use crate::posix::calls::Mapping;
use crate::upgrade::ends;

tests![
    programs_run_through_upgrades,
    programs_run_through_crashes,
    open_handles_survive_an_upgrade: Quick,
    open_handles_survive_a_crash: Quick,
    locks_and_their_waiters_survive_an_upgrade,
    locks_and_their_waiters_survive_a_crash,
    a_failed_upgrade_leaves_the_mount_as_it_was,
    a_mount_without_agent_is_guarded_after_an_upgrade: Quiet,
    an_upgraded_mount_keeps_its_renamed_directory,
    either_daemon_may_die_at_each_step_of_an_upgrade,
    a_refused_call_does_not_affect_other_truncations,
    the_next_daemon_uses_the_directories_that_the_first_has_found,
    a_restarted_daemon_writes_its_run_file_when_it_can,
];

const SOON: Duration = Duration::from_secs(60);

fn programs_run_through_upgrades() {
    programs_run_through(Mount::upgrade, if long() { (4, 25) } else { (1, 3) });
}

fn programs_run_through_crashes() {
    need_resend();
    programs_run_through(Mount::crash, if long() { (8, 125) } else { (1, 4) });
}

/// Each replacement pauses its mount for a second, so a long run uses several mounts at once.
fn programs_run_through(replace: Replace, (mounts, times): (usize, usize)) {
    let mut cluster = Cluster::supervised(3, 2, 1);
    let mountpoints: Vec<_> = (0..mounts).map(|_| cluster.add_mount()).collect();
    let workloads = Workloads::start(&cluster, &mountpoints);
    // The ledger never pauses, so it runs only for the first few rounds of one mount.
    let mut ledger = Some(ledger::start(&mountpoints[0], "ledger"));
    thread::scope(|scope| {
        for (at, mut workloads) in mountpoints.iter().zip(workloads) {
            let (mount, mut ledger) = (Mount::of(&cluster, at), ledger.take());
            scope.spawn(move || {
                workloads.none_is_stuck();
                for round in 1..=times {
                    replace(&mount);
                    // A call that is in flight during three crashes in a row may fail.
                    workloads.none_is_stuck();
                    if let Some(ledger) = &ledger {
                        ledger.none_is_stuck();
                    }
                    if let Some(ledger) = ledger.take_if(|_| round == times.min(5)) {
                        println!("the ledger: {}", ledger.finish());
                    }
                }
                workloads.finish();
            });
        }
    });
    cluster.assert_clean();
}

fn open_handles_survive_an_upgrade() {
    what_programs_hold_survives(Cluster::supervised(3, 2, 1), Mount::upgrade);
}

fn open_handles_survive_a_crash() {
    need_resend();
    what_programs_hold_survives(Cluster::supervised(3, 2, 1), Mount::crash);
}

pub(crate) fn what_programs_hold_survives(mut cluster: Cluster, replace: impl Fn(&Mount) + Sync) {
    need(&["unshare"]);
    let (mnt, other) = (cluster.mnt(), cluster.add_mount());
    shell(
        &mnt,
        "mkdir app inner many watched; echo old | tee shared app/file single target; cd many; touch $(seq 1000)",
    );
    shell(&mnt, &format!("{OKAPIFS} snapshot create S ."));
    let open =
        |name: &str| File::options().read(true).write(true).open(mnt.join(name)).expect("opened");
    let (shared, past) =
        (open("shared"), File::open(mnt.join(".snapshot/S/shared")).expect("opened"));
    let seen = Mapping::of(&shared, 4, libc::MAP_SHARED).expect("mapped");
    assert_eq!(seen.bytes(0, 4), b"old\n");
    fs::write(mnt.join("mapped"), "......").expect("written");
    let mapped = Mapping::of(&open("mapped"), 6, libc::MAP_SHARED).expect("mapped");
    mapped.write(0, b"one");
    let mut listing = fs::read_dir(mnt.join("many")).expect("opened");
    listing.next().expect("an entry").expect("read");
    let watcher = inotify::init(inotify::CreateFlags::CLOEXEC).expect("made");
    inotify::add_watch(&watcher, mnt.join("watched"), inotify::WatchFlags::CREATE).expect("added");
    // A container with bind mounts, a mount inside the mount, and a nameless file.
    let script = "mount -t tmpfs none inner; echo inner > inner/file; mount --bind single target; mount --bind app /mnt; cd /mnt; \
        exec 3> gone 4< gone; rm gone; echo before >&3; echo ready; cat > /dev/null; \
        echo after >&3; cat - file \"$OLDPWD/inner/file\" \"$OLDPWD/target\" <&4";
    let mut container = spawn(&mnt, &format!("exec unshare --mount sh -ec '{script}'"));
    assert_eq!(read_line(&mut container), "ready\n");

    let mount = Mount::of(&cluster, &mnt);
    replace(&mount);
    replace(&mount);

    fs::remove_file(other.join("single")).expect("removed");
    assert_eq!(finish(container), "before\nafter\nold\ninner\nold\n");
    mapped.write(3, b"two");
    mapped.sync().expect("synced");
    assert_eq!(fs::read_to_string(other.join("mapped")).expect("read"), "onetwo");
    File::options()
        .write(true)
        .open(other.join("shared"))
        .and_then(|it| it.write_all_at(b"new", 0))
        .expect("written");
    assert_eq!(seen.bytes(0, 4), b"new\n");
    assert_eq!(std::io::read_to_string(past).expect("read"), "old\n");
    assert_eq!(listing.count(), 999);
    fs::write(mnt.join("watched/new"), "").expect("written");
    let mut buffer = [MaybeUninit::uninit(); 512];
    assert_eq!(
        inotify::Reader::new(&watcher, &mut buffer).next().expect("an event").file_name(),
        Some(c"new")
    );
    let pid = mount.daemon();
    wait_for("the monitors know the new process", SOON, || {
        let status = cluster.status();
        let mut sessions = status["clients"].as_array().expect("a list").iter();
        (sessions.len() == 2 && sessions.any(|session| session["pid"] == pid)).then_some(())
    });
    cluster.assert_clean();
}

fn locks_and_their_waiters_survive_an_upgrade() {
    locks_and_their_waiters_survive(Cluster::supervised(3, 2, 1), Mount::upgrade);
}

fn locks_and_their_waiters_survive_a_crash() {
    need_resend();
    locks_and_their_waiters_survive(Cluster::supervised(3, 2, 1), Mount::crash);
}

pub(crate) fn locks_and_their_waiters_survive(
    mut cluster: Cluster,
    replace: impl Fn(&Mount) + Sync,
) {
    need(&["flock"]);
    let (mnt, other) = (cluster.mnt(), cluster.add_mount());
    let [mut held, ranged] =
        ["held", "ranged"].map(|name| File::create(mnt.join(name)).expect("made"));
    held.lock().expect("free");
    fcntl_lock(&ranged, FlockOperation::LockExclusive).expect("free");
    let waits_for_it = |script: &str| {
        let waiter = spawn(&mnt, script);
        wait_for("it waits", SOON, || {
            let call = fs::read_to_string(format!("/proc/{}/syscall", waiter.id())).ok()?;
            call.starts_with(&format!("{} ", libc::SYS_flock)).then_some(())
        });
        waiter
    };
    let (waiter, mut killed) =
        (waits_for_it("exec flock held cat held"), waits_for_it("exec flock held true"));
    let mut impatient = waits_for_it("exec flock --timeout 600 --conflict-exit-code 7 held true");

    let (mount, is_over) = (Mount::of(&cluster, &mnt), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| {
            let [held, ranged] =
                ["held", "ranged"].map(|name| File::create(other.join(name)).expect("opened"));
            while !is_over.load(Ordering::Relaxed) {
                assert!(held.try_lock().is_err(), "another mount has got the flock");
                fcntl_lock(&ranged, FlockOperation::NonBlockingLockExclusive)
                    .expect_err("it is held");
            }
        });
        let replaced = scope
            .spawn(|| {
                replace(&mount);
                replace(&mount);
                mount.upgrade();
            })
            .join();
        is_over.store(true, Ordering::Relaxed);
        replaced.expect("the daemon is replaced");
    });

    // Signals still end the waits.
    killed.kill().and_then(|()| killed.wait()).expect("it ends");
    assert!(impatient.try_wait().expect("ours").is_none());
    send(impatient.id(), libc::SIGTERM);
    impatient.wait().expect("it ends");
    held.write_all(b"written under the lock").expect("written");
    drop((held, ranged));
    assert_eq!(finish(waiter), "written under the lock");
    let ranged = File::create(other.join("ranged")).expect("opened");
    fcntl_lock(&ranged, FlockOperation::NonBlockingLockExclusive).expect("it is free");
}

fn a_failed_upgrade_leaves_the_mount_as_it_was() {
    let cluster = Cluster::installed(3, 2, 1);
    let (mnt, old) = (cluster.mnt(), cluster.mount_pid(0));
    let mut file = File::create(mnt.join("file")).expect("made");
    file.lock().expect("free");
    // A successor that accepts the offer and then hangs: it sends the format and `true`.
    cluster.install(|path| {
        let (format, accepts) = (r"\4\0\0\0\0\0\0\0\2\0\0\0", r"\1\0\0\0\0\0\0\0\1");
        fs::write(path, format!("#!/bin/sh\nprintf '{format}{accepts}' >&0\nexec sleep 600\n"))?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))
    });
    send(old, libc::SIGUSR2);
    let mut written = 0;
    wait_for("the upgrade is given up", SOON, || {
        file.write_all(b"x").expect("written");
        written += 1;
        cluster.mount_log().contains("the new process does not answer").then_some(())
    });
    cluster.install(|path| fs::copy(OKAPIFS, path).map(drop));
    file.sync_all().expect("the lock is still held");
    assert_eq!(cluster.mount_pid(0), old);
    Mount::of(&cluster, &mnt).upgrade();
    assert_eq!(file.metadata().expect("it is open").len(), written);
    cluster.assert_clean();
}

/// This runs alone, because another test could keep the mount in use: its new child processes
/// inherit the open file, and its new mount namespaces have a copy of the mount.
fn a_mount_without_agent_is_guarded_after_an_upgrade() {
    let mut cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mount_root_with("noatime");
    let mount = Mount::of(&cluster, &mnt);
    let (mut file, keeper) = (File::create(mnt.join("file")).expect("made"), mount.keeper());
    mount.upgrade();
    ends(keeper);
    file.write_all(b"kept").expect("written");
    mount.crash();
    mount.upgrade();
    file.sync_all().expect("it is still open");
    drop(file);

    fs::write(mnt.join("last"), "saved by umount").expect("written");
    success(Command::new(OKAPIFS).arg("umount").arg(&mnt));
    assert_eq!(shell(&cluster.mnt(), "cat file last"), "keptsaved by umount");
    wait_for("no process is left", SOON, || pids_in(&mnt).is_empty().then_some(()));
}

fn an_upgraded_mount_keeps_its_renamed_directory() {
    let mut cluster = Cluster::new(3, 2, 1);
    shell(&cluster.mnt(), "mkdir sub; touch sub/mine");
    let monitor = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let config = cluster.root().join("client").display().to_string();
    let mnt = cluster.mount_as(&config, &format!("{monitor}:/sub"));
    for change in ["mv sub renamed", "mkdir sub"] {
        shell(&cluster.mnt(), change);
        Mount::of(&cluster, &mnt).upgrade();
        assert_eq!(shell(&mnt, "ls"), "mine\n");
    }
}

/// Returns a cluster whose processes die at the marks that are named in the returned directory.
fn with_traps() -> (Cluster, PathBuf) {
    need_resend();
    need_marks();
    let cluster = Cluster::supervised(3, 2, 1);
    let traps = cluster.scratch().to_owned();
    cluster.down();
    let mut up = Command::new(OKAPIFS);
    up.args(["up", "--detach"]).arg(cluster.root()).arg("--mount").arg(cluster.mnt());
    success(up.env("OKAPIFS_TEST_TRAPS", &traps));
    (cluster, traps)
}

fn wait_until_supervised(cluster: &Cluster, mount: &Mount) {
    wait_until("the agent knows the only daemon", SOON, || {
        let (unit, pids) = (cluster.unit("mount-"), pids_in(&mount.at));
        let is_known = unit["state"] == "up" && pids.iter().any(|pid| unit["pid"] == *pid);
        if is_known && pids.len() == 2 { Ok(()) } else { Err(format!("{unit} {pids:?}")) }
    });
}

fn either_daemon_may_die_at_each_step_of_an_upgrade() {
    let steps = [
        "a successor is given the mount",
        "a daemon has given up",
        "a daemon is about to give up",
        "a successor has a keeper",
        "a daemon has offered its mount",
        "a daemon has sent its journal",
        "a successor has loaded the journal",
        "a daemon has completed its handover",
        "a successor begins to serve",
    ];
    let steps = if long() { &steps[..] } else { &steps[..4] };
    let (cluster, traps) = with_traps();
    let mount = Mount::of(&cluster, &cluster.mnt());
    let mut file = File::create(mount.at.join("file")).expect("made");
    for step in steps {
        file.write_all(step.as_bytes()).expect(step);
        fs::write(traps.join(step), "").expect("written");
        send(mount.daemon(), libc::SIGUSR2);
        wait_for(step, SOON, || (!traps.join(step).exists()).then_some(()));
        file.sync_all().expect(step);
        wait_until_supervised(&cluster, &mount);
    }
    drop(file);
    assert_eq!(shell(&mount.at, "cat file"), steps.concat());
    die_with_an_open_socket(&cluster, &mount, &traps);

    // The run file is missing during an upgrade, as it is after an orderly exit.
    let (keeper, trap) = (mount.keeper(), traps.join("a daemon has offered its mount"));
    fs::write(&trap, "").expect("written");
    send(keeper, libc::SIGSTOP);
    send(mount.daemon(), libc::SIGUSR2);
    wait_for("the daemon dies", SOON, || (!trap.exists()).then_some(()));
    send(keeper, libc::SIGKILL);
    wait_for("the agent mounts again", SOON, || fs::read(mount.at.join("file")).ok());
}

/// The test holds the old daemon's new sockets, as a thread that is stuck in the kernel would.
fn die_with_an_open_socket(cluster: &Cluster, mount: &Mount, traps: &Path) {
    use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

    let (daemon, monitor) = (mount.daemon(), cluster.unit_pid("monitor-1"));
    let mut file = File::create(mount.at.join("other")).expect("made");
    let sockets = || {
        let entries = fs::read_dir(format!("/proc/{daemon}/fd")).expect("listed").flatten();
        Vec::from_iter(entries.filter_map(|entry| {
            let number = entry.file_name().to_str()?.parse::<i32>().ok()?;
            let target = fs::read_link(entry.path()).ok()?;
            target.to_str()?.starts_with("socket:").then_some((number, target))
        }))
    };
    let (before, trap) = (sockets(), traps.join("a daemon has given up"));
    fs::write(&trap, "").expect("written");
    // The handover does not begin until the successor has reached the monitor.
    send(monitor, libc::SIGSTOP);
    send(daemon, libc::SIGUSR2);
    wait_for("a successor runs", SOON, || (pids_in(&mount.at).len() > 2).then_some(()));
    let pid = Pid::from_raw(daemon.cast_signed()).expect("not zero");
    let process = pidfd_open(pid, PidfdFlags::empty()).expect("opened");
    let new = sockets().into_iter().filter(|socket| !before.contains(socket));
    let copy = |(number, _)| pidfd_getfd(&process, number, PidfdGetfdFlags::empty()).ok();
    let held = Vec::from_iter(new.filter_map(copy));
    send(monitor, libc::SIGCONT);
    assert!(!held.is_empty());
    wait_for("the daemon dies", SOON, || (!trap.exists()).then_some(()));
    let writer = thread::spawn(move || file.write_all(b"kept").and_then(|()| file.sync_all()));
    wait_for("the mount is served", SOON, || writer.is_finished().then_some(()));
    writer.join().expect("no panic").expect("saved");
    wait_until_supervised(cluster, mount);
}

fn a_refused_call_does_not_affect_other_truncations() {
    let (cluster, traps) = with_traps();
    let (trap, mut options) = (traps.join("a resent request finds a receipt"), File::options());
    options.create(true).write(true).custom_flags(libc::O_SYNC);
    let [mut file, other] =
        ["file", "other"].map(|name| options.open(cluster.mnt().join(name)).expect("made"));
    fs::write(traps.join("a write is buffered"), "").expect("written");
    let writer = thread::spawn(move || {
        let results = [file.write_all(b"x"), other.set_len(1)];
        results.map(|result| result.map_err(|error| error.raw_os_error()))
    });
    wait_for("the write is refused", SOON, || {
        fs::write(&trap, "").expect("written");
        writer.is_finished().then_some(())
    });
    assert_eq!(writer.join().expect("no panic"), [Err(Some(libc::EIO)), Ok(())]);
}

fn the_next_daemon_uses_the_directories_that_the_first_has_found() {
    need_resend();
    let cluster = Cluster::new(3, 2, 1);
    let (scratch, status) = (cluster.scratch(), cluster.status());
    let monitor = status["monitors"][0]["address"].as_str().expect("text");
    // The relative paths lead nowhere once the working directory is gone.
    let script = format!(
        "mkdir start second; cd start; {OKAPIFS} mount --cluster ../cluster {monitor}:/ ../second \
         -o run_dir=..,log=../second.log --ready ../cluster/run/mount-second.json; \
         cd ..; rmdir start"
    );
    shell(scratch, &script);
    let mount = Mount::of(&cluster, &scratch.join("second"));
    let mut file = File::create(mount.at.join("file")).expect("made");
    mount.crash();
    mount.upgrade();
    file.write_all(b"kept").and_then(|()| file.sync_all()).expect("it is still open");
}

fn a_restarted_daemon_writes_its_run_file_when_it_can() {
    need_resend();
    let cluster = Cluster::supervised(3, 2, 1);
    let (mount, unit) = (Mount::of(&cluster, &cluster.mnt()), cluster.unit("mount-"));
    let name = unit["name"].as_str().expect("text");
    let obstacle = cluster.root().join(format!("run/{name}.new"));
    fs::create_dir(&obstacle).expect("made");
    mount.resumes_after(|| send(mount.daemon(), libc::SIGKILL));
    assert!(cluster.mount_log().contains("cannot be written"));
    fs::remove_dir(obstacle).expect("removed");
    wait_until_supervised(&cluster, &mount);
}
